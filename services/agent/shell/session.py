"""Maintains the node's session with the leader's dispatcher, by running the actions that ``core.session`` returns.

An ``_SessionAttempt`` represents one attempt to register, and becomes the session if the registration succeeds. It owns the
session and assignment streams, heartbeats, status reports, log subscriptions, and exec sessions, and closes them
together. It sends events to the state machine in ``core.session``. Events from an earlier attempt are dropped.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial
from itertools import count
from pathlib import Path

from msgspec.structs import replace

from swarmbus.agent.core.session import (
    Action,
    AssignmentMessageMissed,
    CloseSession,
    Connected,
    Event,
    HeartbeatAcknowledged,
    OpenAssignmentsStream,
    OpenSession,
    Registered,
    ResendAllTaskStatuses,
    SendHeartbeat,
    SessionLost,
    SessionStateMachine,
    SessionTimerExpired,
    SignalReady,
    Stage,
    StartSession,
    StopReconnecting,
)
from swarmbus.agent.core.status_reports import RETRY_DELAY_S
from swarmbus.agent.shell.exec_relay import ExecRelay
from swarmbus.agent.shell.host_usage import HostUsageMeter
from swarmbus.agent.shell.image_copies import ImageCopier
from swarmbus.agent.shell.images import ImageDigestResolver
from swarmbus.agent.shell.local_volumes import LocalVolumeTracker
from swarmbus.agent.shell.logs import TaskLogPublisher
from swarmbus.agent.shell.metric_commands import MetricCommandRunner
from swarmbus.agent.shell.outbox import TaskStatusOutbox
from swarmbus.agent.shell.status_commands import StatusCommandRunner
from swarmbus.agent.shell.storage_report import StorageReporter
from swarmbus.agent.shell.tasks import TaskRunner
from swarmbus.agent.shell.usage import TaskUsageMonitor
from swarmbus.agent.shell.volumes import ClusterVolumeMounter
from swarmbus.kit import errors
from swarmbus.kit.bus.connection import Connection
from swarmbus.kit.bus.session import ManagerLink
from swarmbus.kit.lifecycle.app import AppDependencies
from swarmbus.kit.messages import session as messages
from swarmbus.kit.messages.supervise import NodeReport, ShutdownNotice
from swarmbus.kit.model.ids import SessionId
from swarmbus.kit.model.objects import Node, NodeDescription
from swarmbus.kit.model.states import IssuanceState
from swarmbus.kit.model.status.node_status_messages import DUPLICATE_NODE_HINT, has_duplicate_identity
from swarmbus.kit.model.validation.validate_ingress import is_ip_address
from swarmbus.kit.runtime.host.local_address import own_address
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.notifier import wait_at_most
from swarmbus.kit.runtime.tasks import TaskOwner

CONNECT_TIMEOUT_S = 15.0
"""Timeout for connecting to a manager. It exceeds ``ManagerLink``'s backoff plus one attempt, in a small cluster."""
REPORT_TIMEOUT_S = 10.0
HEARTBEAT_TIMEOUT_S = 5.0
VOLUME_REPORT_DELAY_S = 3.0
"""Minimum time between volume reports, because each change is a write to the cluster's store."""
DESCRIPTION_DELAY_S = 1.0
"""Minimum time between updates of the node's description, which are also writes to the store."""
SHUTDOWN_NOTICE_TIMEOUT_S = 4.0
"""Timeout for notifying the leader that the node is stopping."""
SHUTDOWN_NOTICE_NO_LEADER_TIMEOUT_S = 1.0
"""Timeout for notifying the leader that the node is stopping, if the node has no session at that time.

It is short because the whole cluster may be stopping, but not zero because a new leader may be about to take over.
"""


_SessionPart = Callable[[SessionId], Coroutine[None, None, None]]


def get_heartbeat_timeout_s(link: ManagerLink) -> float:
    """A leader with many nodes gets more time, because its load grows further if they all reconnect."""
    return HEARTBEAT_TIMEOUT_S + link.pause_s / 3


