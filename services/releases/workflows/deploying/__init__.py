"""Starts releases, follows them, and reports their outcome."""
