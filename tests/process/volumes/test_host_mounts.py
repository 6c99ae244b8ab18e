"""Tests mounts that lead to a host's own directories, on two nodes with real Docker engines."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from swarmbus.kit.model.objects import Task
from swarmbus.kit.model.states import TaskState
from tests.support.hosts import overlay_hosts
from tests.support.hosts.engine_hosts import EngineHosts
from tests.support.nodes.swarm import clean_environment
from tests.support.nodes.timers import SHORT_CRASH_WATCH
from tests.support.third_party import docker_engine
from tests.support.waiting import scaled, wait_until

pytestmark = [pytest.mark.ci, pytest.mark.netns, pytest.mark.timeout(300)]

CREATE = ("service", "create", "--detach", "--stop-signal", "SIGKILL", "--restart-delay", "500ms")
PROGRAM = (docker_engine.IMAGE, "sleep", "1000")


@pytest.fixture(scope="module")
def hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EngineHosts]:
    if reason := docker_engine.missing() or overlay_hosts.missing():
        pytest.skip(reason)
    with EngineHosts(tmp_path_factory.mktemp("hosts"), 2, timers=SHORT_CRASH_WATCH) as started:
        yield started


def wait_for_outcome(hosts: EngineHosts, service: str, node: int) -> Task:
    """Return a service's first task on a node that runs or has failed."""
    node_id = hosts.nodes[node].status().node_id
    with hosts.nodes[0].client() as admin:

        def list_outcomes() -> list[Task]:
            tasks = (each for each in admin.services.tasks(service) if each.node_id == node_id)
            return [each for each in tasks if TaskState.RUNNING <= each.status.state != TaskState.SHUTDOWN]

        wait_until(list_outcomes, f"a task of {service} runs or fails", timeout_s=60)
        return list_outcomes()[0]


def test_volume_with_device_is_only_for_admins(hosts: EngineHosts, tmp_path: Path) -> None:
    manager, credential, directory = hosts.nodes[0], str(tmp_path / "credential"), tmp_path / "host"
    directory.mkdir()
    manager.swarmctl("user", "create", "otto", "--role", "operator", "--output", credential)
    mount = ("--constraint", "node.hostname==n1", "--mount", "type=volume,source=outside,target=/h")

    def run_as_operator(*args: str) -> subprocess.CompletedProcess[str]:
        command = (*manager.wrapper, sys.executable, "-m", "swarmbus.cli.swarmctl", "-s", credential, *args)
        return subprocess.run(
            command, env=clean_environment(), input="", capture_output=True, text=True, timeout=scaled(60), check=False
        )

    assert run_as_operator(*CREATE, "--name", "early", "--replicas", "0", *mount, *PROGRAM).returncode == 0
    hosts.engines[0].cli("volume", "create", "-o", "type=none", "-o", "o=bind", "-o", f"device={directory}", "outside")
    assert run_as_operator("service", "scale", "--detach", "early=1").returncode == 0
    assert "volume outside gives access to the host" in wait_for_outcome(hosts, "early", 0).status.error
    manager.swarmctl("service", "rm", "early")

    manager.swarmctl(*CREATE, "--name", "agent", *mount, *PROGRAM)
    assert wait_for_outcome(hosts, "agent", 0).status.state is TaskState.RUNNING
    assert "host volume outside" in run_as_operator("exec", "agent", "touch", "/h/operator").stderr
    manager.swarmctl("exec", "agent", "touch", "/h/admin")
    manager.swarmctl("service", "rm", "agent")
    assert "host volume outside" in run_as_operator(*CREATE, "--name", "late", *mount, *PROGRAM).stderr
    assert [each.name for each in directory.iterdir()] == ["admin"]


def test_service_moves_only_to_node_with_its_directory(hosts: EngineHosts, tmp_path: Path) -> None:
    manager, directory, elsewhere = hosts.nodes[0], tmp_path / "data", tmp_path / "elsewhere"
    manager.swarmctl("node", "drain", "--detach", "n1")
    manager.swarmctl(*CREATE, "--name", "db", "--mount", f"type=bind,src={directory},dst=/d,bind-create-src", *PROGRAM)
    assert wait_for_outcome(hosts, "db", 1).status.state is TaskState.RUNNING
    (directory / "rows").write_text("1")
    directory.rename(elsewhere)  # The two nodes share a file system, so hide the directory from the next one.

    manager.swarmctl("node", "activate", "n1")
    manager.swarmctl("node", "drain", "--detach", "n2")
    assert f"had in {directory} on node n2" in wait_for_outcome(hosts, "db", 0).status.error
    assert not directory.exists()

    elsewhere.rename(directory)
    wait_until(lambda: "1/1" in manager.swarmctl("service", "ls"), "the service runs", timeout_s=60)
    assert manager.swarmctl("exec", "db", "cat", "/d/rows") == "1"


@pytest.mark.parametrize(
    "program", [PROGRAM, ("--driver", "process", "--", "sleep", "1000")], ids=["docker", "process"]
)
def test_task_waits_for_unmounted_disk(hosts: EngineHosts, tmp_path: Path, program: tuple[str, ...]) -> None:
    manager, disk, spare = hosts.nodes[0], tmp_path / "disk", tmp_path / "spare"
    sources = {"inner": disk / "data", "top": disk}
    for each in (disk, spare):
        each.mkdir()
    manager.swarmctl("node", "activate", "n2")
    try:
        subprocess.run(["mount", "-t", "tmpfs", "disk", spare], check=True)
        subprocess.run(["mount", "--bind", spare, disk], check=True)
        for name, source in sources.items():
            mount = f"type=bind,src={source},dst=/d,bind-create-src"
            manager.swarmctl(*CREATE, "--name", name, "--restart-max-attempts", "1", "--mount", mount, *program)
            wait_until((disk / "data").exists, "the node creates the directory", timeout_s=60)
        wait_until(lambda: manager.swarmctl("service", "ls").count("1/1") >= 2, "the services run", timeout_s=60)
        for name, source in sources.items():
            (source / "rows").write_text(name)
            manager.swarmctl("service", "scale", f"{name}=0")
        subprocess.run(["umount", disk], check=True)
        for name in sources:
            manager.swarmctl("service", "scale", "--detach", f"{name}=1")
            wait_until(lambda name=name: "mount the disk" in manager.swarmctl("why", name), "`why` names the disk")
        assert list(disk.iterdir()) == []

        subprocess.run(["mount", "--bind", spare, disk], check=True)
        for name in sources:
            wait_until(lambda name=name: "1/1" in manager.swarmctl("service", "ls", "-f", f"name={name}"), "it runs")
            assert manager.swarmctl("exec", name, "cat", "/d/rows") == name
        manager.swarmctl("service", "rm", *sources)
    finally:
        for each in (disk, spare):
            subprocess.run(["umount", "--lazy", each], check=False)
