"""Follows the README, and then the guide that restores a deleted row. The packages come from ``make test-deps``."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from swarmbus.features.databases.records import Engine
from tests.support.manual import Shell
from tests.support.nodes.swarm import command_of, processes_of
from tests.support.paths import ROOT
from tests.support.readme import follow, read_first_run
from tests.support.third_party.database_runtimes import download_runtime
from tests.support.third_party.language_runtimes import MISSING, build_offline_environment
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.system, pytest.mark.timeout(400)]


@pytest.fixture
def shell() -> Iterator[Shell]:
    """A shell in a copy of the examples. Its HOME has a short path, for the node's sockets."""
    if MISSING or shutil.which("curl") is None:
        pytest.skip("run `make test-deps` for curl, Python, and the example's wheels")
    download_runtime(Engine.POSTGRES, 18)
    with tempfile.TemporaryDirectory(prefix="readme-") as name:
        home = Path(name)
        shutil.copytree(ROOT / "examples/todo", home / "examples/todo")
        environment = {"HOME": name, "SWARM_SOCKET": str(home / "swarm/n1/control.sock")}
        shell = Shell(home, environment | build_offline_environment(home))
        try:
            shell.run("cd")
            yield shell
        finally:
            shell.run("supervisor down --tasks --state-dir ~/swarm/n1")
            shell.close()
        wait_until(lambda: not processes_of(home), lambda: str([*map(command_of, processes_of(home))]), 20.0)


def test_readme_and_database_guide_deploy_roll_back_and_restore_row(shell: Shell) -> None:
    start, transcript, restore, stop = read_first_run()
    assert follow(shell, start) == 2
    assert follow(shell, transcript) > 5
    assert follow(shell, restore) > 9
    assert follow(shell, stop) == 2
