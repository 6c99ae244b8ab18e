"""Scheduler benchmarks: SwarmKit's benchmark cases through the real store, decision rate, scaling, latency, and memory.

    python -m tests.bench.scheduler [rounds]

The results are this process's CPU time, with the dispatcher's garbage collector settings. Each SwarmKit case creates
nodes and PENDING tasks in the store, and measures the time until every task is assigned in the store and its events
have arrived, as SwarmKit's benchmark does. That includes building the index and queue, passes over the real pending
state, and encoding, applying, and absorbing transactions.

If SwarmKit can be built (``tests/support/third_party/swarmkit.py``), its benchmark runs in alternation.
"""

from __future__ import annotations

import gc
import math
import random
import statistics
import sys
import time
import tracemalloc
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import islice, pairwise
from operator import truediv

from msgspec import structs

from swarmbus.dispatcher.core.control_loops import create_control_loops
from swarmbus.dispatcher.core.planning.loop_runner import ControlLoopRunner, load_control_loop_runner
from swarmbus.dispatcher.core.planning.time_slicing import Slices, run_to_completion
from swarmbus.dispatcher.core.scheduler.node_index.index import NodeIndex
from swarmbus.dispatcher.core.scheduler.node_index.planner import PlacementPlan, plan_placement, undo_placement
from swarmbus.dispatcher.core.scheduler.node_index.task_group import (
    CPU,
    GENERIC,
    MEMORY,
    SchedulingGroup,
    build_requirements,
)
from swarmbus.dispatcher.core.scheduler.scheduler import Scheduler
from swarmbus.dispatcher.core.sessions.task_status import TaskStatusLoop
from swarmbus.dispatcher.core.versions.specs import build_spec_version
from swarmbus.dispatcher.shell.term import run_in_time_slices
from swarmbus.kit.messages.session import StatusUpdate
from swarmbus.kit.model.ids import ClusterId, NetworkId, NodeId, ServiceId, TaskId
from swarmbus.kit.model.objects import (
    Cluster,
    EngineDescription,
    Network,
    Node,
    NodeDescription,
    NodeStatus,
    Service,
    Task,
    TaskStatus,
)
from swarmbus.kit.model.specs import (
    Annotations,
    DriverConfig,
    GenericResource,
    NetworkAttachmentConfig,
    NetworkSpec,
    NodeSpec,
    Platform,
    Replicated,
    ResourceRequirements,
    Resources,
    SpreadPreference,
    TaskSpec,
)
from swarmbus.kit.model.specs import Placement as PlacementSpec
from swarmbus.kit.model.states import NodeState, Protocol, TaskState
from swarmbus.kit.model.workloads.constraints import parse_constraints
from swarmbus.kit.runtime.interpreter import PLANNER, reduce_gc_frequency
from swarmbus.kit.state.packed_task_writes import TaskWritePacker
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.tables import Table
from swarmbus.kit.state.transaction import OPS_MAX, Op, Transaction, create
from swarmbus.kit.wire.codec import decode, encode
from tests.support.fakes.clock_and_ids import SeededIds
from tests.support.simulated.convergence import a_service_spec
from tests.support.third_party import swarmkit
from tests.support.third_party.swarmkit import SwarmKit

replace = structs.replace
CORE = 10**9
MIB = 1 << 20


@dataclass(frozen=True)
class Shape:
    """One case of SwarmKit's benchmark."""

    nodes: int
    tasks: int
    constrained: bool = False
    """Only every third node has the network plugin that the tasks require."""
    alone: bool = False
    """Each task has its own service. Otherwise, all tasks belong to one service."""


SHAPES = (
    Shape(1_000, 1_000),
    Shape(1_000, 10_000),
    Shape(1_000, 100_000),
    Shape(100_000, 1_000),
    Shape(1_000, 1_000, constrained=True),
    Shape(1_000, 10_000, constrained=True),
    Shape(1_000, 1_000, alone=True),
    Shape(1_000, 10_000, alone=True),
    Shape(100_000, 1_000, alone=True),
)
GO_DECISIONS = {1_000: "24-27", 10_000: "3.6", 50_000: "0.25"}
"""SwarmKit's rate of single-replica decisions, in thousands per second, by node count."""


