"""Tests ``supervisor leave``.

The node's tasks move first, it is removed from the node list, and only named volumes stay on its disk.
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from swarmbus.kit.lifecycle.exit_codes import ExitCode
from swarmbus.kit.model.objects import Task
from swarmbus.kit.model.states import TaskState
from tests.support.nodes.swarm import Swarm, SwarmNode, processes_of, run_supervisor, wait_for_autolock
from tests.support.third_party.docker_engine import IMAGE, docker_engine, missing
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.ci, pytest.mark.usefixtures("forked_nodes")]


def leave(node: SwarmNode, *extra_args: str, code: int = 0) -> str:
    done = run_supervisor("leave", "--state-dir", str(node.state_dir), *extra_args, timeout_s=60.0)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


def running(node: SwarmNode) -> list[Task]:
    with node.client() as client:
        return [task for task in client.tasks.list() if task.status.state is TaskState.RUNNING]


def test_worker_leaves_cluster_after_draining_and_last_manager_needs_force_to_leave(swarm: Swarm) -> None:
    first = swarm.start("n1")
    second = swarm.join("n2")
    worker = second.status().node_id
    first.swarmctl(
        "service", "create", "--name", "web", "--replicas", "4", "--driver", "process", "--", "sleep", "9999"
    )
    wait_until(lambda: len(running(first)) == 4, "all tasks run")
    assert worker in {task.node_id for task in running(first)}
    volume_dir = second.state_dir / "worker" / "volumes" / "data"
    volume_dir.mkdir(parents=True)

    output = leave(second).splitlines()
    assert "has left the cluster" in output[-1]
    assert all(
        re.fullmatch(r"node \w+ has left the cluster|(1 task is|\d+ tasks are) still on this node", line)
        for line in output
    )
    assert second.wait_exit() == 0
    assert worker not in {task.node_id for task in running(first)}
    wait_until(lambda: len(running(first)) == 4, "the replacement tasks run")
    assert "n2" not in first.swarmctl("node", "ls").split()
    assert {path.name for path in second.state_dir.iterdir()} == {".lock", "left-cluster", "options.json", "worker"}
    assert volume_dir.exists()
    assert "nothing to leave" in leave(second, code=ExitCode.LOCKED)
    assert second.start().status().node_id not in {"", worker}, "the node must rejoin with a new node ID"
    assert not second.stop()
    assert "the node is not running" in leave(second, code=ExitCode.LOCKED)
    leave(second, "--force")
    wait_until(
        lambda: "n2" not in first.swarmctl("node", "ls").split(), "the node is removed from the node list anyway"
    )

    assert "this is the last manager" in leave(first, code=ExitCode.LOCKED)
    assert len(running(first)) == 4
    leave(first, "--force")
    assert first.wait_exit() == 0
    wait_until(lambda: not processes_of(first.state_dir), "the node's tasks have exited")


def test_managers_leave_one_by_one_and_locked_one_needs_its_key(swarm: Swarm) -> None:
    first = swarm.start("n1")
    others = [swarm.join(name, role="manager") for name in ("n2", "n3")]
    gone = first.status().node_id
    first.swarmctl(
        "service", "create", "--name", "web", "--replicas", "3", "--driver", "process", "--", "sleep", "9999"
    )
    wait_until(lambda: len(running(first)) == 3, "all tasks run")

    assert "has left the cluster" in leave(first), "the leader must be able to leave"
    assert first.wait_exit() == 0
    listed = others[0].swarmctl("node", "ls")
    assert "n1" not in listed.split()
    assert (listed.count("Leader"), listed.count("Reachable")) == (1, 1)
    wait_until(lambda: len(running(others[0])) == 3, "the node's tasks run on other nodes")
    assert gone not in {task.node_id for task in running(others[1])}
    assert "has left the cluster" in leave(others[0])
    last = others[1]
    assert "this is the last manager" in leave(last, code=ExitCode.LOCKED)

    last.swarmctl("cluster", "update", "--autolock", "true")
    wait_for_autolock(last.state_dir)
    key = last.swarmctl("cluster", "unlock-key").strip()
    assert "provide it with --unlock-key" in leave(last, "--force", code=ExitCode.LOCKED)
    assert "has left the cluster" in leave(last, "--force", "--unlock-key", key)
    assert last.wait_exit() == 0


@pytest.mark.slow
def test_tasks_get_stop_signal_and_grace_period_when_node_shuts_down_with_its_tasks(
    swarm: Swarm, tmp_path: Path
) -> None:
    """A database flushes its data when it receives the stop signal."""
    node = swarm.start("n1")
    script = f"trap 'sleep 0.3; echo saved >{tmp_path}/$0; exit' TERM; echo ready; while :; do sleep 0.1; done"
    for name in ("one", "two"):
        program = ("--driver", "process", "--isolation", "none", "--", "sh", "-c", script, name)
        node.swarmctl("service", "create", "--name", name, *program)
        wait_until(lambda name=name: "ready" in node.swarmctl("service", "logs", name), "the task handles SIGTERM")
    done = run_supervisor("down", "--tasks", "--state-dir", str(node.state_dir), timeout_s=60.0)
    assert done.returncode == 0, done.stderr
    assert node.wait_exit() == 0
    assert sorted(path.name for path in tmp_path.iterdir()) == ["one", "two"]


@pytest.mark.skipif(bool(missing()), reason=missing() or "an engine can be started")
@pytest.mark.slow
def test_supervisor_down_stops_containers_on_docker_engine_from_node_settings_or_flag(swarm: Swarm) -> None:
    with docker_engine() as engine:
        address = ("--engine-addr", f"unix://{engine.socket}")
        node = swarm.start("n1", *address)
        service = ("--driver", "docker", "--driver-opt", "network=none", IMAGE, "sleep", "9999")
        node.swarmctl("service", "create", "--name", "web", *service)
        args = ("down", "--tasks", "--state-dir", str(node.state_dir))
        elsewhere = f"unix://{node.state_dir}/nothing.sock"
        rejected = run_supervisor(*args, "--engine-addr", elsewhere, timeout_s=60.0)
        assert rejected.returncode == ExitCode.LOCKED
        assert "there is no Docker engine at" in rejected.stderr
        assert engine.cli("ps", "--quiet")
        assert node.wait_exit() == 0
        assert "stopped 1 task" in run_supervisor(*args, timeout_s=60.0).stdout
        assert not engine.cli("ps", "--all", "--quiet")
