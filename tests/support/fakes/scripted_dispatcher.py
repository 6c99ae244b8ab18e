"""An agent for tests, connected over the in-memory bus to a scripted dispatcher.

async with one_agent(tmp_path) as (agent, dispatcher):
    dispatcher.assign(make_task("a" * 25), specs=(make_spec(...),))
    await dispatcher.saw("a" * 25, TaskState.RUNNING)
"""

from __future__ import annotations

import asyncio
import itertools
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import msgspec

from swarmbus.agent.config import AgentSettings
from swarmbus.agent.drivers import create_driver
from swarmbus.agent.drivers.api import Driver
from swarmbus.agent.shell.app import AgentApp
from swarmbus.kit.bus.api import Caller, Context, Listener
from swarmbus.kit.bus.rpc import Table
from swarmbus.kit.errors import Details, InvalidArgument, ResourceExhausted, SwarmError
from swarmbus.kit.lifecycle.app import AppDependencies
from swarmbus.kit.messages import exec as exec_messages
from swarmbus.kit.messages import logs, session
from swarmbus.kit.messages.exec import Act, ExecInput, ExecOutput, ExecRequest, TerminalSize
from swarmbus.kit.messages.images import REPORT_RESULT, ImageResult
from swarmbus.kit.messages.logs import LogLine, LogRequest, PublishLogs
from swarmbus.kit.messages.method import MANAGER, WORKER, Empty
from swarmbus.kit.messages.needed_images import ImageInstructions
from swarmbus.kit.messages.service_load import MetricCommand, MetricValue, ServiceUsage, unpack_usage
from swarmbus.kit.messages.session import AssignedTask, AssignedVolume, Assignments, SessionMessage
from swarmbus.kit.messages.supervise import Facts, NodeReport, ShutdownNotice
from swarmbus.kit.model.ids import (
    ClusterId,
    ExecId,
    NodeId,
    ServiceId,
    SessionId,
    SpecVersionId,
    TaskId,
    VolumeId,
    build_spec_version_id,
)
from swarmbus.kit.model.objects import Config, ManagerPeer, Node, NodeDescription, Secret, SpecVersion, Task, TaskStatus
from swarmbus.kit.model.specs import Annotations, ContainerSpec, EndpointSpec, TaskSpec
from swarmbus.kit.model.states import LogStream, Role, TaskState
from swarmbus.kit.runtime.clock import Clock, SystemClock
from swarmbus.kit.runtime.notifier import ChangeNotifier
from swarmbus.kit.runtime.tasks import TaskOwner
from tests.support.fakes.clock_and_ids import SeededIds
from tests.support.fakes.memory_bus import MemoryBus, MemoryNetwork
from tests.support.waiting import eventually

NODE = NodeId("n" * 25)
CLUSTER = ClusterId("c" * 25)
SERVICE = ServiceId("s" * 25)
MANAGER_HOST, MANAGER_PORT = "manager", 4242


def task_id(number: int) -> TaskId:
    """Return the ID of a test's nth task."""
    return TaskId(f"t{number:024}")


def make_spec(
    driver: str = "fake",
    *,
    version: int = 1,
    container: ContainerSpec = ContainerSpec(),
    endpoint: EndpointSpec = EndpointSpec(),
    name: str = "web",
    labels: dict[str, str] | None = None,
    task: TaskSpec | None = None,
    **options: str,
) -> SpecVersion:
    """Return a template whose driver options are the keyword arguments."""
    return SpecVersion(
        id=SpecVersionId(build_spec_version_id(SERVICE, version)),
        service_id=SERVICE,
        version=version,
        annotations=Annotations(name=name, labels=labels or {}),
        task=task or TaskSpec(driver=driver, driver_options=options, container=container),
        endpoint=endpoint,
    )


def make_task(
    number: int = 1, *, version: int = 1, desired: TaskState = TaskState.RUNNING, state: TaskState = TaskState.ASSIGNED
) -> Task:
    """Return a task for the template from ``make_spec``."""
    return Task(
        id=task_id(number),
        service_id=SERVICE,
        spec_version=version,
        slot=number,
        node_id=NODE,
        desired_state=desired,
        status=TaskStatus(state=state),
    )


