"""Runs ``swarmctl node upgrade`` over real ssh on a systemd host, with a manager that is locked after each start."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest
from msgspec.structs import asdict

from swarmbus.cli.framework.exit_codes import CommandExitCode
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.operations.upgrade.hosts import create_upgrade_host
from swarmbus.operations.upgrade.plan import RunningNode
from tests.support.fakes.unit_keeper import install_systemd
from tests.support.hosts.ports import free_remote_api
from tests.support.hosts.ssh_machine import MISSING, SshMachine
from tests.support.nodes.installed_nodes import broken_release
from tests.support.nodes.swarm import SWARMCTL, Swarm, clean_environment, run_swarmctl

pytestmark = [pytest.mark.skipif(MISSING != "", reason=MISSING)]
PACKAGE = "/opt/swarmbus/lib/python3*/site-packages/swarmbus"
INTERRUPT = f"""
cp -al /opt/swarmbus /opt/swarmbus.old
sed -i '$a raise RuntimeError("this release is broken")' {PACKAGE}/supervisor/shell/node.py
"""
"""Leaves a host as an upgrade does that is interrupted after it has installed a broken release."""


@pytest.mark.timeout(900)  # all of swarmbus is uploaded to the host twice
def test_locked_manager_is_upgraded_and_rolled_back_when_release_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with Swarm(tmp_path) as swarm, SshMachine(tmp_path / "m2", "m2", install_systemd(tmp_path / "programs")) as machine:
        monkeypatch.setenv("PATH", str(machine.bin), prepend=":")
        monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
        first = swarm.node("n1", "--autolock").start(wait=False)
        first.wait_ready(200)

        def swarmctl(*arguments: str) -> subprocess.CompletedProcess[str]:
            environment = {**clean_environment(), "PATH": os.environ["PATH"]}
            command = (*SWARMCTL, "-s", first.control_socket, *arguments)
            done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
            assert done.returncode == CommandExitCode.OK, done.stderr
            return done

        options = ("--hostname", "m2", "--listen-remote-api", free_remote_api())
        node_id = swarmctl("node", "add", "--role", "manager", f"root@m2:{machine.port}", "--", *options).stdout.strip()
        remote_host = create_upgrade_host("m2")

        def running() -> RunningNode:
            return remote_host.run_step("find", dict[str, RunningNode], nodes=[node_id])[node_id]

        before = running()
        assert (before.unit, before.may_restart, before.kind) == ("swarmbus.service", True, "environment")
        node = {name: getattr(before, name) for name in before.__struct_fields__}
        key = swarmctl("cluster", "unlock-key", "-q").stdout.strip()
        # An attempt that was interrupted before the restart has installed a release. The next one is broken too.
        machine.run(INTERRUPT)
        with pytest.raises(FailedPrecondition, match="rolled back to its previous version"):
            remote_host.run_step(
                "upgrade", dict[str, str], broken_release(), node=node, brings=True, release="", unlock_key=key
            )
        after = running()
        assert (after.release, after.pid == before.pid) == (before.release, False)

        machine.run(f"sed -i '$a # an older release' {PACKAGE}/public.py")
        before = running()
        assert f"m2 on root@m2:{machine.port}: " in swarmctl("node", "upgrade", "--dry-run", "m2").stdout
        done = swarmctl("node", "upgrade", "m2")
        assert "autolock is enabled: each manager is unlocked" in done.stderr
        assert running().runs == running().release != before.release
        assert running().unit == "swarmbus.service", "systemd must still manage the node"
        assert machine.run("cat /run/unit/asked").count("restart swarmbus.service") == 3
        assert key not in machine.run("cat /proc/[0-9]*/cmdline | tr '\\0' ' '")
        assert machine.run("ls /opt") == "swarmbus\n"


@pytest.mark.timeout(900)
def test_interrupted_upgrade_is_rolled_back_or_completed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with Swarm(tmp_path) as swarm, SshMachine(tmp_path / "m2", "m2", install_systemd(tmp_path / "programs")) as machine:
        monkeypatch.setenv("PATH", str(machine.bin), prepend=":")
        monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
        first = swarm.start("n1")

        def swarmctl(*arguments: str) -> str:
            done = run_swarmctl("-s", first.control_socket, "node", *arguments, timeout_s=300)
            assert done.returncode == CommandExitCode.OK, done.stderr
            return done.stdout

        node_id = swarmctl("add", "m2", "--", "--hostname", "w", "--listen-remote-api", free_remote_api()).strip()
        host = create_upgrade_host("m2")

        def find() -> RunningNode:
            return host.run_step("find", dict[str, RunningNode], nodes=[node_id])[node_id]

        # The next attempt has nothing to upload, and finds the node running, or stopped as after a reboot.
        release = find().release
        for command in ("true", "systemctl stop swarmbus.service"):
            machine.run(INTERRUPT + command)
            with pytest.raises(FailedPrecondition, match="rolled back to its previous version"):
                host.run_step("upgrade", dict[str, str], node=asdict(find()), brings=False, unlock_key="")
            assert (find().release, find().runs, machine.run("ls /opt")) == (release, release, "swarmbus\n")

        machine.run(INTERRUPT + "systemctl stop swarmbus.service")
        (tmp_path / "swarmbus" / "ssh-nodes.json").unlink()
        swarmctl("upgrade", "--ssh", "w=root@m2", "w")
        assert swarmctl("ls").count(" Ready ") == 2
        assert (find().runs, machine.run("ls /opt")) == (release, "swarmbus\n")
        machine.run("cp -al /opt/swarmbus /opt/swarmbus.old")  # The upgrade was killed after the restart.
        swarmctl("upgrade", "w")
        assert machine.run("ls /opt") == "swarmbus\n"
        machine.run(f"sed -i '$a # an older release' {PACKAGE}/public.py")
        assert "w on root@m2: install" in swarmctl("upgrade", "--dry-run", "w")
