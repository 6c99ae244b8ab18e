"""Suggests the command that rolls back a stack."""

from __future__ import annotations

from swarmbus.kit.model.status.remedy import Remedy, swarmctl


def suggest_rollback(stack: str, *, is_app: bool, to: int | None = None) -> Remedy:
    """Return the command that restores the previous release, or release ``to``. It works in any directory."""
    target = () if to is None else ("--to", str(to))
    if is_app:
        return swarmctl("deploy", *(target or ("--rollback",)), "--name", stack)
    return swarmctl("stack rollback", *target, stack)
