"""A failed backup shows its cause after the first attempt, and an unreachable destination stops no service."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from swarmbus.addons.loopback_server import USER
from tests.support.nodes.swarm import Swarm, SwarmNode, run_swarmctl
from tests.support.third_party.restic_repository import create_repository
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.ci,
    pytest.mark.system,
    pytest.mark.skipif(shutil.which("restic") is None, reason="restic is not installed"),
]


@pytest.fixture
def node(tmp_path: Path) -> Iterator[SwarmNode]:
    """A node with a service that logs each start in its volume, and an empty repository in ``backups``."""
    create_repository(tmp_path / "backups" / "data", "key")
    if os.geteuid() == 0:
        subprocess.run(["chown", "-R", f"{USER}:{USER}", tmp_path / "backups"], check=True)
    with Swarm(tmp_path / "swarm") as swarm:
        node = swarm.start("n1")
        mount = ("--mount", "type=volume,source=data,target=/data", "--driver", "process", "--isolation", "none")
        script = 'echo start >> "$SWARMBUS_VOLUME_DATA/starts"; exec sleep 100000'
        node.swarmctl("service", "create", "--name", "db", *mount, "--", "sh", "-c", script)
        wait_until(lambda: "yes" in node.swarmctl("volume", "ls"), "the volume is pinned")
        (tmp_path / "key").write_text("key")
        node.swarmctl("secret", "create", "backup-key", str(tmp_path / "key"))
        yield node


def test_backup_failures_show_their_cause(node: SwarmNode, tmp_path: Path) -> None:
    backup = ("volume", "backup", "data", "--to", f"n1:{tmp_path}/backups")
    node.swarmctl(*backup, "--before", "echo dumped 3 tables | cat")
    assert "before: dumped 3 tables" in node.swarmctl("logs", "backup-data")
    listing = (
        "restic",
        "--no-cache",
        "--no-lock",
        "-r",
        tmp_path / "backups/data",
        "-p",
        tmp_path / "key",
        "snapshots",
    )
    job_id = node.swarmctl("service", "ls", "-q", "--filter", "name=backup-data").strip()
    assert f"swarmbus-job-{job_id}" in subprocess.run(listing, capture_output=True, text=True, check=True).stdout

    failing = (*backup, "--before", "(seq 9999; echo no such $0 table >&2; exit 7) | cat")
    command = (Path(sys.executable).with_name("swarmctl"), "-s", node.control_socket, *failing)
    with (tmp_path / "stderr").open("w") as stderr, subprocess.Popen(command, stderr=stderr) as client:
        try:
            wait_until(lambda: "no such sh table" in (tmp_path / "stderr").read_text(), "the client prints the cause")
            assert client.poll() is None, "the client must print the cause before the retries finish"
        finally:
            client.kill()
    assert "no such sh table" in node.swarmctl("why")
    assert "(failed)" in node.swarmctl("volume", "ls")

    (tmp_path / "backups" / "data").rename(tmp_path / "unmounted")
    tasks = node.swarmctl("service", "ps", "-q", "db")
    node.swarmctl(*backup, "-d", "--before", "", "--stop")
    wait_until(lambda: "is missing from" in node.swarmctl("why"), "the missing repository is reported")
    assert node.swarmctl("service", "ps", "-q", "db") == tasks, "the service must not be stopped"
    assert "unreachable" in node.swarmctl("volume", "ls")
    assert not node.swarmctl("volume", "backups", "-q", "data")
    wait_until(lambda: "Accepted" in node.swarmctl("service", "ps", "backup-data"), "the retry defers its check")

    (tmp_path / "unmounted").rename(tmp_path / "backups" / "data")
    node.swarmctl("volume", "backup", "data")
    starts = node.state_dir / "worker/volumes/data/starts"
    wait_until(lambda: starts.read_text().split() == ["start", "start"], "the service starts again")
    assert "backup" not in node.swarmctl("why")

    drained = run_swarmctl("-s", node.control_socket, "node", "drain", "-d", "n1")
    assert "warning: n1 stores the backups of data" in drained.stderr
