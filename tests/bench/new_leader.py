"""Measures how long a new leader's control loops take to load a running cluster and make their first pass, and their
longest uninterrupted slice.

    python -m tests.bench.new_leader

The results are this process's CPU time, with the dispatcher's garbage collector settings and time slicing.
"""

from __future__ import annotations

import gc
import random
import time

from swarmbus.dispatcher.core.control_loops import create_control_loops
from swarmbus.dispatcher.core.planning.loop_runner import ControlLoopRunner
from swarmbus.dispatcher.core.planning.time_slicing import Slices
from swarmbus.dispatcher.core.sessions.task_status import TaskStatusLoop
from swarmbus.dispatcher.core.versions.specs import build_spec_version
from swarmbus.dispatcher.shell.term import run_in_time_slices
from swarmbus.kit.model.ids import ClusterId, NodeId, ServiceId, TaskId
from swarmbus.kit.model.objects import Cluster, Service, Task, TaskStatus
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.runtime.interpreter import PLANNER, reduce_gc_frequency
from swarmbus.kit.state.packed_task_writes import TaskWritePacker
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.transaction import OPS_MAX, Op, Transaction, create
from tests.bench.scheduler import a_node
from tests.support.fakes.clock_and_ids import SeededIds
from tests.support.simulated.convergence import a_service_spec

SHAPES = ((1_000, 1, 100_000), (100_000, 10, 100), (5_000, 20_000, 5), (10_000, 20_000, 50))
"""Each shape is (nodes, services, tasks per service)."""


class Swarm:
    """The store of a cluster in which all tasks are running."""

    def __init__(self, nodes: int, services: int, replicas: int) -> None:
        self.state = StoreState()
        self._ops: list[Op] = [create(Cluster(id=ClusterId("c"))), *(create(a_node(number)) for number in range(nodes))]
        self._sequence = 0
        rng = random.Random(1)
        status = TaskStatus(state=TaskState.RUNNING, timestamp=1.0, message="started")
        packer = TaskWritePacker()
        count = 0
        for number in range(services):
            service = Service(
                id=ServiceId(f"service-{number:05}"), spec=a_service_spec(f"s{number}", replicas=replicas)
            )
            self._ops += (create(service), create(build_spec_version(service)))
            for slot in range(1, replicas + 1):
                node = NodeId(f"node-{rng.randrange(nodes):06}")
                task_id = TaskId(f"task-{number:05}-{slot:06}")
                packer.create(
                    Task(id=task_id, service_id=service.id, spec_version=1, slot=slot, node_id=node, status=status)
                )
                count += 1
                if count % OPS_MAX == 0:
                    self._write(packer)
                    packer = TaskWritePacker()
        self._write(packer)

    def _write(self, packer: TaskWritePacker) -> None:
        packed = packer.build_operation()
        batches = [self._ops[first : first + OPS_MAX] for first in range(0, len(self._ops), OPS_MAX)]
        for ops in (*batches, [] if packed is None else [packed]):
            self._sequence += 1
            transaction = Transaction(client="bench", sequence=self._sequence, at=1.0, ops=tuple(ops))
            assert self.state.apply(transaction)[0].conflict is None
        self._ops = []


class Stopwatch:
    """Times work that runs in slices."""

    def __init__(self) -> None:
        self.spent_ms = 0.0
        self.longest_ms = 0.0

    def time[ResultT](self, work: Slices[ResultT]) -> ResultT:
        """Run the work to completion, and record its total time and longest slice."""
        turns = run_in_time_slices(work, time.monotonic)
        while True:
            start = time.process_time()
            try:
                next(turns)
            except StopIteration as done:
                result: ResultT = done.value
                return result
            finally:
                turn_ms = 1e3 * (time.process_time() - start)
                self.spent_ms += turn_ms
                self.longest_ms = max(self.longest_ms, turn_ms)


def main() -> None:
    """Print a line for each shape."""
    reduce_gc_frequency(PLANNER)
    print("CPU time in ms, and the longest event loop iteration")
    print(
        f"{'nodes':>8} {'services':>9} {'tasks':>9} {'startup':>8} {'longest':>8} {'first passes':>13} {'longest':>8}"
    )
    for nodes, services, replicas in SHAPES:
        swarm = Swarm(nodes, services, replicas)
        gc.collect()
        gc.freeze()
        ids = SeededIds(1)
        planning = ControlLoopRunner(
            swarm.state, create_control_loops(lambda ids=ids: TaskId(ids.new("task")), (TaskStatusLoop(NodeId("n")),))
        )  # type: ignore[misc]
        startup, passes = Stopwatch(), Stopwatch()
        startup.time(planning.load())
        while (due := planning.next_pass_time()) is not None and due <= 1.0:
            passes.time(planning.run(1.0))  # this writes almost nothing
        print(
            f"{nodes:>8} {services:>9} {services * replicas:>9} {startup.spent_ms:>8.0f} {startup.longest_ms:>8.1f}"
            f" {passes.spent_ms:>13.0f} {passes.longest_ms:>8.1f}",
            flush=True,
        )
        gc.unfreeze()


if __name__ == "__main__":
    main()
