"""Measures dispatcher throughput, without sockets or disks: create a service until all tasks are RUNNING, scale it
down, and remove it.

It runs the real control loops and assignment tracking. One state applies the transactions, as the raft process does,
and another absorbs them, as the dispatcher does. Agents respond immediately, with one coalesced status per task. The
output is tasks per second and a time breakdown.

Usage: ``python -m tests.bench.dispatcher [tasks] [nodes]``.
"""

from __future__ import annotations

import gc
import statistics
import sys
import time
from collections import Counter
from collections.abc import Callable

import msgspec

from swarmbus.dispatcher.core.control.networks import create_network
from swarmbus.dispatcher.core.control_loops import create_control_loops
from swarmbus.dispatcher.core.planning.loop_runner import ControlLoopRunner, load_control_loop_runner
from swarmbus.dispatcher.core.planning.pending_state import TransactionProposal
from swarmbus.dispatcher.core.planning.time_slicing import run_to_completion
from swarmbus.dispatcher.core.sessions.assignments import AssignmentsBuilder
from swarmbus.dispatcher.core.sessions.task_status import TaskStatusLoop
from swarmbus.dispatcher.core.versions.specs import build_spec_version
from swarmbus.kit.messages.networks import CreateNetworkRequest
from swarmbus.kit.messages.session import Assignments, StatusUpdate, UpdateTaskStatus
from swarmbus.kit.model.ids import NetworkId, NodeId, ServiceId, SessionId, TaskId
from swarmbus.kit.model.objects import Service, Task, TaskStatus
from swarmbus.kit.model.specs import Annotations, NetworkSpec, Replicated
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.runtime.ids import SystemIds
from swarmbus.kit.state.state import ObjectChangeEvent, StoreState
from swarmbus.kit.state.transaction import Op, StoredObjectChange, Transaction, build_remove_op, build_update_op, create
from swarmbus.kit.wire.codec import decode, encode
from tests.support.simulated.convergence import a_node, a_service_spec

ROUNDS = 5
_replace = msgspec.structs.replace


class Run:
    """One service on a new cluster."""

    def __init__(self, nodes: int) -> None:
        self.store = StoreState()
        self.view = StoreState()
        self.spent: Counter[str] = Counter()
        self.log_bytes = 0
        self.transactions = 0
        self.messages = 0
        self.longest_pass_s = 0.0
        ids = SystemIds()
        self.statuses = TaskStatusLoop(NodeId("manager"))
        names = [NodeId(f"node-{number:05}") for number in range(nodes)]
        self._sequence = 0
        self.planning: ControlLoopRunner | None = None
        for start in range(0, nodes, 1000):
            self.write(tuple(create(a_node(name, cpus=1000)) for name in names[start : start + 1000]))
        self.planning = load_control_loop_runner(
            self.view, create_control_loops(lambda: TaskId(ids.new("task")), (self.statuses,))
        )
        self.books = {name: AssignmentsBuilder(name, self.view) for name in names}
        for book in self.books.values():
            book.next_message(self.view)

    def timed[ResultT](self, category: str, work: Callable[[], ResultT]) -> ResultT:
        """Run a function and add its CPU time to a category."""
        start = time.process_time()
        result = work()
        self.spent[category] += time.process_time() - start  # type: ignore[assignment]
        return result

    def write(self, ops: tuple[Op, ...]) -> None:
        """Encode a transaction, and apply it to the store and the dispatcher's replica."""
        self._sequence += 1
        transaction = Transaction(client="bench", sequence=self._sequence, at=time.time(), ops=ops)
        sent = self.timed("encode and decode transactions", lambda: encode(transaction))
        self.log_bytes += len(sent)
        self.transactions += 1
        received = self.timed("encode and decode transactions", lambda: decode(Transaction, sent))
        result, changes = self.timed("apply in the store", lambda: self.store.apply(received))
        assert result.conflict is None, result
        self.absorb(result.version, changes, received.at)

    def absorb(self, version: int, changes: tuple[StoredObjectChange, ...], at: float) -> None:
        """Process a batch as the dispatcher does."""
        events = self.timed("absorb in the replica", lambda: self.view.apply_committed_changes(version, changes, at))
        if self.planning is not None:
            planning = self.planning
            self.timed("take in", lambda: planning.on_events_applied(events, time.time()))
            self.timed("assignments", lambda: self.note(events))

    def note(self, events: list[ObjectChangeEvent]) -> None:
        """Update the assignments, and remove stored statuses from the inbox."""
        for event in events:
            if event.table == "task":
                self.statuses.on_task_stored(event)
                node = getattr(event.new, "node_id", None)
                if node is not None:
                    self.books[node].on_task_change(event)

    def agents(self) -> None:
        """Simulate the agents: each node with new assignments reports its task statuses."""
        planning = self.planning
        assert planning is not None
        for node, book in self.books.items():
            message = self.timed("assignments", lambda book=book: book.next_message(self.view))  # type: ignore[misc]
            if message is None:
                continue
            sent = self.timed("encode assignments", lambda message=message: encode(message))  # type: ignore[misc]
            assignments = decode(Assignments, sent)
            updates = tuple(
                StatusUpdate(task_id=each.task.id, status=status)
                for each in assignments.tasks
                if (status := _next(each.task)) is not None
            )
            if not updates:
                continue
            self.messages += 2
            report = encode(UpdateTaskStatus(session_id=SessionId("s"), updates=updates))
            statuses = self.timed("decode statuses", lambda report=report: decode(UpdateTaskStatus, report))  # type: ignore[misc]
            tasks = self.timed(
                "take statuses",
                lambda node=node, statuses=statuses: self.statuses.queue_status_updates(
                    planning.pending, node, statuses.updates
                ),  # type: ignore[misc]
            )
            planning.enqueue_keys(self.statuses, tasks)

    def create(self, tasks: int) -> float:
        """Create the service and return the seconds until all of its tasks run."""
        service = Service(id=ServiceId(SystemIds().new("service")), spec=a_service_spec(replicas=tasks))
        spent = self.write_and_settle(create(service), create(build_spec_version(service)))
        running = sum(task.status.state is TaskState.RUNNING for task in self.view.tasks.values())
        assert running == tasks, f"only {running} of {tasks} tasks are running"
        return spent

    def scale(self, tasks: int) -> float:
        """Scale the service and return the seconds until it converges."""
        (service,) = self.view.services.values()
        spec = _replace(service.spec, mode=Replicated(replicas=tasks))
        spent = self.write_and_settle(build_update_op(_replace(service, spec=spec), base=service.meta.version))
        assert len(self.view.tasks) == tasks, f"{len(self.view.tasks)} tasks are left, not {tasks}"
        return spent

    def remove(self) -> float:
        """Remove the service and return the seconds until all of its tasks are gone."""
        (service,) = self.view.services.values()
        spent = self.write_and_settle(build_remove_op(service))
        assert not self.view.tasks, f"{len(self.view.tasks)} tasks are left"
        return spent

    def write_and_settle(self, *ops: Op) -> float:
        """Write a transaction and return the seconds until all control loops are idle."""
        planning = self.planning
        assert planning is not None
        start = time.process_time()
        self.write(ops)
        while planning.next_pass_time() == 0.0 or planning.pending.in_flight_count:
            started_at = time.process_time()
            proposals: list[TransactionProposal] = self.timed(
                "plan and pack", lambda: run_to_completion(planning.run(time.time()))
            )
            self.longest_pass_s = max(self.longest_pass_s, time.process_time() - started_at)
            for proposal in proposals:
                self.write(proposal.ops)
            self.agents()
        return time.process_time() - start


