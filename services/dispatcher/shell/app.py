"""The dispatcher process. It replicates the store, serves requests, and runs the control loops while this manager is
the leader.

A term is one period for which this dispatcher acts as the leader.

Invariants:

- Without an open term, the process serves only stale reads and watches. In safe mode, it also serves the control API.
- When a term closes, its streams fail with an error that names the new leader.
"""

from __future__ import annotations

import asyncio
import dataclasses
import gc
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import aclosing, suppress

from msgspec.structs import replace

from swarmbus.dispatcher.config import DispatcherSettings
from swarmbus.dispatcher.core.autoscaling.loop import AutoscaleLoop
from swarmbus.dispatcher.core.base.rules_part import RulesPart
from swarmbus.dispatcher.core.canary.loop import CanaryLoop
from swarmbus.dispatcher.core.control_loops import LoopsPart
from swarmbus.dispatcher.core.health.context import IssueContext
from swarmbus.dispatcher.core.health.health_part import HealthPart
from swarmbus.dispatcher.core.health.placement import PlacementAnalyzer
from swarmbus.dispatcher.core.leadership import DispatcherLeadership
from swarmbus.dispatcher.core.local_volumes.pinning import VolumePinningLoop
from swarmbus.dispatcher.core.planning.changed_view import ViewWithPendingChanges
from swarmbus.dispatcher.core.planning.control_loop import PlannerView
from swarmbus.dispatcher.core.routing.route_policies import build_old_password_error, is_password_secret
from swarmbus.dispatcher.core.safe_mode import SafeModeStatus
from swarmbus.dispatcher.core.scheduler.scheduler import Scheduler
from swarmbus.dispatcher.core.scheduler.scheduler_state import SchedulerState
from swarmbus.dispatcher.core.sessions.image_copies import ImageCopies
from swarmbus.dispatcher.shell.audit import AuditReader
from swarmbus.dispatcher.shell.control import ControlApi
from swarmbus.dispatcher.shell.controller_part import Controller, ControllerDependencies, ControllerPart
from swarmbus.dispatcher.shell.failure_monitor import FailureMonitor
from swarmbus.dispatcher.shell.linearizable_reads import ReadBarrier
from swarmbus.dispatcher.shell.metrics import StoreMetrics
from swarmbus.dispatcher.shell.metrics_history import HistoryKeeper
from swarmbus.dispatcher.shell.migration import StoreMigration
from swarmbus.dispatcher.shell.releases import ReleaseController
from swarmbus.dispatcher.shell.requests import RequestProcessor
from swarmbus.dispatcher.shell.runner_jobs import RunnerJobs
from swarmbus.dispatcher.shell.safe_mode import LOOPS_ACTOR, SafeMode
from swarmbus.dispatcher.shell.stored_operations import OperationController
from swarmbus.dispatcher.shell.swarm_clock import ClusterClock
from swarmbus.dispatcher.shell.term import LeaderTerm
from swarmbus.dispatcher.shell.watches import WatchStreams
from swarmbus.kit.bus.api import Context, Listener
from swarmbus.kit.bus.input_limits import InputLimitingMethodTable
from swarmbus.kit.bus.reconnect import make_local_dialer
from swarmbus.kit.errors import Details, Unavailable
from swarmbus.kit.features import load_parts
from swarmbus.kit.lifecycle.app import AppDependencies
from swarmbus.kit.messages import exec as exec_messages
from swarmbus.kit.messages import (
    images,
    leases,
    logs,
    metrics_history,
    node_storage,
    overlay,
    routes,
    session,
    task_reports,
)
from swarmbus.kit.messages.host_usage import NodeUsage
from swarmbus.kit.messages.registry_logins import CHECK_LOGIN
from swarmbus.kit.messages.store import RaftStatus
from swarmbus.kit.model.objects import LocalVolume, Object, Secret
from swarmbus.kit.runtime.drivers.volume_driver import VolumeDriverRegistry
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.notifier import ChangeNotifier
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.kit.runtime.telemetry.metrics import MANAGER_LEADER
from swarmbus.kit.store.client import StoreClient
from swarmbus.kit.store.replica import ChangeBatch, StoreReplica

