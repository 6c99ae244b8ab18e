"""Tests for scheduler features beyond SwarmKit's: priority, affinity, retry triggers, and the work limit per pass."""

from __future__ import annotations

from collections import Counter
from itertools import pairwise

import msgspec
import pytest

from swarmbus.dispatcher.core.planning.time_slicing import run_to_completion
from swarmbus.dispatcher.core.scheduler.scheduler import Scheduler
from swarmbus.dispatcher.core.scheduler.scheduling_pass import ALL, PLACEMENT_BATCH_SIZE, TASKS_PER_TURN, WORK_MAX
from swarmbus.dispatcher.core.versions.specs import build_spec_version
from swarmbus.kit.model.cluster_specs import SchedulingConfig
from swarmbus.kit.model.ids import NodeId, ServiceId, TaskId
from swarmbus.kit.model.liveness import is_task_active
from swarmbus.kit.model.objects import Service, Task, TaskStatus
from swarmbus.kit.model.specs import (
    Annotations,
    EndpointSpec,
    NodeSpec,
    Placement,
    PortConfig,
    ResourceRequirements,
    Resources,
    TaskSpec,
)
from swarmbus.kit.model.states import NodeState, PlacementStrategy, PublishMode, TaskState
from swarmbus.kit.state.packed_task_writes import decode_packed_tasks
from swarmbus.kit.state.transaction import build_update_op, create
from tests.support.oracles import random_fleets
from tests.support.simulated.convergence import MemorySwarm, a_node, a_service_spec

_replace = msgspec.structs.replace
GIB = 1 << 30


def template(*, memory_bytes: int = 0, **fields: object) -> TaskSpec:
    resources = ResourceRequirements(reservations=Resources(memory_bytes=memory_bytes))
    return TaskSpec(driver="fake", resources=resources, placement=Placement(**fields))  # type: ignore[arg-type]


def tasks_per_node(swarm: MemorySwarm, name: str) -> Counter[str]:
    return Counter(str(task.node_id) for task in swarm.running(name))


def errors(swarm: MemorySwarm, name: str) -> set[str]:
    return {task.status.error for task in swarm.tasks(name) if task.status.state is TaskState.PENDING}


def test_higher_priority_service_is_scheduled_first() -> None:
    swarm = MemorySwarm(0)
    swarm.create_service(a_service_spec("low", replicas=4, task=template(memory_bytes=4 * GIB)))
    swarm.create_service(a_service_spec("high", replicas=3, task=template(memory_bytes=4 * GIB, priority=1)))
    swarm.settle()
    swarm.add_node("n1")
    swarm.settle()
    assert len(swarm.running("high")) == 3
    assert len(swarm.running("low")) == 1


def test_services_share_scarce_capacity_round_robin() -> None:
    swarm = MemorySwarm(0)
    for name in ("one", "two"):
        swarm.create_service(a_service_spec(name, replicas=100, task=template(memory_bytes=GIB)))
    swarm.settle()
    swarm.add_node("n1", memory_bytes=100 * GIB)
    swarm.settle()
    assert abs(len(swarm.running("one")) - len(swarm.running("two"))) <= TASKS_PER_TURN
    assert len(swarm.running("one")) + len(swarm.running("two")) == 100


def test_constrained_tasks_are_scheduled_before_unconstrained_tasks() -> None:
    swarm = MemorySwarm(0)
    swarm.create_service(a_service_spec("anywhere", replicas=4, task=template(memory_bytes=4 * GIB)))
    constrained_spec = template(memory_bytes=4 * GIB, constraints=("node.labels.disk==ssd",))
    swarm.create_service(a_service_spec("narrow", replicas=4, task=constrained_spec))
    swarm.settle()
    ssd = NodeSpec(annotations=Annotations(labels={"disk": "ssd"}))
    for name, spec in (("n1", ssd), ("n2", NodeSpec())):
        swarm.write(create(a_node(name, spec=spec)))
        swarm.responsive_nodes.add(NodeId(name))
    swarm.settle()
    assert tasks_per_node(swarm, "narrow") == {"n1": 4}
    assert tasks_per_node(swarm, "anywhere") == {"n2": 4}


