"""Reads the current load of services and hosts for the dashboard and ``swarmctl top``.

Viewers on the same HTTP listener who are signed in as the same user share a reader.
"""

from __future__ import annotations

from collections.abc import Awaitable
from contextlib import suppress
from typing import TypeVar

from swarmbus.client.client import Client
from swarmbus.kit.errors import PermissionDenied
from swarmbus.kit.runtime.clock import Clock
from swarmbus.spec.json import Json
from swarmbus.web.core.metrics_charts import summarize_current_usage
from swarmbus.web.shell.leader_reads import read_from_leader

ReplyT = TypeVar("ReplyT")
INTERVAL_S = 5.0
CURRENT_S = 30.0
"""How far back to look for a service's latest point."""


class UsageReader:
    def __init__(self, client: Client, clock: Clock) -> None:
        self._client = client
        self._clock = clock
        self._read_at = -INTERVAL_S
        self._usage = summarize_current_usage((), ())

    async def read(self, *, has_leader: bool) -> Json:
        """Return the current usage, which is read again unless a viewer has just done so.

        Without a leader, the usage is unknown.
        """
        if self._clock.monotonic() - self._read_at >= INTERVAL_S * 0.9:
            self._read_at, history, nodes = self._clock.monotonic(), None, None
            if has_leader:
                history = await _read_if_supported(self._client.services.metrics(since_s=CURRENT_S))
                nodes = await _read_if_supported(self._client.nodes.list_usage())
            self._usage = summarize_current_usage(() if history is None else history.services, nodes or ())
        return self._usage


async def _read_if_supported(read: Awaitable[ReplyT]) -> ReplyT | None:
    # Ignore PermissionDenied, which a manager of an older release returns for a method that it doesn't have.
    with suppress(PermissionDenied):
        return await read_from_leader(read)
    return None