def _find_source_address(link: ManagerLink, manager: str) -> str:
    """Return this host's address on its route to a manager. A name isn't resolved, because that would block."""
    hosts = (each.addr.rpartition(":")[0].strip("[]") for each in link.managers if each.node_id in {manager, ""})
    return next(map(own_address, filter(is_ip_address, hosts)), "")


class DispatcherSession:
    """The node's session, which is reopened whenever it is lost."""

    def __init__(
        self,
        *,
        runtime: AppDependencies,
        link: ManagerLink,
        tasks: TaskRunner,
        volumes: ClusterVolumeMounter,
        local_volumes: LocalVolumeTracker,
        outbox: TaskStatusOutbox,
        describe: Callable[[], NodeDescription],
        on_node: Callable[[Node], None],
        on_sites: Callable[[bool], None],
        storage: StorageReporter,
        usage: TaskUsageMonitor,
        metrics: MetricCommandRunner,
        status_commands: StatusCommandRunner,
        image_copier: ImageCopier,
        addr: str,
        local_addr: str,
        access_log: Path,
    ) -> None:
        self._access_log = access_log
        self._runtime = runtime
        self._link = link
        self._tasks = tasks
        self._volumes = volumes
        self._local_volumes = local_volumes
        self._outbox = outbox
        self._describe = describe
        self._on_node = on_node
        self._on_sites = on_sites
        self._storage = storage
        self._host_usage = HostUsageMeter()
        self._usage = usage
        self._metrics = metrics
        self._status_commands = status_commands
        self._image_copier = image_copier
        self._addr = addr
        self._local_addr = local_addr
        self._log = Log("session")
        self._machine = SessionStateMachine(runtime.rng)
        self._inbox: asyncio.Queue[tuple[_SessionAttempt | None, Event | BaseException]] = asyncio.Queue()
        self._attempt: _SessionAttempt | None = None
        self._description_due = asyncio.Event()
        self._description_numbers = count(1)
        self.run_id = runtime.ids.new("run")
        self._problem = ""

    async def report_duplicate_node_identity(self, problem: str) -> None:
        """Log that two hosts are using this node's identity, and report that to the supervisor.

        ``problem`` is the message to report. An empty string clears an earlier report.
        """
        if problem != self._problem:
            self._problem = problem
            if problem:
                self._log.error(problem, remedy=DUPLICATE_NODE_HINT)
            await self._runtime.node.report_node(NodeReport(problem=problem))

    def check_description(self) -> None:
        """Send the node's description to the leader if it has changed."""
        self._description_due.set()

    def restart(self, reason: str) -> None:
        """Close the session and open a new one immediately."""
        self._inbox.put_nowait((None, SessionLost(reason, immediately=True)))

    async def run(self) -> None:
        """Maintain a session until canceled. Raises Unauthenticated if the node was removed from the cluster."""
        try:
            await self._execute_actions(self._machine.step(self._now(), StartSession()))
            while True:
                event = await self._wait_for_next_event()
                if event is not None:
                    await self._execute_actions(self._machine.step(self._now(), event))
        finally:
            await self._close_current_attempt()

    async def notify_shutdown(self, shutdown: ShutdownNotice) -> None:
        """Notify the leader that the node is stopping.

        If no leader is reachable, the cluster detects the shutdown later, when the node's heartbeats time out.
        """
        machine = self._machine
        notice = messages.AwayNotice(session_id=machine.session_id, back_within_s=shutdown.back_within_s)
        timeout_s = (
            SHUTDOWN_NOTICE_TIMEOUT_S if machine.stage is Stage.REGISTERED else SHUTDOWN_NOTICE_NO_LEADER_TIMEOUT_S
        )
        try:
            async with asyncio.timeout(timeout_s):
                while not await self._send_shutdown_notice(notice, timeout_s):
                    pass  # Retry without a delay, because ``ManagerLink`` has already waited for its backoff.
        except (TimeoutError, errors.SwarmError) as error:
            self._log.warning(
                "failed to notify the cluster of shutdown", cause=str(error) or "no manager responded in time"
            )

    async def _send_shutdown_notice(self, notice: messages.AwayNotice, timeout_s: float) -> bool:
        """Send the notice to the presumed leader. Return False if another manager must be tried."""
        connection = await self._link.wait_for_connection()
        try:
            await connection.call(messages.AWAY, notice, timeout_s=timeout_s)
        except errors.Unavailable as error:
            await self._link.report(connection, error)
            return False
        return True

    async def _wait_for_next_event(self) -> Event | None:
        deadline = self._machine.deadline()
        try:
            async with asyncio.timeout(None if deadline is None else max(0.0, deadline - self._now())):
                source, event = await self._inbox.get()
        except TimeoutError:
            return SessionTimerExpired()
        if isinstance(event, BaseException):
            raise event
        return event if source in {None, self._attempt} else None

    async def _execute_actions(self, actions: list[Action]) -> None:
        for action in actions:
            match action:
                case OpenSession(session_id):
                    self._attempt = _SessionAttempt(self, session_id)
                case CloseSession(reason):
                    self._log.warning("agent lost its session with the dispatcher", reason=reason)
                    await self._close_current_attempt()
                case OpenAssignmentsStream(session_id):
                    assert self._attempt is not None, "assignments belong to a session"
                    self._attempt.open_assignments_stream(session_id)
                case SendHeartbeat(session_id):
                    assert self._attempt is not None, "a heartbeat belongs to a session"
                    self._attempt.start_heartbeat_request(session_id)
                case ResendAllTaskStatuses():
                    self._outbox.put(self._tasks.get_latest_statuses())
                case SignalReady():
                    await self._runtime.node.report_ready()
                case StopReconnecting(reason):
                    raise errors.Unauthenticated(f"this node is not a member of the cluster anymore: {reason}")

    async def _close_current_attempt(self) -> None:
        attempt, self._attempt = self._attempt, None
        if attempt is not None:
            await attempt.close()
        self._outbox.reports.lost()
        # Stop the metric commands, because the leader assigns them to another node if this one stays disconnected.
        self._metrics.set_commands(())

    def _now(self) -> float:
        return self._runtime.clock.monotonic()


