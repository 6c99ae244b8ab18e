"""Tests databases on a node that ``swarmctl init`` installed. Unlike a checkout, it runs from a release snapshot."""

from __future__ import annotations

import json
import os
import subprocess
from pathlib import Path

import pytest

from tests.support.hosts.ports import free_remote_api
from tests.support.hosts.ssh_machine import MISSING, SshMachine
from tests.support.nodes.database_cluster import COMMAND_TIMEOUT_S, MARKS
from tests.support.nodes.swarm import SWARMCTL, clean_environment
from tests.support.waiting import scaled, wait_until

pytestmark = [*MARKS, pytest.mark.skipif(MISSING != "", reason=MISSING)]


def test_database_serves_and_is_backed_up_on_installed_node(tmp_path: Path) -> None:
    with SshMachine(tmp_path / "m1", "m1") as machine:
        path = f"{machine.bin}:{os.environ['PATH']}"
        environment = {**clean_environment(), "PATH": path, "XDG_CONFIG_HOME": str(tmp_path), "SWARM_SOCKET": "home"}

        def swarmctl(*arguments: str) -> str:
            done = subprocess.run(
                (*SWARMCTL, *arguments),
                env=environment,
                input="",
                capture_output=True,
                text=True,
                timeout=scaled(COMMAND_TIMEOUT_S),
                check=False,
            )
            assert done.returncode == 0, done.stderr
            return done.stdout

        swarmctl("init", "m1", "--name", "home", "--", "--hostname", "m1", "--listen-remote-api", free_remote_api())
        swarmctl("db", "create", "shop")
        assert swarmctl("db", "connect", "shop", "-qAtX", "-c", "select 6 * 7").strip() == "42"
        wait_until(
            lambda: json.loads(swarmctl("db", "inspect", "shop", "--json")).get("restorable"),
            "the database has its first base backup",
            120,
        )