class StubNode:
    """A stub supervisor connection that records the agent's reports."""

    def __init__(self, facts: Facts) -> None:
        self.facts = facts
        self.ready = asyncio.Event()
        self.managers: list[tuple[ManagerPeer, ...]] = []
        self.nodes: list[NodeReport] = []
        self.stops: ShutdownNotice | None = None
        self._changed = ChangeNotifier()
        self._facts_consumed = ChangeNotifier()

    def change(self, facts: Facts) -> None:
        """Publish new facts."""
        self.facts = facts
        self._changed.notify_all()

    async def changes(self) -> AsyncIterator[Facts]:
        """Yield the facts when they change."""
        while True:
            await self._changed.wait()
            yield self.facts
            self._facts_consumed.notify_all()

    async def wait_facts_consumed(self) -> None:
        """Wait until the agent has processed the current facts."""
        await self._facts_consumed.wait()

    async def report_lock(self, unlock_key: bytes, *, is_done: bool) -> None:
        """Ignore the report."""

    async def report_managers(self, managers: tuple[ManagerPeer, ...]) -> None:
        """Record the managers."""
        self.managers.append(managers)

    async def report_node(self, report: NodeReport) -> None:
        """Record the report."""
        self.nodes.append(report)

    async def get_shutdown(self) -> ShutdownNotice | None:
        """Return the value that the test set in ``stops``."""
        return self.stops

    async def report_ready(self) -> None:
        """Record that the agent is ready."""
        self.ready.set()


