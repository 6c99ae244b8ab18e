"""Deploys applications, changes their variables, and runs their one-off tasks."""