def test_anti_affinity_is_symmetric_and_can_target_own_service() -> None:
    swarm = MemorySwarm(3)
    swarm.create_service(a_service_spec("shy", replicas=2, task=template(anti_affinity=("loud", "shy"))))
    swarm.settle()
    swarm.create_service(a_service_spec("loud", replicas=3))
    swarm.settle()
    assert set(tasks_per_node(swarm, "shy").values()) == {1}
    assert not set(tasks_per_node(swarm, "shy")) & set(tasks_per_node(swarm, "loud"))
    swarm.scale("shy", 3)
    swarm.settle()
    assert len(swarm.running("shy")) == 2
    swarm.remove_service("loud")
    swarm.settle()
    assert len(swarm.running("shy")) == 3


def test_affinity_waits_for_target_service_and_follows_it() -> None:
    swarm = MemorySwarm(3)
    swarm.create_service(a_service_spec("sidecar", replicas=2, task=template(affinity=("web",))))
    swarm.settle()
    assert errors(swarm, "sidecar") == {"no suitable node (affinity not satisfied on 3 nodes)"}
    swarm.create_service(a_service_spec("web", task=template(constraints=("node.id==n2",))))
    swarm.settle()
    assert tasks_per_node(swarm, "sidecar") == {"n2": 2}


@pytest.mark.parametrize(
    ("strategy", "expected"),
    [(PlacementStrategy.PACK, {"small": 2}), (PlacementStrategy.LOAD, {"large": 1, "small": 1})],
)
def test_placement_strategies_pack_and_load_choose_node_by_free_resources(
    strategy: PlacementStrategy, expected: dict[str, int]
) -> None:
    swarm = MemorySwarm(0)
    swarm.add_node("large", memory_bytes=64 * GIB)
    swarm.add_node("small", memory_bytes=8 * GIB)
    swarm.create_service(a_service_spec(replicas=2, task=template(memory_bytes=GIB, strategy=strategy)))
    swarm.settle()
    assert tasks_per_node(swarm, "web") == expected


def test_load_based_placement_prefers_empty_node_over_half_full_node() -> None:
    swarm = MemorySwarm(0)
    swarm.add_node("n1", memory_bytes=16 * GIB)
    swarm.create_service(a_service_spec("ballast", task=template(memory_bytes=8 * GIB)))
    swarm.settle()
    swarm.add_node("n2", memory_bytes=16 * GIB)
    for number in range(3):
        light = template(memory_bytes=GIB, strategy=PlacementStrategy.LOAD)
        swarm.create_service(a_service_spec(f"light{number}", task=light))
        swarm.settle()
        assert tasks_per_node(swarm, f"light{number}") == {"n2": 1}


def test_reason_for_pending_task_is_stored_immediately_and_later_updated_with_backoff() -> None:
    swarm = MemorySwarm(1)
    swarm.create_service(a_service_spec(replicas=1, task=template(memory_bytes=64 * GIB)))
    swarm.settle()
    first = errors(swarm, "web")
    swarm.add_node("n2")
    swarm.settle()
    assert errors(swarm, "web") == first
    swarm.advance_time(2)
    assert errors(swarm, "web") == {"no suitable node (insufficient resources on 2 nodes)"}


def test_reconnected_node_keeps_resource_reservations_of_its_tasks() -> None:
    swarm = MemorySwarm(1)
    swarm.create_service(a_service_spec(replicas=2, task=template(memory_bytes=8 * GIB)))
    swarm.settle()
    swarm.set_node_state("n1", NodeState.DISCONNECTED)
    swarm.settle()
    swarm.create_service(a_service_spec("next", task=template(memory_bytes=GIB)))
    swarm.set_node_state("n1", NodeState.READY)
    swarm.settle()
    assert errors(swarm, "next") == {"no suitable node (insufficient resources on 1 node)"}


def allow_evictions(swarm: MemorySwarm, limit: int) -> None:
    cluster = swarm.state.cluster
    assert cluster is not None
    spec = _replace(cluster.spec, scheduling=SchedulingConfig(evictions_max=limit))
    swarm.write(build_update_op(_replace(cluster, spec=spec)))


def test_scheduler_retries_pending_task_only_after_change_that_could_unblock_it() -> None:
    swarm = MemorySwarm(2)
    large = swarm.create_service(a_service_spec("large", task=template(memory_bytes=20 * GIB)))
    small = swarm.create_service(a_service_spec("small", replicas=4, task=template(memory_bytes=5 * GIB)))
    swarm.create_service(a_service_spec("misplaced", task=template(constraints=("node.labels.disk==ssd",))))
    swarm.settle()
    queue = swarm.planning.loop(Scheduler).state.queue
    blocked = {group.name for groups in queue.iter_blocked_groups() for group in groups}
    assert blocked == {"large", "misplaced"}

    def woken_by(node: str) -> set[str]:
        row = swarm.planning.loop(Scheduler).state.fleet.row_of[NodeId(node)]
        run_to_completion(queue.unblock_fitting_groups(1 << row))
        return {name for name, key in keys.items() if queue.is_ready(key)}

    keys = {
        service.spec.annotations.name: (service.id, service.spec_version)
        for service in (large, small, swarm.service("misplaced"))
    }
    assert woken_by("n1") == set(), "a task that exits on n1 must not wake either pending task"
    swarm.add_node("n3", memory_bytes=32 * GIB)
    assert woken_by("n3") == {"large"}


