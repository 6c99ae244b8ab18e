"""Reads the manifests of other platforms: ``app.json``, ``render.yaml``, and ``fly.toml``."""
