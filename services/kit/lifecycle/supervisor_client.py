"""A child process's connection to its supervisor.

The connection carries the supervisor's commands, its information about the node (``Facts``), and the child's reports.
``process.py`` creates it and passes it to the app as ``Runtime.node``.

Invariants:

- If new ``Facts`` contain a new identity, the bus uses that identity before any waiting task receives them.
- Every waiting task receives the latest ``Facts``. Changes in quick succession may be merged.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import suppress

from swarmbus.kit.bus.connection import Connection
from swarmbus.kit.errors import SwarmError, Unavailable
from swarmbus.kit.messages import supervise
from swarmbus.kit.messages.method import Empty
from swarmbus.kit.messages.supervise import Facts, ShutdownNotice
from swarmbus.kit.model.objects import ManagerPeer
from swarmbus.kit.runtime.notifier import ChangeNotifier
from swarmbus.kit.runtime.telemetry.metrics import collect_metric_families

UseIdentity = Callable[[Facts], None]
"""Sets the bus's identity from the supervisor's information about the node."""


class SupervisorClient:
    """A connection to supervisor.sock. If it is lost, the process exits."""

    def __init__(self, connection: Connection, process: str, pid: int, use_identity: UseIdentity) -> None:
        self._connection = connection
        self._attach = supervise.Attach(process=process, pid=pid)
        self._use_identity = use_identity
        self._facts: Facts | None = None
        self._changed = ChangeNotifier()

    @property
    def facts(self) -> Facts:
        assert self._facts is not None, "facts are available after started() returns"
        return self._facts

    async def started(self) -> None:
        while self._facts is None:
            await self._changed.wait()

    async def changes(self) -> AsyncIterator[Facts]:
        seen: Facts | None = None
        while True:
            while self.facts is seen:
                await self._changed.wait()
            seen = self.facts
            yield seen

    async def report_managers(self, managers: tuple[ManagerPeer, ...]) -> None:
        await self._connection.call(supervise.MANAGERS_SEEN, supervise.ManagersReport(managers=managers))

    async def report_node(self, report: supervise.NodeReport) -> None:
        await self._connection.call(supervise.NODE_SEEN, report)

    async def report_lock(self, unlock_key: bytes, *, is_done: bool) -> None:
        report = supervise.LockReport(unlock_key=unlock_key, is_done=is_done)
        await self._connection.call(supervise.LOCKED_UNDER, report)

    async def start_process(self, process: str) -> None:
        await self._connection.call(supervise.START_PROCESS, supervise.StartProcessRequest(process=process))

    async def get_shutdown(self) -> ShutdownNotice | None:
        with suppress(SwarmError):
            return (await self._connection.call(supervise.STATUS, Empty())).parting
        return None

    async def report_metrics(self) -> None:
        report = supervise.MetricsReport(process=self._attach.process, families=collect_metric_families())
        await self._connection.call(supervise.METRICS, report)

    async def report_ready(self) -> None:
        await self._connection.call(supervise.READY, supervise.ReadyReport(process=self._attach.process))

    async def receive_commands(self) -> None:
        """Receive the supervisor's commands until it requests a stop. Raises Unavailable if the supervisor is gone."""
        async with self._connection.open(supervise.ORDERS, self._attach) as commands:
            async for command in commands:
                if command.drain:
                    return
                if command.facts is not None:
                    self._apply_node_info(command.facts)
        raise Unavailable("the supervisor closed the command stream")

    def _apply_node_info(self, facts: Facts) -> None:
        if self._facts is None or facts.identity_serial != self._facts.identity_serial:
            self._use_identity(facts)
        self._facts = facts
        self._changed.notify_all()