def test_lower_priority_tasks_are_evicted_and_requeued_when_enabled() -> None:
    swarm = MemorySwarm(2)
    allow_evictions(swarm, 10)
    swarm.create_service(a_service_spec("low", replicas=4, task=template(memory_bytes=8 * GIB)))
    swarm.settle()
    swarm.create_service(a_service_spec("high", replicas=1, task=template(memory_bytes=12 * GIB, priority=1)))
    swarm.advance_time(10)
    assert len(swarm.running("high")) == 1
    assert len(swarm.running("low")) == 2
    waiting = swarm.tasks("low", where=lambda task: task.status.state is TaskState.PENDING)
    assert len(waiting) == 2
    evicted = swarm.tasks("low", where=lambda task: task.desired_state is TaskState.SHUTDOWN)
    assert {task.reason for task in evicted} == {"made room for service high"}
    swarm.remove_service("high")
    swarm.advance_time(10)
    assert len(swarm.running("low")) == 4


def test_host_port_goes_to_higher_priority_service() -> None:
    swarm = MemorySwarm(1)
    allow_evictions(swarm, 10)
    endpoint = EndpointSpec(ports=(PortConfig(target_port=80, published_port=80, publish_mode=PublishMode.HOST),))
    swarm.create_service(a_service_spec("low", task=template(), endpoint=endpoint))
    swarm.settle()
    assert len(swarm.running("low")) == 1
    swarm.create_service(a_service_spec("high", task=template(priority=1), endpoint=endpoint))
    swarm.advance_time(10)
    assert len(swarm.running("high")) == 1
    assert errors(swarm, "low") == {"no suitable node (host-mode port already in use on 1 node)"}


def test_task_eviction_must_be_enabled_and_respects_eviction_limit() -> None:
    swarm = MemorySwarm(4)
    swarm.create_service(a_service_spec("low", replicas=8, task=template(memory_bytes=8 * GIB)))
    swarm.settle()
    swarm.create_service(a_service_spec("high", replicas=8, task=template(memory_bytes=8 * GIB, priority=1)))
    swarm.settle()
    assert len(swarm.running("low")) == 8
    swarm.responsive_nodes.clear()
    allow_evictions(swarm, 3)
    swarm.settle()
    evicted = swarm.tasks("low", where=lambda task: task.desired_state is TaskState.SHUTDOWN)
    assert len(evicted) == 3


def test_new_leader_counts_evictions_in_progress_toward_eviction_limit() -> None:
    swarm = MemorySwarm(4)
    allow_evictions(swarm, 3)
    swarm.create_service(a_service_spec("low", replicas=8, task=template(memory_bytes=8 * GIB)))
    swarm.settle()
    swarm.responsive_nodes.clear()
    swarm.create_service(a_service_spec("high", replicas=8, task=template(memory_bytes=8 * GIB, priority=1)))
    swarm.settle()
    evicted = {task.id for task in swarm.tasks("low", where=lambda task: task.desired_state is TaskState.SHUTDOWN)}
    swarm.become_leader()
    swarm.settle()
    assert evicted == {
        task.id for task in swarm.tasks("low", where=lambda task: task.desired_state is TaskState.SHUTDOWN)
    }
    assert len(evicted) == 3
    swarm.responsive_nodes.update(swarm.state.nodes)
    swarm.advance_time(30)
    assert len(swarm.running("high")) == 8


def test_replacements_of_evicted_tasks_cannot_take_capacity_freed_for_higher_priority_task() -> None:
    swarm = MemorySwarm(1)
    allow_evictions(swarm, 10)
    swarm.create_service(a_service_spec("low", replicas=4, task=template(memory_bytes=4 * GIB)))
    swarm.settle()
    swarm.responsive_nodes.clear()
    swarm.create_service(a_service_spec("high", task=template(memory_bytes=16 * GIB, priority=1)))
    swarm.advance_time(10)
    for task in swarm.tasks("low", where=lambda task: task.node_id is not None)[:3]:
        swarm.end_task(task, TaskState.SHUTDOWN)
        swarm.advance_time(10)
        assert not swarm.tasks("low", where=lambda task: task.node_id is not None and is_task_active(task))
    swarm.responsive_nodes.update(swarm.state.nodes)
    swarm.advance_time(10)
    assert len(swarm.running("high")) == 1


