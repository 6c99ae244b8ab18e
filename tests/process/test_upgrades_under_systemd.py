"""Runs ``swarmctl node upgrade`` over real ssh on a systemd host, with a manager that is locked after each start."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from swarmbus.cli.framework.exit_codes import CommandExitCode
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.operations.upgrade.hosts import create_upgrade_host
from swarmbus.operations.upgrade.plan import RunningNode
from tests.support import unit_keeper
from tests.support.installed import broken_release
from tests.support.ports import free_remote_api
from tests.support.ssh_machine import MISSING, SshMachine
from tests.support.swarm import SWARMCTL, Swarm, clean_environment

pytestmark = [pytest.mark.process, pytest.mark.skipif(MISSING != "", reason=MISSING)]
PACKAGE = "/opt/swarmbus/lib/python3*/site-packages/swarmbus"


def systemd(directory: Path) -> Path:
    """Return a directory with stub systemd executables."""
    directory.mkdir()
    for name in ("systemctl", "journalctl"):
        shutil.copy(unit_keeper.__file__, directory / name)
        (directory / name).chmod(0o755)
    return directory


@pytest.mark.timeout(900)  # all of swarmbus is uploaded to the host twice
def test_locked_manager_is_upgraded_and_rolled_back_when_release_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with Swarm(tmp_path) as swarm, SshMachine(tmp_path / "m2", "m2", systemd(tmp_path / "programs")) as machine:
        monkeypatch.setenv("PATH", str(machine.bin), prepend=":")
        first = swarm.node("n1", "--autolock").start(wait=False)
        first.wait_ready(200)

        def swarmctl(*arguments: str) -> subprocess.CompletedProcess[str]:
            environment = {**clean_environment(), "PATH": os.environ["PATH"]}
            command = (*SWARMCTL, "-s", first.control_socket, *arguments)
            done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
            assert done.returncode == CommandExitCode.OK, done.stderr
            return done

        options = ("--hostname", "m2", "--listen-remote-api", free_remote_api())
        node_id = swarmctl("node", "add", "--role", "manager", "m2", "--", *options).stdout.strip()
        machine.run(f"sed -i '$a # an older release' {PACKAGE}/public.py")
        remote_host = create_upgrade_host("m2")

        def running() -> RunningNode:
            return remote_host.run_step("find", dict[str, RunningNode], nodes=[node_id])[node_id]

        before = running()
        assert (before.unit, before.may_restart, before.kind) == ("swarmbus.service", True, "environment")
        node = {name: getattr(before, name) for name in before.__struct_fields__}
        key = swarmctl("cluster", "unlock-key", "-q").stdout.strip()
        with pytest.raises(FailedPrecondition, match="rolled back to its previous release"):
            remote_host.run_step(
                "upgrade", dict[str, str], broken_release(), node=node, brings=True, release="", unlock_key=key
            )
        after = running()
        assert (after.release, after.pid == before.pid) == (before.release, False)

        done = swarmctl("node", "upgrade", "m2")
        assert "autolock is enabled: each manager is unlocked" in done.stderr
        assert running().runs == running().release != before.release
        assert running().unit == "swarmbus.service", "systemd must still manage the node"
        assert machine.run("cat /run/unit/asked").count("restart swarmbus.service") == 3
        assert key not in machine.run("cat /proc/[0-9]*/cmdline | tr '\\0' ' '")
        assert machine.run("ls /opt") == "swarmbus\n"
