"""A task's stop order reaches its agent only after every gateway's route table drains the task."""

from __future__ import annotations

import asyncio
from pathlib import Path

import msgspec

from swarmbus.dispatcher.core.planning.time_slicing import run_to_completion
from swarmbus.dispatcher.core.routing.connection_draining import LEADER_DISCOVERY_S
from swarmbus.dispatcher.shell.routing import RoutingTablePublisher
from swarmbus.kit.model.ids import NetworkId, NodeId, ServiceId, TaskId, build_spec_version_id
from swarmbus.kit.model.objects import (
    Network,
    NetworkAddresses,
    Node,
    NodeStatus,
    Service,
    SpecVersion,
    Task,
    TaskStatus,
)
from swarmbus.kit.model.specs import (
    Annotations,
    DriverConfig,
    EndpointSpec,
    IngressConfig,
    NetworkAttachmentConfig,
    NetworkSpec,
    PortConfig,
    Replicated,
    ServiceSpec,
    TaskSpec,
)
from swarmbus.kit.model.states import NodeState, TaskState
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.transaction import Transaction, create
from tests.support.components.dispatching import Agent, DispatcherHarness, Routes, house, wait_for_leader
from tests.support.fakes.clock_and_ids import ManualClock
from tests.support.running import run_async
from tests.support.simulated.convergence import a_service_spec
from tests.support.waiting import eventually

PORT = 8080
_replace = msgspec.structs.replace


def published(replicas: int, ingress: IngressConfig = IngressConfig()) -> ServiceSpec:
    port = PortConfig(target_port=80, published_port=PORT, ingress=ingress)
    return a_service_spec("web", replicas=replicas, endpoint=EndpointSpec(ports=(port,)))


async def running(swarm: DispatcherHarness, spec: ServiceSpec) -> tuple[Agent, Routes]:
    """Run a two-task service on one agent, with one gateway that has acknowledged its routes."""
    agent = await swarm.start_agent("w1")
    await swarm.create(spec)
    gateway = swarm.watch_routes(confirms=False)
    await eventually(lambda: len(gateway.backends(PORT)) == 2)
    await gateway.confirm(swarm)
    return agent, gateway


async def scale(swarm: DispatcherHarness, replicas: int) -> TaskId:
    """Scale the service down, and return the task that must now stop."""
    await swarm.update("web", lambda spec: _replace(spec, mode=Replicated(replicas=replicas)))
    found: list[TaskId] = []

    def unwanted() -> bool:
        found[:] = [t.id for t in swarm.store.state.tasks.values() if t.desired_state > TaskState.RUNNING]
        return bool(found)

    await eventually(unwanted)
    return found[0]


def has_stop_order(agent: Agent, task: TaskId) -> bool:
    """Return whether the agent was ordered to stop a task."""
    return any(
        assigned.task.id == task and assigned.task.desired_state > TaskState.RUNNING
        for item in agent.assignments
        for assigned in item.tasks
    )


