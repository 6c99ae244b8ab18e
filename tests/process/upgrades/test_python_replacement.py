"""An upgrade that moves an installation to another Python keeps the user's packages, and can be rolled back."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.ids import NodeId
from swarmbus.operations.provision.remote_python import find_site_packages
from swarmbus.operations.upgrade.hosts import create_upgrade_host
from swarmbus.operations.upgrade.plan import RunningNode
from tests.support.nodes.installed_nodes import (
    PREVIOUS_PYTHON,
    InstalledSwarm,
    broken_release,
    mark_as_older,
    prepare_previous_release,
)

pytestmark = [pytest.mark.timeout(900), pytest.mark.skipif(os.geteuid() != 0, reason="needs root")]
OLD, NEW = PREVIOUS_PYTHON.resolve().name, "python{}.{}".format(*sys.version_info)
IMPORT_LATER = "print(flush=True); input(); import ssl, msgspec, swarmbus.addons.images.server; print('imported')"
DRIVER = "import sys\nassert sys.version_info < (3, 15)\nfrom swarmbus.agent.drivers.api import Driver\n"


@pytest.fixture
def swarm(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Iterator[InstalledSwarm]:
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    previous = prepare_previous_release(tmp_path_factory.mktemp("previous"))
    with InstalledSwarm(Path(tempfile.mkdtemp(prefix="sb-")), managers=1, workers=0, previous=previous) as swarm:
        yield swarm


def run_python(swarm: InstalledSwarm, *arguments: str, **variables: str) -> str:
    return subprocess.check_output((swarm.install_dir / "bin" / OLD, "-P", *arguments), env=variables, text=True)


@pytest.mark.crashes("this release is broken")
def test_node_that_fails_on_new_python_returns_to_old_one(swarm: InstalledSwarm) -> None:
    host, node_id = create_upgrade_host(""), NodeId(swarm.swarmctl("node", "ls", "-q").strip())
    node = host.run_step("find", dict[str, RunningNode], nodes=[node_id])[node_id]
    request = {"brings": True, "release": "", "unlock_key": "", "replaces_python": True, "python_bytes": 0}
    with pytest.raises(FailedPrecondition, match="rolled back to its previous version"):
        host.run_step("upgrade", dict[str, str], broken_release(), node=node, **request)
    assert (swarm.read_running_python("n1"), swarm.read_running_digest("n1")) == (OLD, node.runs)
    assert not (swarm.install_dir / "lib" / NEW).exists()


def test_upgrade_keeps_packages_or_rejects_and_removes_old_python_once_unused(swarm: InstalledSwarm) -> None:
    home, packages = swarm.install_dir, find_site_packages(swarm.install_dir)
    (compiled := packages / "fast.cpython-311-x86_64-linux-gnu.so").touch()
    assert f"compiled for the old one: {compiled.name}" in swarm.swarmctl("node", "upgrade", code=1)
    compiled.unlink()

    (packages / "mine.py").write_text(DRIVER)
    (about := packages / "mine-1.dist-info").mkdir()
    (about / "METADATA").write_text("Name: mine\nVersion: 1\n")
    (about / "entry_points.txt").write_text("[swarmbus.drivers]\nmine = mine:Driver\n")
    assert "the driver mine does not load" in swarm.swarmctl("node", "upgrade", code=1)
    assert not (home / "lib" / NEW).exists()
    (about / "entry_points.txt").unlink()
    (packages / "mine.py").write_text("print('kept')")

    command = (home / "bin/python3", "-Ic", IMPORT_LATER)
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as task:
        task.stdout.readline()
        swarm.swarmctl("node", "upgrade")
        assert task.communicate("\n")[0] == "imported\n"
    assert swarm.read_running_python("n1") == NEW
    assert run_python(swarm, "-c", "import mine") == "kept\n"
    # This is how another node of the installation starts a process until it restarts.
    assert NEW in run_python(swarm, "-c", "import msgspec; print(msgspec.__file__)", PYTHONPATH=str(packages))

    mark_as_older(find_site_packages(home) / "swarmbus")
    swarm.swarmctl("node", "upgrade")
    assert not packages.exists()
    assert not (home / "python").exists()
