"""One leadership term: a period for which this manager's dispatcher acts as the leader.

The control loops, agent sessions, and route tables exist only for the term, and are discarded when it closes.
``DispatcherApp`` owns the term. One asyncio task runs the control loops. Request handlers and the store's replica call
into the term from the same event loop.

Invariant: agents and gateways receive only changes that the store has applied.
"""

from __future__ import annotations

import asyncio
import gc
from collections.abc import AsyncGenerator, Callable, Iterable, Sequence
from contextlib import aclosing
from functools import partial

from swarmbus.dispatcher.config import DispatcherSettings
from swarmbus.dispatcher.core.control_loops import apply_volume_report, create_control_loops
from swarmbus.dispatcher.core.leadership import DispatcherLeadership
from swarmbus.dispatcher.core.local_volumes.pin_reports import list_changed_pins, list_pins_for_node
from swarmbus.dispatcher.core.local_volumes.pinning import VolumePinningLoop
from swarmbus.dispatcher.core.metrics.history import MetricsHistory
from swarmbus.dispatcher.core.metrics.intake import ReportIntake
from swarmbus.dispatcher.core.orchestrator.one_off_tasks import OneOffCleanupLoop
from swarmbus.dispatcher.core.orchestrator.roles import NodeRoleLoop
from swarmbus.dispatcher.core.orchestrator.stack_expiry import StackExpiryLoop
from swarmbus.dispatcher.core.planning.control_loop import ControlLoop, Key
from swarmbus.dispatcher.core.planning.loop_runner import ControlLoopRunner
from swarmbus.dispatcher.core.planning.pending_state import TransactionProposal
from swarmbus.dispatcher.core.planning.rejected_writes import blame_largest_write
from swarmbus.dispatcher.core.planning.time_slicing import Slices, iter_batches
from swarmbus.dispatcher.core.routing.sites import SiteLoop
from swarmbus.dispatcher.core.sessions.node_status import LEADER_CHANGED, NodeStatusLoop, NodeUpdate
from swarmbus.dispatcher.core.sessions.sessions import HEARTBEAT_FAILURE, AgentSessions
from swarmbus.dispatcher.core.sessions.task_status import TaskStatusLoop, adds_backend
from swarmbus.dispatcher.shell.agents import AgentStreams, NodeRequest
from swarmbus.dispatcher.shell.exec_streams import ExecStreams
from swarmbus.dispatcher.shell.history_streams import HistoryStreams
from swarmbus.dispatcher.shell.images import ImageLookupBroker
from swarmbus.dispatcher.shell.leases import LeaseServer
from swarmbus.dispatcher.shell.linearizable_reads import ReadBarrier
from swarmbus.dispatcher.shell.log_streams import LogStreams
from swarmbus.dispatcher.shell.node_storage import NodeStorageBroker
from swarmbus.dispatcher.shell.raft_members import RaftMemberRemover
from swarmbus.dispatcher.shell.routing import RoutingTablePublisher
from swarmbus.dispatcher.shell.site_detection import SiteDetector
from swarmbus.dispatcher.shell.volumes import VolumeOperationRunner
from swarmbus.kit.bus.api import Context
from swarmbus.kit.bus.reconnect import make_local_dialer
from swarmbus.kit.errors import DeadlineExceeded, ResourceExhausted, SwarmError, Unavailable
from swarmbus.kit.lifecycle.app import AppDependencies
from swarmbus.kit.messages.method import Empty
from swarmbus.kit.messages.routes import RouteTable, TrafficReport, TrafficReportReply, WakeServices, WatchRoutes
from swarmbus.kit.messages.session import (
    AwayNotice,
    Heartbeat,
    ReportVolumes,
    StatusUpdate,
    UpdateTaskStatus,
    UpdateVolumes,
)
from swarmbus.kit.model.ids import NodeId, ServiceId, SessionId, TaskId
from swarmbus.kit.model.liveness import is_node_ready
from swarmbus.kit.model.objects import Node, Task
from swarmbus.kit.model.states import NodeState
from swarmbus.kit.model.status.node_status_messages import NOT_BACK, STOPPED, expected_by
from swarmbus.kit.model.status.reasons import Reason, ReasonCode
from swarmbus.kit.model.status.status_text import format_reason
from swarmbus.kit.runtime.drivers.volume_driver import VolumeDriverRegistry
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.notifier import wait_at_most
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.kit.runtime.telemetry.metrics import STORE_DROPPED
from swarmbus.kit.state.tables import Table
from swarmbus.kit.state.transaction import ConflictReason, TxResult
from swarmbus.kit.store.client import StoreClient
from swarmbus.kit.store.replica import ChangeBatch, StoreReplica

