"""Deploys applications from their source code."""
