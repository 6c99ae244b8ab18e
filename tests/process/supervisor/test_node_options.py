"""Starts real nodes with relative paths, without their options, and with options that keep them from serving."""

from __future__ import annotations

import json
import signal
import subprocess
from pathlib import Path

import pytest

from tests.support.hosts.ports import free_remote_api
from tests.support.nodes.swarm import SUPERVISOR, Swarm, clean_environment, run_supervisor, run_swarmctl
from tests.support.waiting import scaled, wait_until

pytestmark = pytest.mark.ci


def test_node_remembers_options_with_relative_paths_and_stops_on_interrupt(tmp_path: Path) -> None:
    state, address, log = tmp_path / "swarmkitstate", free_remote_api(), tmp_path / "output"
    first = ("-d", "./swarmkitstate", "--listen-control-api", "./swarmkitstate/swarmd.sock")
    first += ("--hostname", "shop", "--listen-remote-api", address)
    environment = {**clean_environment(), "SWARMBUS_CLAIM_WELL_KNOWN_SOCKET": "false"}
    for directory, options in ((tmp_path, first), (Path("/"), ("-d", str(state)))):
        with log.open("w") as output:
            node = subprocess.Popen((*SUPERVISOR, "up", *options), cwd=directory, env=environment, stderr=output)
        try:
            wait_until(lambda it=node: "node is ready" in log.read_text() or it.poll() is not None, log.read_text, 60)
            assert node.poll() is None, log.read_text()
            assert json.loads(run_supervisor("status", "--json", "-d", str(state)).stdout)["remote_addr"] == address
            assert "shop" in run_swarmctl("-s", str(state / "swarmd.sock"), "node", "ls").stdout
        finally:
            node.send_signal(signal.SIGINT)
            node.wait(scaled(60))
            run_supervisor("down", "--tasks", "-d", str(state))
        assert (node.returncode, "Traceback" in log.read_text()) == (0, False)


def test_swarmctl_reports_failed_process_and_locked_manager(tmp_path: Path) -> None:
    with Swarm(tmp_path) as swarm:
        node = swarm.node("n1").start("--autolock", "--listen-http", f"unix://{tmp_path}/missing/too/{'x' * 120}")

        def explain() -> str:
            return run_swarmctl("-s", node.control_socket, "why").stdout

        wait_until(lambda: "node n1: its web process has failed" in explain(), explain)
        node.stop()
        node.start(wait=False).wait_log("node is locked")
        hint = run_swarmctl("-s", node.control_socket, "node", "ls").stderr
        assert f"the manager is locked: run `supervisor unlock --state-dir {node.state_dir}`" in hint
