"""Tests the measurement of a whole host's CPU and memory usage."""

from __future__ import annotations

from pathlib import Path

from swarmbus.agent.shell.host_usage import HostUsageMeter
from swarmbus.kit.messages.host_usage import HostUsage


def write_proc(directory: Path, *, user: int, idle: int, iowait: int = 0) -> None:
    (directory / "stat").write_text(f"cpu  {user} 0 0 {idle} {iowait} 0 0 0 {user} 0\ncpu0 1\ncpu1 1\nctxt 5\n")
    (directory / "meminfo").write_text("MemTotal: 4096 kB\nMemFree: 1 kB\nMemAvailable: 1024 kB\nHugePages_Total: 0\n")


def test_host_usage_is_averaged_since_previous_sample(tmp_path: Path) -> None:
    meter = HostUsageMeter(tmp_path)
    write_proc(tmp_path, user=100, idle=9000)
    assert meter.measure() is None
    write_proc(tmp_path, user=850, idle=9200, iowait=50)
    expected = HostUsage(
        cpus=2, busy_millicpus=1500, memory_bytes=4 << 20, used_memory_bytes=3 << 20, available_memory_bytes=1 << 20
    )
    assert meter.measure() == expected
    assert meter.measure() == expected, "an interval that is too short must repeat the previous result"


def test_host_usage_is_unknown_without_kernel_statistics(tmp_path: Path) -> None:
    meter = HostUsageMeter(tmp_path)
    assert meter.measure() is None
    write_proc(tmp_path, user=1, idle=1)
    (tmp_path / "stat").write_text("")
    assert meter.measure() is None
