"""Follows the guide to autoscaling, scale to zero, canary releases, and the metrics history on one node."""

from __future__ import annotations

import re
import shutil
from pathlib import Path

import pytest

from tests.support.hosts.ports import free_port
from tests.support.manual import Shell, run_page
from tests.support.nodes.swarm import Swarm
from tests.support.nodes.timers import SHORT_CRASH_WATCH
from tests.support.paths import ROOT

pytestmark = [
    pytest.mark.timeout(600),
    pytest.mark.skipif(
        not all(map(shutil.which, ("curl", "hey", "redis-server"))), reason="needs curl, hey, and Redis"
    ),
]

GUIDE = ROOT / "docs" / "guides" / "autoscaling.md"
QUEUE = "examples/scaling/queue.yaml"
POLLED = ("swarmctl service ls", "swarmctl why", "swarmctl logs", "swarmctl stats")
"""The commands that the reader repeats until the cluster has reacted. Every other command must work the first time."""


def test_autoscaling_guide_quotes_its_stack_file() -> None:
    (quoted,) = re.findall(r"^```yaml\n(.*?)^```", GUIDE.read_text(), re.MULTILINE | re.DOTALL)
    assert set(quoted.splitlines()) <= set((ROOT / QUEUE).read_text().splitlines())


def test_autoscaling_guide_commands_work(tmp_path: Path) -> None:
    shutil.copytree(ROOT / "examples/scaling", tmp_path / "examples/scaling")
    redis_port = str(free_port())
    (tmp_path / QUEUE).write_text((ROOT / QUEUE).read_text().replace("6390", redis_port))
    ports = {"8090": str(free_port()), "6390": redis_port}
    guide = re.sub("|".join(ports), lambda port: ports[port[0]], GUIDE.read_text()).replace("~/tutorial", str(tmp_path))
    with Swarm(tmp_path, timers=SHORT_CRASH_WATCH) as swarm:
        shell = Shell(tmp_path, {"SWARM_SOCKET": swarm.start("n1").control_socket})
        try:
            shell.run(f"cd {tmp_path}")
            # Each poll starts a Python process, so pause as a reader would.
            printed = dict(run_page(shell, guide, is_polled=lambda command: command.startswith(POLLED), pause_s=2))
        finally:
            shell.run("kill $(jobs -p)")
            shell.close()

    report = (tmp_path / "load.txt").read_text()
    statuses = {int(status): int(count) for status, count in re.findall(r"\[(\d+)]\s+(\d+) responses", report)}
    assert "Error distribution" not in report, report
    assert statuses.keys() == {200, 500}, report
    assert statuses[500] < statuses[200] / 20, report
    jobs = re.findall(r"finished job (\d+)", printed["swarmctl logs queue_worker"])
    assert len(jobs) == len(set(jobs)), "no job runs twice"
