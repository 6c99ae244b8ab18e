"""Explains the failure of a database server that 0.4.0 started. The upgrade to 0.5.0 left it running with its own code."""

from __future__ import annotations


def explain_configuration_failure(name: str, reason: str) -> str:
    """Return the reason that a server gave, or the remedy if the server lacks the program that configures it."""
    if reason.startswith("the first argument must be one of "):
        return (
            f"its server has run since before version 0.5.0: restart it with `swarmctl service update --force {name}`"
        )
    return reason
