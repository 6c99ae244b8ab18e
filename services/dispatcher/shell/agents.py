"""Serves the agents' streams during one leadership term: sessions with heartbeats, and task assignments.

The logic is in ``core/sessions``.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Sequence
from contextlib import suppress
from typing import Protocol

from msgspec.structs import replace

from swarmbus.dispatcher.core.base.pacing import LARGE_CLUSTER_NODES, MESSAGES_PER_S
from swarmbus.dispatcher.core.leadership import DispatcherLeadership
from swarmbus.dispatcher.core.local_volumes.affinity import is_pinning_setting_changed
from swarmbus.dispatcher.core.local_volumes.bind_directories import DIRECTORIES
from swarmbus.dispatcher.core.metrics.metric_commands import choose_metric_commands
from swarmbus.dispatcher.core.permissions.image_logins import list_login_tasks
from swarmbus.dispatcher.core.permissions.operator_volumes import OPERATOR_VOLUMES
from swarmbus.dispatcher.core.routing.addresses import address_of_node
from swarmbus.dispatcher.core.sessions.allowed_hosts import changes_allowed_hosts
from swarmbus.dispatcher.core.sessions.assignments import AssignmentsBuilder
from swarmbus.dispatcher.core.sessions.image_copies import ImageCopies
from swarmbus.dispatcher.core.sessions.node_status import NodeUpdate
from swarmbus.dispatcher.core.sessions.port_access import list_tasks_after_node_change
from swarmbus.dispatcher.core.sessions.sessions import AgentSessions, invalid_session_error
from swarmbus.dispatcher.shell.linearizable_reads import ReadBarrier
from swarmbus.dispatcher.shell.stream_signals import StreamSignal, StreamSignalGroup, TurnQueue
from swarmbus.kit.bus.api import Context
from swarmbus.kit.errors import FailedPrecondition, NotFound, SwarmError
from swarmbus.kit.messages.exec import ExecRequest
from swarmbus.kit.messages.host_usage import HostUsage
from swarmbus.kit.messages.images import ImageQuestion
from swarmbus.kit.messages.logs import LogRequest
from swarmbus.kit.messages.method import Empty
from swarmbus.kit.messages.node_storage import StorageQuestion
from swarmbus.kit.messages.session import (
    Assignments,
    AssignmentsRequest,
    DiskUsage,
    Heartbeat,
    HeartbeatReply,
    SessionMessage,
    SessionRequest,
    UpdateDescription,
    VolumePin,
)
from swarmbus.kit.model.ids import NodeId, ServiceId, SessionId
from swarmbus.kit.model.networking.ip_addresses import unmap_address
from swarmbus.kit.model.networking.sites import SiteIndex
from swarmbus.kit.model.objects import (
    ManagerPeer,
    Node,
    NodeDescription,
    Resource,
    Secret,
    Service,
    Task,
)
from swarmbus.kit.model.security.stored_logins import get_login_scope
from swarmbus.kit.model.specs import is_job
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.states import NodeState, TaskState
from swarmbus.kit.model.status.node_status_messages import DUPLICATE_NODE_HINT, TWO_MACHINES, has_duplicate_identity
from swarmbus.kit.model.status.reasons import Reason, ReasonCode
from swarmbus.kit.model.status.status_text import format_reason
from swarmbus.kit.model.storage.app_directories import get_app_directory
from swarmbus.kit.model.storage.local_volumes import HeldVolume, has_mounts
from swarmbus.kit.model.validation.validate_ingress import is_ip_address
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.ids import IdSource
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.notifier import ChangeNotifier
from swarmbus.kit.state.state import ObjectChangeEvent, StoreState
from swarmbus.kit.state.tables import Table
from swarmbus.kit.state.transaction import Action
from swarmbus.kit.state.view import get_task_spec

NodeRequest = LogRequest | ExecRequest | ImageQuestion | StorageQuestion | HeldVolume | VolumePin
"""A one-time request to a node. A ``HeldVolume`` is a request to remove that volume."""
SESSION_WAIT_S = 10.0
"""The maximum wait for a node to open a new session. It must exceed an agent's longest reconnection backoff."""
RESOLVE_S = 2.0
"""The timeout for resolving the hostname that a node advertised."""