def _next(task: Task) -> TaskStatus | None:
    """Return the status that an agent reports for an assigned task, or None if it is already recorded."""
    state = TaskState.SHUTDOWN if task.desired_state > TaskState.COMPLETE else TaskState.RUNNING
    return _replace(task.status, state=state, pid=4711) if task.status.state < state else None


def measure_subnet_allocation(state: StoreState) -> float:
    """Return the seconds needed to allocate a subnet for a new network, which shouldn't depend on the number of tasks."""
    request = CreateNetworkRequest(spec=NetworkSpec(annotations=Annotations(name="back")))
    start = time.process_time()
    assert create_network(state, request, NetworkId("back")).ops
    return time.process_time() - start


def main(tasks: int = 10_000, nodes: int = 100) -> None:
    """Print the figures."""
    operations: dict[str, Callable[[Run], float]] = {
        "create": lambda run: run.create(tasks),
        "scale down to half": lambda run: run.scale(tasks // 2),
        "remove the rest": lambda run: run.remove(),
    }
    seconds: dict[str, list[float]] = {operation: [] for operation in operations}
    for number in range(ROUNDS):
        run = Run(nodes)
        gc.collect()
        for operation, does in operations.items():
            run.spent.clear()
            run.log_bytes = run.transactions = run.messages = 0
            run.longest_pass_s = 0.0
            seconds[operation].append(does(run))
            if number == ROUNDS - 1:
                report(run, operation, tasks if operation == "create" else tasks // 2, seconds[operation])
            if operation == "create" and number == ROUNDS - 1:
                print(
                    f"allocating one more network: {1e3 * statistics.median(measure_subnet_allocation(run.view) for _ in range(ROUNDS)):.2f} ms"
                )


def report(run: Run, operation: str, tasks: int, seconds: list[float]) -> None:
    """Print an operation's throughput, and the time breakdown of its last round."""
    median = statistics.median(seconds)
    low, high = tasks / max(seconds), tasks / min(seconds)
    print(f"{operation}: {tasks / median:,.0f} tasks/s (median of {len(seconds)}, {low:,.0f} to {high:,.0f})")
    print(
        f"{run.transactions} transactions, {run.log_bytes / tasks:,.0f} bytes of log a task, {run.messages} messages, "
        f"longest pass {run.longest_pass_s:.2f} s"
    )
    rest = seconds[-1] - sum(run.spent.values())
    for category, spent in [*run.spent.most_common(), ("agents and the rest", rest)]:
        print(
            f"  {category:32} {1e6 * float(spent) / tasks:7.1f} µs per task  {100 * float(spent) / seconds[-1]:5.1f} %"
        )


if __name__ == "__main__":
    main(*(int(argument) for argument in sys.argv[1:3]))
