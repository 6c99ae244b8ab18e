"""Builds applications in one-off tasks on the cluster."""
