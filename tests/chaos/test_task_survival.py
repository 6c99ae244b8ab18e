"""Kills the processes that manage a node's many tasks.

No task is lost or duplicated, and every exit is reported correctly.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from swarmbus.kit.model.specs import ContainerSpec, HealthCheck, Mount, TaskSpec
from tests.support.nodes.modified_builds import WrongClock
from tests.support.nodes.swarm import SWARMCTL, Swarm, SwarmNode
from tests.support.nodes.task_fleet import TaskFleet
from tests.support.third_party.docker_engine import IMAGE, docker_engine, missing
from tests.support.waiting import wait_until

pytestmark = pytest.mark.chaos

TASKS = 200
DAY_S = 86_400.0
CONTAINERS = int(os.environ.get("CHAOS_CONTAINERS", "16"))
"""The default is small because an engine starts only a few containers per second."""


@pytest.fixture
def swarm(tmp_path: Path) -> Iterator[Swarm]:
    with Swarm(tmp_path) as swarm:
        yield swarm


@pytest.mark.timeout(300)
def test_tasks_survive_kills_of_node_processes(swarm: Swarm, tmp_path: Path) -> None:
    node = swarm.start("n1")
    flock = TaskFleet(node, tmp_path / "notes", TASKS, TaskSpec(driver="process"))

    agent = node.kill_process("agent")
    flock.stop_slots(range(1, 21))
    wait_until(lambda: node.status().pid_of("agent") not in {0, agent}, "the agent has restarted")
    flock.settle("a kill of the agent")

    os.kill(taskd_of(node), signal.SIGKILL)
    flock.stop_slots(range(21, 41))
    flock.settle("a kill of taskd")

    node.kill_process("agent")
    os.kill(taskd_of(node), signal.SIGKILL)
    flock.settle("a kill of both")

    node.kill_process("supervisor")
    flock.stop_slots(range(41, 61))
    node.start()
    flock.settle("a kill of the supervisor")


@pytest.mark.timeout(120)
def test_logs_and_exec_keep_working_after_process_kills(swarm: Swarm, tmp_path: Path) -> None:
    node, log_path = swarm.start("n1"), tmp_path / "heard"
    count = "n=0; while :; do n=$((n+1)); echo $n; sleep 0.02; done"
    node.swarmctl("service", "create", "--name", "web", "--driver", "process", "--", "sh", "-c", count)
    command = [*SWARMCTL, "-s", str(node.control_socket), "service", "logs", "--follow", "--raw", "web"]

    def assert_progress() -> None:
        before = len(log_path.read_text().splitlines())
        wait_until(lambda: len(log_path.read_text().splitlines()) > before + 50, "the task writes more log lines")

    with open(log_path, "w") as file, subprocess.Popen(command, stdout=file, stderr=file) as follower:
        try:
            assert_progress()
            for process in ("agent", "dispatcher", "agent"):
                node.kill_process(process)
                assert node.swarmctl("exec", "web.1", "echo", "there") == "there\n"
                assert_progress()
        finally:
            follower.terminate()
    lines = log_path.read_text().splitlines()
    assert lines == [str(number) for number in range(1, len(lines) + 1)]


@pytest.mark.timeout(120)
def test_clock_jump_does_not_move_tasks(swarm: Swarm, tmp_path: Path) -> None:
    clock = WrongClock(tmp_path / "build")
    node = swarm.node("n1")
    node.source = clock.source
    node.start()
    check = HealthCheck(test=("CMD", "true"), interval_s=0.2)
    flock = TaskFleet(
        node, tmp_path / "notes", 20, TaskSpec(driver="process", container=ContainerSpec(health_check=check))
    )

    for number, (ahead_s, slots) in enumerate(((DAY_S, range(1, 5)), (-DAY_S, range(5, 9)), (0.0, range(9, 13)))):
        clock.set(ahead_s)
        flock.stop_slots(slots)
        flock.settle(f"a jump of the clock to {ahead_s:+.0f} s")
        node.swarmctl("service", "create", "--name", f"after-{number}", "--driver", "process", "--", "sleep", "100000")
    ends = [json.loads(file.read_text())["at"] for file in node.state_dir.glob("worker/tasks/*/exit.json")]
    assert max(ends) - min(ends) > DAY_S, "taskd must have observed the clock jumps"
    restarts = [process.restarts for process in node.status().processes]
    assert not any(restarts), f"the clock jump restarted a node process: {restarts}"


@pytest.mark.docker
@pytest.mark.timeout(120 + 6 * CONTAINERS)
def test_containers_survive_engine_and_agent_kills(swarm: Swarm, tmp_path: Path) -> None:
    if reason := missing():
        pytest.skip(f"no Docker engine: {reason}")
    with docker_engine() as engine:
        node = swarm.start("n1", "--engine-addr", f"unix://{engine.socket}")
        notes_dir = tmp_path / "notes"
        container = ContainerSpec(image=IMAGE, mounts=(Mount(source=str(notes_dir), target=str(notes_dir)),))
        notes_dir.mkdir()
        spec = TaskSpec(driver="docker", driver_options={"network": "none"}, container=container)
        flock = TaskFleet(node, notes_dir, CONTAINERS, spec, settle_s=60.0 + 2 * CONTAINERS)
        quarter = CONTAINERS // 4

        engine.kill()
        flock.stop_slots(range(1, quarter + 1))
        engine.start()
        flock.settle("a kill of the engine")

        engine.kill()
        node.kill_process("agent")
        flock.stop_slots(range(quarter + 1, 2 * quarter + 1))
        engine.start()
        flock.settle("a kill of engine and agent")

        assert len(engine.cli("ps", "-aq").split()) == CONTAINERS, "no container may be created twice"
        with node.client() as client:
            client.services.remove("flock")
        wait_until(lambda: not engine.cli("ps", "-aq"), "all containers are gone", 60.0 + CONTAINERS)


def taskd_of(node: SwarmNode) -> int:
    """Return the pid of the node's taskd."""
    for entry in Path("/proc").iterdir():
        if entry.name.isdecimal():
            try:
                arguments = (entry / "cmdline").read_bytes().split(b"\0")
            except OSError:
                continue
            if f"--tasks-dir={node.state_dir}/worker/tasks".encode() in arguments:
                return int(entry.name)
    raise AssertionError("the node has no taskd")
