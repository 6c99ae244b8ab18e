"""Agent benchmarks: task starts per second for each driver, memory use when idle and per task, and CPU use with 200
idle tasks.

Start rates use an in-process agent and a scripted dispatcher, from the assignment to the last RUNNING status. They
include the longest gap between heartbeats, which are normally one second apart. The other results come from a real
node's agent.

Run it alone on an idle host: ``python -m tests.bench.agent [node] [processes] [containers] [logs] [usage]``. The
``logs`` benchmark reads a gigabyte of task output in several ways, and ``usage`` measures the cost of usage reporting.
"""

from __future__ import annotations

import asyncio
import contextlib
import statistics
import subprocess
import sys
import tempfile
import time
import timeit
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple

import docker
from msgspec.structs import replace

from swarmbus.agent.drivers.api import UsageSource
from swarmbus.agent.drivers.docker.engine import EXPENSIVE_CALLS_MAX
from swarmbus.agent.drivers.isolation import sandbox
from swarmbus.agent.drivers.process.exec import read_task_processes
from swarmbus.agent.shell.usage import TaskUsageMonitor
from swarmbus.dispatcher.core.metrics.metric_commands import choose_metric_commands
from swarmbus.kit.messages.service_load import unpack_usage
from swarmbus.kit.model.specs import Annotations, ContainerSpec, Replicated, ServiceSpec, TaskSpec
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.workloads.driver_fields import SANDBOX
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.log import set_log_sink
from tests.bench.taskd import cpu_s, pss_bytes
from tests.support.components.taskd_cleanup import stop_all
from tests.support.fakes.scripted_dispatcher import (
    ScriptedDispatcher,
    describe_tasks,
    make_spec,
    make_task,
    one_world,
    task_id,
)
from tests.support.nodes.swarm import SWARMCTL, Swarm, SwarmNode, clean_environment
from tests.support.oracles.task_usage import build_entry
from tests.support.paths import ROOT
from tests.support.simulated import convergence
from tests.support.third_party import docker_engine, rootfs
from tests.support.waiting import eventually, wait_until

ROUNDS = 3
IDLE_S = 10.0
BEAT_S = 1.0
TASKS_OF_NODE = 200
DEADLINE_S = 300.0
ONCE_ABOVE = 500
CONTAINERS = 20
OUTPUT_BYTES = 1 << 30
LINE_BYTES = 128
LOG_PATH_PROCESSES = ("agent", "gateway", "dispatcher")
SLEEP = ("/bin/sh", "-c", "exec sleep 1000000")


@asynccontextmanager
async def agent_of(state_dir: Path, driver: str, docker_socket: str) -> AsyncIterator[ScriptedDispatcher]:
    """Run an agent with one driver, and remove its tasks afterward."""
    (state_dir / "run").mkdir(mode=0o700)
    async with (
        one_world(state_dir) as world,
        world.agent(drivers=(driver,), docker_socket=docker_socket) as agent,
    ):
        world.dispatcher.period_s = BEAT_S
        await eventually(lambda: world.dispatcher.beats)
        yield world.dispatcher
        everything = tuple(task_id(number) for number in range(1, 1001))
        world.dispatcher.assign(removed=everything)
        await eventually(lambda: not describe_tasks(agent), DEADLINE_S)
    stop_all(state_dir / "worker", state_dir / "run" / "taskd.sock")


class Start(NamedTuple):
    """A benchmark case: the number of tasks to start concurrently, and their driver."""

    name: str
    driver: str
    tasks: int
    image: str = ""
    isolation: str = "default"


async def record_heartbeat_gaps(dispatcher: ScriptedDispatcher, gap: list[float]) -> None:
    """Record the time since the last heartbeat until canceled."""
    beats, since = dispatcher.beats, time.perf_counter()
    while True:
        await asyncio.sleep(0.01)
        now = time.perf_counter()
        gap.append(now - since)
        if dispatcher.beats != beats:
            beats, since = dispatcher.beats, now


