"""A dispatcher on an in-memory bus with a single-member store, and the agents, gateways, and users that call it."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import aclosing, asynccontextmanager
from pathlib import Path

import msgspec

from swarmbus.dispatcher.config import DispatcherSettings
from swarmbus.dispatcher.shell.app import DispatcherApp
from swarmbus.kit.bus.api import Caller, LocalAddress, Meta
from swarmbus.kit.bus.connection import Connection
from swarmbus.kit.errors import Unavailable
from swarmbus.kit.lifecycle.app import AppDependencies
from swarmbus.kit.messages import control, logs, routes, session
from swarmbus.kit.messages.method import Call
from swarmbus.kit.messages.supervise import Facts, NodeReport
from swarmbus.kit.model.cluster_specs import ClusterSpec, DispatcherConfig
from swarmbus.kit.model.ids import ClusterId, NodeId, ServiceId, SessionId, TaskId
from swarmbus.kit.model.objects import (
    Cluster,
    ManagerPeer,
    Node,
    NodeCertificate,
    NodeDescription,
    PortStatus,
    SpecVersion,
    Task,
    TaskStatus,
)
from swarmbus.kit.model.specs import Annotations, Resources, ServiceSpec
from swarmbus.kit.model.states import NodeState, Role, TaskState
from swarmbus.kit.model.value import Value
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.kit.state.transaction import Op, Transaction, create
from swarmbus.kit.wire.chunking import join_stream_parts
from tests.support.fakes.clock_and_ids import SeededIds
from tests.support.fakes.memory_bus import MemoryBus, MemoryNetwork
from tests.support.fakes.one_member_store import OneMemberStore
from tests.support.waiting import eventually

_replace = msgspec.structs.replace


class StubSupervisorLink:
    """A supervisor connection with no supervisor behind it."""

    def __init__(self) -> None:
        self.facts = Facts(
            node_id=NodeId("manager"),
            cluster_id=ClusterId("c"),
            role=Role.MANAGER,
            certificates_dir="",
            identity_serial=1,
        )

    async def changes(self) -> AsyncIterator[Facts]:
        """Never yield."""
        await asyncio.Event().wait()
        yield self.facts

    async def report_lock(self, unlock_key: bytes, *, is_done: bool) -> None:
        """Ignore the report."""

    async def report_managers(self, managers: tuple[ManagerPeer, ...]) -> None:
        """Ignore the report."""

    async def report_node(self, report: NodeReport) -> None:
        """Ignore the report."""

    async def report_ready(self) -> None:
        """Ignore the report."""

    async def get_shutdown(self) -> None:
        """Return None: the node never shuts down."""


class Agent:
    """An agent that moves tasks to their desired state immediately. Tests can observe and change its behavior."""

    def __init__(self, house: DispatcherHarness, name: str) -> None:
        self.house = house
        self.name = name
        self.session = SessionId("")
        self.run_id = ""
        self.messages: list[session.SessionMessage] = []
        self.assignments: list[session.Assignments] = []
        self.tasks: dict[TaskId, Task] = {}
        self.specs: dict[tuple[ServiceId, int], SpecVersion] = {}
        self.errors: list[Exception] = []
        self.drivers = ("fake",)
        self.auto_report = True
        self.beats = True
        self.log_requests: list[logs.LogRequest] = []
        self._port = 20_000

    @property
    def meta(self) -> Meta:
        """The caller metadata that a gateway would add."""
        return Meta(caller=Caller(node_id=self.name, role="swarm-worker", cluster_id="c", addr="10.0.0.1"))

    async def run(self) -> None:
        """Register, follow assignments, and send heartbeats until the session closes."""
        description = NodeDescription(
            hostname=self.name, drivers=self.drivers, resources=Resources(nano_cpus=8 * 10**9, memory_bytes=8 << 30)
        )
        description = _replace(description, **self.house.description)
        request = session.SessionRequest(
            description=description, session_id=self.session, run=self.run_id, measures_storage=True
        )
        try:
            async with self.house.connection.open(session.SESSION, request, meta=self.meta) as messages:
                first = await anext(messages)
                self.messages.append(first)
                self.session = first.session_id
                async with TaskOwner(self.name) as owner:
                    owner.spawn("assignments", self._follow())
                    owner.spawn("beats", self._beat())
                    ended = owner.spawn("session", self._listen(messages))
                    failed = owner.spawn("failed", owner.failed())
                    await asyncio.wait((ended, failed), return_when=asyncio.FIRST_COMPLETED)
                    if ended.done():
                        ended.result()
                    raise (
                        failed.result()
                        if failed.done()
                        else AssertionError("the session stream ended without an error")
                    )
        except Exception as error:  # noqa: BLE001 - tests inspect the error
            self.errors.append(error)

    async def _listen(self, messages: AsyncIterator[session.SessionMessage]) -> None:
        self.log_requests += self.messages[-1].log_requests
        async for message in messages:
            self.messages.append(message)
            self.log_requests += message.log_requests

    async def _beat(self) -> None:
        while True:
            if self.beats:
                reply = await self.call(session.HEARTBEAT, session.Heartbeat(session_id=self.session))
                period_s = reply.period_s
            else:
                period_s = 1.0
            await asyncio.sleep(period_s)

    async def _follow(self) -> None:
        request = session.AssignmentsRequest(session_id=self.session)
        async with self.house.connection.open(session.ASSIGNMENTS, request, meta=self.meta) as items:
            async for item in items:
                self._apply_assignments(item)
                if self.auto_report:
                    await self.report_progress()

    def _apply_assignments(self, item: session.Assignments) -> None:
        assert item.applies_to == (self.assignments[-1].results_in if self.assignments and not item.full else 0)
        self.assignments.append(item)
        if item.full:
            self.tasks, self.specs = {}, {}
        self.specs |= {(spec.service_id, spec.version): spec for spec in item.specs}
        self.tasks |= {assigned.task.id: assigned.task for assigned in item.tasks}
        for task_id in item.removed_tasks:
            self.tasks.pop(task_id, None)
        for task in self.tasks.values():
            assert (task.service_id, task.spec_version) in self.specs, "a task arrived without its template"

    async def report_progress(self) -> None:
        """Report each task's next status."""
        updates = [
            session.StatusUpdate(task_id=task.id, status=status)
            for task in list(self.tasks.values())
            if (status := self._next(task)) is not None
        ]
        if updates:
            await self.report(*updates)

    async def report(self, *updates: session.StatusUpdate) -> None:
        """Report statuses."""
        await self.call(session.UPDATE_STATUS, session.UpdateTaskStatus(session_id=self.session, updates=updates))
        for each in updates:
            if each.task_id in self.tasks:
                self.tasks[each.task_id] = _replace(self.tasks[each.task_id], status=each.status)

    def _next(self, task: Task) -> TaskStatus | None:
        if task.status.state.terminal:
            return None
        if task.desired_state > TaskState.COMPLETE:
            return _replace(task.status, state=TaskState.SHUTDOWN)
        if task.desired_state <= TaskState.READY:
            return _replace(task.status, state=TaskState.READY) if task.status.state < TaskState.READY else None
        if task.status.state < TaskState.RUNNING:
            self._port += 1
            ports = (PortStatus(target_port=80, port=self._port),)
            return _replace(task.status, state=TaskState.RUNNING, ports=ports)
        return None

    async def call[RequestT: Value, ReplyT: Value](self, method: Call[RequestT, ReplyT], request: RequestT) -> ReplyT:
        """Call the dispatcher as this node."""
        return await self.house.connection.call(method, request, meta=self.meta)


