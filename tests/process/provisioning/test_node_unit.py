"""Runs nodes under the systemd unit, with a missing state directory and through the recovery guide's commands."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.fakes.unit_keeper import install_systemd
from tests.support.hosts.ports import free_remote_api
from tests.support.hosts.ssh_machine import MISSING, SshMachine

pytestmark = [pytest.mark.ci, pytest.mark.skipif(MISSING != "", reason=MISSING), pytest.mark.timeout(600)]
STATE = "/var/lib/shop"
SUPERVISOR = "timeout 100 /opt/swarmbus/bin/supervisor"
RECORD = "/etc/systemd/system/swarmbus.service.d/swarmbus-node.conf"
SOCKET = "/run/docker-api.sock"


@pytest.fixture
def host(tmp_path: Path) -> Iterator[SshMachine]:
    with SshMachine(tmp_path / "m1", "m1", install_systemd(tmp_path / "programs")) as machine:
        yield machine


def read_status(host: SshMachine, state_dir: str = STATE) -> dict[str, object]:
    return json.loads(host.run(f"{SUPERVISOR} status --json --state-dir {state_dir}"))


def check_unit_rejects_missing_node(host: SshMachine) -> None:
    host.run("systemctl restart swarmbus.service || true")
    assert "contains no node, although this host had one" in host.run("journalctl")
    assert host.run(f"systemctl is-failed swarmbus.service && ls -A {STATE}") == ""


def test_unit_never_replaces_missing_node_and_runs_forced_cluster(host: SshMachine) -> None:
    address, other = free_remote_api(), free_remote_api()
    options = ("--hostname", "shop", "--listen-remote-api", address, "--state-dir", STATE)
    host.swarmctl("init", "m1", "--", *options, "--listen-http", f"unix://{SOCKET}")
    first = read_status(host)

    host.run(f"systemctl stop swarmbus.service && mount -t tmpfs -o mode=700 none {STATE}")
    check_unit_rejects_missing_node(host)
    assert f'RequiresMountsFor="{STATE}"' in host.run(f"cat {RECORD}")
    assert "contains no node" in host.run(f"! {SUPERVISOR} up -d {STATE} --force-new-cluster 2>&1")
    assert f"delete {RECORD}" in host.swarmctl("init", "m1", "--", *options, fails=True)

    host.run(f"umount {STATE}")
    for _ in range(2):
        host.run(f"{SUPERVISOR} down --state-dir {STATE} || true")
        assert "runs as swarmbus.service" in host.run(f"{SUPERVISOR} up --state-dir {STATE} --force-new-cluster")
        assert "forced a new cluster" in host.run("systemctl is-active swarmbus.service && journalctl")
    forced = read_status(host)
    assert (forced["node_id"], forced["remote_addr"]) == (first["node_id"], address)
    assert "web" in [each["process"] for each in forced["processes"]]
    assert host.run("ls /run | grep request || true") == ""

    host.run("sed -i /LISTEN_HTTP/d /etc/default/swarmbus && systemctl restart swarmbus.service")
    assert "web" not in [each["process"] for each in read_status(host)["processes"]]
    assert not re.search("forced a new|force-new", host.run("journalctl"))

    # As a worker with a token in its configuration, the host joins once, and never again as an empty node.
    host.run(f"{SUPERVISOR} leave --force -d {STATE}")
    host.run(f"{SUPERVISOR} up --detach -d /var/lib/other --listen-remote-api {other}")
    host.run("/opt/swarmbus/bin/swarmctl -s /var/lib/other/control.sock cluster join-token -q worker >/run/token")
    join = f"--join-addr {other} --join-token-file -"
    assert "runs as swarmbus.service" in host.run(f"{SUPERVISOR} up -d {STATE} {join} </run/token")
    assert read_status(host)["role"] == "worker"
    host.run(f"printf 'SWARMBUS_JOIN_ADDR={other}\\nSWARMBUS_JOIN_TOKEN_FILE=/run/token\\n' >>/etc/default/swarmbus")
    host.run(f"systemctl stop swarmbus.service && mount -t tmpfs -o mode=700 none {STATE}")
    check_unit_rejects_missing_node(host)
    host.run("mv /run/token /run/deleted")
    check_unit_rejects_missing_node(host)

    # The Debian package records the node of an earlier release, and the printed remedy starts a new node.
    host.run(f"rm {RECORD} && mv /run/deleted /run/token && /opt/swarmbus/bin/python3 -m swarmbus.cli.node.unit 0.5.0")
    check_unit_rejects_missing_node(host)
    host.run(f"rm {RECORD} && systemctl restart swarmbus.service")
    assert read_status(host)["state"] == "ready"
