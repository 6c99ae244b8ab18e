"""Turns a source directory into a stack, and deploys it."""