class _SessionStream:
    """One session's stream, with the state that was last sent and the pending requests."""

    def __init__(self, session: SessionId, wake_up: StreamSignal, request: SessionRequest) -> None:
        self.session = session
        self.description_number = request.description_number
        self.wake_up = wake_up
        self.pending_requests: list[NodeRequest] = []
        self._node: Node | None = None
        self._managers: tuple[ManagerPeer, ...] = ()
        self._roots = b""
        self._has_sites = False

    def next_message(
        self, node: Node, managers: tuple[ManagerPeer, ...], roots: bytes, *, has_sites: bool, lineage: str | None
    ) -> SessionMessage | None:
        """Return the changes since the last message, or None if there are none."""
        known = self._node
        node_changed = known is None or _agent_visible_fields(known) != _agent_visible_fields(node)
        managers_changed = bool(managers) and managers != self._managers
        pending_requests, self.pending_requests = self.pending_requests, []
        if not (
            node_changed or managers_changed or (roots, has_sites) != (self._roots, self._has_sites) or pending_requests
        ):
            return None
        message = SessionMessage(
            session_id=self.session,
            node=node if node_changed else None,
            managers=managers if managers_changed else (),
            root_bundle=roots if roots != self._roots else b"",
            log_requests=tuple(each for each in pending_requests if isinstance(each, LogRequest)),
            exec_requests=tuple(each for each in pending_requests if isinstance(each, ExecRequest)),
            image_questions=tuple(each for each in pending_requests if isinstance(each, ImageQuestion)),
            storage_questions=tuple(each for each in pending_requests if isinstance(each, StorageQuestion)),
            doomed_volumes=tuple(each for each in pending_requests if isinstance(each, HeldVolume)),
            volume_pins=tuple(each for each in pending_requests if isinstance(each, VolumePin)),
            has_sites=has_sites,
            lineage=lineage,
        )
        self._node, self._roots, self._has_sites = node, roots, has_sites
        self._managers = managers or self._managers
        return message


class AgentStreamCallbacks(Protocol):
    """The callbacks that the agent streams use to interact with the rest of the leadership term."""

    async def store_node_update(self, node: NodeId, node_update: NodeUpdate) -> None:
        """Store a node update, and return when it has been written."""

    def on_node_connected(self, node: NodeId) -> Sequence[NodeRequest]:
        """Return the requests to send immediately to a node that has opened a session."""

    def on_node_disconnected(self, node: NodeId) -> None:
        """Handle a node's session closing."""

    def record_node_support(self, node: NodeId, *, is_supported: bool) -> None:
        """Record whether this leader supports the version of a node that is registering."""

    def record_observed_address(self, node: NodeId, address: str) -> None:
        """Record the address to which NAT translated a node's connection, or an empty string."""

    def record_clock_skew(self, node: NodeId, ahead_s: float) -> None:
        """Record how many seconds a node's clock is ahead of the leader's."""

    def record_node_load(self, node: NodeId, heartbeat: Heartbeat, now: float) -> None:
        """Record the resource usage and metric values in a node's heartbeat."""

    def get_node_services(self, node: NodeId) -> Iterable[ServiceId]:
        """Return the services that have an unfinished task on a node."""

    def get_task_for_agent(self, task: Task) -> Task:
        """Return the version of a task to send to its node. Connection draining can withhold the task's shutdown."""

    def on_deadline_changed(self) -> None:
        """Signal that the time of the next heartbeat deadline may have changed."""


