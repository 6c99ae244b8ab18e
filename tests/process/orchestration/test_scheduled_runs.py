"""Tests a scheduled job on real nodes whose leaders die. Each run has its own due time and executes exactly once."""

from __future__ import annotations

import json
from collections import Counter
from pathlib import Path

import pytest

from swarmbus.kit.errors import SwarmError
from tests.support.nodes.swarm import Swarm, SwarmNode
from tests.support.waiting import wait_until

pytestmark = pytest.mark.timeout(240)

PERIOD_S = 3


def iteration(swarm: Swarm) -> int:
    """Return the current run number, from any manager that responds."""
    for node in swarm.nodes.values():
        try:
            with node.client() as client:
                status = client.services.get("tick").job_status
        except SwarmError:
            continue
        return 0 if status is None else status.iteration
    return 0


def test_scheduled_job_runs_once_per_scheduled_time_despite_two_leader_failures(tmp_path: Path) -> None:
    runs_file = tmp_path / "runs"
    runs_file.touch()
    with Swarm(tmp_path) as swarm:
        first = swarm.start("m1")
        for name in ("m2", "m3"):
            swarm.join(name, role="manager")
        swarm.join("w1")  # the runs execute on this worker, so that a manager's death doesn't kill one
        flags = (
            "--mode",
            "replicated-job",
            "--constraint",
            "node.role==worker",
            "--schedule",
            f"*/{PERIOD_S} * * * * *",
            "--isolation",
            "none",
        )
        command = ("sh", "-c", f"echo $SWARMBUS_TASK_ID >> {runs_file}")
        first.swarmctl("service", "create", "--name", "tick", "--driver", "process", "--detach", *flags, "--", *command)

        leaders: list[SwarmNode] = []
        for _ in range(3):
            if leaders:
                leaders[-1].kill()
            if len(leaders) == 1:
                leaders[0].start()  # two managers must be alive to elect the third leader
            leaders.append(swarm.leader())
            known = iteration(swarm)
            wait_until(lambda known=known: iteration(swarm) > known, "a run starts")  # type: ignore[misc]

        leaders[-1].swarmctl("service", "update", "--detach", "--schedule", "@yearly", "tick")
        started_runs = iteration(swarm)
        wait_until(lambda: len(runs_file.read_text().splitlines()) >= started_runs, "all runs have executed")
        assert list(Counter(runs_file.read_text().split()).values()) == [1] * started_runs
        steps = json.loads(leaders[-1].swarmctl("history", "--json", "tick"))
        due = [step["events"][0]["new"]["job_status"]["last_execution"] for step in steps if "cron" in step["cause"]]
        assert len(due) == len(set(due)) == started_runs, "each due time must have exactly one run"
        assert all(time % PERIOD_S == 0 for time in due)
