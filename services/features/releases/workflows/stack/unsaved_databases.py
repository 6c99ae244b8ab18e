"""Reports the SQLite files that an application writes outside its volumes."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from swarmbus.kit.errors import SwarmError
from swarmbus.kit.model.objects import Service
from swarmbus.operations.context import Context


async def find_unsaved_databases(context: Context, services: Sequence[Service]) -> tuple[str, ...]:
    """Return the entries that ``PERSISTENT_PATHS`` lacks for these services. A failed check returns none."""
    paths: list[str] = []
    with suppress(SwarmError):
        for each in await context.client.services.status_reports(*(x.id for x in services)) if services else ():
            paths += filter(None, each.report.facts.get("unsaved-databases", "").split(",")) if each.report else ()
    return tuple(dict.fromkeys(paths))
