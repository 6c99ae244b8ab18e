"""Receives the load that nodes report, and retains a history of it for each service."""
