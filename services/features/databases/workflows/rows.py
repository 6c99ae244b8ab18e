"""Builds a database's row in the dashboard: its entry in ``db ls --json``, its health, and the user's actions."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import msgspec

from swarmbus.features.databases.records import Engine, Operation
from swarmbus.features.databases.workflows.status import DatabaseState, DatabaseStatus, describe_missing_periods
from swarmbus.kit.messages.permitted_actions import EDIT, PermittedActions
from swarmbus.kit.model.status.health_summary import BAD, DONE, GOOD, WAIT, WARN

_STANDINGS: Final = {
    DatabaseState.READY: GOOD,
    DatabaseState.UNAVAILABLE: BAD,
    DatabaseState.STOPPED: DONE,
    DatabaseState.UNKNOWN: WARN,
}


def build_row(status: DatabaseStatus, others: Sequence[DatabaseStatus], permitted: PermittedActions) -> dict[str, Any]:
    database, actions, limit = status.definition, [], ""
    has_backups = not database.is_preview and status.state not in {DatabaseState.RESTORING, DatabaseState.REMOVING}
    if not permitted.allows(EDIT, "service", status.name):
        limit = "Only admins can restore this database or view its URL."
    elif has_backups and database.engine is Engine.VALKEY and not permitted.is_unrestricted:
        actions, limit = [EDIT], "Only admins can restore a Valkey database."
    else:
        actions = [EDIT, "restore"] if has_backups else [EDIT]
    is_unfinished = database.unfinished is not None and database.unfinished.operation is not Operation.PROMOTE
    is_candidate = actions and not (status.attached or database.is_preview or is_unfinished)
    targets = [
        other.name
        for other in (others if is_candidate else ())
        if other is not status
        and (other.definition.engine, other.definition.stack) == (database.engine, database.stack)
        and permitted.allows(EDIT, "service", other.name)
    ]
    return {
        **msgspec.to_builtins(status),
        "standing": _STANDINGS.get(status.state, WAIT),
        "missing_periods": describe_missing_periods(status),
        "actions": actions,
        "limit": limit,
        "targets": targets,
    }
