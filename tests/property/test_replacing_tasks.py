"""A replacement task never overlaps its predecessor or starts before the restart delay, and running tasks are never
deleted.

A service with stop-first updates goes through failures, drained and slow nodes, updates, and leader changes. The
guarantees are checked after every transaction.
"""

from __future__ import annotations

import random
from collections import defaultdict

import msgspec
from hypothesis import example, given, note, settings
from hypothesis import strategies as st

from swarmbus.dispatcher.core.orchestrator.restart import STOP_WAIT_S
from swarmbus.dispatcher.core.planning.control_loop import can_node_keep_tasks
from swarmbus.dispatcher.core.tasks.lifecycle import is_staged
from swarmbus.kit.messages.session import StatusUpdate
from swarmbus.kit.model.ids import NodeId, TaskId
from swarmbus.kit.model.liveness import is_task_active
from swarmbus.kit.model.objects import Task
from swarmbus.kit.model.specs import RestartPolicy, UpdateConfig
from swarmbus.kit.model.states import Availability, FailureAction, NodeState, TaskState, UpdateOrder
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.transaction import Op, TxResult
from tests.sim.checkers.slots import Slots
from tests.sim.checkers.updates import Updates
from tests.support.oracles.update_progress import check_update_progress
from tests.support.seeds import limit_examples
from tests.support.simulated.checked_transactions import watch
from tests.support.simulated.convergence import MemorySwarm, a_service_spec

_replace = msgspec.structs.replace
ACTIONS = 60
DELAY_S = 4.0
NODES = ("n1", "n2", "n3")


class Nodes(MemorySwarm):
    """A cluster in which writes take time.

    It records the tasks that nodes reported as stopped, which the store may see only as removals.
    """

    ended: frozenset[TaskId] = frozenset()

    def write(self, *ops: Op) -> TxResult:
        self.now += 0.001
        return super().write(*ops)

    def report_task_statuses(self, node: NodeId, updates: list[StatusUpdate]) -> list[TaskId]:
        self.ended |= {each.task_id for each in updates if each.status.state.terminal}
        return super().report_task_statuses(node, updates)


