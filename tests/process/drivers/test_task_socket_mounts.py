"""Tests that containers and rootless tasks reach the socket for their lease, also after their node restarts."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from swarmbus.agent.taskd.processes import find_descendant_pids
from swarmbus.kit.model.workloads.leases import LEASE_LABEL, TASK_SOCKET_VARIABLE
from tests.support.clients.lease_requests import wait_for_reply
from tests.support.nodes.swarm import Swarm, SwarmNode, command_of
from tests.support.third_party import rootfs
from tests.support.third_party.docker_engine import IMAGE, docker_engine, missing
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.system, pytest.mark.timeout(240)]
UNPRIVILEGED_UID = 65534


def find_socket_in_task(node: SwarmNode, name: str) -> Path:
    """Return the host's path to the file that a task sees at its socket's path."""
    path = node.swarmctl(
        "exec", name, "sh", "-c", f'test -S "${TASK_SOCKET_VARIABLE}" && echo "${TASK_SOCKET_VARIABLE}"'
    )
    with node.client() as client:
        (task,) = client.services.tasks(name)
    # The main process may be a runtime or a sandbox's parent, which is outside the task's mounts.
    pids = (task.status.pid, *find_descendant_pids(task.status.pid))
    inside = next(pid for pid in pids if command_of(pid).startswith(f"{pid} sleep"))
    return Path(f"/proc/{inside}/root{path.strip()}")


def check_leases_survive_node_restart(node: SwarmNode, services: dict[str, tuple[str, ...]]) -> None:
    for name, flags in services.items():
        options = ("--name", name, "--container-label", f"{LEASE_LABEL}=5m", "--stop-signal", "SIGKILL", *flags)
        node.swarmctl("service", "create", *options, "--", "/bin/sh", "-c", "exec sleep 100000")
    sockets = [find_socket_in_task(node, name) for name in services]
    assert all(wait_for_reply(each, action="acquire").is_done for each in sockets)
    node.stop()
    node.start()
    assert all(wait_for_reply(each, action="renew").is_done for each in sockets)


@pytest.mark.docker
def test_containers_retain_lease_when_node_restarts(tmp_path: Path) -> None:
    if reason := missing() or rootfs.missing():
        pytest.skip(reason)
    services = {
        "docker": ("--driver", "docker", "--image", IMAGE, "--no-resolve-image", "--user", "worker"),
        "oci": ("--driver", "oci", "--image", str(rootfs.make_rootfs(tmp_path / "image"))),
    }
    with docker_engine() as engine, Swarm(tmp_path) as swarm:
        node = swarm.start("n1", "--engine-addr", f"unix://{engine.socket}")
        try:
            check_leases_survive_node_restart(node, services)
        finally:
            node.swarmctl("service", "rm", *services)
            containers = node.state_dir / "worker" / "oci"
            wait_until(lambda: not any(containers.iterdir()), "the container's root is unmounted")


def test_rootless_tasks_retain_lease_when_node_restarts(tmp_path: Path) -> None:
    with Swarm(tmp_path) as swarm:
        node = swarm.node("n1")
        node.state_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        node.state_dir.parent.chmod(0o711)
        os.chown(node.state_dir, UNPRIVILEGED_UID, UNPRIVILEGED_UID)
        node.wrapper = ("setpriv", f"--reuid={UNPRIVILEGED_UID}", f"--regid={UNPRIVILEGED_UID}", "--clear-groups")
        node.environment["HOME"] = str(node.state_dir)
        services = {level: ("--driver", "process", "--isolation", level) for level in ("none", "process", "sandbox")}
        check_leases_survive_node_restart(node.start(), services)
        sockets = [find_socket_in_task(node, name) for name in services]
        node.swarmctl("service", "rm", *services)
        directory = Path("/", *sockets[0].parts[4:]).parents[2]
        wait_until(lambda: not directory.exists(), "the node deletes the sockets and their base directory")
