"""Promotes, scales, restarts, and rolls back a Procfile application, as an admin and as an operator."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.hosts.netns import BridgedHosts, unavailable_reason
from tests.support.nodes.swarm import Swarm, clean_environment
from tests.support.nodes.timers import SHORT_CRASH_WATCH

pytestmark = [
    pytest.mark.timeout(480),
    pytest.mark.skipif(bool(unavailable_reason()), reason=unavailable_reason() or "network namespaces can be made"),
]


@pytest.mark.parametrize("role", ["admin", "operator"])
def test_promotion_and_settings_need_no_source_and_roll_back(tmp_path: Path, role: str) -> None:
    source, credential = tmp_path / "source", str(tmp_path / "credential")
    source.mkdir()
    with BridgedHosts(1) as hosts, Swarm(tmp_path, timers=SHORT_CRASH_WATCH) as swarm:
        node = swarm.node("n1")
        node.remote_api, node.wrapper = f"{hosts.address(0)}:4242", hosts.wrapper(0)
        stacks = ("--stack", "live", "--stack", "staging") if role == "operator" else ()
        node.start().swarmctl("user", "create", "ci", "--role", role, *stacks, "--output", credential)

        def swarmctl(*arguments: str, cwd: Path = tmp_path) -> str:
            argv = *hosts.wrapper(0), str(Path(sys.executable).parent / "swarmctl"), "-s", credential, *arguments
            done = subprocess.run(argv, cwd=cwd, env=clean_environment(), capture_output=True, text=True, check=False)
            assert done.returncode == 0, done.stderr
            return done.stdout.strip()

        def read_version(process: str) -> str:
            return swarmctl("exec", f"live_{process}.1", "sh", "-c", 'echo "$(cat version) $MODE"')

        added = 'clock: sleep 1000\nrelease: echo "migrated $(cat version) $MODE"\n'
        for name, version, lines in ("live", "one", ""), ("staging", "two", added):
            (source / "Procfile").write_text(f"worker: sleep 1000\n{lines}")
            (source / "version").write_text(version)
            swarmctl("env", "set", name, f"MODE={name}")
            swarmctl("deploy", "--name", name, "--stable=0s", cwd=source)
        swarmctl("app", "promote", "staging", "--to", "live", "--stable=0s")
        assert read_version("clock") == "two live"
        assert "/staging:" not in swarmctl("service", "inspect", "live_worker")
        swarmctl("app", "restart", "live", "--stable=0s")
        swarmctl("app", "scale", "-a", "live", "clock=0")
        swarmctl("env", "set", "live", "MODE=bad", "--stable=0s")
        for _ in range(2):
            swarmctl("stack", "rollback", "live", "--stable=0s")
        assert read_version("clock") == "two live"
        assert swarmctl("logs", "live_release").count("migrated two live") == 1
        swarmctl("stack", "rollback", "live", "--stable=0s")
        assert read_version("worker") == "one live"
        if role == "admin":
            for name in "staging", "live":
                swarmctl("app", "share", name, "--stable=0s")
            swarmctl("app", "promote", "staging", "live", "--stable=0s")
            assert read_version("clock") == "two live"
            swarmctl("stack", "rollback", "live", "--stable=0s")
            assert read_version("worker") == "one live"
            assert "confined" in swarmctl("service", "inspect", "live_worker")
        assert "promotion of release 1 of staging" in swarmctl("stack", "history", "live")
