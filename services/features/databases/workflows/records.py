"""Reads and changes the records of databases through the leader. ``lifecycle.py`` prepares the changes that need more."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Final

from swarmbus.client.client import Client, call_method, send_order
from swarmbus.features.databases.messages import (
    LIST_DATABASES,
    UPDATE_DATABASE,
    ListDatabasesRequest,
    UpdateDatabaseRequest,
)
from swarmbus.features.databases.records import Database, DatabaseRecord
from swarmbus.kit.errors import Conflict, FailedPrecondition, PermissionDenied, Unimplemented

CONFLICTS_MAX: Final = 10


async def fetch_records(client: Client, name: str = "") -> tuple[DatabaseRecord, ...]:
    """Return the records that the user can see, sorted by name, or the one with exactly this name."""
    try:
        return (await call_method(client, LIST_DATABASES, ListDatabasesRequest(name=name))).records
    except Unimplemented, PermissionDenied:  # The manager runs 0.5.0, whose gateway denies unknown methods.
        from swarmbus.features.databases.core.stored import list_saved  # noqa: PLC0415
        from swarmbus.migrations.steps import upgrade_objects  # noqa: PLC0415

        found = list_saved(upgrade_objects(await client.services.list(), is_complete=False))
        return tuple(record for server, record in found if name in {"", server.name})


async def find_record(client: Client, name: str) -> DatabaseRecord | None:
    return next(iter(await fetch_records(client, name)), None) if name else None


async def send_update(client: Client, request: UpdateDatabaseRequest) -> None:
    try:
        await send_order(client, UPDATE_DATABASE, request)
    except Unimplemented:
        raise FailedPrecondition(
            f"cannot change database {request.database.name} while the leader runs version 0.5.0",
            hint="finish the upgrade with `swarmctl node upgrade`",
        ) from None


async def update_record(
    client: Client,
    name: str,
    change: Callable[[Database], Database],
    *,
    periods: tuple[tuple[float, float], ...] = (),
    starts_removal: bool = False,
) -> None:
    """Change a stored definition. Only the tasks that depend on the changed settings restart."""
    for _ in range(CONFLICTS_MAX):
        if (record := await find_record(client, name)) is None:
            raise FailedPrecondition(f"database {name} was removed")
        request = UpdateDatabaseRequest(
            database=change(record.spec), base=record.spec, periods=periods, starts_removal=starts_removal
        )
        with suppress(Conflict):
            return await send_update(client, request)
    raise build_conflict_error(name)


def build_conflict_error(name: str) -> Conflict:
    return Conflict(f"database {name} is being changed by another command: try again")
