"""Upgrades a cluster from the previous version while clients use a website and a PostgreSQL server that it deployed."""

from __future__ import annotations

import os
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

from swarmbus import BlockingClient
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.operations.upgrade.remote_upgrade import compute_package_digest
from tests.support.clients.http_load import HttpLoad
from tests.support.clients.row_load import RowLoad
from tests.support.hosts.ports import free_port
from tests.support.nodes.installed_nodes import InstalledSwarm
from tests.support.nodes.recovery_guide import POSTGRES_BIN
from tests.support.paths import ROOT
from tests.support.waiting import wait_until

CLOCK = SystemClock()
CAN_RUN = os.geteuid() == 0 and POSTGRES_BIN is not None
REQUIREMENTS = "needs root and PostgreSQL"
WEB_TASK = ROOT / "tests/support/programs/web_task.py"
START_POSTGRES = f"""
[ -e /data/main ] || {POSTGRES_BIN}/initdb --pgdata=/data/main --auth=trust --no-sync --no-locale --wal-segsize=1
exec {POSTGRES_BIN}/postgres -D /data/main -p "$0" -k "" -c listen_addresses=localhost,"$1" -c shared_buffers=8MB
"""


class UpgradeResult(NamedTuple):
    """The clients' observations during an upgrade."""

    duration_s: float
    requests: HttpLoad
    rows: RowLoad
    lost_rows: set[int]
    task_count: int
    replaced_tasks: set[str]


def upgrade_under_load(previous: Path, *, managers: int, workers: int, pause_s: float) -> UpgradeResult:
    """Start nodes with the version in ``previous``, and upgrade them. ``pause_s`` separates a client's requests."""
    directory = Path(tempfile.mkdtemp(prefix="sb-"))
    with InstalledSwarm(directory, managers=managers, workers=workers, previous=previous, shared=False) as swarm:
        web_port, database_port = _deploy(swarm, previous)
        current = compute_package_digest(ROOT / "swarmbus")
        assert current not in set(map(swarm.read_running_digest, swarm.names)), "the upgrade would change nothing"
        with (
            HttpLoad(swarm.addresses, web_port, pause_s=pause_s) as requests,
            RowLoad(swarm.addresses, database_port, pause_s=max(pause_s, 0.05)) as rows,  # Each connection forks.
        ):
            rows.wait_for_writers()
            before, started_at = _list_tasks(swarm), CLOCK.monotonic()
            swarm.swarmctl("node", "upgrade")
            duration_s = CLOCK.monotonic() - started_at
            wait_until(lambda: swarm.swarmctl("node", "ls").count(" Ready ") == len(swarm.names), "all nodes are ready")
            rows.wait_for_writers()
        assert set(map(swarm.read_running_digest, swarm.names)) == {current}
        after = _list_tasks(swarm)
        replaced = {task for task, pid in before.items() if after.get(task) != pid or not Path(f"/proc/{pid}").exists()}
        return UpgradeResult(duration_s, requests, rows, rows.find_lost_rows(), len(before), replaced)


def _deploy(swarm: InstalledSwarm, previous: Path) -> tuple[int, int]:
    """Create both services with the previous swarmctl, and return their published ports."""
    web_port, database_port = free_port(), free_port()
    create = ("service", "create", "--driver", "process")
    swarm.swarmctl(
        *create, "--name", "web", "--replicas", str(2 * len(swarm.names)), "--publish", f"{web_port}:80",
        "--", sys.executable, str(WEB_TASK), "{{.Task.Port}}", "v1",
        source=previous,
    )  # fmt: skip  # related arguments share a line
    swarm.swarmctl(
        *create, "--name", "db", "--user", "postgres", "--stop-signal", "SIGINT",
        "--constraint", f"node.hostname=={swarm.names[-1]}", "--mount", "type=volume,source=data,target=/data",
        "--publish", f"{database_port}:5432",
        "--", "sh", "-ec", START_POSTGRES, "{{.Task.Port}}", swarm.addresses[-1],
        source=previous,
    )  # fmt: skip  # related arguments share a line
    swarm.swarmctl("volume", "pin", "--force", "data", swarm.names[-1], source=previous)
    return web_port, database_port


def _list_tasks(swarm: InstalledSwarm) -> dict[str, int]:
    """Return the process IDs of the running tasks by task ID."""
    with BlockingClient(swarm.control_socket("n1")) as client:
        tasks = [*client.services.tasks("web"), *client.services.tasks("db")]
    return {task.id: task.status.pid for task in tasks if task.status.state is TaskState.RUNNING}
