"""`swarmctl node upgrade` upgrades installed nodes under load, and rolls back a node that can't run the new release."""

from __future__ import annotations

import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from swarmbus.kit.errors import FailedPrecondition
from swarmbus.operations.upgrade.hosts import create_upgrade_host
from swarmbus.operations.upgrade.plan import RunningNode
from tests.support.clients.http_load import HttpLoad
from tests.support.hosts.ports import free_port
from tests.support.nodes.installed_nodes import OLDER, InstalledSwarm, broken_release
from tests.support.paths import ROOT

pytestmark = pytest.mark.timeout(1800)

TASK = ROOT / "tests/support/programs/web_task.py"


@pytest.fixture
def swarm() -> Iterator[InstalledSwarm]:
    with InstalledSwarm(Path(tempfile.mkdtemp(prefix="sb-")), managers=1, workers=1) as swarm:
        yield swarm


def tasks(swarm: InstalledSwarm) -> list[str]:
    return sorted(swarm.swarmctl("service", "ps", "-q", "web").split())


@pytest.mark.crashes("this release is broken")
def test_node_upgrade_succeeds_under_load_and_rolls_back_when_release_is_broken(swarm: InstalledSwarm) -> None:
    port = free_port()
    arguments = (
        "--driver",
        "process",
        "--publish",
        f"{port}:80",
        "--",
        sys.executable,
        str(TASK),
        "{{.Task.Port}}",
        "v1",
    )
    swarm.swarmctl("service", "create", "--name", "web", "--replicas", "4", *arguments)
    before = tasks(swarm)
    local_host = create_upgrade_host("")
    worker_id = swarm.swarmctl("node", "ls", "-q", "--filter", "name=n2").strip()
    worker = local_host.run_step("find", dict[str, RunningNode], nodes=[worker_id])[worker_id]
    with HttpLoad(swarm.addresses, port) as load:
        node = {name: getattr(worker, name) for name in worker.__struct_fields__}
        with pytest.raises(FailedPrecondition, match="rolled back to its previous version"):
            local_host.run_step(
                "upgrade", dict[str, str], broken_release(), node=node, brings=True, release="", unlock_key=""
            )
        assert "install the version in" in swarm.swarmctl("node", "upgrade", "--dry-run", "n2")
        (package,) = swarm.install_dir.glob("lib/python3*/site-packages/swarmbus")
        assert OLDER in (package / "public.py").read_text(), "the running release must not change until the next start"

        (cache_dir,) = swarm.install_dir.glob("lib/python3*/site-packages/msgspec/__pycache__")
        (cache_dir / "of-this-machine").touch()
        damaged = cache_dir.parents[1] / "yaml" / "loader.py"
        damaged.write_text("")
        swarm.swarmctl("node", "upgrade")
    assert (cache_dir / "of-this-machine").exists(), "files that the host already has must not be uploaded again"
    assert damaged.read_text()
    assert OLDER not in (package / "public.py").read_text()
    assert swarm.swarmctl("node", "upgrade", "--dry-run").count("runs this version") == 2
    assert {path.name for path in swarm.install_dir.parent.glob("swarmbus*")} - {"swarmbus.in-use"} == {"swarmbus"}
    assert load.failures == []
    assert tasks(swarm) == before
