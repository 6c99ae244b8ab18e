"""Runs the commands of the tutorial and the guides on real nodes, and checks their documented output."""

from __future__ import annotations

import os
import re
import shutil
import signal
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.support.hosts.ports import free_remote_api
from tests.support.manual import Shell, run_page
from tests.support.nodes.swarm import Swarm, command_of, processes_of, send
from tests.support.nodes.timers import SHORT_CRASH_WATCH
from tests.support.paths import ROOT
from tests.support.waiting import wait_until

pytestmark = pytest.mark.timeout(300)
TUTORIAL = ROOT / "docs" / "get-started" / "quickstart.md"
GUIDES = ROOT / "docs" / "guides"
FROM_CI = GUIDES / "ci-cd.md"
HOW_TO_PAGES = ("deployments.md", "secrets.md", "volumes.md", "jobs.md", "placement.md")
SCRIPTS_HEADING, CLEANUP_HEADING = "## Use swarmctl in scripts\n", "## Clean up\n"
TASKS = ROOT / "docs" / "reference" / "task-environment.md"
_SPAWN = "import os, pty, sys; sys.exit(os.waitstatus_to_exitcode(pty.spawn(sys.argv[1:])))"
ON_TERMINAL = f"COLUMNS=120 NO_COLOR=1 {sys.executable} -c '{_SPAWN}' </dev/null"
CHANGES_CLUSTER = re.compile(r" (create|update|scale|deploy|rm|up|rollback|restore)( |$)")


@pytest.fixture
def directory() -> Iterator[Path]:
    """A directory with a short path for nodes. Their processes and files are removed afterward."""
    path = Path(tempfile.gettempdir()) / f"tut-{os.getpid()}"
    path.mkdir(mode=0o700)
    yield path
    for pid in processes_of(path):
        send(pid, signal.SIGKILL)
    shutil.rmtree(path, ignore_errors=True)


needs_curl = pytest.mark.skipif(shutil.which("curl") is None, reason="curl is not installed")


@needs_curl
def test_tutorial_commands_work(directory: Path) -> None:
    def adapt_page(page: str) -> str:
        # On a busy host, a new manager can win an election.
        return re.sub(r"node ls(?=\n```\n<!--.*Reachable)", "node ls | sed s/Leader/Reachable/", page)

    assert _run_page(TUTORIAL.read_text(), directory, adapt_page) > 25, "the document has too few commands"
    wait_until(lambda: not _remaining_processes(directory), "every node is gone", 20.0)


@needs_curl
def test_commands_in_how_to_guides_work(directory: Path) -> None:
    def adapt_page(page: str) -> str:
        # The history has the column CHANGES only on a terminal.
        on_terminal = page.replace("$ swarmctl stack history", f"$ {ON_TERMINAL} swarmctl stack history")
        return f"```sh\ncd {directory}\n```\n{on_terminal}"

    with Swarm(directory, timers=SHORT_CRASH_WATCH) as swarm:
        node = swarm.start("n1")
        done = _run_page(_how_to_text(), directory, adapt_page, SWARM_SOCKET=node.control_socket)
        assert done > 40, "the document has too few commands"
        assert _run_page(TASKS.read_text(), directory, SWARM_SOCKET=node.control_socket) > 2, (
            "the document has too few commands"
        )


def test_ci_guide_commands_work(directory: Path) -> None:
    """Needs no container engine, because no command checks the image's responses."""

    def adapt_page(page: str) -> str:
        with_fake = page.replace("image: nginx", "x-driver: fake\n    image: nginx")
        with_fake = with_fake.replace("is available at", "is published at")  # A fake task doesn't respond.
        return f"```sh\ncd {directory}\n```\n{with_fake}"

    with Swarm(directory, timers=SHORT_CRASH_WATCH) as swarm:
        node = swarm.start("n1")
        done = _run_page(
            FROM_CI.read_text().partition(SCRIPTS_HEADING)[0], directory, adapt_page, SWARM_SOCKET=node.control_socket
        )
        assert done > 7, "the document has too few commands"


def _how_to_text() -> str:
    """Join the short guides, the scripting examples that use their services, and then their cleanup sections."""
    pages = [(GUIDES / name).read_text().split(CLEANUP_HEADING) for name in HOW_TO_PAGES]
    _, scripts = FROM_CI.read_text().split(SCRIPTS_HEADING)
    return "".join([*(body for body, _ in pages), scripts, *(cleanup for _, cleanup in pages)])


def _run_page(text: str, directory: Path, change: Callable[[str], str] = str, **environment: str) -> int:
    """Run a page's commands, with its ports replaced by free ones, and return the number of commands."""
    documented = ("4242", "4343", "4444", "4545", "8080", "8081", "8090", "8091")
    ports = {port: free_remote_api().rpartition(":")[2] for port in documented}
    # Replace the ports first and in one pass, because a new port or the directory can contain a documented port.
    page = re.sub("|".join(ports), lambda port: ports[port[0]], text)
    page = re.sub(r"(~|\$HOME)/(swarm|tutorial)\b", str(directory), change(page))
    shell = Shell(directory, environment)
    try:
        return len(run_page(shell, page, is_polled=lambda command: not CHANGES_CLUSTER.search(command)))
    finally:
        shell.close()


def _remaining_processes(directory: Path) -> list[str]:
    return [command_of(pid) for pid in processes_of(directory)]
