"""Tests real gateways with subsets of backends and paced route updates, in a build that treats any cluster as large."""

from __future__ import annotations

import shutil
import sys
from contextlib import ExitStack
from pathlib import Path

from tests.support.clients.http_load import HttpLoad
from tests.support.hosts.ports import free_port, free_remote_api
from tests.support.nodes.modified_builds import PACKAGE
from tests.support.nodes.swarm import Swarm
from tests.support.paths import ROOT
from tests.support.waiting import wait_until

OVERRIDES = {
    "base/pacing.py": "LARGE_CLUSTER_NODES, TABLE_UPDATES_PER_S, ACKS_PER_S = 1, 4, 0.2",
    "routing/backend_subsets.py": "BACKENDS_PER_ROUTE, BusyGateways.record_load = 0, lambda *_: None",
}


def test_scaling_and_updating_lose_no_request_on_gateway_with_subsets(tmp_path: Path) -> None:
    shutil.copytree(ROOT / PACKAGE, tmp_path / PACKAGE)
    for name, line in OVERRIDES.items():
        module = tmp_path / PACKAGE / "dispatcher/core" / name
        module.write_text(f"{module.read_text()}{line}\n")
    with Swarm(tmp_path) as swarm:
        manager = swarm.node("n1", "--availability", "drain")
        manager.source = tmp_path
        manager.start()
        worker = swarm.joining("n2")
        worker.remote_api = free_remote_api("127.0.0.2")
        worker.start()
        # Each port has its own subset, so it is unlikely that all of them contain the old task.
        ports, stall = [free_port() for _ in range(4)], tmp_path / "stall"
        server = (sys.executable, str(ROOT / "tests/support/programs/web_task.py"), "{{.Task.Port}}")
        command = ("--", "sh", "-c", f'test -e {stall} && exec sleep 600; exec "$@"', "sh", *server)
        options = ("--name", "web", "--driver", "process", "--update-monitor", "100ms")
        published = [f"--publish=published={port},target=80,http" for port in ports]
        manager.swarmctl("service", "create", *options, *published, *command, "v1")
        with ExitStack() as stack:
            loads = [stack.enter_context(HttpLoad(("127.0.0.1",), port, pause_s=0.05)) for port in ports]
            manager.swarmctl("service", "update", "web", *command, "v2")
            wait_until(lambda: loads[0].responses["v2"] > 20, "the new task serves requests")
            stall.touch()  # Further tasks run, but never listen.
            manager.swarmctl("service", "scale", "web=20")
            goal = loads[0].response_count + 100
            wait_until(lambda: loads[0].response_count > goal, "the old task keeps serving requests")
        for load in loads:
            assert (load.failures, set(load.responses) - {"v1"}) == ([], {"v2"})
