"""Tests the guestbook example: it is deployed from its directory, signed, updated, broken, and rolled back without
losing entries.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.hosts.netns import BridgedHosts, unavailable_reason
from tests.support.nodes.swarm import Swarm, SwarmNode, clean_environment
from tests.support.paths import ROOT
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.timeout(300),
    pytest.mark.skipif(shutil.which("bwrap") is None, reason="bubblewrap is not installed"),
    pytest.mark.skipif(bool(unavailable_reason()), reason=unavailable_reason() or "network namespaces can be made"),
]
EXAMPLE = ROOT / "examples" / "guestbook"


def deploy(node: SwarmNode, directory: Path, *args: str) -> subprocess.CompletedProcess[str]:
    command = (str(Path(sys.executable).parent / "swarmctl"), "deploy", "--stable=0s", "-s", node.control_socket, *args)
    return subprocess.run(command, cwd=directory, env=clean_environment(), capture_output=True, text=True, check=False)


def fetch(node: SwarmNode, *args: str) -> str:
    command = (*node.wrapper, "curl", "-s", "http://10.77.0.1:8080", *args)
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout


def test_guestbook_keeps_entries_across_updates_and_rollback(tmp_path: Path) -> None:
    with BridgedHosts(1) as cables, Swarm(tmp_path) as swarm:
        node = swarm.node("n1")
        node.remote_api, node.wrapper = f"{cables.address(0)}:4242", cables.wrapper(0)
        node.start()
        directory = tmp_path / "guestbook"
        shutil.copytree(EXAMPLE, directory)
        (tmp_path / "key").write_text("sesame")
        node.swarmctl("secret", "create", "guestbook-key", str(tmp_path / "key"))
        done = deploy(node, directory)
        assert done.returncode == 0, done.stderr
        assert "is available at http://10.77.0.1:8080" in done.stdout
        assert fetch(node, "-d", "ana") == "wrong key"
        assert fetch(node, "-H", "X-Key: sesame", "-d", "ana") == "welcome, ana"
        wait_until(lambda: fetch(node) == "Guests\nana (greeted)", "the worker has processed the greeting")

        page = directory / "web.py"
        page.write_text(page.read_text().replace('"Guests"', '"Friends"'))
        assert deploy(node, directory).returncode == 0
        assert fetch(node) == "Friends\nana (greeted)"
        page.write_text("raise SystemExit('broken')")
        broken = deploy(node, directory)
        assert broken.returncode == 1
        assert "rolled back: task guestbook_web.1 on n1 exited with code 1\n    broken\n" in broken.stderr
        assert "rolling back guestbook_worker" in broken.stderr
        wait_until(lambda: fetch(node) == "Friends\nana (greeted)", "the previous version runs again")
        for title in "Friends", "Guests":  # The first rollback finds the last version that worked still running.
            assert deploy(node, directory, "--rollback").returncode == 0
            assert fetch(node) == f"{title}\nana (greeted)"
