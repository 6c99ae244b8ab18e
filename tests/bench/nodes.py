"""Measures whole nodes: startup time, join time, failover time, and idle memory and CPU use.

    python -m tests.bench.nodes [rounds] [other] [idle seconds]

Nodes start with the regular command, so times include interpreter startup. CPU time and memory are summed over a node's
processes. Memory is the proportional set size, which counts a shared page only once. The sources are compiled first, as
in an installation. If ``other`` is another version's source directory, only startup and memory are measured,
alternating between the two versions. The last line then has the ratios of the medians.
"""

from __future__ import annotations

import compileall
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from swarmbus.agent.drivers.process.taskd_client import IDLE_EXIT_S
from swarmbus.kit.model.cluster_specs import ClusterSpec
from swarmbus.kit.runtime.clock import SystemClock
from tests.support.nodes.swarm import Swarm, SwarmNode, command_of, processes_of
from tests.support.paths import ROOT

CLOCK = SystemClock()
ROUNDS = 5
TARGET_S = 1.5
SETTLED_S = 5.0
IDLE_S = IDLE_EXIT_S + SETTLED_S
"""Idle time before a node's memory is measured. Its optional processes have exited by then."""
QUIET_S = 60.0
"""Duration of the idle CPU measurement."""


def main(rounds: int = ROUNDS, other: str = "", idle_s: float = IDLE_S) -> None:
    """Print a line for each measurement."""
    sources = (ROOT, Path(other)) if other else (ROOT,)
    for source in sources:
        compileall.compile_dir(source / "services", quiet=1)
    if other:
        _compare(rounds, sources, idle_s)
        return
    _report("supervisor up to «node is ready»", [_with_cluster(_ready_s) for _ in range(rounds)])
    _report("join as a worker to READY", _with_cluster(partial(_joins_s, rounds=rounds, role="worker")))
    _report("join as a manager to READY", [_with_cluster(_manager_join_s) for _ in range(rounds)])
    _report("leader's kill -9 to the next write", _with_cluster(partial(_gaps_s, rounds=rounds)))
    _with_cluster(_measure_memory)
    _with_cluster(_measure_idle_cpu)


def _compare(rounds: int, sources: tuple[Path, ...], idle_s: float) -> None:
    results = [[_with_cluster(partial(_start, source, idle_s)) for source in sources] for _ in range(rounds)]
    for result in results:
        for source, figures in zip(sources, result, strict=True):
            _print_figures(str(source), figures)
    ours, theirs = (
        {label: statistics.median(figures[label] for figures in runs) for label in runs[0]}
        for runs in zip(*results, strict=True)
    )
    _print_figures("ratio", {label: ours[label] / theirs[label] for label in ours})


def _print_figures(name: str, figures: dict[str, float]) -> None:
    print(f"{name:<24} " + "   ".join(f"{label} {value:6.2f}" for label, value in figures.items()))


def _start(source: Path, idle_s: float, swarm: Swarm) -> dict[str, float]:
    """Start a manager and then a worker, and return their startup times in seconds and memory in MiB."""
    figures: dict[str, float] = {}
    for name in ("manager", "worker"):
        node = swarm.joining(name) if swarm.nodes else swarm.node(name)
        node.source = source
        figures[f"{name}: ready"] = _started_s(node)
        figures[f"{name}: processor"] = sum(map(measure_cpu_time_s, processes_of(node.state_dir)))
    time.sleep(idle_s)
    for name, node in swarm.nodes.items():
        figures[f"{name}: MiB"] = weight_mib(node)
    return figures


def measure_cpu_time_s(pid: int) -> float:
    """Return the CPU time of a process and its exited children."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")


def _with_cluster[Result](act: Callable[[Swarm], Result]) -> Result:
    with Swarm(Path(tempfile.gettempdir()) / f"nodes-{CLOCK.monotonic()}") as swarm:
        return act(swarm)


def _ready_s(swarm: Swarm) -> float:
    return _started_s(swarm.node("n1"))


def _manager_join_s(swarm: Swarm) -> float:
    swarm.start("n1")
    return _started_s(swarm.joining("n2", role="manager"))


def _joins_s(swarm: Swarm, *, rounds: int, role: str) -> list[float]:
    swarm.start("n1")
    times = []
    for number in range(rounds):
        node = swarm.joining(f"w{number}", role=role)
        times.append(_started_s(node))
        node.stop()
    return times


def _started_s(node: SwarmNode) -> float:
    """Return a node's startup time. A node reports readiness when its agent registers and it becomes READY."""
    started_at = CLOCK.monotonic()
    node.start()
    return CLOCK.monotonic() - started_at