async def measure_start(start: Start, docker_socket: str) -> tuple[float, float]:
    """Return the tasks started per second, and the longest gap between heartbeats in seconds."""
    driver, tasks = start.driver, start.tasks
    with tempfile.TemporaryDirectory(prefix="agent-bench-") as name:
        async with agent_of(Path(name), driver, docker_socket) as dispatcher:
            command = () if driver == "fake" else SLEEP
            container = ContainerSpec(command=command, image=start.image, isolation=start.isolation)
            options = {"network": "none"} if driver == "docker" else {}
            spec = make_spec(task=TaskSpec(driver=driver, container=container, driver_options=options))
            numbers = range(1, tasks + 1)
            gap = [0.0]
            watch = asyncio.create_task(record_heartbeat_gaps(dispatcher, gap))
            started_at = time.perf_counter()
            dispatcher.assign(*(make_task(number) for number in numbers), specs=(spec,))
            await eventually(
                lambda: all(dispatcher.state(task_id(number)) is TaskState.RUNNING for number in numbers), DEADLINE_S
            )
            rate = tasks / (time.perf_counter() - started_at)
            watch.cancel()
            return rate, max(gap)


def show(label: str, figures: list[float], unit: str) -> None:
    """Print a median with its range."""
    spread = f"{min(figures):.1f}–{max(figures):.1f}" if len(figures) > 1 else "one run"
    print(f"{label:48} {statistics.median(figures):10.1f} {unit:12} ({spread})")


def measure_processes() -> None:
    """Measure the start rate of tasks without containers."""
    starts = [Start("fake", "fake", 1000), Start("process", "process", 200), Start("process", "process", 1000)]
    if not asyncio.run(sandbox.unavailable_reason()):
        starts.append(Start("process in a sandbox", "process", 200, isolation=SANDBOX))
    for start in starts:
        show_start(start, "/nothing")


def measure_containers() -> None:
    """Measure the start rate of containers, for each available runtime."""
    if not rootfs.missing():
        with tempfile.TemporaryDirectory() as name:
            show_start(Start("oci", "oci", 50, str(rootfs.make_rootfs(Path(name) / "image"))), "/nothing")
    if not docker_engine.missing():
        with docker_engine.docker_engine() as engine:
            start = Start("docker", "docker", CONTAINERS, docker_engine.IMAGE)
            for _ in range(ROUNDS):  # alternate the runs, because the host's speed varies
                show("docker run -d, one after another", [rate_of_command(engine)], "containers/s")
                show("the engine's API, as many calls at once as ours", [rate_of_engine(engine)], "containers/s")
                rate, gap = asyncio.run(measure_start(start, engine.socket))
                show(f"docker: {CONTAINERS} tasks at once (silence {gap:.1f} s)", [rate], "tasks/s")


def rate_of_command(engine: docker_engine.DockerEngine) -> float:
    """Return containers started per second by ``docker run``."""
    started_at = time.perf_counter()
    for _ in range(CONTAINERS):
        engine.cli("run", "-d", "--network=none", docker_engine.IMAGE, *SLEEP)
    return rate_and_clean(engine, started_at)


def rate_of_engine(engine: docker_engine.DockerEngine) -> float:
    """Return the containers started per second with only the engine's create and start calls."""
    client = docker.APIClient(base_url=f"unix://{engine.socket}", max_pool_size=EXPENSIVE_CALLS_MAX)
    config = {"Image": docker_engine.IMAGE, "Entrypoint": SLEEP, "HostConfig": {"NetworkMode": "none"}}

    def start(_: int) -> None:
        client.start(client.create_container_from_config(config)["Id"])

    with contextlib.closing(client), ThreadPoolExecutor(EXPENSIVE_CALLS_MAX) as pool:
        started_at = time.perf_counter()
        list(pool.map(start, range(CONTAINERS)))
        return rate_and_clean(engine, started_at)


def rate_and_clean(engine: docker_engine.DockerEngine, started_at: float) -> float:
    """Return the start rate since ``started_at``, and remove the containers."""
    rate = CONTAINERS / (time.perf_counter() - started_at)
    engine.cli("rm", "-f", *engine.cli("ps", "-aq").split())
    return rate


