"""Tests ``swarmctl uninstall``, and the boot of a host that has left, on hosts with a private file system."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.fakes import unit_keeper
from tests.support.hosts.ports import free_remote_api
from tests.support.hosts.ssh_machine import MISSING, SshMachine
from tests.support.nodes.swarm import Swarm
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.ci, pytest.mark.skipif(MISSING != "", reason=MISSING), pytest.mark.timeout(900)]
STATE = "/var/lib/swarmbus"
FILES = "find /opt /etc/default /var/lib /usr/local/bin /run/swarmbus /run/unit/link 2>/dev/null | sort"


@pytest.fixture
def host(tmp_path: Path) -> Iterator[SshMachine]:
    with SshMachine(tmp_path / "m1", "m1", unit_keeper.install_systemd(tmp_path / "programs")) as machine:
        yield machine


def test_uninstall_of_last_manager_needs_confirmation_and_keeps_volumes(host: SshMachine) -> None:
    before = host.run(FILES)
    host.swarmctl("init", "m1", "--", "--listen-remote-api", free_remote_api())
    mount = ("--mount", "type=volume,source=data,target=/data")
    script = "echo row >/data/table; exec sleep 9999"
    host.swarmctl("service", "create", "--name", "db", "--driver", "process", *mount, "--", "sh", "-c", script)
    table = f"cat {STATE}/worker/volumes/data/table"
    wait_until(lambda: host.run(f"{table} || true") == "row\n", "the task has written its volume")

    rejection = host.swarmctl("uninstall", "--force", "m1", fails=True)
    assert "confirm with --destroy-cluster" in rejection
    assert "`swarmctl volume key`" in rejection
    assert f"the node in {STATE} uses" in host.swarmctl("uninstall", "--state-dir", "/run/other", "m1", fails=True)
    assert "db" in host.swarmctl("service", "ls")
    output = host.swarmctl("uninstall", "--destroy-cluster", "m1")
    assert f"kept {STATE}/worker\n" in output
    assert "removed the context m1" in output
    assert host.run(table) == "row\n"
    assert host.run("ls /opt /etc/default") == "/etc/default:\n\n/opt:\n"
    processes = host.run("cat /proc/[0-9]*/cmdline 2>/dev/null | tr '\\0' ' '")
    assert "/opt/swarmbus" not in processes
    assert "sleep 9999" not in processes

    share = f"{STATE}/worker/volumes/share"
    host.run(f"mkdir {share} && mount -t tmpfs none {share}")
    assert f"{share} is a mount point" in host.swarmctl("uninstall", "--volumes", "m1", fails=True)
    host.run(f"umount {share}")
    host.swarmctl("uninstall", "--volumes", "m1")
    assert host.run(FILES) == before


@pytest.mark.slow
def test_host_that_left_creates_no_cluster_at_boot_and_uninstall_demotes_manager(
    host: SshMachine, tmp_path: Path
) -> None:
    before = host.run(FILES)
    options = ("--", "--hostname", "m1", "--listen-remote-api", free_remote_api())
    host.swarmctl("init", "m1", *options)
    host.run("/opt/swarmbus/bin/supervisor leave --force; systemctl restart swarmbus.service || true")
    assert "this host has left its cluster" in host.run("journalctl")
    host.run(f"systemctl is-failed swarmbus.service && test ! -e {STATE}/certificates/swarm-node.crt")

    with Swarm(tmp_path) as swarm:
        first = swarm.start("n1")
        host.swarmctl("-s", first.control_socket, "node", "add", "--role", "manager", "m1", *options)
        wait_until(lambda: "Reachable" in first.swarmctl("node", "ls"), "the new manager has a vote")
        assert "could lose its quorum" in host.swarmctl("uninstall", "--force", "m1", fails=True)
        host.run("/opt/swarmbus/bin/swarmctl uninstall --local --volumes")
        assert first.swarmctl("node", "ls", "-q").split() == [first.status().node_id]
    assert host.run(FILES) == before