class DispatcherHarness:
    """A running dispatcher, its store, and a connection like a gateway's."""

    def __init__(self, store: OneMemberStore, connection: Connection, tasks: TaskOwner) -> None:
        self.store = store
        self.connection = connection
        self.tasks = tasks
        self.agents: dict[str, Agent] = {}
        self.description: dict[str, object] = {}
        """Further fields of the description that agents report when they start."""
        self._client = f"test from {store.state.version}"
        self._writes = 0

    @property
    def user(self) -> Meta:
        """The caller metadata of a user."""
        return Meta(caller=Caller(node_id="manager", role="swarm-manager", cluster_id="c", addr="uid:0"))

    def write(self, *ops: Op) -> None:
        """Write directly to the store, as the CA does."""
        self._writes += 1
        transaction = Transaction(client=self._client, sequence=self._writes, at=SystemClock().wall(), ops=ops)
        result, changes = self.store.state.apply(transaction)
        assert result.conflict is None, result
        self.store.record(changes, transaction.origin)

    def add_node(self, name: str) -> None:
        """Add a node to the store."""
        certificate = NodeCertificate(public_key=name.encode().ljust(32), not_after=4e9)
        self.write(create(Node(id=NodeId(name), certificate=certificate)))

    async def start_agent(self, name: str, *, run_id: str = "", drivers: tuple[str, ...] = ("fake",)) -> Agent:
        """Add a node, start its agent, and wait until it is ready."""
        if NodeId(name) not in self.store.state.nodes:
            self.add_node(name)
        agent = self.agents[name] = Agent(self, name)
        agent.run_id, agent.drivers = run_id, drivers
        self.tasks.spawn(name, agent.run())
        await eventually(lambda: agent.assignments or agent.errors)
        return agent

    async def call[RequestT: Value, ReplyT: Value](self, method: Call[RequestT, ReplyT], request: RequestT) -> ReplyT:
        """Call the dispatcher as a user."""
        return await self.connection.call(method, request, meta=self.user)

    async def create(self, spec: ServiceSpec, request_id: str = "") -> control.ServiceReply:
        """Create a service."""
        return await self.call(control.CREATE_SERVICE, control.CreateServiceRequest(spec=spec, request_id=request_id))

    async def update(self, ref: str, change: Callable[[ServiceSpec], ServiceSpec]) -> control.ServiceReply:
        """Read a service and update it."""
        service = (await self.call(control.GET_SERVICE, control.GetRequest(ref=ref))).service
        request = control.UpdateServiceRequest(
            service_id=service.id, version=service.meta.version, spec=change(service.spec)
        )
        return await self.call(control.UPDATE_SERVICE, request)

    def running(self, name: str = "web") -> list[Task]:
        """Return a service's tasks whose actual and desired state are both running."""
        service = self.store.state.find_service_by_name(name)
        tasks = () if service is None else self.store.state.tasks_of_service(service.id).values()
        return [t for t in tasks if t.status.state is TaskState.RUNNING and t.desired_state is TaskState.RUNNING]

    def node_state(self, name: str) -> NodeState:
        """Return a node's state in the store."""
        return self.store.state.nodes[NodeId(name)].status.state

    def watch_routes(self, *, confirms: bool = True) -> Routes:
        """Follow the route table, and confirm each epoch as a gateway does."""
        watcher = Routes(confirms)
        self.tasks.spawn("routes", watcher.follow(self))
        return watcher