PAUSE_S = 0.1
"""The minimum delay before retrying a write to a busy store."""
BUSY_REPORT_S = 3.0
"""A write that has waited this long for a busy store is reported by ``why``."""
SLICE_S = 0.002
"""How long the control loops run before they yield to other work. The current batch is finished first."""


class LeaderTerm:
    def __init__(
        self,
        settings: DispatcherSettings,
        runtime: AppDependencies,
        store: StoreClient,
        reads: ReadBarrier,
        replica: StoreReplica,
        leadership: DispatcherLeadership,
        volume_drivers: VolumeDriverRegistry,
        *,
        history: MetricsHistory,
    ) -> None:
        self._settings = settings
        self.runtime = runtime
        self.store = store
        state = self.state = replica.state
        self._state_lock = replica.state_lock
        self.leadership = leadership
        self._log = Log("term")
        self._tasks = TaskOwner("term")
        self._wake = asyncio.Event()
        self._failure: asyncio.Future[SwarmError] = asyncio.get_running_loop().create_future()
        self._task_waiters: dict[TaskId, list[_WriteWaiter]] = {}
        self._node_waiters: dict[NodeId, list[_WriteWaiter]] = {}
        node_id = runtime.node.facts.node_id
        self.statuses = TaskStatusLoop(node_id)
        self.presence = NodeStatusLoop()
        self.roles, sites = NodeRoleLoop(), SiteLoop()
        self._site_detector = SiteDetector(state, runtime.clock, sites, self._tasks, partial(self._enqueue_keys, sites))
        loops = create_control_loops(
            lambda: TaskId(runtime.ids.new("task")), (self.presence, self.statuses, self.roles, sites)
        )
        self.planning = ControlLoopRunner(state, loops)
        self.intake = ReportIntake(state, self.planning, history)
        self.history = HistoryStreams(state, runtime.clock, history, self.intake.recorder)
        self.sessions = AgentSessions(runtime.rng)
        self.agents = AgentStreams(
            state=state,
            clock=runtime.clock,
            ids=runtime.ids,
            reads=reads,
            sessions=self.sessions,
            leadership=leadership,
            watcher=self,
        )
        self.routing = RoutingTablePublisher(
            state,
            runtime.clock,
            settings.routes_interval_s,
            wake=self.on_deadline_changed,
            release=self.agents.on_task_drained,
        )
        self.intake.record_gateway_load = self.routing.record_gateway_load
        self.logs = LogStreams(state, runtime.ids, self.agents, self.routing)
        self.exec_streams = ExecStreams(state, runtime.ids, store, reads, self.agents, self._count_command)
        self.storage = NodeStorageBroker(state, runtime.ids, self.agents)
        self.images = ImageLookupBroker(state, runtime.ids, self.agents)
        assert leadership.status is not None, "a term starts only after Raft has reported its leader"
        self.leases = LeaseServer(state, runtime, store, reads, self._tasks, leadership.status.forced_count)
        self.volumes = VolumeOperationRunner(state, store, reads, volume_drivers, on_lost=self.fail)
        self.members = RaftMemberRemover(
            make_local_dialer(runtime.bus, settings.socket("raft")),
            self.roles,
            state,
            node_id,
            partial(self._enqueue_keys, self.roles),
        )
        self.sessions.adapt_to_cluster(state)

    # -- lifecycle

    async def load(self) -> None:
        """Load the current state.

        The caller must keep the state from changing until it passes changes to ``absorb``.
        """
        await run_cooperatively(self._load())

    def _load(self) -> Slices[None]:
        yield from self.planning.load()
        yield from self.intake.recorder.load()
        yield from self.routing.load()
        for batch in iter_batches(self.state.tasks.values()):
            yield
            for task in batch:
                self.routing.defer_task_shutdown(None, task)
        awaited: list[NodeId] = []
        for nodes in iter_batches(self.state.nodes.values()):
            awaited += yield from self._mark_ready_nodes_unknown(nodes)
        self.routing.expect_acks_from_nodes(awaited, self.runtime.clock.wall())

    async def run(self) -> SwarmError:
        """Run until the term must close, and return the reason."""
        self._log.info("dispatcher started acting as leader", version=self.state.version, tasks=len(self.state.tasks))
        self.sync_raft_members()
        self._tasks.spawn("leases", self.leases.run())
        self._tasks.spawn("passes", self._run_control_loops())
        self._tasks.spawn("members", self.members.run())
        self._tasks.spawn("volumes", self.volumes.run())
        self._tasks.spawn("history", self.history.record(run_cooperatively))
        failed = self._tasks.spawn("failed", self._tasks.failed())
        await asyncio.wait((failed, self._failure), return_when=asyncio.FIRST_COMPLETED)
        if failed.done():
            raise failed.result()
        return self._failure.result()

    def fail(self, why: SwarmError) -> None:
        if not self._failure.done():
            self._failure.set_result(why)

    async def close(self, why: SwarmError) -> None:
        """Close every stream and discard all state. Idempotent."""
        self.agents.wake_ups.fail(why)
        self.agents.turns.close()
        self.routing.fail_streams(why)
        self.logs.wake_ups.fail(why)
        self.logs.recording.close()
        self.history.wake_ups.fail(why)
        self.exec_streams.wake_ups.fail(why)
        self.storage.close(why)
        self.images.close(why)
        for waiters in (*self._task_waiters.values(), *self._node_waiters.values()):
            for waiter in waiters:
                waiter.fail(why)
        await self.volumes.close()
        await self._tasks.close()

    # -- inputs

    def absorb(self, batch: ChangeBatch) -> None:
        """Process changes that the store applied."""
        now = self.runtime.clock.wall()
        self.planning.on_events_applied(batch.events, now)
        self.sessions.adapt_to_cluster(self.state)
        for event in batch.events:
            if event.table is Table.TASK:
                self._notify_write_waiters(self._task_waiters, self.statuses.on_task_stored(event))
            elif event.table is Table.NODE:
                self.members.on_membership_change()
                self._site_detector.refresh(NodeId(event.object.id))
                self._notify_write_waiters(self._node_waiters, self.presence.on_node_stored(event))
                if event.new is None:
                    self.sessions.remove(NodeId(event.object.id))
            elif event.table is Table.LOCAL_VOLUME:
                for node, pin in list_changed_pins(self.state, self.planning.loop(VolumePinningLoop), event):
                    self.agents.send_request(node, pin)
            self.routing.on_store_event(event)
            self.intake.on_store_event(event)
            self.leases.on_store_event(event)
        self.agents.on_store_events(batch.events)
        self.logs.on_store_events(batch.events)
        self.volumes.on_store_events(batch.events)
        self._wake.set()

    def sync_raft_members(self) -> None:
        """Pass the Raft members from the latest status to the roles loop."""
        status = self.leadership.status
        if status is not None:
            self.roles.set_raft_members(member.node_id for member in status.members)
            self.members.on_membership_change()

    def _enqueue_keys(self, loop: ControlLoop, keys: Iterable[Key]) -> None:
        self.planning.enqueue_keys(loop, keys)
        self._wake.set()

    async def store_node_update(self, node: NodeId, node_update: NodeUpdate) -> None:
        if self._apply_node_update(node, node_update):
            await self._wait_until_stored(self._node_waiters, [node])

    def _apply_node_update(self, node: NodeId, node_update: NodeUpdate) -> bool:
        if not self.presence.queue_node_update(self.state, node, node_update):
            return False
        self._enqueue_keys(self.presence, (node,))
        return True

    # -- agent calls

    def _validate_node_session(self, context: Context, session: SessionId) -> NodeId:
        node = NodeId(context.caller.node_id)
        self.sessions.check_session(node, session)
        return node

    async def handle_task_statuses(self, context: Context, request: UpdateTaskStatus) -> Empty:
        """Process a node's task statuses, and return when they are stored."""
        node = self._validate_node_session(context, request.session_id)
        if self.routing.get_gateway_wait_s(node) > 0 and any(adds_backend(self.state, u) for u in request.updates):
            await self._store_task_statuses(node, [u for u in request.updates if not adds_backend(self.state, u)])
            # A gateway with the previous leader's routes would reject the connections that are relayed to a new task.
            await self.routing.wait_for_own_gateway(node)
        await self._store_task_statuses(self._validate_node_session(context, request.session_id), request.updates)
        return Empty()

    async def _store_task_statuses(self, node: NodeId, updates: Sequence[StatusUpdate]) -> None:
        tasks = self.statuses.queue_status_updates(self.planning.pending, node, updates)
        self._enqueue_keys(self.statuses, tasks)
        await self._wait_until_stored(self._task_waiters, tasks)

    async def handle_node_shutdown_notice(self, context: Context, notice: AwayNotice) -> Empty:
        """Process a node's shutdown notice. Return when gateways have switched to other backends, where any exist."""
        node = NodeId(context.caller.node_id)
        until = self.sessions.close_session(node, notice.session_id, notice.back_within_s, self.runtime.clock.wall())
        self._log.info("node is stopping", stopping=node, back_within_s=notice.back_within_s)
        self.agents.on_session_closed(node)
        self.on_node_disconnected(node)
        reason = Reason(code=ReasonCode.RESTARTING, expected_by=float(int(until))) if notice.back_within_s else None
        message = STOPPED if reason is None else format_reason(reason)
        await self.store_node_update(node, NodeUpdate(state=NodeState.DISCONNECTED, message=message, reason=reason))
        await self.routing.wait_for_gateways(node)
        return Empty()

    async def handle_volumes_unpublished(self, context: Context, request: UpdateVolumes) -> Empty:
        """Process a node's confirmation that it unpublished volumes, and return when it is stored."""
        await self.volumes.record_unpublished(
            self._validate_node_session(context, request.session_id), request.unpublished
        )
        return Empty()

    async def handle_local_volume_report(self, context: Context, request: ReportVolumes) -> Empty:
        """Process a node's report of its local volumes. The report is stored asynchronously."""
        apply_volume_report(self.planning, self._validate_node_session(context, request.session_id), request)
        self._wake.set()
        return Empty()

    def _count_command(self, service_id: ServiceId, change: int) -> None:
        cleanup = self.planning.loop(OneOffCleanupLoop)
        self._enqueue_keys(cleanup, cleanup.count_command(self.state, service_id, change))

    # -- load reports

    async def watch_routes(self, context: Context, request: WatchRoutes) -> AsyncGenerator[RouteTable]:
        """Stream the route table to a gateway. While the stream is open, no report means no traffic."""
        node, recorder = NodeId(context.caller.node_id), self.intake.recorder
        recorder.on_gateway_connected(node)
        try:
            with self._site_detector.track_gateway(node, request.mesh_port):
                async with aclosing(self.routing.watch_routes(context, request)) as tables:
                    async for table in tables:
                        yield table
        finally:
            recorder.on_gateway_disconnected(node)

    async def handle_traffic_report(self, context: Context, report: TrafficReport) -> TrafficReportReply:
        now = self.runtime.clock.wall()
        reply = self.intake.record_traffic(NodeId(context.caller.node_id), report, now)
        self._wake_if_keys_are_due(now)
        return reply

    async def handle_wake_request(self, context: Context, request: WakeServices) -> Empty:
        now = self.runtime.clock.wall()
        self.intake.record_wake(NodeId(context.caller.node_id), request, now)
        self._wake_if_keys_are_due(now)
        return Empty()

    def record_node_load(self, node: NodeId, heartbeat: Heartbeat, now: float) -> None:
        self.intake.record_heartbeat(node, heartbeat, now)
        self._wake_if_keys_are_due(now)

    def _wake_if_keys_are_due(self, now: float) -> None:
        """Wake the control loops only if they have work, because most reports change nothing."""
        due = self.planning.next_pass_time()
        if due is not None and due <= now:
            self._wake.set()

    # -- callbacks for agent streams

    def on_node_connected(self, node: NodeId) -> Sequence[NodeRequest]:
        pins = list_pins_for_node(self.state, self.planning.loop(VolumePinningLoop), node)
        return (*self.logs.on_node_connected(node), *pins)

    def record_node_support(self, node: NodeId, *, is_supported: bool) -> None:
        self.routing.record_node_support(node, is_supported=is_supported)

    def record_observed_address(self, node: NodeId, address: str) -> None:
        self._site_detector.record_observed_address(node, address)

    def record_clock_skew(self, node: NodeId, ahead_s: float) -> None:
        self.planning.loop(StackExpiryLoop).record_node_clock_offset(node, ahead_s)

    def get_node_services(self, node: NodeId) -> Iterable[ServiceId]:
        return self.intake.get_node_services(node)

    def get_task_for_agent(self, task: Task) -> Task:
        return self.routing.get_task_for_agent(task)

    def on_node_disconnected(self, node: NodeId) -> None:
        self.exec_streams.on_node_disconnected(node)
        self.storage.on_node_disconnected(node)
        self.images.on_node_disconnected(node)

    def on_deadline_changed(self) -> None:
        self._wake.set()

    # -- sessions

    def _mark_ready_nodes_unknown(self, nodes: Sequence[Node]) -> Slices[list[NodeId]]:
        """Mark ready nodes as unknown, because a new leader has no sessions. Return the nodes that must register."""
        yield
        awaited = self.sessions.start_heartbeat_deadlines(nodes, self.runtime.clock.wall())
        unknown_status = NodeUpdate(state=NodeState.UNKNOWN, message=LEADER_CHANGED)
        for node in awaited:
            yield
            if is_node_ready(self.state.nodes[node]):
                self._apply_node_update(node, unknown_status)
        return awaited

    # -- control loop passes

    async def _run_control_loops(self) -> None:
        """Run the control loops whenever they have work, and propose the resulting transactions."""
        loop = asyncio.get_running_loop()
        last_pass = 0.0
        while True:
            if (routes := self.routing.prepare_flush(loop.time())) is not None:
                async with self._state_lock:
                    await run_cooperatively(routes)
            self._wake.clear()
            now = self.runtime.clock.wall()
            self._expire_agent_sessions(now)
            self.routing.flush(now, loop.time())
            due = self.planning.next_pass_time()
            delay_s = (
                last_pass + self._settings.pass_interval_s - loop.time()
                if self.planning.pending.in_flight_count
                else 0.0
            )
            if due is not None and due <= now and delay_s <= 0:
                last_pass = loop.time()
                async with self._state_lock:
                    proposals = await run_cooperatively(self.planning.run(now))
                for volume in self.planning.loop(StackExpiryLoop).take_volumes_to_remove():
                    self._log.info("removing volume of expired stack", volume=volume.name, node_id=volume.node_id)
                    self.agents.send_request(volume.node_id, volume.held)
                for proposal in proposals:
                    self._tasks.spawn(f"proposal-{proposal.number}", self._propose(proposal))
                await asyncio.sleep(0)
                continue
            await wait_at_most(self._compute_sleep_time(due, now, max(delay_s, 0.0), loop.time()), self._wake)

    def _compute_sleep_time(self, due: float | None, now: float, delay_s: float, loop_now: float) -> float:
        """Return the time to sleep, unless input arrives first."""
        waits = [self.sessions.sleep_max_s]
        if due is not None:
            waits.append(max(due - now, delay_s))
        expiry = self.sessions.next_heartbeat_deadline()
        if expiry is not None:
            waits.append(expiry - now)
        waits += self.routing.iter_next_flush_delays(now, loop_now)
        return max(0.0, min(waits))

    def _expire_agent_sessions(self, now: float) -> None:
        if self.sessions.detect_leader_pause(now):
            self._log.warning("leader was paused, resetting heartbeat timers")
        for node in self.sessions.close_expired_sessions(now):
            self._log.warning("node heartbeat expired", silent=node)
            known = self.state.nodes.get(node)
            why = NOT_BACK if known is not None and expected_by(known) else HEARTBEAT_FAILURE
            self._apply_node_update(node, NodeUpdate(state=NodeState.DOWN, message=why))
            self.agents.on_session_closed(node)
            self.routing.remove_node(node)
            self.on_node_disconnected(node)

    async def _propose(self, proposal: TransactionProposal) -> None:
        """Propose a transaction and process its result.

        If leadership is lost or the outcome is unknown, close the leadership term.
        """
        try:
            result = await self._submit_proposal(
                proposal, self.planning.describe_contributing_loops(proposal), self.state.version
            )
        except (Unavailable, DeadlineExceeded) as error:
            self.fail(error)
            return
        async with self._state_lock:
            self.planning.handle_proposal_result(proposal.number, result, self.runtime.clock.wall())
        self._wake.set()

    async def _submit_proposal(self, proposal: TransactionProposal, cause: str, version: int) -> TxResult:
        """Return a transaction's result. ``version`` is the state version that the transaction was planned on.

        If the store rejects the transaction permanently, return that as a conflict instead of raising an error. Its
        writes are then reverted and retried after a backoff. An error would close the leadership term, and a single bad
        write, such as a report from a node, must not be able to cause that.
        """
        started_at = asyncio.get_running_loop().time()
        while True:
            try:
                result = await self.store.propose(
                    proposal.ops, raise_conflict=False, timeout_s=self._settings.propose_timeout_s, cause=cause
                )
            except Unavailable, DeadlineExceeded:
                raise
            except ResourceExhausted as error:
                # The store gave no retry delay, which means that the transaction will never fit.
                if not error.details.retry_ms:
                    return self._reject_proposal(proposal, cause, version, error)
                self._log.info("cluster store is too busy to accept a write", reason=str(error), loops=cause)
                if asyncio.get_running_loop().time() >= started_at + BUSY_REPORT_S:
                    self.planning.record_proposal_delay(proposal, str(error), self.runtime.clock.wall())
                await asyncio.sleep(max(PAUSE_S, error.details.retry_ms / 1000))
                continue
            except SwarmError as error:
                return self._reject_proposal(proposal, cause, version, error)
            if result.conflict is not None:
                log = self._log.warning if result.conflict.reason is ConflictReason.TOO_NEW else self._log.debug
                log("transaction rejected", reason=result.conflict.reason, cause=result.conflict.message)
            return result

    def _reject_proposal(self, proposal: TransactionProposal, cause: str, version: int, error: SwarmError) -> TxResult:
        STORE_DROPPED.add()
        result = blame_largest_write(proposal.ops, version, str(error))
        assert result.conflict is not None, "a rejection always has a conflict"
        why, table, object_id = result.conflict.message, result.conflict.table, result.conflict.id
        self._log.error(
            "failed to write object to the cluster store", reason=why, loops=cause, table=table, id=object_id
        )
        return result

    # -- waiting for the store

    async def _wait_until_stored[KeyT: (NodeId, TaskId)](
        self, waiters: dict[KeyT, list[_WriteWaiter]], keys: Sequence[KeyT]
    ) -> None:
        if not keys:
            return
        waiter = _WriteWaiter(len(keys))
        for key in keys:
            waiters.setdefault(key, []).append(waiter)
        await waiter.future

    def _notify_write_waiters[KeyT: (NodeId, TaskId)](
        self, waiters: dict[KeyT, list[_WriteWaiter]], key: KeyT | None
    ) -> None:
        if key is not None:
            for waiter in waiters.pop(key, ()):
                waiter.settle()


