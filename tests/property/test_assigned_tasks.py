"""Over an unreliable connection, a node eventually runs its assigned tasks with exactly their secrets, and the store
has each task's status.

The leader's control loops, assignment builder, and status inbox are real, as are the node's worker and reports.
Messages are lost, and so are some responses, in which case the message is delivered again late. Meanwhile, leaders
change, users update services, and tasks fail.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence

import msgspec
import pytest
from hypothesis import given, note, settings
from hypothesis import strategies as st

from swarmbus.agent.core.status_reports import StatusReportQueue
from swarmbus.agent.core.worker import AssignmentTracker, RemoveAssignedTask, ResyncAssignments
from swarmbus.dispatcher.core.sessions.assignments import AssignmentsBuilder
from swarmbus.dispatcher.core.tasks.lifecycle import is_staged
from swarmbus.kit.errors import PermissionDenied
from swarmbus.kit.messages.session import StatusUpdate
from swarmbus.kit.model.ids import NodeId, SecretId, TaskId
from swarmbus.kit.model.objects import Secret, Task, TaskStatus
from swarmbus.kit.model.specs import (
    Annotations,
    ContainerSpec,
    FileTarget,
    RestartPolicy,
    SecretReference,
    SecretSpec,
    TaskSpec,
)
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.transaction import create
from tests.support.seeds import limit_examples
from tests.support.simulated.convergence import MemorySwarm, a_service_spec

_replace = msgspec.structs.replace
PHASES, ACTIONS = 5, 15
SECRETS = ("red", "green", "blue")
NEXT = {
    TaskState.ASSIGNED: TaskState.ACCEPTED,
    TaskState.ACCEPTED: TaskState.PREPARING,
    TaskState.PREPARING: TaskState.STARTING,
    TaskState.READY: TaskState.STARTING,
    TaskState.STARTING: TaskState.RUNNING,
}


class Node:
    """A node with its assignments, its running tasks, and its pending status reports."""

    def __init__(self, swarm: MemorySwarm, name: NodeId, rng: random.Random) -> None:
        self.swarm, self.name, self.rng = swarm, name, rng
        self.worker = AssignmentTracker()
        self.reports = StatusReportQueue()
        self.tasks: dict[TaskId, Task] = {}
        """The tasks as the leader assigned them, with the node's view of their status."""
        self.is_cut = False
        """Whether the last assignment message was lost. The next message or a connection failure reveals the loss."""
        self.late: list[list[StatusUpdate]] = []
        """Reports that may be delivered again."""
        self.register()

    def register(self) -> None:
        """Start a session, in which the leader and the node both resend their full state."""
        self.follow()
        self.reports.lost()
        for task in self.tasks.values():
            self.reports.put(task.id, task.status)

    def follow(self) -> None:
        self.builder = AssignmentsBuilder(self.name, self.swarm.state)

    def receive(self, *, is_lost: bool = False) -> bool:
        """Receive the next assignment message, unless there is none or it is lost."""
        message = self.builder.next_message(self.swarm.state)
        if message is None:
            return False
        self.is_cut = is_lost
        if is_lost and message.full:
            self.follow()  # a stream whose first message is lost must be reopened
        for action in () if is_lost else self.worker.apply(message):
            match action:
                case ResyncAssignments():
                    self.follow()
                case RemoveAssignedTask(task_id):
                    self.tasks.pop(task_id, None)
                case _:
                    known = self.tasks.get(action.task.id, action.task)
                    self.tasks[action.task.id] = _replace(action.task, status=known.status)
        return True

    def work(self, *, fails: bool = False) -> bool:
        """Advance each task by one state. Return False if there was nothing to do."""
        busy = False
        for task in list(self.tasks.values()):
            state = TaskState.FAILED if fails and task.status.state is TaskState.RUNNING else self._next(task)
            if state is not None:
                busy = True
                status = self.tasks[task.id] = _replace(task, status=TaskStatus(state=state, timestamp=self.swarm.now))
                self.reports.put(task.id, status.status)
        return busy

    def _next(self, task: Task) -> TaskState | None:
        if task.status.state.terminal:
            return None
        if is_staged(task):
            return TaskState.READY if task.status.state < TaskState.READY else None
        return TaskState.SHUTDOWN if task.desired_state > TaskState.COMPLETE else NEXT.get(task.status.state)

    def send_statuses(self, *, arrives: bool = True, gets_response: bool = True) -> bool:
        """Send the next batch of statuses."""
        self.swarm.now += 0.1
        batch = list(self.reports.next_batch(self.swarm.now))
        if not batch:
            return False
        if arrives:
            self.swarm.report_task_statuses(self.name, batch)
            self._redeliver()
        if self.rng.random() < 0.5:
            self.work()  # while the batch is in flight
        if arrives and gets_response:
            self.reports.acknowledged(self.swarm.now)
        else:
            self.late.append(batch)
            self.reports.lost()
        return True

    def _redeliver(self) -> None:
        """Possibly deliver a timed-out report after a newer one."""
        if self.late and self.rng.random() < 0.7:
            known = self.swarm.state.tasks
            batch = self.late.pop()
            self.swarm.report_task_statuses(self.name, [each for each in batch if each.task_id in known])

    def report_foreign_task(self) -> None:
        """Report the status of another node's task, which must be rejected."""
        others = [task for task in self.swarm.state.tasks.values() if task.node_id not in (None, self.name)]
        if others:
            task = self.rng.choice(others)
            update = StatusUpdate(task_id=task.id, status=TaskStatus(state=TaskState.FAILED))
            with pytest.raises(PermissionDenied):
                self.swarm.report_task_statuses(self.name, [update])