def a_node(number: int, rng: random.Random | None = None) -> Node:
    cpus, memory_gib, gpus = (64, 256, 0) if rng is None else _kind(rng)
    labels = {"dc": f"dc{number % 5}", "rack": f"r{number % 60}", "disk": "ssd" if number % 3 else "hdd"}
    generic = (GenericResource(kind="gpu", count=gpus),) if gpus else ()
    return Node(
        id=NodeId(f"node-{number:06}"),
        spec=NodeSpec(annotations=Annotations(labels=labels | {"zone": f"z{number % 3}"})),
        description=NodeDescription(
            hostname=f"host-{number}",
            platform=Platform(architecture="x86_64", os="linux" if number % 20 else "windows"),
            resources=Resources(nano_cpus=cpus * CORE, memory_bytes=(memory_gib << 10) * MIB, generic=generic),
            engine=EngineDescription(name="fake"),
            drivers=("fake",),
        ),
        status=NodeStatus(state=NodeState.READY, addr=f"10.{number >> 16}.{number >> 8 & 255}.{number & 255}"),
    )


def _kind(rng: random.Random) -> tuple[int, int, int]:
    return rng.choice((16, 32, 64)), rng.choice((64, 128, 256)), rng.choice((0, 0, 0, 4, 8))


# -- SwarmKit's cases, through the store


class Run:
    """One case on a new store."""

    def __init__(self, nodes: Iterable[Node]) -> None:
        self.store = StoreState()
        self.view = StoreState()
        self.log_bytes = 0
        self.spent: Counter[str] = Counter()
        self.longest_ms = 0.0
        """The longest uninterrupted time that the leader spent loading, planning, or absorbing one transaction."""
        self._sequence = 0
        self._planning: ControlLoopRunner | None = None
        ops = map(create, nodes)
        while some := tuple(islice(ops, OPS_MAX)):
            self.write(some)

    def create_service(self, name: str, task: TaskSpec, tasks: int) -> None:
        """Create a service and its PENDING tasks."""
        service = Service(id=ServiceId(f"service-{name}"), spec=a_service_spec(name, task=task))
        self.write((create(service), create(build_spec_version(service))))
        status = TaskStatus(state=TaskState.PENDING)
        for first in range(1, tasks + 1, OPS_MAX):
            packer = TaskWritePacker()
            for slot in range(first, min(first + OPS_MAX, tasks + 1)):
                task_id = TaskId(f"task-{name}-{slot:06}")
                packer.create(Task(id=task_id, service_id=service.id, spec_version=1, slot=slot, status=status))
            op = packer.build_operation()
            assert op is not None
            self.write((op,))

    def write(self, ops: tuple[Op, ...]) -> None:
        """Encode a transaction, and apply it to the store and the dispatcher's replica."""
        self._sequence += 1
        with self.charge("encode, decode"):
            sent = encode(Transaction(client="bench", sequence=self._sequence, at=1.0, ops=ops))
            received = decode(Transaction, sent)
        self.log_bytes += len(sent)
        with self.charge("store"):
            result, changes = self.store.apply(received)
        assert result.conflict is None, result
        with self.charge("replica"):
            events = self.view.apply_committed_changes(result.version, changes, received.at)
        if self._planning is not None:
            with self.charge("pending"):
                self._planning.on_events_applied(events, 1.0)

    @contextmanager
    def charge(self, category: str) -> Iterator[None]:
        """Add the block's CPU time to a category."""
        start = time.process_time()
        yield
        spent = time.process_time() - start
        self.spent[category] += spent  # type: ignore[assignment]
        self.longest_ms = max(self.longest_ms, 1e3 * spent)

    def schedule(self) -> None:
        """Start a scheduler and run it until all tasks are placed."""
        self.log_bytes = 0
        self.spent.clear()
        self.longest_ms = 0.0
        self._planning = planning = ControlLoopRunner(self.view, (Scheduler(),))
        self._in_slices(planning.load(), "start")
        number = 0
        while (due := planning.next_pass_time()) is not None and due <= 1.0:
            proposals = self._in_slices(planning.run(1.0), "plan, pack")
            for proposal in proposals:
                self.write(proposal.ops)
                number = proposal.number
        assert number

    def _in_slices[ResultT](self, work: Slices[ResultT], category: str) -> ResultT:
        """Run work in time slices, as the dispatcher's shell does."""
        turns = run_in_time_slices(work, time.monotonic)
        while True:
            with self.charge(category):
                try:
                    next(turns)
                except StopIteration as done:
                    result: ResultT = done.value
                    return result

    def check(self) -> None:
        """Assert that every task is assigned, both in the store and in the dispatcher's replica."""
        for state in (self.store, self.view):
            assert all(task.status.state is TaskState.ASSIGNED for task in state.tasks.values())