def show_start(start: Start, docker_socket: str) -> None:
    """Measure and print one case. Large cases run only once."""
    rounds = [
        asyncio.run(measure_start(start, docker_socket)) for _ in range(ROUNDS if start.tasks <= ONCE_ABOVE else 1)
    ]
    label = f"{start.name}: {start.tasks} tasks at once"
    show(f"{label}, started per second", [rate for rate, _ in rounds], "tasks/s")
    show(f"{label}, longest silence", [gap for _, gap in rounds], "s")


def running(node: SwarmNode, service: str) -> int:
    """Count the running tasks of a service."""
    with node.client() as client:
        return sum(task.status.state is TaskState.RUNNING for task in client.services.tasks(service))


def sleep_for(seconds: float) -> None:
    """Sleep for a measurement period."""
    time.sleep(seconds)


def wait_running(node: SwarmNode, service: str, tasks: int) -> None:
    """Wait until a service has this number of running tasks."""
    wait_until(lambda: running(node, service) == tasks, f"{service} tasks run", DEADLINE_S)


def measure_node() -> None:
    """Measure the agent of a real node, idle and with tasks."""
    with tempfile.TemporaryDirectory() as name, Swarm(Path(name)) as swarm:
        node = swarm.start("n1")
        agent = node.status().pid_of("agent")
        idle = pss_bytes(agent)
        show("memory, idle", [idle / 2**20], "MiB")
        before = cpu_s(agent)
        sleep_for(IDLE_S)
        show("processor, idle", [(cpu_s(agent) - before) / IDLE_S * 100], "%")
        held = idle
        for driver, tasks in (("process", TASKS_OF_NODE), ("fake", 1000)):
            spec = ServiceSpec(
                annotations=Annotations(name=driver),
                mode=Replicated(replicas=tasks),
                task=TaskSpec(
                    driver=driver, container=ContainerSpec(command=SLEEP) if driver == "process" else ContainerSpec()
                ),
            )
            with node.client() as client:
                client.services.create(spec)
            wait_running(node, driver, tasks)
            now = pss_bytes(agent)
            show(f"memory per {driver} task, of {tasks}", [(now - held) / 1024 / tasks], "KiB")
            held = now
            before = cpu_s(agent)
            sleep_for(IDLE_S)
            show(f"processor with {tasks} more idle {driver} tasks", [(cpu_s(agent) - before) / IDLE_S * 100], "%")


