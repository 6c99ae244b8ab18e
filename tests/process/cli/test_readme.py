"""Follows the README, and then the guide that restores a deleted row. The packages come from ``make test-deps``."""

from __future__ import annotations

import re
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from swarmbus.features.databases.records import Engine
from tests.support.hosts.ports import free_remote_api
from tests.support.manual import Shell, run_page, steps
from tests.support.nodes.swarm import command_of, processes_of
from tests.support.paths import ROOT
from tests.support.third_party.database_runtimes import download_runtime
from tests.support.third_party.language_runtimes import MISSING, build_offline_environment
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.process, pytest.mark.system, pytest.mark.timeout(400)]
IS_POLLED = re.compile("swarmctl (why|db ls)").match
# These commands prompt in a terminal.
WITHOUT_TERMINAL = {
    r"(\$ swarmctl db promote .*)": r"\1 --force",
    r"(?m)^(swarmctl db rm (\S+))": r"\1 --confirm \2",
}


@pytest.fixture
def shell() -> Iterator[Shell]:
    """A shell in a copy of the examples. Its HOME has a short path, for the node's sockets."""
    if MISSING or shutil.which("curl") is None:
        pytest.skip("run `make test-deps` for curl, Python, and the example's wheels")
    download_runtime(Engine.POSTGRES, 18)
    with tempfile.TemporaryDirectory(prefix="readme-") as name:
        home = Path(name)
        home.chmod(0o755)  # The database runs as another user.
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


def _read_section(page: str, start: str, end: str) -> str:
    """Return a part of a page, for a node on loopback and a shell without a terminal."""
    text = (ROOT / page).read_text().replace("10.0.0.5", "127.0.0.1")
    text = text.replace("127.0.0.1:4242", free_remote_api())
    for pattern, replacement in WITHOUT_TERMINAL.items():
        text = re.sub(pattern, replacement, text)
    return text[text.index(start) : text.index(end)]


def test_readme_and_database_guide_deploy_roll_back_and_restore_row(shell: Shell) -> None:
    def follow(text: str) -> int:
        return len(run_page(shell, text, is_polled=IS_POLLED))

    start, stop = _read_section("README.md", "## Try it", "## Limits").split("After the commands at the top")
    transcript = _read_section("README.md", "# swarmbus", "## Run the demo")
    guide = _read_section("docs/guides/databases.md", "## Deploy an application", "## Keep backups")
    deployment, restore = guide.split("## Restore a deleted row")
    assert [step.command for step in steps(deployment)] == [step.command for step in steps(transcript)][:3]
    # The reader passes the time that `date` has printed.
    restore = re.sub(r"\$ (date .*)", r"$ BEFORE=$(\1); sleep 1", restore)
    restore = re.sub(r"--at '[\d :-]+'", '--at "$BEFORE"', restore)

    assert follow(start) == 2
    assert follow(transcript) > 5
    assert follow(restore) > 9
    assert follow(stop) == 1