def run_of(shape: Shape) -> Run:
    """Set up a SwarmKit benchmark case. The nodes describe only their plugins."""
    run = Run(
        Node(
            id=NodeId(f"node-{number:06}"),
            description=NodeDescription(
                hostname=f"name{number}",
                engine=EngineDescription(name="fake", plugins=() if number % 3 else ("Network/network",)),
                drivers=("fake",),
            ),
            status=NodeStatus(state=NodeState.READY),
        )
        for number in range(shape.nodes)
    )
    network = Network(
        id=NetworkId("net"), spec=NetworkSpec(annotations=Annotations(name="net"), driver=DriverConfig(name="network"))
    )
    run.write((create(network),))
    attachments = (NetworkAttachmentConfig(target=network.id),) if shape.constrained else ()
    task = TaskSpec(driver="fake", networks=attachments)
    services = shape.tasks if shape.alone else 1
    for number in range(services):
        run.create_service(f"{number:06}", task, shape.tasks // services)
    return run


def shapes(rounds: int, peer: SwarmKit | None) -> None:
    print(
        "SwarmKit's benchmark, through transactions and events: ms, median (range); processor time beside SwarmKit's wall time,\n"
        "with each task by itself, as its benchmark has them, and with all of one service\n"
        f"{'nodes':>8} {'tasks':>8} {'rule':>5} {'services':>8} {'swarmbus':>25}"
        f" {'SwarmKit, each by itself':>31} {'ratio':>6} {'SwarmKit, of one service':>31} {'ratio':>6}"
    )
    for shape in SHAPES:
        ours: list[float] = []
        theirs: dict[bool, list[float]] = {True: [], False: []}
        spent: Counter[str] = Counter()
        longest_ms = 0.0
        log_bytes = 0
        for _ in range(rounds if shape.tasks * shape.nodes < 10**8 else 1):
            run = run_of(shape)
            gc.collect()
            gc.freeze()
            ours.append(1e3 * timed(run.schedule))
            gc.unfreeze()
            run.check()
            spent.update(run.spent)
            longest_ms, log_bytes = max(longest_ms, run.longest_ms), run.log_bytes
            if peer is not None:
                for alone, times in theirs.items():
                    times.append(peer.placing_ms(shape.nodes, shape.tasks, constrained=shape.constrained, alone=alone))
        comparisons = (f"{spread_of(times):>31} {ratio_of(times, ours):>6}" for times in theirs.values())
        print(
            f"{shape.nodes:>8} {shape.tasks:>8} {'yes' if shape.constrained else 'no':>5}"
            f" {shape.tasks if shape.alone else 1:>8} {spread_of(ours):>25} {' '.join(comparisons)}"
        )
        shares = (f"{category} {1e6 * seconds / shape.tasks / len(ours):.1f}" for category, seconds in spent.items())
        print(
            f"{'':>24}us a task: {', '.join(shares)}; longest slice {longest_ms:.1f} ms;"
            f" {log_bytes / shape.tasks:.0f} bytes of log a task",
            flush=True,
        )
    print()


def ratio_of(theirs: Sequence[float], ours: Sequence[float]) -> str:
    """Return the median of the rounds' ratios."""
    return f"{statistics.median(map(truediv, theirs, ours, strict=False)):.1f}" if theirs else ""


def spread_of(figures: Sequence[float]) -> str:
    """Return the median and the range."""
    if not figures:
        return "not measured"
    return f"{statistics.median(figures):.1f} ({min(figures):.1f} to {max(figures):.1f})"


def timed(work: Callable[[], object]) -> float:
    start = time.process_time()
    work()
    return time.process_time() - start


# -- decisions without the store


def fleet_of(nodes: int, rng: random.Random | None = None) -> NodeIndex:
    fleet = NodeIndex(1)
    for number in range(nodes):
        fleet.add_or_update_node(a_node(number, rng))
    return fleet


def single(fleet: NodeIndex, services: int, **requirements: object) -> Callable[[], None]:
    """Return a function that places this many single-task services."""
    groups = [SchedulingGroup(service=ServiceId(f"s{n}"), name=f"s{n}", **requirements) for n in range(services)]  # type: ignore[arg-type]

    def work() -> None:
        planned = [plan_placement(fleet, group, 1, 0.0) for group in groups]
        assert not any(each.unplaced for each in planned)
        placed.extend(planned)

    placed: list[PlacementPlan] = []
    work.placed = placed  # type: ignore[attr-defined]
    return work


def decisions(rounds: int) -> None:
    requirements: dict[str, dict[str, object]] = {
        "nothing asked": {},
        "cpu, memory": {"needs": build_requirements({CPU: CORE // 1000, MEMORY: MIB})},
        "2 constraints": {"constraints": parse_constraints(("node.labels.disk==ssd", "node.labels.dc!=dc3"))},
        "dc, rack": {"preferences": ("node.labels.dc", "node.labels.rack")},
    }
    print(
        "one-replica services, thousands of decisions per second: median (range); SwarmKit's result without constraints"
    )
    print(f"{'nodes':>8} " + " ".join(f"{name:>20}" for name in requirements) + f" {'SwarmKit':>9}")
    fleets = {nodes: fleet_of(nodes) for nodes in GO_DECISIONS}
    times: dict[tuple[int, str], list[float]] = {(nodes, name): [] for nodes in fleets for name in requirements}
    for name, fields in requirements.items():
        for _ in range(rounds):
            for nodes, fleet in fleets.items():  # alternate the runs, because the host's speed varies
                work = single(fleet, 2000, **fields)
                times[nodes, name].append(timed(work))
                for each in work.placed:  # type: ignore[attr-defined]
                    undo_placement(fleet, each)
    for nodes, theirs in GO_DECISIONS.items():
        cells = (spread_of([2 / seconds for seconds in times[nodes, name]]) for name in requirements)
        print(f"{nodes:>8} " + " ".join(f"{cell:>20}" for cell in cells) + f" {theirs:>9}", flush=True)
    for small, large in pairwise(GO_DECISIONS):
        grown = {
            name: statistics.median(
                exponent(small, before, large, after)
                for before, after in zip(times[small, name], times[large, name], strict=True)
            )
            for name in requirements
        }
        summary = ", ".join(f"{name} {power:.2f}" for name, power in grown.items())
        print(f"exponent from {small} to {large} nodes: {summary}")
    print("SwarmKit's: 0.83, 1.6\n")


def exponent(small: int, at_small: float, large: int, at_large: float) -> float:
    return math.log(at_large / at_small) / math.log(large / small)


def sizes(rounds: int) -> None:
    print("one group of many tasks on 10,000 nodes: ms")
    fleet, times = fleet_of(10_000), {}
    group = SchedulingGroup(
        service=ServiceId("big"), name="big", needs=build_requirements({CPU: CORE // 1000, MEMORY: MIB})
    )
    for tasks in (10, 100, 1_000, 10_000, 100_000):
        spent = []
        for _ in range(rounds):
            made: list[PlacementPlan] = []
            spent.append(timed(lambda made=made, tasks=tasks: made.append(plan_placement(fleet, group, tasks, 0.0))))  # type: ignore[misc]
            assert not made[0].unplaced
            undo_placement(fleet, made[0])
        times[tasks] = statistics.median(spent)
        print(
            f"  {tasks:>7} tasks {1e3 * times[tasks]:>8.2f} ({1e3 * min(spent):.2f} to {1e3 * max(spent):.2f}),"
            f" {tasks / times[tasks] / 1e3:.0f} thousand/s"
        )
    print(
        f"exponent in tasks: {exponent(1_000, times[1_000], 10_000, times[10_000]):.2f} to 10k,"
        f" {exponent(10_000, times[10_000], 100_000, times[100_000]):.2f} to 100k\n"
    )


RULES = ((), (), (), ("node.labels.disk==ssd",), ("node.platform.os==linux",), ("node.labels.dc!=dc3",),
         ("node.labels.zone==z1", "node.labels.disk==ssd"), ("node.platform.os==windows",))  # fmt: skip


def mixed_group(rng: random.Random, number: int) -> SchedulingGroup:
    amounts = {
        CPU: rng.choice((50, 100, 250, 500, 1000)) * CORE // 1000,
        MEMORY: rng.choice((128, 256, 512, 1024, 2048)) * MIB,
    }
    if rng.random() < 0.05:
        amounts[GENERIC + "gpu"] = 1
    return SchedulingGroup(
        service=ServiceId(f"m{number}"),
        name=f"m{number}",
        needs=build_requirements(amounts),
        drivers=("/driver/fake",),
        constraints=parse_constraints(rng.choice(RULES)),
        preferences=rng.choice(((), (), ("node.labels.dc",), ("node.labels.zone", "node.labels.rack"))),
        max_replicas=rng.choice((0, 0, 0, 2)),
        host_ports=((8000 + number % 100, Protocol.TCP),) if rng.random() < 0.05 else (),
    )


def mixed(nodes: int, rounds: int = 3) -> None:
    """Measure a mixed workload until a third of the fleet is full, while some tasks exit.

    It has Pareto-distributed sizes, constraints, preferences, limits, ports, and devices. Every round makes the same
    plans, and the shortest time for each plan is used, which removes host noise.
    """
    alike = [simulate_workload(nodes) for _ in range(rounds)]
    tasks, pending = alike[0][1:]
    latencies = sorted(map(min, zip(*(each[0] for each in alike), strict=True)))
    spent = sum(latencies)
    print(
        f"mixed arrivals on {nodes} nodes: {len(latencies)} services, {tasks} tasks, {pending} pending; {tasks / spent / 1e3:.0f} thousand tasks/s;"
        f" ms of processor time a plan: p50 {1e3 * latencies[len(latencies) // 2]:.3f}, p99 {1e3 * latencies[int(len(latencies) * 0.99)]:.2f},"
        f" max {1e3 * latencies[-1]:.2f}\n",
        flush=True,
    )


def simulate_workload(nodes: int) -> tuple[list[float], int, int]:
    """Return the duration of each plan, the number of placed tasks, and the number still pending."""
    rng = random.Random(4)
    fleet = fleet_of(nodes, rng)
    gc.collect()
    gc.freeze()
    latencies: list[float] = []
    live: list[tuple[SchedulingGroup, int]] = []
    tasks = pending = services = 0
    clock = time.process_time
    while tasks < 20 * nodes:
        group, wanted = mixed_group(rng, services), min(500, max(1, int(rng.paretovariate(0.9))))
        services += 1
        start = clock()
        planned = plan_placement(fleet, group, wanted, 0.0)
        latencies.append(clock() - start)
        pending += planned.unplaced
        tasks += wanted - planned.unplaced
        live.extend(endings(planned, rng))
        for _ in range(min(len(live), 3)):
            ended, row = live.pop(rng.randrange(len(live)))
            fleet.decrement_task_count(ended, row)
            fleet.release_task_resources(ended, row)
    gc.unfreeze()
    return latencies, tasks, pending


def endings(planned: PlacementPlan, rng: random.Random) -> Iterator[tuple[SchedulingGroup, int]]:
    """Yield a sample of the placed tasks, which exit later."""
    for row in planned.rows:
        if rng.random() < 0.1:
            yield planned.group, row


def million(services: int = 20_000, nodes: int = 10_000) -> None:
    """Place a million tasks, 50 per service.

    The time is from scheduler startup until the replica shows all as assigned.
    """
    rng = random.Random(9)
    run = Run(map(a_node, range(nodes)))
    for number in range(services):
        reserved = Resources(
            nano_cpus=rng.choice((10, 50, 100)) * CORE // 1000, memory_bytes=rng.choice((32, 128)) * MIB
        )
        preferences = (SpreadPreference(descriptor="node.labels.dc"),) if rng.random() < 0.25 else ()
        task = TaskSpec(
            driver="fake",
            resources=ResourceRequirements(reservations=reserved),
            placement=PlacementSpec(constraints=rng.choice(RULES[:-1]), preferences=preferences),
        )
        run.create_service(f"{number:05}", task, 50)
    gc.collect()
    gc.freeze()
    spent = timed(run.schedule)
    gc.unfreeze()
    run.check()
    shares = ", ".join(f"{category} {seconds:.1f}" for category, seconds in run.spent.items())
    print(
        f"{50 * services:,} tasks of {services:,} services placed on {nodes:,} nodes through the store in {spent:.1f} s of processor time"
        f" ({shares}); {run.log_bytes / 50 / services:.0f} bytes of log a task; longest slice {run.longest_ms:.1f} ms\n",
        flush=True,
    )


def started(services: int, replicas: int) -> None:
    """Measure a task's log bytes and memory from creation until RUNNING, with all control loops and realistic IDs."""
    run = Started()
    tracemalloc.start()
    empty = tracemalloc.get_traced_memory()[0]
    run.start(services, replicas)
    tasks = services * replicas
    log = f"{run.placed_bytes / tasks:.0f} placed, {(run.log_bytes - run.placed_bytes) / tasks:.0f} running"
    run.store = StoreState()  # only the leader's replica remains
    gc.collect()
    used = tracemalloc.get_traced_memory()[0] - empty
    run.discard_loops()
    gc.collect()
    copy = tracemalloc.get_traced_memory()[0] - empty
    tracemalloc.stop()
    print(
        f"a started task, {services} services of {replicas}: bytes of log {run.log_bytes / tasks:.0f} ({log});"
        f" of memory {copy / tasks:.0f} in each copy of the state, {(used - copy) / tasks:.0f} in the leader's loops besides",
        flush=True,
    )


class Started:
    """Runs all control loops with 100 nodes, which report running tasks in small batches."""

    def __init__(self) -> None:
        self.store, self.view = StoreState(), StoreState()
        self.log_bytes = self.placed_bytes = 0
        self._now = 1000.0
        self._sequence = 0
        self._ids = SeededIds(1)
        self._planning: ControlLoopRunner | None = None
        names = (NodeId(self._ids.new("node")) for _ in range(100))
        self._write([create(Cluster(id=ClusterId("c")))])
        self._write([create(replace(a_node(number), id=name)) for number, name in enumerate(names)])
        self._statuses = TaskStatusLoop(NodeId(self._ids.new("node")))
        self._planning = load_control_loop_runner(
            self.view, create_control_loops(lambda: TaskId(self._ids.new("task")), (self._statuses,))
        )
        self._settle()

    def start(self, services: int, replicas: int) -> None:
        """Create services and run until their tasks are running."""
        for number in range(services):
            spec = replace(
                a_service_spec(f"s{number}", task=TaskSpec(driver="fake")), mode=Replicated(replicas=replicas)
            )
            service = Service(id=ServiceId(self._ids.new("service")), spec=spec)
            self._write([create(service), create(build_spec_version(service))])
        self.log_bytes = 0
        self._settle()
        self.placed_bytes = self.log_bytes
        rng = random.Random(3)
        tasks = list(self.view.tasks)
        rng.shuffle(tasks)
        for first in range(0, len(tasks), 50):
            self._report(tasks[first : first + 50], rng)

    def discard_loops(self) -> None:
        """Discard everything except the state."""
        self._planning = None

    def _report(self, tasks: list[TaskId], rng: random.Random) -> None:
        self._now += 0.02
        planning = self._planning
        assert planning is not None
        for task_id in tasks:
            node = self.view.tasks[task_id].node_id
            assert node is not None
            at, pid = self._now - rng.random() / 100, rng.randrange(1000, 40_000)
            status = TaskStatus(state=TaskState.RUNNING, timestamp=at, message="started", pid=pid)
            update = StatusUpdate(task_id=task_id, status=status)
            planning.enqueue_keys(self._statuses, self._statuses.queue_status_updates(self.view, node, (update,)))
        self._settle()
        assert all(self.view.tasks[task_id].status.state is TaskState.RUNNING for task_id in tasks)

    def _settle(self) -> None:
        assert self._planning is not None
        while proposals := run_to_completion(self._planning.run(self._now)):
            for proposal in proposals:
                self._write(proposal.ops)

    def _write(self, ops: Sequence[Op]) -> None:
        self._sequence += 1
        sent = encode(Transaction(client="c" * 25, sequence=self._sequence, at=self._now, ops=tuple(ops)))
        self.log_bytes += len(sent)
        result, changes = self.store.apply(decode(Transaction, sent))
        assert result.conflict is None, result
        events = self.view.apply_committed_changes(result.version, changes, self._now)
        if self._planning is not None:
            self._planning.on_events_applied(events, self._now)
            for event in events:
                if event.table is Table.TASK:
                    self._statuses.on_task_stored(event)


def memory() -> None:
    """Measure the scheduler's memory per placed task, excluding the store's objects."""
    run = run_of(Shape(1_000, 20_000))
    run.schedule()
    pending = load_control_loop_runner(run.view, ()).pending
    gc.collect()
    tracemalloc.start()
    fresh = Scheduler()
    run_to_completion(fresh.load(pending))
    gc.collect()
    used = tracemalloc.get_traced_memory()[0]
    tracemalloc.stop()
    print(f"memory of index and reservations: {used / 20_000:.0f} bytes per task, with 20 tasks on each of 1,000 nodes")


def main(rounds: int = 5) -> None:
    """Run all benchmarks."""
    reduce_gc_frequency(PLANNER)
    with swarmkit.built() as peer:
        shapes(rounds, peer)
    decisions(rounds)
    sizes(rounds)
    mixed(1_000)
    mixed(10_000)
    million()
    memory()
    started(1_000, 10)
    started(40, 250)


if __name__ == "__main__":
    main(*(int(argument) for argument in sys.argv[1:2]))
