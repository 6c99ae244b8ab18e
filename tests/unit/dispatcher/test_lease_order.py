"""Tests the order in which updates, rollbacks, and rebalancing replace the tasks of a service with a lease."""

from __future__ import annotations

from collections.abc import Sequence

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.control.drain_quorum import describe_quorum_losses
from swarmbus.dispatcher.core.orchestrator.rebalance import find_best_task_moves
from swarmbus.dispatcher.core.scheduler.scheduler import Scheduler
from swarmbus.dispatcher.core.tasks.lifecycle import new_task
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.liveness import is_task_running
from swarmbus.kit.model.objects import ManagerStatus, Task
from swarmbus.kit.model.specs import ContainerSpec, Mount, Placement, ServiceSpec, TaskSpec, UpdateConfig
from swarmbus.kit.model.states import FailureAction, MountType, NodeState, Role, TaskState, UpdateOrder, UpdateState
from swarmbus.kit.model.storage.local_volumes import SLOT_SUFFIX
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.transaction import create
from swarmbus.operations.upgrade.plan import upgrade_sort_key
from tests.support.inputs.stored_leases import with_lease
from tests.support.simulated.convergence import a_node, a_service_spec
from tests.support.simulated.diagnosis import why
from tests.support.simulated.lease_groups import LeaseSwarm, a_group_spec

PINNED = TaskSpec(
    driver="fake",
    container=ContainerSpec(
        image="v1", mounts=(Mount(type=MountType.VOLUME, source=f"data{SLOT_SUFFIX}", target="/data"),)
    ),
    placement=Placement(max_replicas=1),
)


class Group(LeaseSwarm):
    """Records the order in which running tasks are stopped, and the lowest number of running slots."""

    def __init__(self, spec: ServiceSpec | None = None, holder: int | None = 1) -> None:
        super().__init__()
        self.create_service(spec or a_group_spec(task=PINNED))
        self.settle()
        if holder:
            self.give_lease(holder)
        self.stopped: list[int] = []
        self.running_min = 3
        self.on_events.append(self._record)

    def _record(self, events: Sequence[ObjectChangeEvent]) -> None:
        for event in events:
            old, new = event.old, event.new
            if isinstance(old, Task) and isinstance(new, Task) and old.desired_state < new.desired_state:
                self.stopped += [old.slot] if is_task_running(old) and new.status.state is TaskState.RUNNING else []
        self.running_min = min(self.running_min, len({task.slot for task in self.running()}))

    def require_peer(self) -> None:
        """Let a task become healthy only while another task with its spec has started."""

        def start(task: Task) -> TaskState:
            peers = self.tasks(where=lambda each: each.spec_version == task.spec_version and each.id != task.id)
            has_peer = any(each.status.state in {TaskState.STARTING, TaskState.RUNNING} for each in peers)
            return TaskState.RUNNING if has_peer else TaskState.STARTING

        self.behavior = start

    def assert_updated(self, image: str = "v2") -> None:
        self.advance_time(120)
        status = self.service().update_status
        assert status is not None
        assert status.state in {UpdateState.COMPLETED, UpdateState.ROLLBACK_COMPLETED}
        assert self.images(self.running()) == [image] * 3

    def explain(self) -> str:
        return " ".join(each.waits_for for each in why(self.planning.pending, "web", self.now).findings)


@pytest.mark.parametrize("holder", [1, 2, 3])
@pytest.mark.parametrize("parallelism", [0, 1, 2])
@pytest.mark.parametrize(("task", "order"), [(PINNED, UpdateOrder.STOP_FIRST), *((None, each) for each in UpdateOrder)])
def test_update_replaces_one_slot_at_a_time_and_holder_last(
    holder: int, parallelism: int, task: TaskSpec | None, order: UpdateOrder
) -> None:
    group = Group(a_group_spec(task=task), holder)
    group.set_image("web", "v2", UpdateConfig(parallelism=parallelism, order=order))
    group.assert_updated()
    assert group.stopped == [*sorted({1, 2, 3} - {holder}), holder]
    assert group.running_min >= 2


def test_rollback_replaces_holder_last() -> None:
    group = Group()
    group.set_image("web", "v2")
    group.assert_updated()
    group.give_lease(2)
    group.update_service("web", rollback=True)
    group.assert_updated("v1")
    assert group.stopped[3:] == [1, 3, 2]


def test_update_waits_for_delay_between_slots() -> None:
    group = Group()
    group.set_image("web", "v2", UpdateConfig(delay_s=30))
    group.advance_time(29)
    assert group.stopped == [2]
    group.assert_updated()


def test_update_changes_order_when_lease_moves_to_prepared_slot() -> None:
    group = Group()
    node = group.get_slot_task(2).node_id
    assert node is not None
    group.responsive_nodes.remove(node)
    group.set_image("web", "v2")
    group.settle()
    group.give_lease(2)
    group.responsive_nodes.add(node)
    group.become_leader()
    group.assert_updated()
    assert (group.stopped, group.running_min) == ([1, 3, 2], 2)


