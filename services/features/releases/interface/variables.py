"""Reads and writes the stored variables of a stack."""

from __future__ import annotations

from swarmbus.features.releases.workflows.stack.variables_record import (
    AppVariables,
    add_variables,
    apply_changes,
    fetch_variables,
    update_variables,
    with_used_variables,
)

__all__ = [
    "AppVariables",
    "add_variables",
    "apply_changes",
    "fetch_variables",
    "update_variables",
    "with_used_variables",
]
