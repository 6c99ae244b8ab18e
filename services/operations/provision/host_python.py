"""Uploads a Python to a host whose own is missing or too old. It comes from conda-forge, or else from uv.

On a new host, the steps are shell commands, because it may have no Python to run a script with. The installation then
copies the interpreter, as it would the host's own. An upgrade sends the interpreter together with the release.

Invariant: the interpreter's directory is either complete or absent.
"""

from __future__ import annotations

import io
import json
import shutil
import tarfile
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

from swarmbus.kit.errors import FailedPrecondition, Unavailable
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.operations.packages.build_cache import get_cache_directory
from swarmbus.operations.packages.interpreter_sources import MIRROR_HINT, select_conda_python
from swarmbus.operations.packages.interpreters import (
    ensure_interpreter,
    ensure_interpreter_directory,
    install_newest_patch,
)
from swarmbus.operations.packages.runtime_request import RuntimeRequest
from swarmbus.operations.packages.uv import UvFailed, find_uv
from swarmbus.operations.provision.install_archive import (
    COMPRESSION,
    TargetPlatform,
    find_platform_blocker,
    reset_ownership,
)
from swarmbus.operations.provision.remote_host import RemoteHost
from swarmbus.operations.provision.remote_install import INSTALL_DIR, RESPONSE_PREFIX
from swarmbus.operations.provision.remote_python import MANIFEST, UPLOAD_SUFFIX, parse_version
from swarmbus.operations.ssh.command import PYTHON_MIN

VERSION: Final = PYTHON_MIN
_SERIES: Final = "{}.{}".format(*VERSION)
MANUAL_REMEDY: Final = f"install Python {_SERIES} on the host, so that `python{_SERIES}` is in the PATH of an ssh login"
_EXCLUDED: Final = shutil.ignore_patterns(
    "__pycache__", "test", "tests", "idlelib", "include", "share", "config-*", "*.a", "site-packages"
)
_DESCRIBE: Final = (f'echo "{RESPONSE_PREFIX}$(uname -m)|$(getconf GNU_LIBC_VERSION 2>/dev/null)"',)
_EXTRACT: Final = "import sys, tarfile; tarfile.open(fileobj=sys.stdin.buffer, mode='r|gz').extractall()"
_INSTALL: Final = (
    "set -e",
    "umask 022",
    f'final="$HOME/.local/share/swarmbus{UPLOAD_SUFFIX}"',
    f'[ "$(id -u)" != 0 ] || final={INSTALL_DIR}{UPLOAD_SUFFIX}',
    'new="$final-new"',
    'rm -rf "$new"',
    'mkdir -p "$new"',
    "trap 'rm -rf \"$new\"' EXIT",
    'cd "$new"',
    # Minimal images of the Red Hat family have no tar, but their package manager needs a Python.
    "if command -v tar && command -v gzip; then tar -xzf -",
    f'elif p=$(command -v python3 || command -v /usr/libexec/platform-python); then "$p" -I -c "{_EXTRACT}"',
    'else echo "the host has no tar or no gzip: install both" >&2; exit 1; fi',
    'bin/python3 -I -c "import json, ssl, venv"',
    "cd /",
    'rm -rf "$final"',
    'mv "$new" "$final"',
)


class NodePython(NamedTuple):
    """A relocatable interpreter in the local cache."""

    directory: Path
    version: tuple[int, ...]

    def __str__(self) -> str:
        return f"Python {self._format_version()}"

    def build_archive(self) -> bytes:
        """Return an archive of the interpreter and its standard library, which a host treats as a copy."""
        program, buffer = "python{}.{}".format(*self.version), io.BytesIO()

        def select(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
            path = Path(member.name)
            return None if _EXCLUDED(str(path.parent), [path.name]) else reset_ownership(member)

        with tarfile.open(fileobj=buffer, mode="w:gz", compresslevel=COMPRESSION, format=tarfile.GNU_FORMAT) as archive:
            for name in ("lib", f"bin/{program}"):
                archive.add(self.directory / name, name, filter=select)
            link = tarfile.TarInfo("bin/python3")
            link.type, link.linkname = tarfile.SYMTYPE, program
            archive.addfile(link)
            files = [each.name for each in archive.getmembers() if each.isfile()]
            content = json.dumps({"version": self._format_version(), "files": files}).encode()
            manifest = tarfile.TarInfo(MANIFEST)
            manifest.size = len(content)
            archive.addfile(manifest, io.BytesIO(content))
        return buffer.getvalue()

    def _format_version(self) -> str:
        return ".".join(map(str, self.version))


def upload_python(host: RemoteHost, report: Callable[[str], None]) -> None:
    """Install an interpreter on a host, where later steps find it. Raises Unavailable or FailedPrecondition."""
    system = parse_host_platform(host.run_shell(_DESCRIBE))
    if why := find_platform_blocker(system):
        raise FailedPrecondition(f"{host}: {why}")
    report(f"{host} has no stable release of Python {_SERIES} or newer: uploading one for swarmbus")
    python = download_python(system.machine, report)
    try:
        host.run_shell(_INSTALL, python.build_archive())
    except FailedPrecondition as error:
        raise _build_error(f"cannot install Python on {error}", "fix the problem and run this command again") from None
    report(f"uploaded {python}")


def download_python(machine: str, report: Callable[[str], None]) -> NodePython:
    """Return the newest patch release for an architecture, or else a cached one. Raises FailedPrecondition."""
    request = RuntimeRequest(cache=get_cache_directory(), clock=SystemClock(), report=report, updates_runtimes=True)
    selection = select_conda_python(_SERIES, machine)
    try:
        selection.update(request, _SERIES)
    except FailedPrecondition as error:
        report(f"warning: {error}")
    try:
        runtime = selection.install(request)
        return NodePython(runtime.prefix, tuple(parse_version(runtime.version)[:3]))
    except Unavailable as error:
        problem = f"cannot download Python {_SERIES} for {machine}: {error}"
    try:
        if find_uv():
            return _download_with_uv(machine, report)
    except UvFailed as error:
        problem += f"; {' '.join(str(error).split())}"
    raise _build_error(problem, MIRROR_HINT)


def _download_with_uv(machine: str, report: Callable[[str], None]) -> NodePython:
    cached = ensure_interpreter(_SERIES, retries=0)._replace(request=_SERIES)
    try:
        install_newest_patch(cached)
    except UvFailed as error:
        report(f"warning: cannot update Python {cached.target.full_version}: {' '.join(str(error).split())}")
    newest = ensure_interpreter(_SERIES, retries=0)
    return NodePython(ensure_interpreter_directory(newest, machine, retries=0), newest.target.version)


def parse_host_platform(text: str) -> TargetPlatform:
    """Parse the response to ``_DESCRIBE``, and return the host's platform once it has the uploaded Python."""
    machine, _, libc = text.partition("|")
    version = tuple(parse_version(libc)[:2])
    return TargetPlatform(VERSION, machine, "glibc" if version else "", version)


def _build_error(message: str, remedy: str) -> FailedPrecondition:
    error = FailedPrecondition(message)
    error.add_note(remedy)
    error.add_note(f"alternatively, {MANUAL_REMEDY}")
    return error