class ScriptedDispatcher:
    """Responds to agents as the test specifies, and records their requests."""

    usage: tuple[list[ServiceUsage], ...] = ()
    """The rows of each heartbeat that had a measurement."""
    metric_commands: tuple[MetricCommand, ...] = ()
    metric_values: tuple[MetricValue, ...] = ()
    pinned_volumes: tuple[str, ...] = ()
    required_volumes: tuple[str, ...] = ()
    isolated_volumes: tuple[str, ...] = ()
    required_directories: tuple[str, ...] = ()
    unpinned_directories: tuple[str, ...] = ()
    used_directories: tuple[tuple[str, float], ...] = ()

    description_error: Exception | None = None
    checks_registry = False
    needed_images: ImageInstructions | None = None

    def __init__(self, peer: ManagerPeer) -> None:
        self.peer = peer
        self.registrations: list[session.SessionRequest] = []
        self.descriptions: list[NodeDescription] = []
        self.beats = 0
        self.disks: tuple[session.DiskUsage, ...] = ()
        self.period_s = 5.0
        self.away_notices: list[session.AwayNotice] = []
        self.registration_error: SwarmError | None = None
        self.status_error: SwarmError | None = None
        self.rejected_batches = 0
        """The number of status batches that were rejected."""
        self.batches: list[session.UpdateTaskStatus] = []
        self.history: dict[TaskId, list[TaskStatus]] = {}
        self.lines: list[LogLine] = []
        self.publications: list[PublishLogs] = []
        self.hold_logs = asyncio.Event()
        self.hold_logs.set()
        self.log_rejections = 0
        """The number of upcoming log publications to reject as if the reader were slow."""
        self.assignment_streams = 0
        self.exec_outputs: dict[ExecId, list[ExecOutput]] = {}
        self.images: list[ImageResult] = []
        self.hold_output = asyncio.Event()
        self.hold_output.set()
        self._inputs: dict[ExecId, asyncio.Queue[ExecInput | None]] = {}
        self._input_numbers = itertools.count(1)
        self._session = SessionId("")
        self._tasks: dict[TaskId, Task] = {}
        self._specs: dict[SpecVersionId, SpecVersion] = {}
        self._secrets: dict[str, Secret] = {}
        self._configs: dict[str, Config] = {}
        self._volumes: dict[VolumeId, AssignedVolume] = {}
        self.taken_down: tuple[VolumeId, ...] = ()
        self.held: list[session.ReportVolumes] = []
        """The node's reports of its local volumes."""
        self.hold_volumes = asyncio.Event()
        self.hold_volumes.set()
        self._sequence = 0
        self._streams: list[asyncio.Queue[Assignments | None]] = []
        self._sessions: list[asyncio.Queue[SessionMessage | None]] = []

    def table(self) -> Table:
        """Return the handler table."""
        table = Table()
        table.on_feed(session.SESSION, self._register)
        table.on_call(session.HEARTBEAT, self._beat)
        table.on_call(session.UPDATE_DESCRIPTION, self._on_description)
        table.on_call(session.AWAY, self._on_away)
        table.on_feed(session.ASSIGNMENTS, self._assignments)
        table.on_call(session.UPDATE_STATUS, self._update)
        table.on_call(session.UPDATE_VOLUMES, self._on_volumes)
        table.on_call(session.REPORT_VOLUMES, self._on_local_volumes)
        table.on_call(logs.PUBLISH, self._publish)
        table.on_feed(exec_messages.SERVE, self._serve_exec)
        table.on_call(exec_messages.PUBLISH, self._publish_exec)
        table.on_call(REPORT_RESULT, self._on_image)
        return table

    # -- test controls --

    def _build_assigned_task(self, task: Task) -> AssignedTask:
        return AssignedTask(
            task=task,
            pinned_volumes=self.pinned_volumes,
            required_volumes=self.required_volumes,
            isolated_volumes=self.isolated_volumes,
            required_directories=dict.fromkeys(self.required_directories, "n0"),
            used_directories=dict(self.used_directories),
            unpinned_directories=self.unpinned_directories,
            checks_registry=self.checks_registry,
        )

    def assign(
        self,
        *tasks: Task,
        specs: tuple[SpecVersion, ...] = (),
        removed: tuple[TaskId, ...] = (),
        secrets: tuple[Secret, ...] = (),
        configs: tuple[Config, ...] = (),
        volumes: tuple[AssignedVolume, ...] = (),
        removed_volumes: tuple[VolumeId, ...] = (),
    ) -> None:
        """Assign, update, and remove tasks and their dependencies."""
        self._tasks.update({task.id: task for task in tasks})
        self._specs.update({spec.id: spec for spec in specs})
        self._secrets.update({secret.id: secret for secret in secrets})
        self._configs.update({config.id: config for config in configs})
        self._volumes.update({volume.id: volume for volume in volumes})
        for taken in removed_volumes:
            self._volumes.pop(taken, None)
        for gone in removed:
            self._tasks.pop(gone, None)
        self._sequence += 1
        message = Assignments(
            full=False,
            applies_to=self._sequence - 1,
            results_in=self._sequence,
            tasks=tuple(map(self._build_assigned_task, tasks)),
            removed_tasks=removed,
            specs=specs,
            secrets=secrets,
            configs=configs,
            volumes=volumes,
            removed_volumes=removed_volumes,
        )
        self.send(message)

    def send(self, message: Assignments) -> None:
        """Send an arbitrary message on the assignment streams."""
        for stream in self._streams:
            stream.put_nowait(message)

    def skip(self) -> None:
        """Skip a sequence number, as if a message were lost."""
        self._sequence += 1

    def send_session_message(self, message: SessionMessage) -> None:
        """Send a session message, with the current session ID filled in."""
        for stream in self._sessions:
            stream.put_nowait(msgspec.structs.replace(message, session_id=self._session))

    def request_logs(self, request: LogRequest) -> None:
        """Request logs."""
        self.send_session_message(SessionMessage(session_id=self._session, log_requests=(request,)))

    def open_exec(self, task: TaskId, act: Act) -> ExecId:
        """Open an exec session in a task."""
        session_id = ExecId(f"conversation-{len(self.exec_outputs)}")
        self.exec_outputs[session_id] = []
        self._inputs[session_id] = asyncio.Queue()
        request = ExecRequest(conversation_id=session_id, task_id=task, act=act)
        self.send_session_message(SessionMessage(session_id=self._session, exec_requests=(request,)))
        return session_id

    def leave(self, session_id: ExecId, task: TaskId, act: Act) -> None:
        """Close an exec session, as if the user disconnected."""
        request = ExecRequest(conversation_id=session_id, task_id=task, act=act, closed=True)
        self.send_session_message(SessionMessage(session_id=self._session, exec_requests=(request,)))

    def send_input(
        self, session_id: ExecId, data: bytes = b"", *, ended: bool = False, size: TerminalSize | None = None
    ) -> None:
        """Send input to an exec session."""
        sequence = next(self._input_numbers)
        self._inputs[session_id].put_nowait(
            ExecInput(conversation_id=session_id, sequence=sequence, data=data, ended=ended, size=size)
        )

    def exec_output(self, session_id: ExecId, stream: LogStream = LogStream.STDOUT) -> bytes:
        """Return an exec session's output on one stream."""
        chunks = (chunk for output in self.exec_outputs[session_id] for chunk in output.pieces)
        return b"".join(chunk.data for chunk in chunks if chunk.stream is stream)

    async def ended(self, session_id: ExecId) -> ExecOutput:
        """Wait until an exec session finishes, and return its final output."""
        await eventually(lambda: any(output.done for output in self.exec_outputs[session_id]))
        assert self.exec_outputs[session_id][-1].done, "no output may follow the final message"
        return self.exec_outputs[session_id][-1]

    def mark_node_lost(self) -> None:
        """Mark the node lost and unassign its tasks without notifying it, as if it were paused."""
        self._session = SessionId("")
        self._tasks.clear()

    def drop_session(self) -> None:
        """Close the session stream."""
        self._session = SessionId("")
        for stream in self._sessions:
            stream.put_nowait(None)

    # -- test observations --

    def state(self, task: TaskId) -> TaskState:
        """Return the newest reported state of a task."""
        history = self.history.get(task)
        return history[-1].state if history else TaskState.NEW

    def status(self, task: TaskId) -> TaskStatus:
        """Return the newest reported status of a task."""
        return self.history[task][-1]

    async def saw(self, task: TaskId, state: TaskState) -> TaskStatus:
        """Wait until a task is reported in a state, and return that status."""
        await eventually(lambda: any(status.state is state for status in self.history.get(task, ())))
        return next(status for status in self.history[task] if status.state is state)

    # -- handlers --

    async def _register(self, context: Context, request: session.SessionRequest) -> AsyncIterator[SessionMessage]:
        if self.registration_error is not None:
            raise self.registration_error
        self.registrations.append(request)
        self.descriptions.append(request.description)
        if not self._session or request.session_id != self._session:
            self._session = SessionId(f"session-{len(self.registrations)}")
        stream: asyncio.Queue[SessionMessage | None] = asyncio.Queue()
        self._sessions.append(stream)
        try:
            yield SessionMessage(
                session_id=self._session, node=Node(id=NodeId(context.caller.node_id)), managers=(self.peer,)
            )
            while (message := await stream.get()) is not None:
                yield message
        finally:
            self._sessions.remove(stream)

    async def _beat(self, context: Context, request: session.Heartbeat) -> session.HeartbeatReply:
        if request.session_id != self._session:
            raise InvalidArgument("session invalid")
        self.beats += 1
        self.disks = request.disks
        if request.usage is not None:
            self.usage += (unpack_usage(request.usage),)
        self.metric_values = request.metrics
        return session.HeartbeatReply(period_s=self.period_s, metrics=self.metric_commands, images=self.needed_images)

    async def _on_description(self, context: Context, request: session.UpdateDescription) -> Empty:
        self.descriptions.append(request.description)
        if self.description_error is not None:
            raise self.description_error
        return Empty()

    async def _on_away(self, context: Context, request: session.AwayNotice) -> Empty:
        self.away_notices.append(request)
        return Empty()

    async def _assignments(self, context: Context, request: session.AssignmentsRequest) -> AsyncIterator[Assignments]:
        self.assignment_streams += 1
        stream: asyncio.Queue[Assignments | None] = asyncio.Queue()
        self._streams.append(stream)
        try:
            yield Assignments(
                full=True,
                applies_to=0,
                results_in=self._sequence,
                tasks=tuple(map(self._build_assigned_task, self._tasks.values())),
                specs=tuple(self._specs.values()),
                secrets=tuple(self._secrets.values()),
                configs=tuple(self._configs.values()),
                volumes=tuple(self._volumes.values()),
            )
            while (message := await stream.get()) is not None:
                yield message
        finally:
            self._streams.remove(stream)

    async def _update(self, context: Context, request: session.UpdateTaskStatus) -> Empty:
        if self.status_error is not None:
            self.rejected_batches += 1
            raise self.status_error
        self.batches.append(request)
        for update in request.updates:
            self.history.setdefault(update.task_id, []).append(update.status)
        return Empty()

    async def _on_volumes(self, context: Context, request: session.UpdateVolumes) -> Empty:
        self.taken_down += request.unpublished
        return Empty()

    async def _on_local_volumes(self, context: Context, request: session.ReportVolumes) -> Empty:
        await self.hold_volumes.wait()
        self.held.append(request)
        return Empty()

    async def _on_image(self, context: Context, request: ImageResult) -> Empty:
        self.images.append(request)
        return Empty()

    async def _publish(self, context: Context, request: PublishLogs) -> Empty:
        await self.hold_logs.wait()
        if self.log_rejections:
            self.log_rejections -= 1
            raise ResourceExhausted("the reader is slow", Details(retry_ms=1))
        self.publications.append(request)
        self.lines.extend(request.lines)
        return Empty()

    async def _serve_exec(self, context: Context, request: exec_messages.ServeExec) -> AsyncIterator[ExecInput]:
        inputs = self._inputs[request.conversation_id]
        while (item := await inputs.get()) is not None:
            yield item

    async def _publish_exec(self, context: Context, request: ExecOutput) -> Empty:
        await self.hold_output.wait()
        self.exec_outputs[request.conversation_id].append(request)
        return Empty()


