"""Compresses accumulated audit records into blocks in a thread, and serves history requests."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator

from swarmbus.kit.bus.api import Context
from swarmbus.kit.messages import store
from swarmbus.kit.runtime.interpreter import let_others_run
from swarmbus.kit.state.audit import AuditBlock, AuditRecord, pack_records_into_blocks
from swarmbus.raft.core.audit_log import FrozenAuditLog
from swarmbus.raft.shell.run_loop import Driver

CHANGES_PER_YIELD = 500
"""Number of changes to encode before yielding to the event loop."""


class AuditService:
    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._machine = driver.member.machine

    async def run(self) -> None:
        while True:
            await self._driver.until(lambda: self._machine.audit_log.needs_compression)
            audit_log = self._machine.audit_log
            loose = audit_log.freeze().loose
            audit_log.replace_records_with_blocks(loose, await asyncio.to_thread(compress_audit_records, loose))

    async def serve(self, _context: Context, request: store.AuditRequest) -> AsyncIterator[store.AuditItem]:
        """Handle an audit request by yielding the blocks that might match it."""
        frozen = self._machine.audit_log.freeze()
        blocks = (*frozen.blocks, *await asyncio.to_thread(compress_audit_records, frozen.loose))
        yield store.AuditItem(since=blocks[0].first - 1 if blocks else self._machine.state.version)
        wanted = [block for block in blocks if request.after < block.last and block.first <= request.until]
        for block in reversed(wanted) if request.newest_first else wanted:
            if block.may_contain(request.words):
                yield store.AuditItem(block=block)


def compress_audit_records(records: tuple[AuditRecord, ...]) -> tuple[AuditBlock, ...]:
    """Pack records into blocks. Call this in a thread."""
    return tuple(pack_records_into_blocks(_iter_with_cpu_yields(records)))


def iter_all_audit_blocks(audit_log: FrozenAuditLog) -> Iterator[AuditBlock]:
    """Yield the entire audit log as blocks, for a snapshot. Call this in a thread."""
    yield from audit_log.blocks
    yield from compress_audit_records(audit_log.loose)


def _iter_with_cpu_yields(records: tuple[AuditRecord, ...]) -> Iterator[AuditRecord]:
    changes = 0
    for record in records:
        yield record
        changes += len(record.touched)
        if changes >= CHANGES_PER_YIELD:
            changes = 0
            let_others_run()
