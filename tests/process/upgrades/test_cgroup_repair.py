"""Repairs a node of version 0.3.0 that a current systemd has already failed to restart."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest
from msgspec.structs import asdict

from swarmbus.operations.upgrade.hosts import create_upgrade_host
from swarmbus.operations.upgrade.plan import RunningNode
from tests.support.hosts.rented_servers import RentedServer, missing, rented_servers, workstation_variables
from tests.support.nodes.installed_nodes import export_previous_release
from tests.support.nodes.swarm import SWARMCTL, clean_environment
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.vm, pytest.mark.skipif(missing() != "", reason=missing()), pytest.mark.timeout(600)]

FORKING = "sh -c 'while :; do sleep 0.05; done'"
LIMIT = "50000 100000\n"


def start_task(server: RentedServer, name: str) -> str:
    """Start a task that forks all the time, and return its PID."""
    server.run(f"swarmctl service create -q --name {name} --limit-cpu 0.5 --driver process -- {FORKING} {name}")
    return server.run(f"pgrep --oldest -f '^sh -c .* {name}$'").strip()


def read_limit(server: RentedServer, pid: str) -> str:
    return server.run(f"cat /sys/fs/cgroup$(cut -d: -f3 /proc/{pid}/cgroup)/cpu.max")


def test_upgrade_repairs_node_that_cannot_restart_and_keeps_its_tasks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (previous := tmp_path / "previous").mkdir()
    if reason := export_previous_release(previous, "ff810a46"):
        pytest.skip(f"needs the Git history: {reason}")
    with rented_servers(tmp_path / "network", 1) as (server,):
        variables = workstation_variables(tmp_path / "network")
        environment = clean_environment() | variables | {"PYTHONPATH": str(previous)}
        subprocess.run((*SWARMCTL, "init", f"root@{server.address}"), env=environment, check=True)
        node_id = server.run("swarmctl node ls -q").strip()
        pid = start_task(server, "old")
        server.run("systemctl set-property swarmbus MemoryMax=1500M")
        assert server.attempt("systemctl restart swarmbus").returncode

        monkeypatch.setenv("PATH", variables["PATH"])
        host = create_upgrade_host(f"root@{server.address}")
        node = host.run_step("find", dict[str, RunningNode], nodes=[node_id])[node_id]
        # The node restarts with the same release, as it does if an upgrade is rolled back.
        result = host.run_step("upgrade", dict[str, str], node=asdict(node), brings=False, release="", unlock_key="")
        assert "MemoryMax" in result["warning"]
        assert read_limit(server, pid) == LIMIT
        wait_until(lambda: not server.attempt("swarmctl exec old true").returncode, "the node reconnects", 120)
        assert read_limit(server, start_task(server, "new")) == LIMIT

        server.run("systemctl restart swarmbus")
        group = server.run(f"cat /proc/{pid}/cgroup").encode()
        read_group = "swarmctl exec old cat /proc/self/cgroup"
        wait_until(lambda: server.attempt(read_group).stdout == group, "exec joins the task's cgroup", 120)
        server.run("swarmctl service rm old")
        wait_until(lambda: server.attempt(f"test -e /proc/{pid}").returncode == 1, "the task stops", 60)