class _SessionAttempt:
    """One attempt to open a session, which becomes the session if it succeeds."""

    def __init__(self, session: DispatcherSession, session_id: SessionId) -> None:
        self._session = session
        self._owner = TaskOwner("session")
        self._connection: Connection | None = None
        self._node: Node | None = None
        self._assignments: asyncio.Task[None] | None = None
        self._confirmation: asyncio.Task[None] | None = None
        self._volumes_reported = asyncio.Event()
        self._spawn_part("stream", self._receive_session_messages, session_id)
        self._owner.spawn("watch", self._forward_background_failure())

    def open_assignments_stream(self, session_id: SessionId) -> None:
        """Open the assignments stream, replacing any existing one."""
        if self._assignments is not None:
            self._assignments.cancel()
        self._assignments = self._spawn_part("assignments", self._receive_assignments, session_id)

    def start_heartbeat_request(self, session_id: SessionId) -> None:
        self._spawn_part("heartbeat", self._send_heartbeat, session_id)

    async def close(self) -> None:
        """Cancel this attempt's streams and background tasks.

        The connection stays open, because ``ManagerLink`` owns it.
        """
        await self._owner.close()

    # -- session parts --

    def _spawn_part(self, name: str, part: _SessionPart, session_id: SessionId) -> asyncio.Task[None]:
        return self._owner.spawn(name, self._run_and_report_session_loss(part, session_id))

    async def _forward_background_failure(self) -> None:
        """Forward an unexpected exception from this attempt's background tasks to ``Session.run``, which reraises it."""
        self._session._inbox.put_nowait((self, await self._owner.failed()))

    async def _run_and_report_session_loss(self, part: _SessionPart, session_id: SessionId) -> None:
        """Run one part of the session, such as a stream or heartbeat, and treat its failure as a lost session.

        ``part`` is a callable instead of a coroutine, so that no unawaited coroutine is left if the task is canceled
        before it starts.
        """
        try:
            await part(session_id)
        except errors.SwarmError as error:
            await self._report_to_link(error)
            if isinstance(error, errors.Distrusted):
                await self._session._runtime.node.report_node(NodeReport(distrusts=True))
            if error.details.reason == errors.ErrorReason.DUPLICATE_IDENTITY:
                await self._session.report_duplicate_node_identity(str(error))
            rejected = self._is_unknown_node_error(error)
            if rejected:
                self._session._link.record_response()
            self._enqueue_event(
                SessionLost(
                    str(error),
                    session_unknown=isinstance(error, (errors.InvalidArgument, errors.NotFound)),
                    immediately=bool(error.details.leader_addr),
                    rejected=rejected,
                )
            )

    def _is_unknown_node_error(self, error: errors.SwarmError) -> bool:
        """Return whether an error means that the cluster doesn't recognize this node."""
        if isinstance(error, errors.Distrusted) or not isinstance(
            error, (errors.NotFound, errors.Unauthenticated, errors.PermissionDenied)
        ):
            return False
        return not self._is_certificate_expired() and not self._is_own_manager()

    def _is_own_manager(self) -> bool:
        """Return whether the connected manager runs on this node.

        A rejection by that manager isn't taken as proof that the node was removed from the cluster.
        """
        connection = self._connection
        return connection is not None and connection.peer.node_id == self._session._runtime.node.facts.node_id

    def _is_certificate_expired(self) -> bool:
        """Return whether this node's certificate has expired.

        If so, a rejection may be temporary until it is renewed.
        """
        runtime = self._session._runtime
        return 0.0 < runtime.node.facts.not_after < runtime.clock.wall()

    async def _report_to_link(self, error: errors.SwarmError) -> None:
        """Report a connection's error to ``ManagerLink``, which selects the manager.

        A timeout counts as unavailable.
        """
        if self._connection is not None:
            timed_out = isinstance(error, errors.DeadlineExceeded)
            await self._session._link.report(self._connection, errors.Unavailable(str(error)) if timed_out else error)

    async def _receive_session_messages(self, session_id: SessionId) -> None:
        session = self._session
        connection = self._connection = await session._link.wait_for_connection(timeout_s=CONNECT_TIMEOUT_S)
        self._enqueue_event(Connected(session._link.pause_s))
        request = messages.SessionRequest(
            description=session._describe(),
            description_number=next(session._description_numbers),
            session_id=session_id,
            addr=session._addr,
            source_addr=_find_source_address(session._link, connection.peer.node_id),
            answers_about_images=True,
            uses_stored_logins=True,
            measures_storage=True,
            run=session.run_id,
        )
        tasks, runtime = session._tasks, session._runtime
        logs = TaskLogPublisher(
            connection=connection,
            tasks=tasks,
            node_id=runtime.node.facts.node_id,
            owner=self._owner,
            access_log=session._access_log,
        )
        execs = ExecRelay(
            connection=connection, tasks=tasks, clock=runtime.clock, node_addr=session._local_addr, owner=self._owner
        )
        images = ImageDigestResolver(connection, tasks.get_driver, self._owner)
        registered = SessionId("")
        async with connection.open(messages.SESSION, request) as stream:
            async for message in stream:
                if message.node is not None:  # The node's labels must be known before the first assignment arrives.
                    session._on_node(message.node)
                if not registered:
                    registered = message.session_id
                    session._link.record_success()
                    self._spawn_part("reports", self._report_task_statuses, registered)
                    self._spawn_part("volumes", self._report_unpublished_volumes, registered)
                    self._spawn_part("local volumes", self._report_local_volumes, registered)
                    self._spawn_part("images", self._report_images, registered)
                    self._spawn_part("description", partial(self._report_description, request.description), registered)
                    self._enqueue_event(Registered(registered))
                    session._log.info(
                        "agent registered a session with the dispatcher",
                        session=registered,
                        manager=connection.peer.node_id,
                    )
                for question in message.storage_questions:
                    self._owner.spawn("storage", session._storage.respond(connection, question))
                await self._apply_session_message(message, logs, execs, images)
        self._enqueue_event(SessionLost("the dispatcher closed the session"))

    async def _apply_session_message(
        self, message: messages.SessionMessage, logs: TaskLogPublisher, execs: ExecRelay, images: ImageDigestResolver
    ) -> None:
        node = self._session._runtime.node
        self._session._on_sites(message.has_sites)
        if message.managers:
            self._session._link.set_managers(message.managers)
            await node.report_managers(message.managers)
        if message.node is not None or message.root_bundle:
            self._node = message.node or self._node
            if message.node is not None:
                await self._session.report_duplicate_node_identity(
                    message.node.status.message if has_duplicate_identity(message.node) else ""
                )
            await node.report_node(_build_node_report(self._node, message))
        for request in message.log_requests:
            logs.handle_request(request)
        for exec_request in message.exec_requests:
            execs.handle_request(exec_request)
        for question in message.image_questions:
            images.handle_request(question)
        for volume in message.doomed_volumes:
            self._session._local_volumes.remove(volume)
        if message.volume_pins:
            self._session._local_volumes.record_pins(message.volume_pins)

    async def _receive_assignments(self, session_id: SessionId) -> None:
        assert self._connection is not None, "a registered session has a connection"
        request = messages.AssignmentsRequest(session_id=session_id)
        async with self._connection.open(messages.ASSIGNMENTS, request) as stream:
            async for message in stream:
                gap = self._session._tasks.apply(message)
                if gap is None:
                    self._session._volumes.apply(message)
                    if self._confirmation is None and not message.more_follows:
                        self._confirmation = self._spawn_part("assurance", self._confirm_task_starts, session_id)
                else:
                    self._session._log.warning("missed a task assignment update from the dispatcher", reason=gap)
                    self._enqueue_event(AssignmentMessageMissed())
                    return
        self._enqueue_event(SessionLost("the dispatcher closed the assignments stream"))

    async def _confirm_task_starts(self, session_id: SessionId) -> None:
        """Confirm with the leader that the session is still valid, so that its assigned tasks may start."""
        assert self._connection is not None, "a registered session has a connection"
        request = messages.Heartbeat(session_id=session_id, status_results=())
        send_heartbeat = partial(
            self._connection.call, messages.HEARTBEAT, request, timeout_s=get_heartbeat_timeout_s(self._session._link)
        )
        await self._session._tasks.start_confirmation.run(send_heartbeat)

    async def _send_heartbeat(self, session_id: SessionId) -> None:
        assert self._connection is not None, "a registered session has a connection"
        session = self._session
        request = messages.Heartbeat(
            session_id=session_id,
            disks=session._storage.list_disks(),
            at=session._runtime.clock.wall(),
            host=session._host_usage.measure(),
            usage=session._usage.take_rows(),
            metrics=session._metrics.get_latest_values(),
            status_results=session._status_commands.take_results(),
            memory_kills=session._usage.memory_kills.list_recent(session._runtime.clock.monotonic()),
        )
        reply = await self._connection.call(
            messages.HEARTBEAT, request, timeout_s=get_heartbeat_timeout_s(self._session._link)
        )
        session._usage.schedule_pass(reply.period_s)
        session._metrics.set_commands(reply.metrics)
        session._image_copier.on_heartbeat_reply(reply)
        self._enqueue_event(HeartbeatAcknowledged(reply.period_s))

    async def _report_images(self, session_id: SessionId) -> None:
        connection, request = self._connection, messages.Heartbeat(session_id=session_id, status_results=())
        assert connection is not None, "a registered session has a connection"
        await self._session._image_copier.report(
            lambda report: connection.call(
                messages.HEARTBEAT, replace(request, images=report), timeout_s=REPORT_TIMEOUT_S
            )
        )

    async def _report_task_statuses(self, session_id: SessionId) -> None:
        """Send task statuses to the dispatcher in batches, until each status is acknowledged.

        An error ends the session, and the batch is resent in the next session. A timeout only causes a retry.
        Heartbeats already detect whether the leader is alive, and a new session would add load to a busy leader,
        because all tasks and statuses are then resent.

        No status is sent until the local volumes have been reported, so that the leader knows about them before it
        replaces an exited task.
        """
        assert self._connection is not None, "a registered session has a connection"
        await self._volumes_reported.wait()
        session, reports = self._session, self._session._outbox.reports
        while True:
            await self._wait_until_status_batch_due()
            batch = reports.next_batch(session._now())
            request = messages.UpdateTaskStatus(session_id=session_id, updates=batch)
            try:
                await self._connection.call(messages.UPDATE_STATUS, request, timeout_s=REPORT_TIMEOUT_S)
            except errors.DeadlineExceeded:
                reports.on_batch_timed_out(session._now())
            else:
                reports.acknowledged(session._now())

    async def _report_unpublished_volumes(self, session_id: SessionId) -> None:
        """Report unpublished cluster volumes until the leader acknowledges them."""
        assert self._connection is not None, "a registered session has a connection"
        volumes = self._session._volumes
        while True:
            while not (down := volumes.machine.get_pending_unpublish_reports()):
                await volumes.changed.wait()
            request = messages.UpdateVolumes(session_id=session_id, unpublished=down)
            try:
                await self._connection.call(messages.UPDATE_VOLUMES, request, timeout_s=REPORT_TIMEOUT_S)
            except errors.DeadlineExceeded:
                await asyncio.sleep(RETRY_DELAY_S)
            else:
                volumes.machine.on_reports_acknowledged(down)

    async def _report_local_volumes(self, session_id: SessionId) -> None:
        """Report the local volumes, and report again whenever they change."""
        assert self._connection is not None, "a registered session has a connection"
        volumes = self._session._local_volumes
        while True:
            report = await volumes.wait_for_next_report(is_first=not self._volumes_reported.is_set())
            request = replace(report, session_id=session_id)
            await self._connection.call(messages.REPORT_VOLUMES, request, timeout_s=REPORT_TIMEOUT_S)
            volumes.on_report_acknowledged(report)
            self._volumes_reported.set()
            await wait_at_most(VOLUME_REPORT_DELAY_S, volumes.has_urgent_report)

    async def _report_description(self, stored: NodeDescription | None, session_id: SessionId) -> None:
        """Send each change of the node's description. ``stored`` is the leader's copy, or None if that is unknown."""
        assert self._connection is not None, "a registered session has a connection"
        session = self._session
        while True:
            if stored is not None:
                await session._description_due.wait()
            session._description_due.clear()
            if (description := session._describe()) == stored:
                continue
            number = next(session._description_numbers)
            request = messages.UpdateDescription(session_id=session_id, description=description, number=number)
            try:
                await self._connection.call(messages.UPDATE_DESCRIPTION, request, timeout_s=REPORT_TIMEOUT_S)
            except errors.DeadlineExceeded:
                stored = None
            else:
                stored = description
            await asyncio.sleep(DESCRIPTION_DELAY_S)

    async def _wait_until_status_batch_due(self) -> None:
        now, outbox = self._session._now, self._session._outbox
        while (deadline := outbox.reports.next_send_time()) is None or deadline > now():
            await wait_at_most(None if deadline is None else deadline - now(), outbox.changed)

    def _enqueue_event(self, event: Event) -> None:
        self._session._inbox.put_nowait((self, event))


def _build_node_report(node: Node | None, message: messages.SessionMessage) -> NodeReport:
    if node is None:
        return NodeReport(root_bundle=message.root_bundle)
    rotate = node.certificate.state is IssuanceState.ROTATE
    return NodeReport(
        role=node.role, rotate_certificate=rotate, root_bundle=message.root_bundle, lineage=message.lineage
    )