class Scenario:
    """One service to which actions are applied."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.history = self.rng.choice((0, 1, 3))
        self.swarm = Nodes(len(NODES), seed=seed, history=self.history)
        self.replicas = 4
        self.deleted_until: dict[int, float] = defaultdict(float)
        """For each slot, the stop time of the newest task that was deleted from the history."""
        self.staged: set[TaskId] = set()
        """The tasks that were staged, and have never been allowed to start."""
        self.swarm.on_events.append(self._watch)
        watch(self.swarm, Slots(), Updates())
        self.swarm.create_service(a_service_spec(replicas=self.replicas, restart=RestartPolicy(delay_s=DELAY_S)))
        self.swarm.settle()

    def act(self) -> None:
        rng, swarm, name = self.rng, self.swarm, self.rng.choice(NODES)
        match rng.randrange(10):
            case 0 | 1:
                self._fail()
            case 2:
                swarm.set_image("web", f"v{rng.randrange(99)}", UpdateConfig(parallelism=rng.choice((1, 2)), delay_s=0))
            case 3:
                wanted = rng.choice((Availability.DRAIN, Availability.ACTIVE))
                swarm.change_node(name, spec=_replace(swarm.state.nodes[NodeId(name)].spec, availability=wanted))
            case 4:
                swarm.responsive_nodes ^= {NodeId(name)}  # the node temporarily starts and stops no tasks
            case 5:
                swarm.become_leader()
            case 6:
                self.replicas = rng.randint(3, 6)
                swarm.scale("web", self.replicas)
            case 7:
                self._toggle_node(NodeId(name))
            case _:
                swarm.advance_time(rng.uniform(0, 2 * DELAY_S))

    def _fail(self) -> None:
        running = [task for task in self.swarm.running() if task.node_id in self.swarm.responsive_nodes]
        if running:
            self.swarm.end_task(self.rng.choice(running), TaskState.FAILED)
            self.swarm.settle()

    def _toggle_node(self, node: NodeId) -> None:
        if self.swarm.state.nodes[node].status.state is NodeState.DOWN:
            self.swarm.set_node_state(node, NodeState.READY)
        else:
            self.swarm.lose_node(node)

    # -- invariants

    def _watch(self, events: list[ObjectChangeEvent]) -> None:
        for task in (event.new for event in events if isinstance(event.new, Task)):
            if is_task_active(task):
                (self.staged.add if is_staged(task) else self.staged.discard)(task.id)
        for event in events:
            old, new = event.old, event.new
            if isinstance(old, Task) and new is None:
                assert not may_be_running(old) or old.id in self.swarm.ended, f"{old.id} was deleted while running"
                left = [task.desired_state for task in self._others(old)]
                assert left != [TaskState.READY], f"{old.id} was deleted, but the restart delay depends on it"
                # A canceled staged task isn't part of the history, and a waiting task's predecessor outlives newer ones.
                if old.id not in self.staged and TaskState.READY not in left:
                    self.deleted_until[old.slot] = max(self.deleted_until[old.slot], old.status.applied_at)
            elif isinstance(old, Task) and isinstance(new, Task) and self._is_released(old, new):
                self._check_start(new)
            elif old is None and isinstance(new, Task) and new.desired_state is TaskState.RUNNING:
                overlapping = [task for task in self._others(new) if self._may_run(task) and task.id not in self.staged]
                # As in SwarmKit, a task that is scaled down releases its slot immediately.
                assert all(task.desired_state is TaskState.REMOVE for task in overlapping), (
                    f"{new.id} was created while its slot has other tasks"
                )

    def _is_released(self, old: Task, new: Task) -> bool:
        """Return whether a task that was waiting for its predecessor has been released to start."""
        return old.desired_state <= TaskState.READY and new.desired_state is TaskState.RUNNING

    def _check_start(self, task: Task) -> None:
        waited_s = self.swarm.now - task.meta.created_at
        before = [other for other in self._others(task) if other.id not in self.staged]
        for other in before:
            assert not self._may_run(other) or waited_s >= STOP_WAIT_S, (
                f"{task.id} starts while {other.id} may be running"
            )
        last = before[-1] if before else None
        if last is not None and last.status.state is TaskState.FAILED and last.spec_version == task.spec_version:
            is_lost = last.reason or not can_node_keep_tasks(self.swarm.state.nodes.get(last.node_id or NodeId("")))
            assert waited_s >= DELAY_S or is_lost, f"{task.id} starts too soon after {last.id}"

    def _others(self, task: Task) -> list[Task]:
        return [other for other in self.swarm.tasks() if other.slot == task.slot and other.id != task.id]

    def _may_run(self, task: Task) -> bool:
        """Return whether a task is on a node that can still report when it stops."""
        node = self.swarm.state.nodes.get(task.node_id or NodeId(""))
        return may_be_running(task) and node is not None and node.status.state is not NodeState.DOWN

    def check(self) -> None:
        """Check that after convergence each slot has one task and retains its most recently stopped tasks."""
        for name in NODES:
            self.swarm.change_node(
                name, spec=_replace(self.swarm.state.nodes[NodeId(name)].spec, availability=Availability.ACTIVE)
            )
            self.swarm.set_node_state(name, NodeState.READY)
            self.swarm.responsive_nodes.add(NodeId(name))
        self.swarm.advance_time(600)
        slots = [task.slot for task in self.swarm.running()]
        assert len(slots) == len(set(slots)) == self.replicas
        for task in self.swarm.tasks():
            # otherwise, the task was canceled before it was assigned, and its status has that time
            if task.node_id is not None:
                assert task.status.state is TaskState.RUNNING or task.status.applied_at >= self.deleted_until[task.slot]
        assert len(self.swarm.tasks()) <= self.replicas * max(self.history, 1)

    def end(self) -> None:
        """Remove the service while a node is slow. Its tasks must be retained until they stop, and no longer."""
        self.swarm.responsive_nodes.discard(NodeId(self.rng.choice(NODES)))
        self.swarm.set_image("web", "last", UpdateConfig(parallelism=0))
        self.swarm.settle()
        self.swarm.remove_service("web")
        self.swarm.advance_time(100)
        self.swarm.responsive_nodes |= set(map(NodeId, NODES))
        self.swarm.advance_time(1)
        assert not self.swarm.tasks()


def may_be_running(task: Task) -> bool:
    """Return whether a task may be running on a node."""
    return TaskState.ASSIGNED <= task.status.state <= TaskState.RUNNING


@settings(max_examples=limit_examples(60, ci=20))
@given(seed=st.integers(0, 2**32))
@example(seed=993744)  # The old version gets another task while an update's task is staged.
def test_replacement_task_starts_only_after_old_task_stops_and_restart_delay_passes(seed: int) -> None:
    note(f"seed {seed}")
    scenario = Scenario(seed)
    for _ in range(ACTIONS):
        scenario.act()
    scenario.check()
    scenario.end()


@settings(max_examples=limit_examples(100, ci=30))
@given(
    replicas=st.integers(1, 8),
    parallelism=st.integers(1, 3),
    order=st.sampled_from(UpdateOrder),
    action=st.sampled_from((FailureAction.PAUSE, FailureAction.ROLLBACK)),
)
def test_failing_update_takes_down_no_more_tasks_than_its_parallelism(
    replicas: int, parallelism: int, order: UpdateOrder, action: FailureAction
) -> None:
    swarm = MemorySwarm(3)
    swarm.create_service(a_service_spec(replicas=replicas, restart=RestartPolicy(delay_s=1)))
    swarm.settle()
    swarm.behavior = lambda task: TaskState.FAILED if swarm.images([task]) == ["bad"] else None
    swarm.set_image("web", "bad", UpdateConfig(parallelism=parallelism, order=order, failure_action=action))
    swarm.advance_time(30)
    lost = 0 if order is UpdateOrder.START_FIRST or action is FailureAction.ROLLBACK else parallelism
    assert swarm.images(swarm.running()).count("v1") >= replicas - lost


@settings(max_examples=limit_examples(100, ci=30))
@given(
    replicas=st.integers(1, 8),
    parallelism=st.integers(1, 3),
    order=st.sampled_from(UpdateOrder),
    full=st.sets(st.sampled_from(("n1", "n2", "n3", "n4")), max_size=3),
)
def test_rolling_update_succeeds_within_its_parallelism_when_some_nodes_have_full_disks(
    replicas: int, parallelism: int, order: UpdateOrder, full: set[str]
) -> None:
    swarm = MemorySwarm(4)
    swarm.create_service(a_service_spec(replicas=replicas, restart=RestartPolicy(delay_s=1)))
    swarm.advance_time(1)
    swarm.full = frozenset(full)
    swarm.behavior = lambda task: TaskState.REJECTED if task.node_id in full else None
    config = UpdateConfig(parallelism=parallelism, order=order, failure_action=FailureAction.ROLLBACK)
    swarm.set_image("web", "v2", config)
    least = replicas
    for _ in range(20 * replicas):
        swarm.advance_time(1)
        least = min(least, len(swarm.running()))
        check_update_progress(swarm.planning, swarm.now)
    assert swarm.images(swarm.running()) == ["v2"] * replicas
    assert not full & {task.node_id for task in swarm.running()}
    assert least >= replicas - (0 if order is UpdateOrder.START_FIRST else parallelism)


@given(starting=st.lists(st.booleans(), min_size=1, max_size=10), data=st.data())
def test_scale_down_removes_starting_tasks_before_running_ones(starting: list[bool], data: st.DataObject) -> None:
    swarm = MemorySwarm(3)
    swarm.behavior = lambda task: TaskState.STARTING if starting[task.slot - 1] else None
    swarm.create_service(a_service_spec(replicas=len(starting)))
    swarm.settle_for(5)
    running = len(swarm.running())
    assert running == starting.count(False)
    replicas = data.draw(st.integers(0, len(starting)))
    swarm.scale("web", replicas)
    swarm.settle_for(5)
    assert len(swarm.running()) == min(running, replicas)