def test_update_replaces_failed_slot_first_and_waits_for_it() -> None:
    group = Group()
    group.behavior = lambda task: TaskState.STARTING
    group.end_task(group.get_slot_task(3), TaskState.FAILED)
    group.advance_time(10)
    group.set_image("web", "v2")
    group.advance_time(60)
    assert group.images([group.get_slot_task(3)]) == ["v2"]
    assert group.stopped == []
    assert "web.3 to run: a service with a lease" in group.explain()
    group.behavior = lambda task: None
    group.assert_updated()
    assert group.stopped == [2, 1]


@pytest.mark.parametrize("state", [NodeState.DOWN, NodeState.UNKNOWN])
def test_update_stops_nothing_while_node_of_member_is_not_ready(state: NodeState) -> None:
    group = Group()
    node = group.get_slot_task(3).node_id
    assert node is not None
    group.responsive_nodes.remove(node)
    group.set_node_state(node, state)
    group.set_image("web", "v2")
    group.advance_time(20)
    assert not {1, 2} & set(group.stopped)
    group.set_node_state(node, NodeState.READY)
    group.responsive_nodes.add(node)
    group.assert_updated()


def test_holder_waits_for_slot_whose_update_is_retried() -> None:
    group = Group(a_group_spec())
    group.behavior = lambda task: TaskState.REJECTED if task.slot == 2 and group.images([task]) == ["v2"] else None
    group.set_image("web", "v2", UpdateConfig(order=UpdateOrder.START_FIRST, failure_action=FailureAction.CONTINUE))
    group.advance_time(60)
    assert group.stopped == [3]
    group.behavior = lambda task: None
    group.advance_time(600)
    assert group.stopped == [3, 2, 1]


def test_update_completes_when_no_task_runs_and_new_tasks_need_each_other() -> None:
    group = Group()
    group.behavior = lambda task: TaskState.FAILED
    for task in group.running():
        group.end_task(task, TaskState.FAILED)
    group.advance_time(30)
    group.require_peer()
    group.set_image("web", "v2")
    group.assert_updated()


def test_update_replaces_all_slots_concurrently_when_scope_changes() -> None:
    group = Group()
    group.require_peer()
    group.update_service("web", with_lease(group.service().spec, scope="next"))
    group.assert_updated("v1")


def test_update_replaces_single_task_that_new_members_wait_for() -> None:
    group = Group(a_service_spec(task=PINNED), holder=None)
    first = group.get_slot_task(1).id
    group.behavior = lambda task: None if group.get_slot_task(1).id != first else TaskState.STARTING
    group.update_service("web", a_group_spec(task=PINNED))
    group.assert_updated("v1")


def test_update_that_only_adds_lease_keeps_parallelism() -> None:
    group = Group(a_service_spec(replicas=3), holder=None)
    group.update_service("web", with_lease(group.service().spec))
    group.assert_updated("v1")
    assert group.running_min == 2


def test_failed_update_keeps_other_members_and_can_be_rolled_back() -> None:
    group = Group()
    group.behavior = lambda task: TaskState.FAILED if group.images([task]) == ["v2"] else None
    group.set_image("web", "v2")
    group.advance_time(60)
    group.update_service("web", rollback=True)
    group.assert_updated("v1")
    assert (group.stopped, group.running_min) == ([2], 2)


@pytest.mark.parametrize("holder", [1, 2, 3])
def test_rebalancing_does_not_move_holder(holder: int) -> None:
    swarm = LeaseSwarm(1)
    swarm.create_service(a_group_spec())
    swarm.settle()
    swarm.give_lease(holder)
    swarm.add_lease_node("n2")
    swarm.add_lease_node("n3")
    swarm.settle()
    scheduler = swarm.planning.loop(Scheduler).state
    moves = find_best_task_moves(scheduler, swarm.planning.pending, [swarm.service()], 10, swarm.now)
    assert {move.task.slot for move in moves} == {1, 2, 3} - {holder}


def test_rebalancing_cancels_move_when_task_acquires_lease() -> None:
    group = Group(a_group_spec(), holder=2)
    before = group.running()
    group.write(create(new_task(group.planning.pending, group.service(), 2, TaskId("second"), group.now)))
    group.advance_time(10)
    assert group.running() == before


def test_drain_is_checked_for_quorum_when_first_slot_has_plain_volume_name() -> None:
    group = Group()
    assert {volume.held.name for volume in group.state.local_volumes.values() if volume.kept} == {
        "data",
        "data-2",
        "data-3",
    }
    first, second, _ = (group.state.nodes[task.node_id] for task in group.running() if task.node_id)
    assert not list(describe_quorum_losses(group.state, first))
    group.change_node(second.id, status=replace(second.status, state=NodeState.DOWN))
    assert "web needs 2 of its 3 slots" in next(describe_quorum_losses(group.state, first))


def test_node_upgrade_orders_holders_last_within_each_role() -> None:
    leader = a_node("leader", role=Role.MANAGER, manager_status=ManagerStatus(leader=True))
    managers = [a_node(name, role=Role.MANAGER) for name in ("m1", "m2")]
    workers = [a_node(name, role=Role.WORKER) for name in ("w1", "w2")]
    holders = {managers[0].id, workers[0].id}
    ordered = sorted((leader, *managers, *workers), key=lambda node: upgrade_sort_key(node, holders))
    assert [node.id for node in ordered] == ["w2", "w1", "m2", "m1", "leader"]
