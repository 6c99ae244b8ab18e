"""Tests that a node outlives the system's Python, and that ``swarmctl init`` repairs its installation."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.support.fakes.apparmor import LOADED_PROFILES, SIMULATE_UBUNTU
from tests.support.fakes.unit_keeper import install_systemd
from tests.support.hosts.ports import free_remote_api
from tests.support.hosts.ssh_machine import MISSING, SshMachine

pytestmark = [pytest.mark.ci, pytest.mark.timeout(900), pytest.mark.skipif(MISSING != "", reason=MISSING)]
PYTHON = Path("/run/python/bin", Path(sys.executable).resolve().name)
USE_SYSTEM_PYTHON = f"""
cd /opt/swarmbus
for name in bin/python*; do ln -sf {PYTHON} $name; done
sed -i '/^home/c home = {PYTHON.parent}' pyvenv.cfg
rm python/copy.json
mv python /opt/swarmbus.replaced
"""
"""Leaves an installation as version 0.4.0 created it."""
REMOVE_PYTHON = f"""
for path in /usr/bin/python3* {PYTHON}; do mount --bind /dev/null $path; done
for path in /usr/lib/python3.* /run/python/lib/python3.*; do mount -t tmpfs none $path; done
"""
FIREWALLD = "table inet firewalld { chain filter_FORWARD { type filter hook forward priority 10; reject; }; }"


@pytest.mark.slow
def test_upgraded_node_outlives_system_python_and_is_repaired_without_it(tmp_path: Path) -> None:
    with SshMachine(tmp_path / "m1", "m1") as host:
        host.swarmctl("init", "m1", "--", "--hostname", "shop", "--listen-remote-api", free_remote_api())
        host.run(SIMULATE_UBUNTU + USE_SYSTEM_PYTHON)
        upgrade = host.swarmctl("node", "upgrade")
        assert "installed the AppArmor profile" in upgrade
        assert "warning" not in upgrade
        assert "already runs this version" in host.swarmctl("node", "upgrade", "--dry-run")

        host.run(f"{REMOVE_PYTHON} /opt/swarmbus/bin/supervisor down")
        assert "`swarmctl init m1 --name m1`" in host.swarmctl("node", "ls", fails=True)
        host.run("rm -r /opt/swarmbus/lib/python3*/site-packages/yaml; echo mine > /opt/swarmbus/notes")
        assert "the installation is broken" in host.swarmctl("init", "m1", "--name", "m1")
        assert " shop " in host.swarmctl("node", "ls"), "a node without systemd also keeps its options"
        assert host.run("cat /opt/swarmbus/notes") == "mine\n"

        host.swarmctl("uninstall", "--destroy-cluster", "m1")
        assert "swarmbus" not in host.run(f"ls -A /opt /etc/default /etc/apparmor.d; cat {LOADED_PROFILES}")


def test_init_repairs_installation_around_existing_state(tmp_path: Path) -> None:
    with SshMachine(tmp_path / "m1", "m1", install_systemd(tmp_path / "programs")) as host:
        host.run(f"{SIMULATE_UBUNTU} nft '{FIREWALLD}'")
        options = ("--hostname", "shop", "--listen-remote-api", free_remote_api(), "--state-dir", "/var/lib/shop")
        output = host.swarmctl("init", "m1", "--", *options)
        host.run("nft delete table inet firewalld")
        assert "installed the AppArmor profile" in output
        assert "firewall-cmd --permanent --zone=trusted" in output
        host.swarmctl("service", "create", "--name", "web", "--driver", "process", "--", "sleep", "9999")

        def describe() -> list[str]:
            on_host = "pgrep -fx '[^ ]*sleep 9999' && systemctl is-enabled && sort /etc/default/swarmbus && ls /var/lib"
            return [host.swarmctl("node", "ls", "-q"), host.run(on_host)]

        before = describe()
        host.run("mv /opt/swarmbus /opt/aside; rm /run/unit/link /run/unit/loaded /etc/default/swarmbus")
        assert "restarted the node" in host.swarmctl("init", "m1", "--", *options[-2:])
        assert describe() == before

        host.run("systemctl disable --now; ln -sf /usr/bin/python3.0 /opt/swarmbus/bin/python3")
        snapshots = "/var/lib/shop/run/releases/*/swarmbus/__init__.py"
        host.run(f"""sed -i 's/^VERSION = "/&9/' {snapshots}""")
        assert "would downgrade the node" in host.swarmctl("init", "m1", fails=True)
        host.run(f"""sed -i 's/^VERSION = "9/VERSION = "/' {snapshots}; mv /var/lib/shop /var/lib/unmounted""")
        assert "/var/lib/shop contains no node" in host.swarmctl("init", "m1", fails=True)
        host.run("mv /var/lib/unmounted /var/lib/shop")
        assert "/usr/bin/python3.0 is missing" in host.swarmctl("init", "m1")
        assert describe() == before
        assert "broken" not in host.swarmctl("init", "m1")
