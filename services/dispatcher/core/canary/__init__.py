"""Canary releases: the first phase of an update, in which the new version runs alongside the stable version."""
