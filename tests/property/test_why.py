"""``why`` agrees with a brute-force check of every node that shares no code with the scheduler's index."""

from __future__ import annotations

from collections import Counter

import msgspec
from hypothesis import given, settings
from hypothesis import strategies as st

from swarmbus.dispatcher.core.health.placement import PlacementAnalyzer
from swarmbus.dispatcher.core.planning.pending_state import PendingState
from swarmbus.dispatcher.core.scheduler.scheduler import Scheduler
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Node, Task
from swarmbus.kit.model.specs import (
    Annotations,
    EndpointSpec,
    NodeSpec,
    Placement,
    Platform,
    PortConfig,
    ResourceRequirements,
    Resources,
    TaskSpec,
)
from swarmbus.kit.model.states import Availability, NodeState, PublishMode, TaskState
from swarmbus.kit.state.transaction import create
from tests.support.seeds import limit_examples
from tests.support.simulated.convergence import MemorySwarm, a_node, a_service_spec
from tests.support.simulated.diagnosis import why

_replace = msgspec.structs.replace
GIB = 1 << 30

Shape = tuple[NodeState, Availability, int, str, str, tuple[str, ...]]
Demand = tuple[int, str, str, bool, int]

nodes = st.lists(
    st.builds(
        lambda state, availability, memory, disk, arch, drivers: (state, availability, memory, disk, arch, drivers),
        st.sampled_from([NodeState.READY, NodeState.READY, NodeState.READY, NodeState.DOWN, NodeState.UNKNOWN]),
        st.sampled_from([Availability.ACTIVE, Availability.ACTIVE, Availability.PAUSE, Availability.DRAIN]),
        st.integers(1, 6),
        st.sampled_from(["ssd", "hdd", ""]),
        st.sampled_from(["x86_64", "arm64"]),
        st.sampled_from([("fake",), ("fake", "process"), ("process",)]),
    ),
    max_size=6,
)
demands = st.builds(
    lambda memory, disk, arch, port, most: (memory, disk, arch, port, most),
    st.integers(0, 4),
    st.sampled_from(["", "node.labels.disk==ssd", "node.labels.disk!=ssd"]),
    st.sampled_from(["", "amd64", "aarch64"]),
    st.booleans(),
    st.integers(0, 2),
)


def swarm_of(shapes: list[Shape]) -> MemorySwarm:
    swarm = MemorySwarm(0)
    for index, (state, availability, memory, disk, arch, drivers) in enumerate(shapes):
        node = a_node(f"n{index}", memory_bytes=memory * GIB)
        labels = {"disk": disk} if disk else {}
        description = _replace(node.description, platform=Platform(architecture=arch, os="linux"), drivers=drivers)
        spec = NodeSpec(availability=availability, annotations=Annotations(labels=labels))
        status = _replace(node.status, state=state, since=swarm.now)
        swarm.write(create(_replace(node, description=description, spec=spec, status=status)))
        swarm.responsive_nodes.add(NodeId(f"n{index}"))
    return swarm


def create_service(swarm: MemorySwarm, name: str, replicas: int, demand: Demand) -> None:
    memory, constraint, arch, port, most = demand
    placement = Placement(
        constraints=(constraint,) if constraint else (),
        platforms=(Platform(architecture=arch, os="linux"),) if arch else (),
        max_replicas=most,
    )
    reservations = Resources(memory_bytes=memory * GIB)
    task = TaskSpec(driver="fake", placement=placement, resources=ResourceRequirements(reservations=reservations))
    ports = (PortConfig(target_port=80, published_port=80, publish_mode=PublishMode.HOST),) if port else ()
    swarm.create_service(a_service_spec(name, replicas=replicas, task=task, endpoint=EndpointSpec(ports=ports)))
    swarm.settle()


def active_tasks(swarm: MemorySwarm, node: Node) -> list[Task]:
    live = swarm.state.tasks_of_node(node.id).values()
    return [task for task in live if TaskState.ASSIGNED <= task.status.state <= TaskState.RUNNING]


def first_rejection(swarm: MemorySwarm, node: Node, name: str, demand: Demand) -> str:
    """Return the reason that a node can't accept another task, or an empty string if it can."""
    memory, constraint, arch, port, most = demand
    if node.status.state is not NodeState.READY or node.spec.availability is not Availability.ACTIVE:
        return "not available"
    held = active_tasks(swarm, node)
    specs = [swarm.state.spec(task.service_id, task.spec_version) for task in held]
    used = sum(spec.task.resources.reservations.memory_bytes for spec in specs if spec is not None)
    if memory and used + memory * GIB > node.description.resources.memory_bytes:
        return "insufficient resources"
    if "fake" not in node.description.drivers:
        return "no fake driver"
    disk = node.spec.annotations.labels.get("disk", "")
    if (constraint.endswith("==ssd") and disk != "ssd") or (constraint.endswith("!=ssd") and disk == "ssd"):
        return "constraints not satisfied"
    mine = {"x86_64": "amd64", "arm64": "arm64"}[node.description.platform.architecture]
    if arch and {"amd64": "amd64", "aarch64": "arm64"}[arch] != mine:
        return "unsupported platform"
    if port and any(spec is not None and spec.endpoint.ports for spec in specs):
        return "port already in use"
    wanted = [t for t in held if t.service_id == f"id-{name}" and t.desired_state <= TaskState.COMPLETE]
    if most and len(wanted) >= most:
        return "max replicas"
    return ""


@settings(max_examples=limit_examples(150, ci=50), deadline=None, print_blob=True)
@given(nodes, demands, demands, st.integers(0, 4), st.integers(1, 6))
def test_why_command_agrees_with_brute_force_check_on_why_task_is_pending(
    shapes: list[Shape],
    others: Demand,
    demand: Demand,
    before: int,
    replicas: int,
) -> None:
    swarm = swarm_of(shapes)
    create_service(swarm, "other", before, others)
    create_service(swarm, "web", replicas, demand)
    pending = swarm.tasks(where=lambda task: task.status.state is TaskState.PENDING)
    by_hand = Counter(
        rejection for node in swarm.state.nodes.values() if (rejection := first_rejection(swarm, node, "web", demand))
    )
    if not pending:
        return
    placing = PlacementAnalyzer(PendingState(swarm.state)).of(pending[0])
    assert placing is not None
    reported = {rejection.reason: rejection.nodes for rejection in placing.rejections}
    assert sum(reported.values()) == sum(by_hand.values())
    for reason, count in by_hand.items():
        assert [number for text, number in reported.items() if reason in text] == [count], (reason, reported)
    assert placing.eligible_count == len(shapes) - sum(by_hand.values()) == 0, (
        "a pending task must have no eligible node"
    )
    if shapes:
        assert placing.nearest is not None
        assert placing.nearest.lacks
    reply = why(PendingState(swarm.state), "web", swarm.now)
    assert any(finding.refusals == placing.rejections for finding in reply.findings)
    planning = swarm.planning
    by_leader = why(planning.pending, "web", swarm.now, planning.loop(Scheduler).state)
    assert by_leader == reply, "the leader's cached index must match a rebuilt index"


@settings(max_examples=limit_examples(60, ci=20), deadline=None, print_blob=True)
@given(nodes, demands, st.integers(1, 4))
def test_why_command_reports_no_problems_exactly_when_all_tasks_run(
    shapes: list[Shape], demand: Demand, replicas: int
) -> None:
    swarm = swarm_of(shapes)
    create_service(swarm, "web", replicas, demand)
    reply = why(PendingState(swarm.state), "web", swarm.now)
    assert (reply.findings == ()) == (len(swarm.running()) == replicas)