def measure_logs() -> None:
    """Measure the time to read a gigabyte of task output, and the memory growth of the processes that relay it."""
    line = "x" * (LINE_BYTES - 1)
    write = f"yes {line} | head -c {OUTPUT_BYTES}; echo last; exec sleep 1000000"
    task = TaskSpec(
        driver="process",
        container=ContainerSpec(command=("/bin/sh", "-c", write)),
        driver_options={"log_bytes_max": str(OUTPUT_BYTES // 2), "log_files_max": "4"},
    )
    with tempfile.TemporaryDirectory() as name, Swarm(Path(name)) as swarm:
        node = swarm.start("n1", "--log-level", "info")
        with node.client() as client:
            client.services.create(ServiceSpec(annotations=Annotations(name="chatty"), task=task))
        wait_running(node, "chatty", 1)
        wait_until(
            lambda: "last" in node.swarmctl("service", "logs", "--tail", "1", "chatty"),
            "the task has written its last log line",
            DEADLINE_S,
        )
        for arguments in (("--tail", "100"), ("--tail", "100", "--follow"), ("--follow",), ()):
            show_logs(node, arguments)


def show_logs(node: SwarmNode, arguments: tuple[str, ...]) -> None:
    """Read logs to the last line. With ``--follow`` and no ``--tail``, stall for a while and then disconnect."""
    pids = {each.process: each.pid for each in node.status().processes if each.process in LOG_PATH_PROCESSES}
    before = {name: (pss_bytes(pid), cpu_s(pid)) for name, pid in pids.items()}
    for pid in pids.values():
        Path(f"/proc/{pid}/clear_refs").write_text("5")  # resets the peak memory counter
    started_at = time.perf_counter()
    command = (*SWARMCTL, "-s", node.control_socket, "service", "logs", *arguments, "chatty")
    reader = subprocess.Popen(command, cwd=ROOT, env=clean_environment(), stdout=subprocess.PIPE)
    assert reader.stdout is not None
    if arguments == ("--follow",):
        sleep_for(IDLE_S)
    else:
        while not reader.stdout.readline().endswith(b"last\n"):
            pass
    seconds = time.perf_counter() - started_at
    pids["swarmctl"] = reader.pid
    before["swarmctl"] = (0, 0.0)
    grown = ", ".join(
        f"{each} {peak_bytes(pid) / 2**20:.0f} MiB {cpu_s(pid) - before[each][1]:.1f} s" for each, pid in pids.items()
    )
    reader.terminate()
    reader.stdout.close()
    reader.wait()
    print(f"service logs {' '.join(arguments):24} {seconds:6.1f} s   peak memory and CPU: {grown}", flush=True)


def peak_bytes(pid: int) -> int:
    """Return a process's peak resident memory since the counter was reset."""
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("VmHWM:")) * 1024


async def measure_usage_passes(tasks: int) -> None:
    """Print the CPU time of one measurement pass over real processes, for each way of measuring them."""
    with tempfile.TemporaryDirectory(prefix="agent-bench-") as name:
        async with agent_of(Path(name), "process", "/nothing") as dispatcher:
            dispatcher.period_s = DEADLINE_S  # Stop the agent's own passes.
            numbers = range(1, tasks + 1)
            spec = make_spec("process", container=ContainerSpec(command=SLEEP, isolation="none"))
            dispatcher.assign(*map(make_task, numbers), specs=(spec,))
            await eventually(
                lambda: all(dispatcher.state(task_id(number)) is TaskState.RUNNING for number in numbers), DEADLINE_S
            )
            sources = [read_task_processes(Path(name, "worker", "tasks", task_id(number))) for number in numbers]
            await show_usage_passes("no tasks", [])
            await show_usage_passes(f"{tasks} tasks, cgroups", sources)
            await show_usage_passes(f"{tasks} tasks, /proc", [UsageSource(pid=each.pid) for each in sources])


async def show_usage_passes(label: str, sources: list[UsageSource]) -> None:
    entries = {
        task_id(number): build_entry(number, SimpleNamespace(locate_usage=partial(asyncio.sleep, 0, source)))
        for number, source in enumerate(sources)
    }
    monitor = TaskUsageMonitor(SystemClock(), entries, driver_timeout_s=DEADLINE_S, kills_file=None)
    await monitor.measure()
    total, on_loop = [], []
    for _ in range(7):
        process_s, thread_s = time.process_time(), time.thread_time()
        rows = unpack_usage(await monitor.measure() or b"")
        total.append((time.process_time() - process_s) * 1000)
        on_loop.append((time.thread_time() - thread_s) * 1000)
    show(f"usage pass, {label}: {sum(row.tasks for row in rows)} measured", total, "ms of CPU")
    show("  of which on the event loop", on_loop, "ms of CPU")


def measure_usage() -> None:
    """Measure the cost of usage reporting on a node, and of choosing the node's metric commands on the leader."""
    asyncio.run(measure_usage_passes(1000))
    swarm = convergence.MemorySwarm(1)
    swarm.create_service(convergence.a_service_spec(mode=Replicated(replicas=1000)))
    for label, metrics in (("no metric", {}), ("one metric", {"jobs": "echo 1"})):
        swarm.update_service("web", replace(swarm.service().spec, metrics=metrics))
        swarm.advance_time(1)
        choose = partial(choose_metric_commands, swarm.state, next(iter(swarm.state.nodes)), swarm.state.services)
        times = timeit.repeat(choose, timer=time.process_time, number=1, repeat=7)
        show(f"leader, heartbeat of 1000 tasks, {label}", [each * 1000 for each in times], "ms of CPU")


PARTS = {
    "node": measure_node,
    "processes": measure_processes,
    "containers": measure_containers,
    "logs": measure_logs,
    "usage": measure_usage,
}


def main() -> None:
    """Run all benchmarks, or the named ones."""
    set_log_sink(lambda _: None)
    for part in sys.argv[1:] or PARTS:
        PARTS[part]()


if __name__ == "__main__":
    main()
