"""Follows the README and restores a row on a minimal Debian, with swarmbus installed as different users install it."""

from __future__ import annotations

import os
import shlex
import shutil
import sys
import sysconfig
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from tests.support.hosts import minimal_root
from tests.support.hosts.minimal_root import USER, USER_ID, MinimalRoot
from tests.support.manual import Shell
from tests.support.oracles.file_access import list_accessible_paths
from tests.support.paths import ROOT
from tests.support.readme import follow, read_first_run
from tests.support.third_party import language_runtimes
from tests.support.waiting import wait_until

ROOT_HOME, USER_HOME = Path("/root"), Path("/home", USER)
MISSING = minimal_root.MISSING or language_runtimes.MISSING
pytestmark = [pytest.mark.ci, pytest.mark.skipif(bool(MISSING), reason=MISSING), pytest.mark.timeout(400)]


@pytest.fixture
def directory() -> Iterator[Path]:
    """A directory that both root file systems have. Its path is short, for the node's sockets."""
    with tempfile.TemporaryDirectory(prefix="first-") as name:
        os.chmod(name, 0o755)
        yield Path(name)


@pytest.fixture
def host(directory: Path) -> Iterator[MinimalRoot]:
    with MinimalRoot(directory / "root") as root:
        yield root


def install_in_home_of_root(host: MinimalRoot) -> Path:
    """Install Python as uv does, behind a link for its minor version."""
    python = Path(sys.executable).resolve()
    script = 'mkdir -p 3.x.y/bin 3.x.y/lib; cp "$0" 3.x.y/bin; mount --bind "$1" 3.x.y/lib; ln -s 3.x.y 3.x'
    host.run("sh", "-ec", script, python, Path(sysconfig.get_path("stdlib")).parent, cwd="/root")
    return host.install(ROOT_HOME / ".venvs/swarmbus", python=ROOT_HOME / "3.x/bin" / python.name)


@contextmanager
def first_run(
    host: MinimalRoot,
    directory: Path,
    programs: Path,
    home: str,
    user: str = "root",
    *,
    allow_unsandboxed: bool = False,
) -> Iterator[Shell]:
    """Deploy the example and restore a row. Only swarmbus's commands run on the host, which has no curl."""
    work = directory / "work"
    shutil.copytree(ROOT / "examples/todo", work / "examples/todo")
    host.run("chown", "-R", user, work)
    with closing(Shell(directory, {"HOME": home} | language_runtimes.build_offline_environment(work))) as shell:
        enter = shlex.join(host.wrapper(user)) + f' env -C "$PWD" -u PYTHONPATH PATH={programs}:/usr/sbin:/usr/bin'
        enter += " SWARMBUS_ALLOW_UNSANDBOXED=true" if allow_unsandboxed else ""
        for name in ("supervisor", "swarmctl"):
            (directory / "bin" / name).write_text(f'#!/bin/sh\nexec {enter} {name} "$@"\n')
        start, transcript, restore, _ = read_first_run()
        shell.run(f"cd {work}")
        try:
            follow(shell, start + transcript + restore.partition("### Or promote")[0])
            code, output = shell.run("swarmctl db backup todo_db")
            assert code == 0, output
            for service in ("todo_web", "todo_db", "todo_db-archiver"):
                assert int(shell.run(f"swarmctl exec {service} id -u")[1]) != 0, service
            assert list_accessible_paths(f"{home}/swarm/n1", wrapper=host.wrapper()) == []
            yield shell
        finally:
            code, output = shell.run("supervisor down --tasks --state-dir ~/swarm/n1")
            assert code == 0, output


def test_root_with_private_python_and_failing_bubblewrap(host: MinimalRoot, directory: Path) -> None:
    host.path("/usr/bin/bwrap").write_text("#!/bin/sh\necho 'bwrap: Operation not permitted' >&2\nexit 1\n")
    with first_run(host, directory, install_in_home_of_root(host), "/root", allow_unsandboxed=True) as shell:
        assert host.path("/root").stat().st_mode & 0o777 == 0o700
        shell.run("swarmctl service create -d --name job --driver process -e OUT=/root -- sleep 1000")
        wait_until(lambda: "cannot enter /root" in shell.run("swarmctl why job")[1], "the task is rejected")
        assert shell.run("swarmctl service update --user root job")[0] == 0
        # Tasks keep running, and need their files, while the node is down.
        assert shell.run("supervisor down --state-dir ~/swarm/n1")[0] == 0
        for name in ("", "worker", "worker/process", "worker/volumes", "worker/runtimes"):
            assert host.path(ROOT_HOME / "swarm/n1" / name).stat().st_mode & 0o010, name


@pytest.mark.slow
def test_root_with_private_python_and_sandbox(host: MinimalRoot, directory: Path) -> None:
    with first_run(host, directory, install_in_home_of_root(host), "/root") as shell:
        assert ".bashrc" not in shell.run("swarmctl exec todo_web ls -a /root")[1]


@pytest.mark.slow
def test_root_without_bubblewrap(host: MinimalRoot, directory: Path) -> None:
    host.path("/usr/bin/bwrap").unlink()
    with first_run(host, directory, host.install("/opt/swarmbus"), "/srv", allow_unsandboxed=True) as shell:
        assert "runs as root" not in shell.run("swarmctl why")[1]


@pytest.mark.slow
def test_ordinary_user(host: MinimalRoot, directory: Path) -> None:
    host.path("/usr/bin/bwrap").unlink()
    with first_run(host, directory, host.install(USER_HOME / ".venvs/swarmbus"), str(USER_HOME), USER) as shell:
        assert int(shell.run("swarmctl exec todo_db id -u")[1]) == USER_ID


@pytest.mark.slow
def test_editable_installation_in_private_checkout_that_has_node_state(host: MinimalRoot, directory: Path) -> None:
    """This is the layout of `make up`."""
    checkout = directory / "c"
    checkout.mkdir(mode=0o700)
    programs = host.install(checkout / ".venv")
    (package,) = checkout.glob(".venv/lib/*/site-packages/swarmbus")
    package.rename(checkout / "services")
    (checkout / "swarmbus").symlink_to("services")
    package.with_name("_swarmbus.pth").write_text(str(checkout))
    with first_run(host, directory, programs, str(checkout)) as shell:
        assert "__init__.py" in shell.run(f"swarmctl exec todo_db ls {checkout}/swarmbus/cli")[1]