class _WriteWaiter:
    """Waits until a number of objects are stored."""

    def __init__(self, missing: int) -> None:
        self._missing = missing
        self.future: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def settle(self) -> None:
        self._missing -= 1
        if self._missing == 0 and not self.future.done():
            self.future.set_result(None)

    def fail(self, why: SwarmError) -> None:
        if not self.future.done():
            self.future.set_exception(type(why)(why.message, why.details))
            self.future.exception()


async def run_cooperatively[ResultT](work: Slices[ResultT]) -> ResultT:
    """Run long work in time slices, so that other tasks on the event loop, especially heartbeats, can run."""
    turns = run_in_time_slices(work, asyncio.get_running_loop().time)
    while True:
        try:
            next(turns)
        except StopIteration as done:
            result: ResultT = done.value
            return result
        await asyncio.sleep(0)


def run_in_time_slices[ResultT](work: Slices[ResultT], clock: Callable[[], float]) -> Slices[ResultT]:
    """Run the work, and pause only at the end of each time slice.

    Before each pause, run a garbage collection of the young generations. A large table is then scanned while it is
    still small, and moved to the oldest generation. Otherwise, its first scan would happen when it is full, and would
    cause a long pause.
    """
    until = clock() + SLICE_S
    while True:
        try:
            next(work)
        except StopIteration as done:
            result: ResultT = done.value
            return result
        if clock() >= until:
            gc.collect(1)
            yield
            until = clock() + SLICE_S