def test_task_stops_only_after_gateway_acknowledges_draining(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with house(tmp_path) as swarm:
            await wait_for_leader(swarm)
            agent, gateway = await running(swarm, published(2))
            task = await scale(swarm, 1)
            await eventually(lambda: len(gateway.backends(PORT)) == 1)
            draining = [b.task_id for b in gateway.routes[f"{PORT}/tcp"].backends if b.draining]
            assert draining == [task]
            for _ in range(20):
                await asyncio.sleep(0)
            assert not has_stop_order(agent, task)
            started_at = asyncio.get_running_loop().time()
            await gateway.confirm(swarm)
            await eventually(lambda: has_stop_order(agent, task))
            assert asyncio.get_running_loop().time() - started_at < 1.0, (
                "the acknowledgment, not the timeout, must release the task"
            )

    run_async(scenario())


def test_unresponsive_gateway_delays_task_shutdown_by_at_most_three_seconds(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with house(tmp_path) as swarm:
            await wait_for_leader(swarm)
            agent, _ = await running(swarm, published(2))
            started_at = asyncio.get_running_loop().time()
            task = await scale(swarm, 1)
            await eventually(lambda: has_stop_order(agent, task))
            assert 2.5 < asyncio.get_running_loop().time() - started_at < 4.5

    run_async(scenario())


def test_task_stop_waits_for_open_connections_within_port_drain_timeout(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with house(tmp_path) as swarm:
            await wait_for_leader(swarm)
            agent, gateway = await running(swarm, published(2, IngressConfig(drain_s=60.0)))
            task = await scale(swarm, 1)
            await eventually(lambda: len(gateway.backends(PORT)) == 1)
            await gateway.confirm(swarm, **{task: 2})
            await gateway.confirm(swarm, **{task: 1})
            assert not has_stop_order(agent, task)
            await gateway.confirm(swarm, **{task: 0})
            await eventually(lambda: has_stop_order(agent, task))

    run_async(scenario())


def test_agent_that_reconnects_is_told_to_stop_task_only_after_gateways_drain_it(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with house(tmp_path) as swarm:
            await wait_for_leader(swarm)
            agent, gateway = await running(swarm, published(2, IngressConfig(drain_s=60.0)))
            task = await scale(swarm, 1)
            await eventually(lambda: len(gateway.backends(PORT)) == 1)
            await gateway.confirm(swarm, **{task: 2})
            again = Agent(swarm, "w1")
            again.session = agent.session
            again.auto_report = False
            swarm.tasks.spawn("w1-again", again.run())
            await eventually(lambda: again.assignments)
            assert again.tasks[task].desired_state is TaskState.RUNNING
            await gateway.confirm(swarm, **{task: 0})
            await eventually(lambda: has_stop_order(again, task))

    run_async(scenario())


def test_task_without_published_port_stops_immediately(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with house(tmp_path) as swarm:
            await wait_for_leader(swarm)
            agent = await swarm.start_agent("w1")
            swarm.watch_routes(confirms=False)
            await swarm.create(a_service_spec("web", replicas=2))
            await eventually(lambda: len(swarm.running()) == 2)
            agent.auto_report = False
            started_at = asyncio.get_running_loop().time()
            task = await scale(swarm, 1)
            await eventually(lambda: has_stop_order(agent, task))
            assert asyncio.get_running_loop().time() - started_at < 1.5

    run_async(scenario())


def test_new_leader_delays_task_shutdown_until_other_overlay_nodes_have_time_to_reconnect() -> None:
    """Those nodes still route to the task according to the previous leader's table."""
    network, service, nodes = NetworkId("back"), ServiceId("web"), (NodeId("n1"), NodeId("n2"))
    spec = a_service_spec("web", task=TaskSpec(networks=(NetworkAttachmentConfig(target=network),)))
    tasks = [
        Task(
            id=TaskId(f"on-{node}"),
            service_id=service,
            spec_version=1,
            node_id=node,
            status=TaskStatus(state=TaskState.RUNNING),
            networks=(NetworkAddresses(network_id=network, addresses=(f"10.0.0.{number}",)),),
        )
        for number, node in enumerate(nodes, 10)
    ]
    driver = DriverConfig(name="overlay")
    state, released, clock = StoreState(), list[Task](), ManualClock()
    version = SpecVersion(
        id=build_spec_version_id(service, 1),
        service_id=service,
        version=1,
        annotations=spec.annotations,
        task=spec.task,
    )
    objects = (
        Network(id=network, spec=NetworkSpec(annotations=Annotations(name="back"), driver=driver)),
        Service(id=service, spec=spec, spec_version=1),
        version,
        *(Node(id=node, status=NodeStatus(addr="192.0.2.1", state=NodeState.READY)) for node in nodes),
        *tasks,
    )
    result, _ = state.apply(Transaction(client="t", sequence=1, at=1.0, ops=tuple(map(create, objects))))
    assert result.conflict is None

    routing = RoutingTablePublisher(state, clock, 0.0, wake=lambda: None, release=released.append)
    run_to_completion(routing.load())
    started_at = clock.wall()
    routing.expect_acks_from_nodes(nodes, started_at)
    routing.defer_task_shutdown(tasks[0], _replace(tasks[0], desired_state=TaskState.SHUTDOWN))
    routing.flush(started_at, 0.0)
    assert not released
    routing.flush(started_at + LEADER_DISCOVERY_S, LEADER_DISCOVERY_S)
    assert [task.id for task in released] == [tasks[0].id]