def _gaps_s(swarm: Swarm, *, rounds: int) -> list[float]:
    swarm.start("n1")
    for name in ("n2", "n3"):
        swarm.join(name, role="manager")
    gaps = []
    for number in range(rounds):
        leader = swarm.leader()
        survivor = next(node for node in swarm.nodes.values() if node is not leader)
        with survivor.client() as client:
            started_at = leader.kill()
            client.clusters.update("default", partial(_labelled, str(number)))
            gaps.append(CLOCK.monotonic() - started_at)
        leader.start()
    return gaps


def _labelled(value: str, spec: ClusterSpec) -> ClusterSpec:
    return replace(spec, annotations=replace(spec.annotations, labels={**spec.annotations.labels, "bench": value}))


def _measure_memory(swarm: Swarm) -> None:
    nodes = (swarm.start("n1"), swarm.join("n2"))
    time.sleep(IDLE_S)
    for name, node in zip(("manager", "worker"), nodes, strict=True):
        weights = {_process_name(pid): _pss_mib(pid) for pid in processes_of(node.state_dir)}
        parts = ", ".join(f"{process} {mib:.0f}" for process, mib in sorted(weights.items()))
        print(f"{'memory of an idle ' + name:<36} {sum(weights.values()):6.1f} MiB   ({parts})")


def _measure_idle_cpu(swarm: Swarm) -> None:
    """Print the CPU use of idle nodes: a single manager, and then three managers with a worker."""
    swarm.start("n1")
    _print_shares(swarm, "lone manager")
    for name in ("n2", "n3"):
        swarm.join(name, role="manager")
    swarm.join("n4")
    _print_shares(swarm, "swarm of four")


def _print_shares(swarm: Swarm, label: str) -> None:
    time.sleep(IDLE_S)
    pids = {name: processes_of(node.state_dir) for name, node in swarm.nodes.items()}
    before = {name: sum(map(measure_exact_cpu_time_s, pids[name])) for name in pids}
    time.sleep(QUIET_S)
    shares = {name: (sum(map(measure_exact_cpu_time_s, pids[name])) - before[name]) / QUIET_S for name in pids}
    leader = swarm.leader().name
    parts = ", ".join(f"{name}{' leads' if name == leader else ''} {share:.2%}" for name, share in shares.items())
    print(f"{'CPU use of an idle ' + label:<36} {parts}")


def measure_exact_cpu_time_s(pid: int) -> float:
    """Return a process's exact CPU time, including runs that are shorter than a kernel clock tick."""
    threads = Path(f"/proc/{pid}/task").glob("*/schedstat")
    return sum(int(each.read_text().split()[0]) for each in threads) / 1e9


def _process_name(pid: int) -> str:
    arguments = command_of(pid).split()
    module = next((argument for argument in arguments if argument.startswith("swarmbus.")), arguments[1])
    return module.removeprefix("swarmbus.").replace("cli.", "")


def weight_mib(node: SwarmNode) -> float:
    """Return the proportional set size of all processes of a node."""
    return sum(map(_pss_mib, processes_of(node.state_dir)))


def _pss_mib(pid: int) -> float:
    lines = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
    return sum(int(line.split()[1]) for line in lines if line.startswith("Pss:")) / 1024


def _report(label: str, times: list[float]) -> None:
    median = statistics.median(times)
    verdict = "ok" if median <= TARGET_S else f"over {TARGET_S:g} s"
    print(f"{label:<36} median {median:.2f} s   best {min(times):.2f} s   worst {max(times):.2f} s   {verdict}")
    sys.stdout.flush()


if __name__ == "__main__":
    main(
        int(sys.argv[1]) if sys.argv[1:] else ROUNDS,
        sys.argv[2] if sys.argv[2:] else "",
        float(sys.argv[3]) if sys.argv[3:] else IDLE_S,
    )