class Routes:
    """A gateway's copy of the route table."""

    def __init__(self, confirms: bool) -> None:
        self.routes: dict[str, routes.Route] = {}
        self.epoch = -1
        self._confirms = confirms

    async def follow(self, house: DispatcherHarness) -> None:
        """Apply every route change."""
        request = routes.WatchRoutes(has_policies=True)
        async with (
            house.connection.open(routes.WATCH, request, meta=house.user) as parts,
            aclosing(join_stream_parts(parts)) as tables,
        ):
            async for table in tables:
                assert table.full or table.epoch == self.epoch + 1, "an epoch was skipped"
                if table.full:
                    self.routes = {}
                self.epoch = table.epoch
                self.routes |= {route.key: route for route in table.routes}
                for key in table.removed:
                    del self.routes[key]
                if self._confirms:
                    await self.confirm(house)

    async def confirm(self, house: DispatcherHarness, **connections: int) -> None:
        """Acknowledge the newest route table."""
        ack = routes.AckRoutes(epoch=self.epoch, connections=connections)
        await house.connection.call(routes.ACK, ack, meta=house.user)

    def backends(self, port: int) -> Sequence[routes.Backend]:
        """Return the backends of a TCP port that accept connections."""
        route = self.routes.get(f"{port}/tcp")
        return () if route is None else [backend for backend in route.backends if not backend.draining]


async def wait_for_leader(swarm: DispatcherHarness) -> None:
    """Wait until the dispatcher has started its term."""

    async def leads() -> bool:
        try:
            await swarm.call(control.LIST_SERVICES, control.ListRequest())
        except Unavailable:
            return False
        return True

    for _ in range(1000):
        if await leads():
            return
        await asyncio.sleep(0.005)
    raise AssertionError("no term was opened")


@asynccontextmanager
async def house(
    directory: Path, *, period_s: float = 5.0, store: OneMemberStore | None = None, network: MemoryNetwork | None = None
) -> AsyncIterator[DispatcherHarness]:
    """Run a dispatcher that leads a cluster without nodes. ``store`` can contain existing state."""
    network = network or MemoryNetwork()
    bus = MemoryBus(network, process="dispatcher")
    settings = DispatcherSettings(state_dir=directory)
    store = store or OneMemberStore("manager")
    await store.open(bus, settings.socket("raft"))
    runtime = AppDependencies(
        process="dispatcher",
        clock=SystemClock(),
        ids=SeededIds(1 + store.state.version),
        rng=random.Random(1),
        bus=bus,
        node=StubSupervisorLink(),
    )
    app = DispatcherApp(settings, runtime)
    client = MemoryBus(network, process="gateway")
    async with TaskOwner("test") as tasks:
        await app.start()
        serving = tasks.spawn("serve", app.serve())
        connection = await client.dial(LocalAddress(path=settings.socket("dispatcher")))
        made = DispatcherHarness(store, connection, tasks)
        spec = ClusterSpec(
            annotations=Annotations(name="default"), dispatcher=DispatcherConfig(heartbeat_period_s=period_s)
        )
        if store.state.cluster is None:
            made.write(create(Cluster(id=ClusterId("c"), spec=spec)))
        yield made
        assert not serving.done(), serving.exception()
        await app.stop()
    await client.close()
    await store.close()
    await bus.close()