def test_cluster_can_overcommit_node_resources() -> None:
    swarm = MemorySwarm(1)
    swarm.create_service(a_service_spec(replicas=4, task=template(memory_bytes=8 * GIB)))
    swarm.settle()
    assert len(swarm.running()) == 2
    cluster = swarm.state.cluster
    assert cluster is not None
    spec = _replace(cluster.spec, scheduling=SchedulingConfig(memory_overcommit=1.5))
    swarm.write(build_update_op(_replace(cluster, spec=spec)))
    swarm.settle()
    assert len(swarm.running()) == 3
    swarm.become_leader()
    swarm.settle()
    assert len(swarm.running()) == 3
    swarm.add_node("n2")
    swarm.settle()
    assert len(swarm.running()) == 4


def scheduler_of(swarm: MemorySwarm) -> Scheduler:
    found = [loop for loop in swarm.planning._loops if isinstance(loop, Scheduler)]
    return found[0]


def test_incrementally_updated_scheduler_index_matches_full_rebuild() -> None:
    swarm = MemorySwarm(5)
    for number in range(4):
        spec = a_service_spec(f"s{number}", replicas=6, task=template(memory_bytes=GIB, max_replicas=3))
        swarm.create_service(spec)
    swarm.settle()
    swarm.lose_node("n2")
    swarm.scale("s1", 2)
    swarm.advance_time(30)
    swarm.add_node("n6")
    swarm.set_image("s2", "v2")
    swarm.advance_time(30)
    current = scheduler_of(swarm).state.reservations
    random_fleets.check(current.fleet)
    rebuilt = Scheduler()
    run_to_completion(rebuilt.load(swarm.planning.pending))
    assert random_fleets.snapshot_of(current.fleet) == random_fleets.snapshot_of(rebuilt.state.reservations.fleet)
    assert set(current.entries) == set(rebuilt.state.reservations.entries)


def test_scheduling_pass_is_bounded_and_next_pass_continues() -> None:
    swarm = MemorySwarm(1)
    service = Service(id=ServiceId("id-web"), spec=a_service_spec())
    swarm.write(create(service), create(build_spec_version(service)))
    scheduler, pending = Scheduler(), swarm.planning.pending
    run_to_completion(scheduler.load(pending))
    total = 2 * WORK_MAX
    status = TaskStatus(state=TaskState.PENDING)
    tasks = [
        Task(id=TaskId(f"t{n}"), service_id=service.id, spec_version=1, slot=n, status=status) for n in range(total)
    ]
    for start in range(0, total, 1000):
        swarm.write(*(create(task) for task in tasks[start : start + 1000]))
    for task in tasks:
        stored = swarm.state.tasks[task.id]
        assert ALL in scheduler.on_task_change(pending, stored, None, stored)
    placed = 0
    for _ in range(4):
        plan = run_to_completion(scheduler.plan(pending, (ALL,), swarm.now))
        puts = sum(len(step.puts) for step in plan.steps)
        assert puts <= WORK_MAX
        placed += puts
        if ALL not in plan.wakes:
            break
    assert placed == total


def test_scheduler_yields_after_each_batch_of_large_service() -> None:
    swarm = MemorySwarm(2)
    swarm.create_service(replicas=2 * PLACEMENT_BATCH_SIZE)
    holders = swarm.planning.loop(Scheduler).state.fleet.holders
    placed = [0, *(sum(holders) for _ in swarm.planning.run(swarm.now))]
    assert placed[-1] == 2 * PLACEMENT_BATCH_SIZE
    assert max(after - before for before, after in pairwise(placed)) <= PLACEMENT_BATCH_SIZE


def test_tasks_scheduled_together_are_written_as_one_group() -> None:
    swarm = MemorySwarm(0)
    for name in ("api", "db", "web"):
        swarm.create_service(name=name, replicas=2)
    swarm.settle()
    swarm.add_node("n1")
    (proposal,) = swarm.plan()
    (op,) = proposal.ops
    (group,) = decode_packed_tasks(op.object).all_write_groups()
    assert len(group.ids) == 6
