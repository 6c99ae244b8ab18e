"""Decisions about the published dashboard, without I/O."""
