"""Points to the recipes for the database servers that swarmbus doesn't manage."""

from __future__ import annotations

from typing import Final

from swarmbus.spec.apps.needs.model import DatabaseKind

RECIPE_KINDS: Final = (DatabaseKind.MYSQL, DatabaseKind.MONGODB)


def format_recipe_command(kind: DatabaseKind, app: str) -> str:
    """Return the command that prints a stack file for a server, and the commands that connect an application to it."""
    return f"swarmctl db recipe {kind} {app}"