class Scenario:
    """A scenario with two nodes, a leader, and users."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.swarm = MemorySwarm(2, seed=seed, history=2)
        self.swarm.responsive_nodes.clear()  # these nodes have their own agents
        for name in SECRETS:
            spec = SecretSpec(annotations=Annotations(name=name), data=name.encode())
            self.swarm.write(create(Secret(id=SecretId(name), spec=spec)))
        self.nodes = [Node(self.swarm, NodeId(name), self.rng) for name in ("n1", "n2")]
        self.swarm.on_events.append(self._notify)
        self.swarm.create_service(a_service_spec(task=self._template(), replicas=3))

    def _notify(self, events: Sequence[ObjectChangeEvent]) -> None:
        for node in self.nodes:
            for event in events:
                node.builder.on_task_change(event)

    def _template(self) -> TaskSpec:
        chosen = self.rng.sample(SECRETS, self.rng.randrange(3))
        secrets = tuple(
            SecretReference(secret_id=SecretId(each), secret_name=each, target=FileTarget(name=each)) for each in chosen
        )
        return TaskSpec(driver="fake", container=ContainerSpec(secrets=secrets), restart=RestartPolicy(delay_s=0))

    def act(self) -> None:
        """Apply one random action."""
        rng, node = self.rng, self.rng.choice(self.nodes)
        acts: list[tuple[int, Callable[[], object]]] = [
            (1, lambda: self.swarm.scale("web", rng.randrange(6))),
            (1, self._update),
            (1, self._change_leader),
            (1, node.register),
            (1, node.report_foreign_task),
            (1, lambda: node.work(fails=True)),
            (3, self._lead),
            (3, lambda: node.receive(is_lost=rng.random() < 0.2)),
            (3, node.work),
            (4, lambda: node.send_statuses(arrives=rng.random() < 0.8, gets_response=rng.random() < 0.7)),
        ]
        (chosen,) = rng.choices([do for _, do in acts], [weight for weight, _ in acts])
        chosen()

    def _update(self) -> None:
        self.swarm.update_service("web", _replace(self.swarm.service().spec, task=self._template()))

    def _change_leader(self) -> None:
        self.swarm.become_leader()
        for node in self.nodes:
            node.register()

    def _lead(self) -> None:
        for proposal in self.swarm.plan():
            self.swarm.commit(proposal)

    def settle(self) -> None:
        """Run without new actions, retrying lost messages, until nothing changes."""
        busy = True
        while busy:
            self.swarm.advance_time(10)
            busy = False
            for node in self.nodes:
                busy = any([node.receive(), node.work(), node.send_statuses(arrives=self.rng.random() < 0.7)]) or busy
            for node in self.nodes:
                if node.is_cut and not busy:
                    node.follow()
                    busy = True

    def check(self) -> None:
        state = self.swarm.state
        for node in self.nodes:
            given = {
                task.id: task
                for task in state.tasks_of_node(node.name).values()
                if task.status.state >= TaskState.ASSIGNED
            }
            assert {task.id: task.desired_state for task in node.tasks.values()} == {
                task.id: task.desired_state for task in given.values()
            }, "a node must have exactly its assigned tasks"
            for task in node.tasks.values():
                known = given[task.id]
                was_shut_down = known.status.state is TaskState.SHUTDOWN and task.status.state is TaskState.FAILED
                assert known.status.state is task.status.state or was_shut_down, (
                    "the store must have each task's current state"
                )
            live = [task for task in given.values() if task.status.state is TaskState.RUNNING]
            specs = [state.spec(task.service_id, task.spec_version) for task in live]
            needed = {each.secret_id for spec in specs if spec is not None for each in spec.task.container.secrets}
            assert set(node.worker.secret_values_by_id()) == needed, (
                "a node must have exactly the secrets that its tasks need"
            )
        assert len(self.swarm.running()) == self.swarm.service().spec.mode.replicas  # type: ignore[union-attr]


@settings(max_examples=limit_examples(100, ci=30))
@given(seed=st.integers(0, 2**32))
def test_assignments_and_statuses_converge_despite_message_loss(seed: int) -> None:
    note(f"seed {seed}")
    scenario = Scenario(seed)
    for _ in range(PHASES):
        for _ in range(ACTIONS):
            scenario.act()
        scenario.settle()
        scenario.check()
