"""Tests that the agent's pause of real processes always ends, and spares health checks and leases."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from swarmbus.agent.drivers.api import Observed, UsageSource
from swarmbus.agent.shell.health import HealthCheckRunner
from swarmbus.agent.shell.volume_copy_pauses import WriterPauses
from swarmbus.agent.taskd.processes import find_descendant_pids, read_proc_stat
from swarmbus.kit.model.specs import ContainerSpec, HealthCheck, TaskSpec, VolumeCopy
from swarmbus.kit.model.storage.volume_copies import PAUSE_FILE, PAUSE_REQUEST_FILE, Pause
from swarmbus.kit.model.workloads.leases import LEASE_LABEL
from swarmbus.kit.runtime.clock import SystemClock
from tests.support.waiting import wait_until

AGENT = """
import sys
from pathlib import Path
from swarmbus.agent.drivers.api import UsageSource
from swarmbus.agent.shell.volume_copy_pauses import pause_tasks
pause_tasks({"task": UsageSource(pid=int(sys.argv[1]))}, float(sys.argv[2]), Path("copies/resume"), Path.cwd() / "pause")
"""


@pytest.fixture
def task() -> Iterator[int]:
    """A shell with job control, which would exit if it saw its child stop."""
    with subprocess.Popen(["bash", "-c", "set -m; sleep 1000; exit"], start_new_session=True) as process:
        try:
            wait_until(lambda: find_descendant_pids(process.pid), "the task has a child")
            yield process.pid
        finally:
            for pid in (*find_descendant_pids(process.pid), process.pid):
                os.kill(pid, signal.SIGKILL)


def read_states(pid: int) -> str:
    return "".join(each.state for each in map(read_proc_stat, (pid, *find_descendant_pids(pid))) if each)


@pytest.mark.parametrize("fault", ["agent is killed", "agent hangs", "agent and guard are killed"])
def test_paused_task_resumes_after_fault(tmp_path: Path, task: int, fault: str) -> None:
    (tmp_path / "copies").mkdir()
    command = [sys.executable, "-c", AGENT, str(task), "2" if fault == "agent hangs" else "1000"]
    with subprocess.Popen(command, cwd=tmp_path) as agent:
        try:
            wait_until((tmp_path / "pause").exists, "the task is paused")
            assert read_states(task) == "TT"
            agent.send_signal(signal.SIGSTOP)
            if fault == "agent and guard are killed":
                for pid in find_descendant_pids(agent.pid):
                    os.kill(pid, signal.SIGKILL)
            if fault != "agent hangs":
                agent.kill()
            if fault == "agent and guard are killed":
                asyncio.run(WriterPauses(tmp_path, SystemClock(), Mock()).resume_leftovers())
            wait_until(lambda: read_states(task) == "SS", "the task has resumed")
            assert not (tmp_path / "pause").exists()
        finally:
            agent.kill()


def test_pause_is_shorter_than_lease_and_fails_no_health_check(tmp_path: Path, task: int) -> None:
    (tmp_path / "copies").mkdir()
    (request := tmp_path / PAUSE_REQUEST_FILE).touch()
    check = HealthCheck(test=("CMD", "true"), interval_s=0.05, timeout_s=0.05, retries=1)
    container = ContainerSpec(labels={LEASE_LABEL: "2s"}, health_check=check)
    replies: list[Pause] = []

    async def probe(*_: object) -> str:
        if (tmp_path / PAUSE_FILE).exists():
            replies.append(msgspec.json.decode((tmp_path / PAUSE_FILE).read_bytes(), type=Pause))
            assert replies[0].ends_at - time.monotonic() < 0.5
        return "no response" if "T" in read_states(task) else ""

    async def scenario() -> None:
        controller = SimpleNamespace(
            locate_usage=AsyncMock(return_value=UsageSource(pid=task)),
            inspect=AsyncMock(return_value=Observed()),
            wait=lambda: pauses.serve(VolumeCopy(name="data"), request),
        )
        writer = Mock(spec=["task", "spec"], task=Mock(id="task"))
        writer.spec.task = TaskSpec(container=container)
        tasks = Mock(
            hold_volume_writers=lambda _: nullcontext([writer]), get_controller=AsyncMock(return_value=controller)
        )
        pauses = WriterPauses(tmp_path, SystemClock(), lambda: tasks)
        health = HealthCheckRunner(SystemClock(), "", pauses.was_paused_since)
        health._prober.probe = probe
        assert await health._wait_for_exit_or_health_change(controller, container, healthy=True) == (None, "")

    asyncio.run(scenario())
    assert (replies[0].tasks, read_states(task)) == (1, "SS")
