"""Measures the CPU and memory usage of the whole host. Heartbeats report the results to the leader."""

from __future__ import annotations

from pathlib import Path

from swarmbus.agent.taskd.cgroups import measure_memory_headroom
from swarmbus.kit.messages.host_usage import HostUsage

TICKS_PER_CPU_MIN = 20
"""The shortest interval that gives a meaningful CPU usage, in clock ticks of 10 ms."""


class HostUsageMeter:
    def __init__(self, proc: Path = Path("/proc")) -> None:
        self._proc = proc
        self._previous_ticks: tuple[int, int] | None = None
        self._latest: HostUsage | None = None

    def measure(self) -> HostUsage | None:
        """Return the usage since the previous call, or None on the first call and if the kernel doesn't report it."""
        try:
            cpus, busy, total = _parse_cpu_ticks((self._proc / "stat").read_text())
            memory, available = _parse_memory((self._proc / "meminfo").read_text())
        except OSError, ValueError, KeyError:
            return None
        if self._previous_ticks is not None:
            busy_before, total_before = self._previous_ticks
            if 0 <= total - total_before < TICKS_PER_CPU_MIN * cpus:
                return self._latest
            share = min(1.0, max(0.0, (busy - busy_before) / (total - total_before)))
            self._latest = HostUsage(
                cpus=cpus,
                busy_millicpus=round(1000 * cpus * share),
                memory_bytes=memory,
                used_memory_bytes=memory - available,
                available_memory_bytes=min(available, measure_memory_headroom()),
            )
        self._previous_ticks = busy, total
        return self._latest


def _parse_cpu_ticks(stat: str) -> tuple[int, int, int]:
    """Return the number of CPUs, and their busy and total clock ticks since boot."""
    summary, *each_cpu = (line.split() for line in stat.splitlines() if line.startswith("cpu"))
    # Read only the first eight CPU times in /proc/stat. The remaining fields are guest times, which the user times
    # already include.
    user, nice, system, idle, iowait, irq, softirq, steal = map(int, summary[1:9])
    busy = user + nice + system + irq + softirq + steal
    return max(1, len(each_cpu)), busy, busy + idle + iowait


def _parse_memory(meminfo: str) -> tuple[int, int]:
    """Return the total and the available memory, in bytes."""
    kibibytes = dict(line.split()[:2] for line in meminfo.splitlines())
    return int(kibibytes["MemTotal:"]) << 10, int(kibibytes["MemAvailable:"]) << 10
