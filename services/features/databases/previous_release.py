"""Explains the failure of a database server that 0.4.0 started. The upgrade to 0.5.0 left it running with its own code."""

from __future__ import annotations


def describe_outdated_server(name: str) -> str:
    return f"the server has run since before version 0.5.0: restart it with `swarmctl service update --force {name}`"


def explain_configuration_failure(name: str, reason: str) -> str:
    """Return the reason that a server gave, or the remedy if its host's ``swarmctl`` of 0.4.0 or 0.5.0 gave none."""
    is_outdated = reason.startswith(("the first argument must be one of ", "an earlier version of swarmbus started "))
    return describe_outdated_server(name) if is_outdated else reason
