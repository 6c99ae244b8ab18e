"""Nodes that run an installed swarmbus as users do: in the background, with the installation's own executables."""

from __future__ import annotations

import compileall
import fcntl
import io
import os
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Iterable
from importlib.util import cache_from_source
from pathlib import Path
from types import TracebackType
from typing import Self

import pytest

from swarmbus.agent.drivers.task_files import TaskFileStore
from swarmbus.operations.provision.add_node import build_archive
from swarmbus.operations.upgrade.discovery import find_supervisor
from swarmbus.operations.upgrade.remote_upgrade import compute_package_digest
from tests.crashes import check_log
from tests.support.hosts.ports import free_remote_api
from tests.support.nodes.forked_swarmctl import stop_server
from tests.support.nodes.swarm import (
    SWARMCTL,
    clean_environment,
    command_of,
    processes_of,
    run_supervisor,
    run_swarmctl,
)
from tests.support.paths import ROOT

INSTALL = """
import sys
from pathlib import Path
from swarmbus.operations.provision import remote_install

remote_install.install_dir = lambda: Path(sys.argv[1])
remote_install.link_executables = lambda programs: None  # the machine's own directories are no test's
remote_install.install({})
"""
PRINT_ARCHIVE = """
import sys
from swarmbus.operations.provision import install_archive

install_archive.COMPRESSION = 0
sys.stdout.buffer.write(install_archive.build_archive())
"""
VERSIONS = ROOT / "docs/reference/versions.md"
RELEASED_COMMITS = re.findall(r"^\| [\d.]+ \| `([0-9a-f]+)` \|", VERSIONS.read_text(), re.MULTILINE)
PREVIOUS_COMMIT = RELEASED_COMMITS[-1]
"""The latest release: the last row in the table of versions."""
_COMPILED_RELEASE = Path(sys.prefix, "previous-release", PREVIOUS_COMMIT)
PREVIOUS_PYTHON = Path(sys.prefix, "previous-release", f"{PREVIOUS_COMMIT}-environment", "bin", "python3")
"""Debian's Python with the latest release's locked packages. ``make test-deps`` runs this module to create it."""
_ENVIRONMENT_READY = PREVIOUS_PYTHON.parents[1] / ".ready"
OLDER = "\n# an older release\n"
BROKEN = b"raise RuntimeError('this release is broken')\n"


def install(install_dirs: Iterable[Path], previous: Path | None) -> None:
    """Install a release in each directory, as `swarmctl node add` does.

    Without the directory of a ``previous`` release, install this one, modified to look like another release.
    """
    environment = {**clean_environment(), "PYTHONPATH": str(previous or ROOT)}

    def run(script: str, *arguments: Path, archive: bytes = b"") -> bytes:
        command = [PREVIOUS_PYTHON if previous else sys.executable, "-P", "-c", script, *arguments]
        done = subprocess.run(command, input=archive, env=environment, capture_output=True, check=False)
        assert done.returncode == 0, done.stderr.decode()
        return done.stdout

    archive = run(PRINT_ARCHIVE)
    for install_dir in install_dirs:
        run(INSTALL, install_dir, archive=archive)
        if previous is None:
            (package,) = install_dir.glob("lib/python3*/site-packages/swarmbus")
            mark_as_older(package)


def mark_as_older(package: Path) -> None:
    """Change a package's digest, so that `node upgrade` treats it as another release."""
    with (package / "public.py").open("a") as file:
        file.write(OLDER)


def export_previous_release(
    directory: Path, commit: str, paths: Iterable[str] = ("services", "swarmbus", "packaging")
) -> str:
    """Export an earlier release from Git history. Returns the reason for a failure, or an empty string."""
    command = ("git", "-c", f"safe.directory={ROOT}", "archive", commit, *paths)
    archive = subprocess.run(command, cwd=ROOT, capture_output=True, check=False)
    assert not (archive.returncode and os.environ.get("CI")), f"CI needs the whole Git history: {archive.stderr!r}"
    if not archive.returncode:
        subprocess.run(["tar", "-x", "-C", directory], input=archive.stdout, check=True)
    return archive.stderr.decode().strip() if archive.returncode else ""


