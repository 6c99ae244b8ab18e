"""Resolves, locks, and downloads packages from conda-forge."""
