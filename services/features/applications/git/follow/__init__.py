"""Deploys each new commit of a branch. The leader decides, and a confined service polls and deploys."""
