"""Serves the dispatcher's real control API from an in-memory cluster, so that clients can be tested in virtual time
against real decisions.
"""

from __future__ import annotations

import random
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from typing import cast

from swarmbus.client.client import Client
from swarmbus.dispatcher.core.health.context import IssueContext
from swarmbus.dispatcher.core.health.placement import PlacementAnalyzer
from swarmbus.dispatcher.core.metrics.task_reports import TaskReports
from swarmbus.dispatcher.core.planning.control_loop import PlannerView
from swarmbus.dispatcher.core.scheduler.scheduler_state import SchedulerState
from swarmbus.dispatcher.shell.audit import AuditReader
from swarmbus.dispatcher.shell.control import ControlApi
from swarmbus.dispatcher.shell.linearizable_reads import ReadBarrier
from swarmbus.dispatcher.shell.requests import RequestProcessor
from swarmbus.dispatcher.shell.watches import WatchStreams
from swarmbus.features.databases.handlers import register_handlers
from swarmbus.features.volume_backups import controller as backup_policies
from swarmbus.kit.bus.api import Bus
from swarmbus.kit.bus.rpc import Table
from swarmbus.kit.lifecycle.app import AppDependencies
from swarmbus.kit.messages.control import VERSION, WHOAMI, CallerInfo, VersionReply
from swarmbus.kit.messages.host_usage import NodeUsage
from swarmbus.kit.messages.releases import LIST_RELEASES, ReleaseList
from swarmbus.kit.messages.store import RaftStatus
from swarmbus.kit.messages.stored_operations import LIST_OPERATIONS, OperationList
from swarmbus.kit.messages.task_reports import TASK_REPORTS, TaskReportsReply
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.transaction import Op, TxResult
from swarmbus.kit.store.client import StoreClient
from swarmbus.kit.store.replica import ChangeBatch
from tests.support.components.dispatching import StubSupervisorLink
from tests.support.fakes.memory_bus import MemoryBus, MemoryNetwork
from tests.support.simulated.convergence import MemorySwarm

SOCKET = "/control.sock"


class SwarmTime:
    """The clock of an in-memory cluster."""

    def __init__(self, swarm: MemorySwarm) -> None:
        self._swarm = swarm

    def monotonic(self) -> float:
        """Return the cluster's virtual time."""
        return self._swarm.now

    def wall(self) -> float:
        """Return the cluster's virtual time."""
        return self._swarm.now


class _Store:
    """Applies proposals immediately. The cluster's loops and agents run before the next request is handled."""

    def __init__(self, swarm: MemorySwarm) -> None:
        self._swarm = swarm

    async def propose(self, ops: Iterable[Op], **_: object) -> TxResult:
        result = self._swarm.write(*ops)
        self._swarm.settle()
        return result


class _Reads:
    """Reads that are always up to date."""

    async def wait_for_initial_sync(self, remaining_s: float | None = None) -> None:
        """Return immediately, because the state always exists."""

    async def fresh(self) -> None:
        """Return immediately."""

    async def reached(self, version: int) -> None:
        """Return immediately."""


class _Leader:
    def __init__(self, swarm: MemorySwarm, raft: RaftStatus | None) -> None:
        self._swarm = swarm
        self._raft = raft

    @property
    def raft(self) -> RaftStatus | None:
        return self._raft

    async def ensure_leader(self, remaining_s: float | None = None) -> None:
        """Return immediately, because this manager is always the leader."""

    def safe_mode(self) -> None:
        """A simulated leader never fails."""

    def planner_state(self) -> tuple[PlannerView, SchedulerState | None]:
        return self._swarm.planning.pending, None

    def get_image_copies(self) -> None:
        return None

    async def wait_for_access_change(self, changed: object, within_s: float) -> None:
        """Return immediately, because there are no gateways."""

    def list_node_usage(self) -> tuple[NodeUsage, ...]:
        """Return no usage, because none is measured."""
        return ()

    def build_issue_context(self) -> IssueContext:
        """Return a context without reports, because there are no gateways and nothing is measured."""
        state, view = self._swarm.state, self._swarm.planning.pending
        return IssueContext(state=state, view=view, now=self._swarm.now, placements=PlacementAnalyzer(view))


def methods_of(
    swarm: MemorySwarm, bus: Bus, *, reports: TaskReports | None = None, raft: RaftStatus | None = None
) -> Table:
    """Return the control API's methods, served from an in-memory cluster. There is no audit log."""
    runtime = AppDependencies(
        process="dispatcher",
        clock=SwarmTime(swarm),
        ids=swarm.ids,
        rng=random.Random(1),
        bus=bus,
        node=StubSupervisorLink(),
    )
    table = Table(trusted=True)
    store, reads = cast("StoreClient", _Store(swarm)), cast("ReadBarrier", _Reads())
    watches = WatchStreams(swarm.state, cast("AuditReader", None))

    def publish_changes(events: list[ObjectChangeEvent]) -> None:
        if events:
            watches.on_store_changes(ChangeBatch(version=swarm.state.version, events=tuple(events)))

    swarm.on_events.append(publish_changes)
    requests = RequestProcessor(table, runtime, store, swarm.state, reads, _Leader(swarm, raft))
    ControlApi(requests, watches).serve()
    register_handlers(requests)
    backup_policies.register_handlers(requests)
    requests.list(
        TASK_REPORTS, lambda request: [TaskReportsReply()] if reports is None else reports.query(request, swarm.now)
    )
    requests.read(LIST_OPERATIONS, lambda _: OperationList())
    # Without START_RELEASE, a command runs its release itself, as in safe mode. So the history stays empty.
    requests.read(LIST_RELEASES, lambda _: ReleaseList())
    return table


@asynccontextmanager
async def client_of(
    swarm: MemorySwarm,
    caller: CallerInfo | None = None,
    *,
    reports: TaskReports | None = None,
    raft: RaftStatus | None = None,
) -> AsyncIterator[Client]:
    """Open a client of an in-memory cluster. ``caller`` is the reply to ``whoami``, which a gateway would give."""

    async def get_caller(*_: object) -> CallerInfo | None:
        return caller

    async def get_version(*_: object) -> VersionReply:
        return VersionReply(version="", protocol=0, node_id=NodeId(""), at=swarm.now)

    bus = MemoryBus(MemoryNetwork())
    methods = methods_of(swarm, bus, reports=reports, raft=raft)
    if caller is not None:
        methods.on_call(WHOAMI, get_caller)
        methods.on_call(VERSION, get_version)
    await bus.listen_local(SOCKET, methods)
    async with Client(SOCKET, bus=bus) as client:
        yield client
    await bus.close()