class AgentStreams:
    def __init__(
        self,
        state: StoreState,
        clock: Clock,
        ids: IdSource,
        reads: ReadBarrier,
        sessions: AgentSessions,
        leadership: DispatcherLeadership,
        watcher: AgentStreamCallbacks,
    ) -> None:
        self._state = state
        self._clock = clock
        self._ids = ids
        self._reads = reads
        self._rules = sessions
        self._leadership = leadership
        self._watcher = watcher
        self._log = Log("agents")
        self.images = ImageCopies(state, clock.wall())
        self.wake_ups = StreamSignalGroup()
        self.disks: dict[NodeId, tuple[DiskUsage, ...]] = {}
        """The disk space that each node last reported."""
        self.host_usage: dict[NodeId, HostUsage] = {}
        """The CPU and memory usage that each connected node last reported."""
        self._sessions: dict[NodeId, _SessionStream] = {}
        self._registered = ChangeNotifier()
        self._site_index = SiteIndex(state.nodes.values())
        self.turns = TurnQueue()
        self._builders: dict[NodeId, dict[StreamSignal, AssignmentsBuilder]] = {}

    # -- calls and streams

    async def stream_session(self, context: Context, request: SessionRequest) -> AsyncGenerator[SessionMessage]:
        """Register a node and stream changes to it until its session closes."""
        node = NodeId(context.caller.node_id)
        if node not in self._state.nodes:
            # Catch up with the store before rejecting an unknown node. The node may have just joined, and it never
            # retries after NotFound.
            await self._reads.fresh()
        if node not in self._state.nodes or self._state.nodes[node].backed_up_at is not None:
            raise NotFound(f"node {node} is not in the cluster")
        is_supported = request.measures_storage  # 0.5.0 is the first version that sets it.
        self._watcher.record_node_support(node, is_supported=is_supported)
        if not is_supported:
            # After NotFound, Unauthenticated, or PermissionDenied, the node would stop its tasks as a removed one.
            raise FailedPrecondition(
                f"cannot register node {self._state.nodes[node].name or node}, because its version is older than "
                "0.5.0: upgrade swarmbus on that host to the leader's version"
            )
        fresh = SessionId(self._ids.new("session"))
        now = self._clock.wall()
        try:
            session = self._rules.register(node, request.session_id, fresh, now, request.run)
        except FailedPrecondition:
            await self._report_duplicate_identity(node, await _get_node_address(request, context))
            raise
        self._watcher.on_deadline_changed()
        self._close_node_streams(node, invalid_session_error(session))
        stream = _SessionStream(session, self.wake_ups.add(), request)
        self._sessions[node] = stream
        self._registered.notify_all()
        try:
            await self._store_description(node, request.description, await _get_node_address(request, context))
            seen = unmap_address(_parse_caller_host(context.caller.addr))
            self._watcher.record_observed_address(node, "" if seen == request.source_addr else seen)
            stream.pending_requests += self._watcher.on_node_connected(node)
            while True:
                stream.wake_up.raise_if_failed()
                known = self._state.nodes.get(node)
                if known is None:
                    raise NotFound(f"node {node} was removed from the cluster")
                message = self._build_session_message(stream, known)
                if message is not None:
                    yield message
                await stream.wake_up.wait()
        finally:
            self.wake_ups.remove(stream.wake_up)
            if self._sessions.get(node) is stream:
                del self._sessions[node]
                self._watcher.on_node_disconnected(node)

    async def handle_description(self, context: Context, request: UpdateDescription) -> Empty:
        node = NodeId(context.caller.node_id)
        self._rules.check_session(node, request.session_id)
        if (stream := self._sessions.get(node)) is None:
            raise invalid_session_error(request.session_id)
        if request.number >= stream.description_number:
            stream.description_number = request.number
            await self._store_description(node, request.description)
        return Empty()

    async def _store_description(self, node: NodeId, description: NodeDescription, addr: str = "") -> None:
        """Store the description of a node that has a session, and is therefore ready."""
        known, now = self._state.nodes.get(node), self._clock.wall()
        node_update = NodeUpdate(state=NodeState.READY, addr=addr, description=description)
        if known is not None and self._rules.has_duplicate_host(node, now):
            node_update = replace(node_update, message=known.status.message, reason=known.status.reason)
        await self._watcher.store_node_update(node, node_update)

    async def _report_duplicate_identity(self, node: NodeId, addr: str) -> None:
        """Report to users and to both hosts that two hosts share one node identity."""
        known = self._state.nodes.get(node)
        if known is not None and self._rules.has_duplicate_host(node, self._clock.wall()):
            addresses = " and ".join(sorted({address for address in (known.status.addr, addr) if address}))
            if not has_duplicate_identity(known):
                self._log.error(TWO_MACHINES, twice=node, places=addresses, remedy=DUPLICATE_NODE_HINT)
            reason = Reason(code=ReasonCode.DUPLICATE_IDENTITY, detail=addresses)
            node_update = NodeUpdate(state=NodeState.READY, message=format_reason(reason), reason=reason)
            await self._watcher.store_node_update(node, node_update)

    async def handle_heartbeat(self, context: Context, request: Heartbeat) -> HeartbeatReply:
        node, now = NodeId(context.caller.node_id), self._clock.wall()
        period_s = self._rules.record_heartbeat(node, request.session_id, now)
        # Keep the previous disk usage if the heartbeat has none, as in the extra heartbeats that confirm a task's
        # start.
        if request.disks:
            self.disks[node] = request.disks
        if request.host is not None:
            self.host_usage[node] = request.host
        self._watcher.record_node_load(node, request, now)
        if request.at:
            self._watcher.record_clock_skew(node, request.at - now)
        known = self._state.nodes.get(node)
        if known is not None and has_duplicate_identity(known) and not self._rules.has_duplicate_host(node, now):
            await self._watcher.store_node_update(node, NodeUpdate(state=NodeState.READY))
        if request.images is not None and request.images.is_deleting:
            await self._reads.fresh()
        if (raft := self._leadership.status) is not None and raft.forced_at:
            self.images.record_rewind(raft.forced_at)
        return HeartbeatReply(
            period_s=period_s,
            metrics=choose_metric_commands(self._state, node, self._watcher.get_node_services(node)),
            images=self.images.instruct(node, request.images, now),
        )

    def _build_session_message(self, stream: _SessionStream, node: Node) -> SessionMessage | None:
        managers, roots, raft = self._list_manager_peers(), self._get_root_ca_certificates(), self._leadership.status
        lineage = None if raft is None else raft.get_lineage_for(node.id)
        return stream.next_message(node, managers, roots, has_sites=bool(self._site_index.sites), lineage=lineage)

    async def stream_assignments(self, context: Context, request: AssignmentsRequest) -> AsyncIterator[Assignments]:
        """Stream a node's assignments until its session closes."""
        node = NodeId(context.caller.node_id)
        self._rules.check_session(node, request.session_id)
        wake_up = self.wake_ups.add()
        builder = AssignmentsBuilder(node, self._state, self._watcher.get_task_for_agent, self.images.index.locate)
        self._builders.setdefault(node, {})[wake_up] = builder
        try:
            while True:
                message = builder.next_message(self._state)
                while message is not None:
                    yield message
                    wake_up.raise_if_failed()
                    message = builder.next_message(self._state)
                await wake_up.wait()
                if builder.has_updates and len(self._state.nodes) > LARGE_CLUSTER_NODES:
                    # The changes until the node's turn share one message.
                    await self.turns.wait(node, 1 / MESSAGES_PER_S)
                    wake_up.raise_if_failed()
        finally:
            self.wake_ups.remove(wake_up)
            self._builders.get(node, {}).pop(wake_up, None)

    # -- inputs

    def on_store_events(self, events: Sequence[ObjectChangeEvent]) -> None:
        """Wake the streams of the nodes that these changes affect."""
        for event in events:
            self.images.on_store_event(event)
            if event.table is Table.TASK:
                self._on_task_change(event)
            elif event.table is Table.SERVICE:
                self._on_service_change(event)
            elif event.table is Table.VOLUME:
                self._on_volume_change(event)
            elif event.table is Table.SECRET:
                self._on_secret_change(event)
            elif event.table is Table.RESOURCE:
                self._on_record_change(event)
            elif isinstance(event.object, Node):
                self._on_node_change(event.object, is_removed=event.new is None)
                for task in list_tasks_after_node_change(self._state, event):
                    self._resend_task(task)
                self._resend_allowed_hosts(event)
            elif event.table is Table.CLUSTER:
                if is_pinning_setting_changed(event.old, event.new):
                    self._resend_pinned_volumes(self._state.tasks.values())
                self._resend_allowed_hosts(event)
                self.notify()

    def on_task_drained(self, task: Task) -> None:
        """Notify a task's node of its shutdown, now that connection draining has released it."""
        self._on_task_change(ObjectChangeEvent(action=Action.UPDATE, table=Table.TASK, old=task, new=task))

    def notify(self) -> None:
        """Wake all session streams, because the managers or root certificates may have changed."""
        for stream in self._sessions.values():
            stream.wake_up.notify()

    def on_session_closed(self, node: NodeId) -> None:
        """Close a node's streams after its session expired or the node closed it."""
        stream = self._sessions.get(node)
        self._close_node_streams(node, invalid_session_error(SessionId("") if stream is None else stream.session))

    def send_request(self, node: NodeId, request: NodeRequest) -> None:
        """Send a request through a node's session. The request is dropped if the node has no session."""
        stream = self._sessions.get(node)
        if stream is not None:
            stream.pending_requests.append(request)
            stream.wake_up.notify()

    def get_connected_nodes(self) -> set[NodeId]:
        return set(self._sessions)

    async def wait_for_session(self, node: NodeId) -> None:
        """Wait briefly for a node to open a session, unless the node is known to be unavailable.

        The session can be missing because the node's agent has just restarted, or because the leader is new.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(SESSION_WAIT_S):
                while node not in self._sessions and self._is_node_ready_or_unknown(node):
                    await self._registered.wait()

    # -- internals

    def _is_node_ready_or_unknown(self, node: NodeId) -> bool:
        known = self._state.nodes.get(node)
        return known is not None and known.status.state in {NodeState.READY, NodeState.UNKNOWN}

    def _on_node_change(self, node: Node, *, is_removed: bool) -> None:
        if self._site_index.apply(node, is_removed=is_removed):
            self.notify()
        elif node.id in self._sessions:
            self._sessions[node.id].wake_up.notify()

    def _on_task_change(self, event: ObjectChangeEvent) -> None:
        nodes = {obj.node_id for obj in (event.old, event.new) if isinstance(obj, Task) and obj.node_id is not None}
        for node in sorted(nodes):
            for wake_up, builder in self._builders.get(node, {}).items():
                if builder.on_task_change(event):
                    wake_up.notify()

    def _on_service_change(self, event: ObjectChangeEvent) -> None:
        """Notify a service's nodes of changes that don't replace its tasks: its stack, pinned volumes, and ports."""
        old, new = event.old, event.new
        if not (isinstance(old, Service) and isinstance(new, Service)):
            return
        if has_mounts(new.spec.task) and old.spec != new.spec:
            self._resend_pinned_volumes(self._state.tasks_of_service(new.id).values())
        before, after = old.spec.annotations.labels, new.spec.annotations.labels
        has_new_ports = bool(new.spec.endpoint.ports) and (old.spec.endpoint, before) != (new.spec.endpoint, after)
        if has_new_ports or before.get(STACK_LABEL) != after.get(STACK_LABEL):
            for task in self._state.tasks_of_service(new.id).values():
                self._resend_task(task)

    def _on_secret_change(self, event: ObjectChangeEvent) -> None:
        """Send a changed registry login to the nodes whose tasks use it."""
        secrets = (each for each in (event.old, event.new) if isinstance(each, Secret))
        for registry, stack in filter(None, map(get_login_scope, secrets)):
            for task in list_login_tasks(self._state, registry, stack):
                self._resend_task(task)

    def _on_record_change(self, event: ObjectChangeEvent) -> None:
        """Notify a service's nodes of a change to the rules for its mounts, or to the release that runs it as a job."""
        old, new = event.old, event.new
        if isinstance(old, Resource) and isinstance(new, Resource) and old.spec.annotations != new.spec.annotations:
            jobs = (x for x in self._state.services.values() if is_job(x.spec) and get_app_directory(x.spec.task))
            for task in (*self._state.tasks_of_service(each.id).values() for each in jobs):
                if not task.status.state.terminal:
                    self._resend_task(task)
        named = self._state.find_service_by_name(DIRECTORIES.get_key(event.object))
        service_id = ServiceId(OPERATOR_VOLUMES.get_key(event.object)) if named is None else named.id
        self._resend_pinned_volumes(self._state.tasks_of_service(service_id).values())

    def _resend_pinned_volumes(self, tasks: Iterable[Task]) -> None:
        for task in tasks:
            spec = get_task_spec(self._state, task)
            if task.status.state < TaskState.RUNNING and spec is not None and has_mounts(spec.task):
                self._resend_task(task)

    def _resend_allowed_hosts(self, event: ObjectChangeEvent) -> None:
        if changes_allowed_hosts(self._state, event):
            for task in self._state.tasks.values():
                self._resend_task(task)

    def _resend_task(self, task: Task) -> None:
        for wake_up, builder in self._builders.get(NodeId(task.node_id or ""), {}).items():
            builder.resend_task(task)
            wake_up.notify()

    def _on_volume_change(self, event: ObjectChangeEvent) -> None:
        for builders in self._builders.values():
            for wake_up, builder in builders.items():
                if builder.on_volume_change(event):
                    wake_up.notify()

    def _close_node_streams(self, node: NodeId, error: SwarmError) -> None:
        """Close the streams of the node's current session."""
        self.disks.pop(node, None)
        self.host_usage.pop(node, None)
        stream = self._sessions.pop(node, None)
        if stream is not None:
            stream.wake_up.fail(error)
            self._watcher.on_node_disconnected(node)
        for wake_up in self._builders.pop(node, {}):
            wake_up.fail(error)

    def _list_manager_peers(self) -> tuple[ManagerPeer, ...]:
        status = self._leadership.status
        members = () if status is None else status.members
        return tuple(each.peer for each in sorted(members, key=lambda member: member.node_id) if each.remote_addr)

    def _get_root_ca_certificates(self) -> bytes:
        cluster = self._state.cluster
        return b"" if cluster is None else cluster.root_ca.ca_cert


def _agent_visible_fields(node: Node) -> tuple[object, ...]:
    """Return the fields of a node that its agent is notified of."""
    return node.spec, node.role, node.certificate, node.status.message if has_duplicate_identity(node) else ""


async def _get_node_address(request: SessionRequest, context: Context) -> str:
    """Return the address at which other nodes reach a registering node."""
    seen = _parse_caller_host(context.caller.addr)
    return address_of_node(await _resolve_address(request.addr, seen), seen)


async def _resolve_address(host: str, seen: str) -> str:
    """Resolve a node's hostname to an IP address, which is needed to forward traffic to the node.

    If that fails, return ``seen``, the address that the node's connection came from.
    """
    if not host or is_ip_address(host):
        return host or seen
    try:
        async with asyncio.timeout(RESOLVE_S):
            found = await asyncio.get_running_loop().getaddrinfo(host, None)
    except OSError, TimeoutError, ValueError:  # ValueError means that the hostname is invalid.
        return seen or host
    return str(found[0][4][0])


def _parse_caller_host(addr: str) -> str:
    """Return the host that a caller connected from, or an empty string for a local socket."""
    return "" if addr.startswith("uid:") else addr
