"""Reads change history from the audit log of this node's raft process.

It is used for history that is older than what the dispatcher retains in memory.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from typing import NamedTuple

from swarmbus.kit.messages.store import AuditRequest
from swarmbus.kit.store.client import StoreClient
from swarmbus.kit.store.replica import ChangeBatch


class AuditLogPage(NamedTuple):
    """A batch of transactions from the audit log. The log contains every transaction after version ``since``."""

    since: int
    batches: Sequence[ChangeBatch]


class AuditReader:
    """Reads the audit log from the raft process."""

    def __init__(self, store: StoreClient) -> None:
        self._store = store

    def read_after(self, version: int, until: int) -> AsyncGenerator[AuditLogPage]:
        """Yield the transactions after ``version`` and up to ``until``, oldest first."""
        return self._iter_pages(AuditRequest(after=version, until=until))

    async def read_before(self, until: int, search_terms: tuple[str, ...]) -> AsyncGenerator[AuditLogPage]:
        """Yield the transactions up to ``until`` that may mention these IDs or names, newest first."""
        async with aclosing(
            self._iter_pages(AuditRequest(until=until, words=search_terms, newest_first=True))
        ) as pages:
            async for page in pages:
                yield AuditLogPage(page.since, page.batches[::-1])

    async def _iter_pages(self, request: AuditRequest) -> AsyncGenerator[AuditLogPage]:
        since = 0
        async with aclosing(self._store.stream_audit_log(request)) as items:
            async for item in items:
                if item.block is None:
                    since = item.since
                    yield AuditLogPage(since, ())
                    continue
                batches = [
                    ChangeBatch(version=version, events=events, origin=origin)
                    for version, origin, events in item.block.records()
                    if request.after < version <= request.until
                ]
                yield AuditLogPage(since, batches)