def create_previous_environment() -> None:
    if _ENVIRONMENT_READY.exists():
        return
    with tempfile.TemporaryDirectory() as source:
        if error := export_previous_release(Path(source), PREVIOUS_COMMIT, paths=()):
            sys.exit(error)
        subprocess.run(
            ("/usr/bin/python3", "-m", "venv", "--clear", "--without-pip", PREVIOUS_PYTHON.parents[1]), check=True
        )
        pip = (sys.executable, "-m", "pip", "--python", PREVIOUS_PYTHON, "install", "--quiet", "--no-deps")
        for arguments in (("--use-pep517", "--requirement", f"{source}/requirements-node.lock"), (source,)):
            subprocess.run((*pip, *arguments), check=True)
    _ENVIRONMENT_READY.touch()


def prepare_previous_release(directory: Path) -> Path:
    """Export the latest release, ready to be installed. Skips the test if the Git history lacks it."""
    if not _ENVIRONMENT_READY.exists():
        pytest.skip("UPGRADES ARE UNTESTED: run `make test-deps` for the packages of the previous release")
    _COMPILED_RELEASE.parent.mkdir(exist_ok=True)
    with _COMPILED_RELEASE.with_suffix(".lock").open("a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not _COMPILED_RELEASE.exists():
            staging = _COMPILED_RELEASE.with_suffix(".new")
            shutil.rmtree(staging, ignore_errors=True)
            staging.mkdir()
            _compile_previous_release(staging)
            staging.rename(_COMPILED_RELEASE)
        subprocess.run((PREVIOUS_PYTHON, "-m", "compileall", "-q", _COMPILED_RELEASE / "services"), check=True)
    subprocess.run(("cp", "-a", *_COMPILED_RELEASE.iterdir(), directory), check=True)
    mark_as_older(directory / "swarmbus")  # Right after a release, the checkout has the same code.
    return directory


def _compile_previous_release(directory: Path) -> None:
    if error := export_previous_release(directory, PREVIOUS_COMMIT):
        pytest.skip(f"UPGRADES ARE UNTESTED: needs commit {PREVIOUS_COMMIT}, so run `git fetch --unshallow`: {error}")
    for file in (directory / "services").rglob("*.py"):
        current = ROOT / file.relative_to(directory)
        bytecode = Path(cache_from_source(current))
        if bytecode.exists() and current.exists() and current.read_bytes() == file.read_bytes():
            shutil.copystat(current, file)  # Bytecode is valid for a file with the same size and time.
            (file.parent / "__pycache__").mkdir(exist_ok=True)
            shutil.copy(bytecode, cache_from_source(file))
    compileall.compile_dir(directory / "services", quiet=1)  # Otherwise, every installation would compile it.


def run_release(source: Path, *command: str, code: int = 0) -> str:
    """Run a command that imports swarmbus from ``source``. Returns its output, or its errors if ``code`` isn't 0."""
    environment = {**clean_environment(), "PYTHONPATH": str(source)}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == code, f"{command} from {source}: {done.stderr}"
    return done.stderr if code else done.stdout


def broken_release() -> bytes:
    """Return a release that can report its version but fails otherwise."""
    archive = io.BytesIO()
    with (
        tarfile.open(fileobj=io.BytesIO(build_archive())) as good,
        tarfile.open(fileobj=archive, mode="w:gz", compresslevel=1) as bad,
    ):
        for member in good:
            bad.addfile(member, good.extractfile(member))
        node = tarfile.TarInfo("swarmbus/supervisor/shell/node.py")
        node.size = len(BROKEN)
        bad.addfile(node, io.BytesIO(BROKEN))
    return archive.getvalue()


class InstalledSwarm:
    """Installed nodes, each on its own loopback address. The first ones are managers."""

    def __init__(
        self, directory: Path, *, managers: int, workers: int, previous: Path | None = None, shared: bool = True
    ) -> None:
        """``directory`` must have a short path. The nodes start with the release that was exported to ``previous``, if
        given. Unless ``shared``, each node has its own installation."""
        self._previous = previous
        self.install_dir, self._directory = directory / "swarmbus", directory
        self.names = [f"n{number}" for number in range(1, managers + workers + 1)]
        self.addresses = [f"127.0.0.{number}" for number in range(1, managers + workers + 1)]
        self._managers = managers
        self._install_dirs = {
            name: self.install_dir if shared else directory / f"swarmbus-{name}" for name in self.names
        }

    def __enter__(self) -> Self:
        try:
            self._start()
        except BaseException:
            self.__exit__(None, None, None)
            raise
        return self

    def _start(self) -> None:
        install(set(self._install_dirs.values()), self._previous)
        first = free_remote_api(self.addresses[0])
        self._up("n1", first)
        for number, (name, address) in enumerate(zip(self.names[1:], self.addresses[1:], strict=True), 1):
            role = "manager" if number < self._managers else "worker"
            token = self.swarmctl("cluster", "join-token", "-q", role).strip()
            self._up(name, free_remote_api(address), "--join-addr", first, token=token)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for name in reversed(self.names):
            if (self.state_dir(name) / "certificates").exists():
                run_supervisor("down", "--tasks", "--state-dir", str(self.state_dir(name)), timeout_s=90.0)
            shutil.rmtree(TaskFileStore.of(self.state_dir(name)).base_directory, ignore_errors=True)
        stop_server()  # Its PATH can name the installation.
        assert not list(map(command_of, processes_of(self._directory))), "the nodes left processes running"
        for log in self._directory.glob("*.log"):
            check_log(log.read_text())
        shutil.rmtree(self._directory)

    def state_dir(self, name: str) -> Path:
        return self._directory / name

    def read_running_digest(self, name: str) -> str:
        """Return the digest of the code that a node runs."""
        newest = max((self.state_dir(name) / "run" / "releases").iterdir(), key=lambda path: path.stat().st_mtime)
        return compute_package_digest(newest / "swarmbus")

    def read_running_python(self, name: str) -> str:
        """Return the name of the interpreter that a node's supervisor runs, such as python3.15."""
        return (find_supervisor(self.state_dir(name)) / "exe").readlink().name.removesuffix(" (deleted)")

    def control_socket(self, name: str) -> str:
        return str(self.state_dir(name) / "control.sock")

    def swarmctl(self, *arguments: str, code: int = 0, source: Path = ROOT, via: str = "n1") -> str:
        """Run the swarmctl from ``source`` against a node. Returns its output, or its errors if ``code`` isn't 0."""
        arguments = ("-s", self.control_socket(via), *arguments)
        if source != ROOT:
            return run_release(source, str(PREVIOUS_PYTHON), *SWARMCTL[1:], *arguments, code=code)
        done = run_swarmctl(*arguments, timeout_s=600.0)
        assert done.returncode == code, f"{arguments}: {done.stderr}"
        return done.stderr if code else done.stdout

    def _up(self, name: str, remote_api: str, *options: str, token: str = "") -> None:
        where = ("--state-dir", self.state_dir(name), "--listen-remote-api", remote_api, "--hostname", name)
        secret = {"SWARMBUS_JOIN_TOKEN": token} if token else {}
        # Tasks search the node's PATH first, which can contain the swarmctl of the checkout.
        path = f"{self._install_dirs[name]}/bin:{os.environ['PATH']}"
        environment = {"PATH": path, "HOME": str(self._directory), **secret}
        subprocess.run(
            [self._install_dirs[name] / "bin" / "supervisor", "up", "--detach", *where, *options],
            env=environment, check=True, capture_output=True, text=True,
        )  # fmt: skip


if __name__ == "__main__":
    create_previous_environment()
