"""Moves a service between versions of its spec, secrets, and configs. Requests and control loops share these rules."""