LEADER_WAIT_S = 1.0
"""How long a request waits for a leader election to finish, or for this manager to finish becoming the leader."""
STREAM_CLEANUP_S = 1.0
"""The streams of a leadership term finish within this time after the term closes."""


class DispatcherApp:
    def __init__(
        self,
        settings: DispatcherSettings,
        runtime: AppDependencies,
        *,
        volume_drivers: VolumeDriverRegistry | None = None,
        monitors_failures: bool = False,
        saves_history: bool = False,
    ) -> None:
        """Set ``monitors_failures`` to enable safe mode, and ``saves_history`` to save the metrics history to a file.

        Failure monitoring uses a timer signal, so it requires that no other app runs in the same process.
        """
        self._settings = settings
        self.feature_memory: dict[type, object] = {}
        host_clock = runtime.clock
        self._volume_drivers = volume_drivers or VolumeDriverRegistry(settings.volume_drivers)
        self._clock = ClusterClock(runtime.clock)
        runtime = self._runtime = replace(runtime, clock=self._clock)
        self._log = Log("dispatcher")
        self._tasks = TaskOwner("dispatcher")
        dial = make_local_dialer(runtime.bus, settings.socket("raft"))
        self._store = StoreClient(
            dial=dial, client_id=runtime.ids.new("client"), clock=runtime.clock, actor=LOOPS_ACTOR
        )
        self._replica = StoreReplica(dial)
        self._replica.add_listener(self._on_store_changes)
        store_metrics = StoreMetrics()
        self._replica.add_listener(
            lambda batch: store_metrics.on_store_changes(batch, is_leader=self._term is not None)
        )
        self._leadership = DispatcherLeadership(runtime.node.facts.node_id)
        self._reads = ReadBarrier(self._store, self._replica, self._tasks, settings.read_timeout_s)
        self._watches = WatchStreams(self._replica.state, AuditReader(self._store))
        failures_path = settings.run_dir / "dispatcher-failures.json" if monitors_failures else None
        self._monitor = FailureMonitor(failures_path, self._replica, host_clock)
        self._safe_mode = SafeMode(self._monitor, self._replica, self._store, host_clock, runtime.node.facts.node_id)
        self._history = HistoryKeeper(runtime, self._replica.state)
        self._saves_history = saves_history
        self._changed = ChangeNotifier()
        self._term: LeaderTerm | None = None
        self._controllers: list[Controller] = []
        self._listener: Listener | None = None

    # -- lifecycle

    async def start(self) -> None:
        if self._saves_history:
            self._history.load(self._settings.metrics_history_path)
        table = InputLimitingMethodTable(self._clock)
        requests = RequestProcessor(table, self._runtime, self._store, self._replica.state, self._reads, self)
        ControlApi(requests, self._watches).serve()
        self._migration = StoreMigration(requests)
        self._controllers.append(self._migration)
        self._start_features(requests)
        requests.list(metrics_history.METRICS, self._history.query)
        requests.list(task_reports.TASK_REPORTS, self._query_task_reports)
        by, by_next = self._make_leader_handler, self._leader_stream_handler
        table.on_feed(session.SESSION, by_next(lambda term: term.agents.stream_session))
        table.on_call(session.HEARTBEAT, by(lambda term: term.agents.handle_heartbeat))
        table.on_call(session.UPDATE_DESCRIPTION, by(lambda term: term.agents.handle_description))
        table.on_call(session.AWAY, by(lambda term: term.handle_node_shutdown_notice))
        table.on_feed(session.ASSIGNMENTS, by(lambda term: term.agents.stream_assignments))
        table.on_call(session.UPDATE_STATUS, by(lambda term: term.handle_task_statuses))
        table.on_call(session.REPORT_VOLUMES, by(lambda term: term.handle_local_volume_report))
        table.on_call(session.UPDATE_VOLUMES, by(lambda term: term.handle_volumes_unpublished))
        table.on_call(leases.USE_LEASE, by(lambda term: term.leases.handle_request))
        table.on_feed(routes.WATCH, by_next(lambda term: term.watch_routes))
        table.on_call(routes.ACK, by(lambda term: term.routing.acknowledge_routes))
        table.on_call(routes.REPORT, by(lambda term: term.handle_traffic_report))
        table.on_call(routes.WAKE, by(lambda term: term.handle_wake_request))
        table.on_feed(metrics_history.WATCH_HISTORY, by_next(lambda term: term.history.watch))
        table.on_feed(overlay.WATCH, by_next(lambda term: term.routing.watch_overlays))
        table.on_call(overlay.ACK, by(lambda term: term.routing.acknowledge_overlays))
        table.on_feed(logs.SUBSCRIBE, by(lambda term: term.logs.subscribe))
        table.on_call(logs.PUBLISH, by(lambda term: term.logs.publish))
        table.on_feed(exec_messages.OPEN, by(lambda term: term.exec_streams.open))
        table.on_call(exec_messages.INPUT, by(lambda term: term.exec_streams.receive_user_input))
        table.on_feed(exec_messages.SERVE, by(lambda term: term.exec_streams.serve))
        table.on_call(exec_messages.PUBLISH, by(lambda term: term.exec_streams.receive_agent_output))
        table.on_call(node_storage.MEASURE_NODE, by(lambda term: term.storage.measure))
        table.on_call(node_storage.PRUNE_NODE, by(lambda term: term.storage.prune))
        table.on_call(node_storage.REPORT_STORAGE, by(lambda term: term.storage.receive_reply))
        table.on_call(images.RESOLVE, by(lambda term: term.images.resolve))
        table.on_call(CHECK_LOGIN, by(lambda term: term.images.check_login))
        table.on_call(images.REPORT_RESULT, by(lambda term: term.images.receive_reply))
        self._listener = await self._runtime.bus.listen_local(self._settings.socket("dispatcher"), table)

    def _start_features(self, requests: RequestProcessor) -> None:
        # Without this, the first request that needs a part would block the leader while it is imported.
        for kind in (RulesPart, HealthPart, LoopsPart):
            load_parts(kind)
        runner = self._runner = RunnerJobs(requests)
        self._tasks.spawn("runner", runner.report_need())
        operations = OperationController(requests, runner)
        self._replica.add_listener(operations.on_store_changes)
        self._controllers.append(operations)
        dependencies = ControllerDependencies(
            requests=requests, replica=self._replica, settings=self._settings, operations=operations, runner=runner
        )
        self._controllers.append(ReleaseController(dependencies))
        for part in load_parts(ControllerPart):
            if (controller := part.start(dependencies)) is not None:
                self._controllers.append(controller)
                self._tasks.spawn(type(controller).__name__, controller.run())

    async def serve(self) -> None:
        """Follow Raft and the store, and act as the leader when elected, until canceled."""
        self._tasks.spawn("replica", self._replica.run())
        self._tasks.spawn("raft", self._watch_raft())
        self._tasks.spawn("terms", self._run_leadership_loop())
        self._tasks.spawn("monitor", self._monitor.run())
        self._tasks.spawn("handlers", self._watch_handler_crashes())
        gateway = make_local_dialer(self._runtime.bus, self._settings.socket("gateway"))
        self._tasks.spawn("history-copies", self._history.copy_from_leaders(gateway, self._leadership, self._changed))
        self._tasks.spawn("history-saves", self._history.save_periodically())
        error = await self._tasks.failed()
        self._monitor.record_crash(error)
        raise error

    async def _watch_handler_crashes(self) -> None:
        """Record a failed assertion in a request handler as a crash. The process lifecycle code then exits."""
        self._monitor.record_crash(await self._runtime.bus.failed())

    async def stop(self) -> None:
        """Redirect clients to another manager, wait for in-flight calls, and close all connections."""
        if self._term is not None:
            await self._term.close(self._leadership.not_leader_error())
        if self._listener is not None:
            await self._listener.close(drain_s=self._settings.drain_s)
        await self._tasks.close()
        self._monitor.on_leader_term_closed()
        await self._replica.close()
        await self._store.close()
        await self._history.save()

    # -- leadership

    @property
    def raft(self) -> RaftStatus | None:
        return self._leadership.status

    async def ensure_leader(self, remaining_s: float | None = None) -> None:
        """Return if this manager is the leader. Otherwise, raise Unavailable, which names the leader if there is one.

        If no leader is known, this waits briefly, but it always raises before the caller's deadline. A timeout would
        leave the caller unsure whether anything was changed.
        """
        is_superseded = self.raft is not None and self.raft.is_superseded
        if self._term is None and not self._safe_mode.is_leading and not is_superseded:
            with suppress(TimeoutError):
                async with asyncio.timeout(
                    LEADER_WAIT_S if remaining_s is None else min(LEADER_WAIT_S, remaining_s / 2)
                ):
                    await self._wait_until_leader_known()
        if not self._safe_mode.is_leading:
            self._require_leader_term()

    async def _wait_until_leader_known(self) -> None:
        while self._term is None and not self._safe_mode.is_leading and not self._leadership.is_other_leader_known:
            await self._changed.wait()

    def safe_mode(self) -> SafeModeStatus | None:
        """Return the safe mode status, or None if this manager isn't in safe mode."""
        return self._safe_mode.status()

    def planner_state(self) -> tuple[PlannerView, SchedulerState | None]:
        """Return the control loops' view of the store, and the scheduler's state.

        Only the leader has scheduler state.
        """
        if self._term is None:
            return ViewWithPendingChanges(self._replica.state), None
        planning = self._term.planning
        return planning.pending, planning.loop(Scheduler).state

    def request_volume_removal(self, volume: LocalVolume) -> None:
        self._require_leader_term().agents.send_request(volume.node_id, volume.held)

    def get_image_copies(self) -> ImageCopies | None:
        return None if self._term is None else self._term.agents.images

    async def wait_for_access_change(self, changed: Object, within_s: float) -> None:
        if self._term is not None:
            await self._term.routing.wait_for_access_change(changed, within_s)
        elif isinstance(changed, Secret) and is_password_secret(self._replica.state, changed):
            raise build_old_password_error(changed)

    def build_issue_context(self) -> IssueContext:
        """Return the input for detecting and explaining issues. Only the leader has the nodes' reports."""
        view, scheduler = self.planner_state()
        term, now, placements = self._term, self._clock.wall(), PlacementAnalyzer(view, scheduler)
        context = IssueContext(state=self._replica.state, view=view, now=now, placements=placements, raft=self.raft)
        if term is None:
            return context
        return dataclasses.replace(
            context,
            gateways=term.routing.get_port_problems(self._runtime.node.facts.node_id),
            is_access_change_pending=term.routing.is_access_change_pending,
            rejections=term.planning.rejections.get_unexpired(now),
            disks=term.agents.disks,
            feature_memory=self.feature_memory,
            image_copies=term.agents.images,
            traffic=term.intake.traffic,
            task_reports=term.intake.task_reports,
            volume_reports=term.planning.loop(VolumePinningLoop).reports,
            autoscaler=term.planning.loop(AutoscaleLoop),
            canaries=term.planning.loop(CanaryLoop),
        )

    def _query_task_reports(self, request: task_reports.TaskReportsRequest) -> Iterator[task_reports.TaskReportsReply]:
        return self._require_leader_term().intake.task_reports.query(request, self._clock.wall())

    def list_node_usage(self) -> tuple[NodeUsage, ...]:
        """Return the CPU, memory, and disk usage of the nodes. Only the leader has it."""
        if self._term is None:
            return ()
        hosts, tasks, disks = self._term.agents.host_usage, self._term.intake.task_usage, self._term.agents.disks
        return tuple(
            NodeUsage(node_id=node, host=hosts[node], tasks=tasks.get(node), disks=tuple(disks.get(node, ())))
            for node in sorted(hosts)
        )

    def _make_leader_handler[ReplyT, RequestT](
        self, part: Callable[[LeaderTerm], Callable[[Context, RequestT], ReplyT]]
    ) -> Callable[[Context, RequestT], ReplyT]:
        """Return a request handler that delegates to the current leadership term.

        If this manager isn't the leader, the handler raises Unavailable, which names the leader.
        """

        def handle(context: Context, request: RequestT) -> ReplyT:
            return part(self._require_leader_term())(context, request)

        return handle

    def _leader_stream_handler[RequestT, ItemT](
        self, part: Callable[[LeaderTerm], Callable[[Context, RequestT], AsyncGenerator[ItemT]]]
    ) -> Callable[[Context, RequestT], AsyncGenerator[ItemT]]:
        """Like ``_make_leader_handler``, but for the first streams that a node opens.

        If this manager is about to become the leader, the handler waits instead of raising an error.
        """

        async def handle_stream(context: Context, request: RequestT) -> AsyncGenerator[ItemT]:
            await self.ensure_leader()
            async with aclosing(part(self._require_leader_term())(context, request)) as items:
                async for item in items:
                    yield item

        return handle_stream

    def _require_leader_term(self) -> LeaderTerm:
        if self._safe_mode.is_leading:
            raise Unavailable("the leader is in safe mode: run `swarmctl why` for details", Details(retry_ms=1000))
        if self._term is None:
            raise self._leadership.not_leader_error()
        return self._term

    def _on_store_changes(self, batch: ChangeBatch) -> None:
        self._watches.on_store_changes(batch)
        self._history.on_store_changes(batch)
        if self._term is not None:
            self._term.absorb(batch)
            return
        self._safe_mode.on_store_changes(batch)
        stamps = (event.object.meta.updated_at for event in batch.events) if batch.reset else (batch.origin.at,)
        self._clock.observe_leader_timestamp(max(stamps, default=0.0))
        self._changed.notify_all()

    async def _watch_raft(self) -> None:
        async for status in self._store.watch_status():
            if self._leadership.apply_raft_status(status) and self._term is not None:
                self._term.fail(self._leadership.not_leader_error())
            if self._term is not None:
                self._term.sync_raft_members()
                self._term.agents.notify()
            self._changed.notify_all()

    async def _run_leadership_loop(self) -> None:
        """Open a leadership term whenever this manager becomes the leader, and run it until it closes."""
        state = self._replica.state
        while True:
            if self._replica.synced and self._leadership.try_open_term(
                state.version, has_cluster=state.cluster is not None
            ):
                if self._safe_mode.is_active:
                    await self._lead_in_safe_mode()
                    continue
                self._monitor.on_leader_term_started()
                await self._run_term()
                self._monitor.on_leader_term_closed()
                self._safe_mode.update()
                asyncio.get_running_loop().call_later(STREAM_CLEANUP_S, self._collect_garbage)
            else:
                await self._changed.wait()

    async def _lead_in_safe_mode(self) -> None:
        MANAGER_LEADER.set(1)
        await self._safe_mode.run_as_leader(lambda: self._leadership.open_term is not None, self._changed)
        MANAGER_LEADER.set(0)
        self._leadership.abandon_term()

    def _collect_garbage(self) -> None:
        """Free the memory of the previous leadership term.

        This is skipped if a new term has opened, because garbage collection would delay responses to agents.
        """
        if self._leadership.open_term is None:
            gc.collect()

    async def _run_term(self) -> None:
        self._clock.start_term()
        await self._migration.convert()
        # Hold the state lock while loading, so that no store change is missed between loading the state and subscribing
        # to changes.
        async with self._replica.state_lock:
            if self._leadership.status is None:
                return  # The connection to Raft was lost while this waited for the lock.
            term = LeaderTerm(
                settings=self._settings,
                runtime=self._runtime,
                store=self._store,
                reads=self._reads,
                replica=self._replica,
                leadership=self._leadership,
                volume_drivers=self._volume_drivers,
                history=self._history.history,
            )
            await term.load()
            if self._leadership.open_term is None:
                return  # Another manager became the leader while the term was loading.
            self._term = term
        self._changed.notify_all()
        controllers = [self._tasks.spawn(type(each).__name__, each.run_as_leader()) for each in self._controllers]
        controllers.append(self._tasks.spawn("runner-term", self._runner.run_as_leader()))
        MANAGER_LEADER.set(1)
        try:
            error = await term.run()
            self._log.warning("dispatcher stopped acting as leader", cause=str(error))
        finally:
            for task in controllers:
                task.cancel()
            self._term = None
            MANAGER_LEADER.set(0)
            await term.close(self._leadership.not_leader_error())
        self._leadership.abandon_term()
        self._changed.notify_all()
