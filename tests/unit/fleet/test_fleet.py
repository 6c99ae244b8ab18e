"""Tests for the scheduler index: nodes joining and leaving, and the state left by a plan."""

from __future__ import annotations

import weakref

from swarmbus.dispatcher.core.scheduler.node_index.failures import FAILURES_MAX
from swarmbus.dispatcher.core.scheduler.node_index.index import Fleet
from swarmbus.dispatcher.core.scheduler.node_index.planner import plan, undo
from swarmbus.dispatcher.core.scheduler.node_index.reservations import Placement, Reservations
from swarmbus.dispatcher.core.scheduler.node_index.task_group import CPU, Group, requirements_of
from swarmbus.kit.model.ids import NodeId, ServiceId, TaskId
from swarmbus.kit.model.specs import Annotations, GenericResource, NodeSpec
from swarmbus.kit.model.states import Protocol
from tests.support import fleets
from tests.support.convergence import a_node

WEB = Group(service=ServiceId("web"), name="web", needs=requirements_of({CPU: 2 * 10**9}))


def test_tasks_of_removed_node_count_again_when_node_returns() -> None:
    reservations = Reservations(Fleet())
    reservations.fleet.put(a_node("n1", cpus=4))
    reservations.place(WEB, [TaskId("t1")], 0.0)
    reservations.fleet.drop(NodeId("n1"))
    assert reservations.place(WEB, [TaskId("t2")], 0.0) == []
    reservations.fleet.put(a_node("n1", cpus=4))
    assert len(reservations.place(WEB, [TaskId("t2"), TaskId("t3")], 0.0)) == 1
    fleets.check(reservations.fleet)


def test_row_is_reset_and_reused_only_after_last_task_ends() -> None:
    reservations = Reservations(Fleet())
    fleet = reservations.fleet
    fleet.put(a_node("old", cpus=4))
    reservations.place(WEB, [TaskId("t1")], 0.0)
    row = fleet.row_of[NodeId("old")]
    for _ in range(FAILURES_MAX):
        fleet.failures.add(WEB.key, row, 0.0)
    fleet.drop(NodeId("old"))
    fleet.put(a_node("other", cpus=4))
    assert fleet.row_of[NodeId("other")] != row
    reservations.release(TaskId("t1"))
    assert NodeId("old") not in fleet.row_of
    fleet.put(a_node("new", cpus=4))
    assert fleet.row_of[NodeId("new")] == row
    assert fleet.failures.penalties(WEB.key, 0.0) == {}
    fleets.check(fleet)


def test_task_on_unknown_node_is_counted_once_node_is_added() -> None:
    reservations = Reservations(Fleet())
    reservations.hold(TaskId("t1"), WEB, Placement(NodeId("late")))
    reservations.hold(TaskId("t1"), WEB, Placement(NodeId("late")))
    reservations.fleet.put(a_node("late", cpus=4))
    assert len(reservations.place(WEB, [TaskId("t2"), TaskId("t3")], 0.0)) == 1


def test_undoing_plan_restores_index() -> None:
    fleet = Fleet()
    for name in ("n1", "n2", "n3"):
        fleet.put(a_node(name))
    before = fleets.snapshot_of(fleet)
    undo(fleet, plan(fleet, WEB, 7, 0.0))
    assert fleets.snapshot_of(fleet) == before
    fleets.check(fleet)


def test_failing_node_gets_one_host_port_task_when_branch_is_revisited() -> None:
    ports = ((80, Protocol.TCP),)
    group = Group(service=ServiceId("web"), name="web", host_ports=ports, preferences=("node.labels.dc",))
    fleet = Fleet()
    for number, dc in enumerate("abbb"):
        fleet.put(a_node(f"n{number}", spec=NodeSpec(annotations=Annotations(labels={"dc": dc}))))
    for name in ("n1", "n2", "n3"):
        for _ in range(FAILURES_MAX):
            fleet.failures.add(group.key, fleet.row_of[NodeId(name)], 0.0)
    planned = plan(fleet, group, 5, 0.0)
    assert planned.unplaced == 1
    assert set(planned.rows.values()) == {1}


def test_ties_are_broken_by_seed_not_join_order() -> None:
    def chosen(seed: int) -> list[NodeId]:
        fleet = Fleet(seed)
        for number in range(40):
            fleet.put(a_node(f"n{number:02}"))
        return [fleet.node_ids[row] for number in range(10) for row in plan(fleet, _service(number), 1, 0.0).rows]

    assert chosen(1) == chosen(1)
    assert chosen(1) != chosen(2)
    assert chosen(1) not in (sorted(chosen(1)), sorted(chosen(1), reverse=True))


def _service(number: int) -> Group:
    return Group(service=ServiceId(f"s{number}"), name=f"s{number}")


def test_new_leader_restores_device_assignments() -> None:
    offered = (GenericResource(kind="gpu", names=("a", "b", "c")),)
    node = a_node("n1")
    resources = fleets._replace(node.description.resources, generic=offered)
    node = fleets._replace(node, description=fleets._replace(node.description, resources=resources))
    group = Group(service=ServiceId("ml"), name="ml", needs=requirements_of({"generic/gpu": 1}))
    first = Reservations(Fleet())
    first.fleet.put(node)
    assigned = dict(zip("xyz", first.place(group, [TaskId(name) for name in "xyz"], 0.0), strict=True))
    second = Reservations(Fleet())
    second.fleet.put(node)
    for name in "zx":
        second.hold(TaskId(name), group, assigned[name])
    assert second.place(group, [TaskId("w")], 0.0) == [assigned["y"]]


def test_index_is_freed_without_cycle_collection() -> None:
    fleet = Fleet()
    fleet.put(a_node("n1"))
    last = weakref.ref(fleet)
    del fleet
    assert last() is None, "the index is part of a reference cycle"


def test_tasks_of_one_group_on_one_node_share_ledger_entry() -> None:
    reservations = Reservations(Fleet())
    reservations.fleet.put(a_node("n1", cpus=8))
    reservations.place(WEB, [TaskId("t1")], 0.0)
    reservations.place(WEB, [TaskId("t2")], 0.0)
    reservations.hold_all(WEB, {NodeId("n1"): [TaskId("t3")]})
    assert len({id(entry) for entry in reservations.entries.values()}) == 1
