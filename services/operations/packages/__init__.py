"""Resolves, locks, and downloads packages from conda-forge and interpreters from uv, and caches them."""
