"""Tests for the scheduler index: nodes joining and leaving, and the state left by a plan."""

from __future__ import annotations

import weakref

from swarmbus.dispatcher.core.scheduler.node_index.failures import FAILURES_MAX
from swarmbus.dispatcher.core.scheduler.node_index.index import NodeIndex
from swarmbus.dispatcher.core.scheduler.node_index.planner import plan_placement, undo_placement
from swarmbus.dispatcher.core.scheduler.node_index.reservations import Placement, ResourceReservations
from swarmbus.dispatcher.core.scheduler.node_index.task_group import CPU, SchedulingGroup, build_requirements
from swarmbus.kit.model.ids import NodeId, ServiceId, TaskId
from swarmbus.kit.model.specs import Annotations, GenericResource, NodeSpec
from swarmbus.kit.model.states import Protocol
from tests.support.oracles import random_fleets
from tests.support.simulated.convergence import a_node

WEB = SchedulingGroup(service=ServiceId("web"), name="web", needs=build_requirements({CPU: 2 * 10**9}))


def test_reservations_of_removed_node_count_again_when_node_returns() -> None:
    reservations = ResourceReservations(NodeIndex())
    reservations.fleet.add_or_update_node(a_node("n1", cpus=4))
    reservations.place_tasks(WEB, [TaskId("t1")], 0.0)
    reservations.fleet.remove_node(NodeId("n1"))
    assert reservations.place_tasks(WEB, [TaskId("t2")], 0.0) == []
    reservations.fleet.add_or_update_node(a_node("n1", cpus=4))
    assert len(reservations.place_tasks(WEB, [TaskId("t2"), TaskId("t3")], 0.0)) == 1
    random_fleets.check(reservations.fleet)


def test_index_slot_of_removed_node_is_reused_only_after_its_last_task_exits() -> None:
    reservations = ResourceReservations(NodeIndex())
    fleet = reservations.fleet
    fleet.add_or_update_node(a_node("old", cpus=4))
    reservations.place_tasks(WEB, [TaskId("t1")], 0.0)
    row = fleet.row_of[NodeId("old")]
    for _ in range(FAILURES_MAX):
        fleet.failures.add(WEB.key, row, 0.0)
    fleet.remove_node(NodeId("old"))
    fleet.add_or_update_node(a_node("other", cpus=4))
    assert fleet.row_of[NodeId("other")] != row
    reservations.release(TaskId("t1"))
    assert NodeId("old") not in fleet.row_of
    fleet.add_or_update_node(a_node("new", cpus=4))
    assert fleet.row_of[NodeId("new")] == row
    assert fleet.failures.failure_counts_by_node(WEB.key, 0.0) == {}
    random_fleets.check(fleet)


def test_reservation_on_unknown_node_is_counted_once_node_is_added() -> None:
    reservations = ResourceReservations(NodeIndex())
    reservations.reserve_for_task(TaskId("t1"), WEB, Placement(NodeId("late")), counted=True)
    reservations.reserve_for_task(TaskId("t1"), WEB, Placement(NodeId("late")), counted=True)
    reservations.fleet.add_or_update_node(a_node("late", cpus=4))
    assert len(reservations.place_tasks(WEB, [TaskId("t2"), TaskId("t3")], 0.0)) == 1


def test_undoing_placement_plan_restores_scheduler_index() -> None:
    fleet = NodeIndex()
    for name in ("n1", "n2", "n3"):
        fleet.add_or_update_node(a_node(name))
    before = random_fleets.snapshot_of(fleet)
    undo_placement(fleet, plan_placement(fleet, WEB, 7, 0.0))
    assert random_fleets.snapshot_of(fleet) == before
    random_fleets.check(fleet)


def test_node_with_recent_task_failures_still_gets_at_most_one_task_per_host_port() -> None:
    ports = ((80, Protocol.TCP),)
    group = SchedulingGroup(service=ServiceId("web"), name="web", host_ports=ports, preferences=("node.labels.dc",))
    fleet = NodeIndex()
    for number, dc in enumerate("abbb"):
        fleet.add_or_update_node(a_node(f"n{number}", spec=NodeSpec(annotations=Annotations(labels={"dc": dc}))))
    for name in ("n1", "n2", "n3"):
        for _ in range(FAILURES_MAX):
            fleet.failures.add(group.key, fleet.row_of[NodeId(name)], 0.0)
    planned = plan_placement(fleet, group, 5, 0.0)
    assert planned.unplaced == 1
    assert set(planned.rows.values()) == {1}


def test_placement_ties_are_broken_by_random_seed_not_node_join_order() -> None:
    def chosen(seed: int) -> list[NodeId]:
        fleet = NodeIndex(seed)
        for number in range(40):
            fleet.add_or_update_node(a_node(f"n{number:02}"))
        return [
            fleet.node_ids[row] for number in range(10) for row in plan_placement(fleet, _service(number), 1, 0.0).rows
        ]

    assert chosen(1) == chosen(1)
    assert chosen(1) != chosen(2)
    assert chosen(1) not in (sorted(chosen(1)), sorted(chosen(1), reverse=True))


def _service(number: int) -> SchedulingGroup:
    return SchedulingGroup(service=ServiceId(f"s{number}"), name=f"s{number}")


def test_new_leader_restores_device_assignments() -> None:
    offered = (GenericResource(kind="gpu", names=("a", "b", "c")),)
    node = a_node("n1")
    resources = random_fleets._replace(node.description.resources, generic=offered)
    node = random_fleets._replace(node, description=random_fleets._replace(node.description, resources=resources))
    group = SchedulingGroup(service=ServiceId("ml"), name="ml", needs=build_requirements({"generic/gpu": 1}))
    first = ResourceReservations(NodeIndex())
    first.fleet.add_or_update_node(node)
    assigned = dict(zip("xyz", first.place_tasks(group, [TaskId(name) for name in "xyz"], 0.0), strict=True))
    second = ResourceReservations(NodeIndex())
    second.fleet.add_or_update_node(node)
    for name in "zx":
        second.reserve_for_task(TaskId(name), group, assigned[name], counted=True)
    assert second.place_tasks(group, [TaskId("w")], 0.0) == [assigned["y"]]


def test_scheduler_index_has_no_reference_cycles() -> None:
    fleet = NodeIndex()
    fleet.add_or_update_node(a_node("n1"))
    last = weakref.ref(fleet)
    del fleet
    assert last() is None, "the index is part of a reference cycle"


def test_identical_tasks_on_same_node_share_one_reservation_entry() -> None:
    reservations = ResourceReservations(NodeIndex())
    reservations.fleet.add_or_update_node(a_node("n1", cpus=8))
    reservations.place_tasks(WEB, [TaskId("t1")], 0.0)
    reservations.place_tasks(WEB, [TaskId("t2")], 0.0)
    reservations.reserve_for_tasks(WEB, {NodeId("n1"): [TaskId("t3")]})
    assert len({id(entry) for entry in reservations.entries.values()}) == 1