class World:
    """A network with one manager, on which tests start and stop agents."""

    def __init__(self, state_dir: Path) -> None:
        self.state_dir = state_dir
        self.clock: Clock = SystemClock()
        self.network = MemoryNetwork()
        self.peer = ManagerPeer(
            node_id=NodeId("m" * 25), addr=f"{MANAGER_HOST}:{MANAGER_PORT}", certificate=b"not looked at here"
        )
        self.dispatcher = ScriptedDispatcher(self.peer)
        self.node = StubNode(
            Facts(
                node_id=NODE,
                cluster_id=CLUSTER,
                role=Role.WORKER,
                certificates_dir=str(state_dir / "certificates"),
                remote_addr="127.0.0.1:5000",
                managers=(self.peer,),
            )
        )
        self._bus = MemoryBus(
            self.network, Caller(node_id=self.peer.node_id, role=MANAGER, cluster_id=CLUSTER), host=MANAGER_HOST
        )
        self._listener: Listener | None = None

    async def open(self) -> None:
        """Start the manager's listener."""
        self._listener = await self._bus.listen_remote(MANAGER_HOST, MANAGER_PORT, self.dispatcher.table())

    async def shut(self) -> None:
        """Stop the manager's listener."""
        if self._listener is not None:
            await self._listener.close()
            self._listener = None

    async def close(self) -> None:
        """Shut down the manager."""
        await self.shut()
        await self._bus.close()

    @asynccontextmanager
    async def agent(
        self, driver: Driver | None = None, *, use_firewall: bool = False, **settings: Any
    ) -> AsyncIterator[AgentApp]:
        """Run an agent, and stop it on exit as its lifecycle would. ``driver`` replaces the fake driver."""
        bus = MemoryBus(self.network, Caller(node_id=NODE, role=WORKER, cluster_id=CLUSTER), host="worker")
        runtime = AppDependencies(
            process="agent", clock=self.clock, ids=SeededIds(1), rng=random.Random(1), bus=bus, node=self.node
        )
        given = {"drivers": ("fake",), "hostname": "worker-1", "state_dir": self.state_dir, **settings}
        create = create_driver if driver is None else lambda _: driver
        app = AgentApp(AgentSettings(**given), runtime, create_driver=create, use_firewall=use_firewall)
        async with TaskOwner("test") as owner:
            try:
                await app.start()
                serving = owner.spawn("serve", app.serve())
                yield app
                if serving.done():
                    serving.result()
                serving.cancel()
                await asyncio.wait({serving})
            finally:
                await app.stop()
                await bus.close()


@asynccontextmanager
async def one_world(state_dir: Path) -> AsyncIterator[World]:
    """Create a world with a running manager."""
    world = World(state_dir)
    await world.open()
    try:
        yield world
    finally:
        await world.close()


@asynccontextmanager
async def one_agent(state_dir: Path, **settings: Any) -> AsyncIterator[tuple[AgentApp, ScriptedDispatcher]]:
    """Create a world with one agent."""
    async with one_world(state_dir) as world, world.agent(**settings) as app:
        yield app, world.dispatcher


def last_description(dispatcher: ScriptedDispatcher) -> NodeDescription:
    """Return the node's most recent description."""
    return dispatcher.descriptions[-1]


def describe_tasks(app: AgentApp) -> list[dict[str, str | int]]:
    """Return the state of each task's state machine as plain data, ordered by task ID."""
    machines = (entry.machine for _, entry in sorted(app.tasks.entries.items()))
    return [
        {
            "task": each.task_id,
            "desired": each._desired.name,
            "state": each.status.state.name,
            "verb": each._operation or "",
            "attempts": each._attempts,
            "error": each.status.error,
            "unassigned": each._unassigned,
        }
        for each in machines
    ]
