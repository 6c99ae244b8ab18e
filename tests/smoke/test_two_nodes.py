"""A manager and a worker serve requests, and `supervisor down` reports and stops what outlives them."""

from __future__ import annotations

import re
import socket
import sys
import urllib.request
from pathlib import Path

import pytest

from swarmbus.kit.lifecycle.exit_codes import ExitCode
from tests.support.hosts.ports import free_port
from tests.support.nodes.swarm import Swarm, command_of, processes_of, run_supervisor
from tests.support.waiting import wait_until


def test_two_nodes_serve_requests_and_stop_completely(tmp_path: Path) -> None:
    with Swarm(tmp_path) as swarm:
        manager, port = swarm.start("n1"), free_port()
        worker = swarm.join("n2")
        manager.swarmctl(
            "service", "create", "--name", "web", "--mode", "global", "--publish", f"{port}:80",
            "--driver", "process", "--", sys.executable, "-m", "http.server", "{{.Task.Port}}",
        )  # fmt: skip  # related arguments share a line
        wait_until(
            lambda: all(
                any("gateway.plane" in command_of(pid) for pid in processes_of(node.state_dir))
                for node in (manager, worker)
            ),
            "both gateways have received the route",
        )
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with direct.open(f"http://127.0.0.1:{port}") as response:
            assert b"Directory listing" in response.read()

        state = ("--state-dir", str(worker.state_dir))
        stopped = run_supervisor("down", *state)
        assert (stopped.returncode, worker.wait_exit()) == (0, 0)
        assert "  1 task: web." in stopped.stdout
        assert f"to stop everything, run `supervisor down --tasks --state-dir {worker.state_dir}`" in stopped.stdout
        status = run_supervisor("status", *state)
        assert status.returncode == ExitCode.UNREACHABLE
        for report in (stopped.stdout, status.stderr):
            helpers = {name: int(pid) for pid, name in re.findall(r"process (\d+), ([a-z ]+):", report)}
            assert set(helpers) == {"data plane", "taskd"}
            assert set(helpers.values()) <= set(processes_of(worker.state_dir))

        for node in (worker, manager):
            done = run_supervisor("down", "--tasks", "--state-dir", str(node.state_dir))
            assert (done.returncode, done.stdout.partition(":")[0]) == (0, "stopped 1 task")
        assert manager.wait_exit() == 0
        assert processes_of(worker.state_dir) == processes_of(manager.state_dir) == []
        assert "still running" not in run_supervisor("status", *state).stderr
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(("127.0.0.1", port))
