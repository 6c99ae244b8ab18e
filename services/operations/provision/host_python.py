"""Uploads a Python to a host whose own is missing or too old. It has the same sources as an application's.

The steps are shell commands, because the host may have no Python to run a script with. The interpreter is stored next
to the installation, which is a virtual environment of it, so an upgrade replaces the installation as on any other host.

Invariant: the interpreter's directory is either complete or absent.
"""

from __future__ import annotations

import io
import re
import shutil
import sys
import tarfile
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

from swarmbus.kit.errors import FailedPrecondition, Unavailable
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.operations.packages.build_cache import get_cache_directory
from swarmbus.operations.packages.interpreter_sources import (
    DEFAULT_MINOR,
    MIRROR_HINT,
    ensure_app_interpreter,
    ensure_node_interpreter,
)
from swarmbus.operations.packages.runtime_request import RuntimeRequest
from swarmbus.operations.packages.uv import find_uv
from swarmbus.operations.provision.install_archive import (
    COMPRESSION,
    TargetPlatform,
    find_platform_blocker,
    reset_ownership,
)
from swarmbus.operations.provision.remote_host import RemoteHost
from swarmbus.operations.provision.remote_install import INSTALL_DIR, RESPONSE_PREFIX
from swarmbus.operations.provision.remote_python import PYTHON_SUFFIX
from swarmbus.operations.ssh.command import PYTHON_MIN

VERSION: Final = (3, min(sys.version_info.minor, DEFAULT_MINOR))
"""The local version is preferred, because the local packages can then be copied."""
_EXCLUDED: Final = shutil.ignore_patterns(
    "__pycache__", "test", "tests", "idlelib", "include", "share", "config-*", "*.a", "site-packages"
)
_DESCRIBE: Final = (
    "[ -r /etc/os-release ] && . /etc/os-release",
    f'echo "{RESPONSE_PREFIX}$(uname -m)|$(getconf GNU_LIBC_VERSION 2>/dev/null)|$ID $ID_LIKE|$VERSION_ID"',
)
_EXTRACT: Final = "import sys, tarfile; tarfile.open(fileobj=sys.stdin.buffer, mode='r|gz').extractall()"
_INSTALL: Final = (
    "set -e",
    "umask 022",
    f'final="$HOME/.local/share/swarmbus{PYTHON_SUFFIX}"',
    f'[ "$(id -u)" != 0 ] || final={INSTALL_DIR}{PYTHON_SUFFIX}',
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
    f'echo "{RESPONSE_PREFIX}$final"',
)


class HostSystem(NamedTuple):
    platform: TargetPlatform
    """The host's platform once it has the uploaded Python."""
    distributions: tuple[str, ...]
    """``ID`` and ``ID_LIKE`` in os-release(5)."""
    release: str


def upload_python(host: RemoteHost, report: Callable[[str], None]) -> None:
    """Install an interpreter on a host, where later steps find it. Raises Unavailable or FailedPrecondition."""
    system = parse_host_system(host.run_shell(_DESCRIBE))
    if why := find_platform_blocker(system.platform):
        raise FailedPrecondition(f"{host}: {why}")
    version, minimum = (".".join(map(str, each)) for each in (VERSION, PYTHON_MIN))
    problem = f"{host} has no stable release of Python {minimum} or newer"
    if not find_uv():
        remedy = "install uv on this computer, or reinstall swarmbus with its `deploy` extra"
        raise _build_error(f"{problem}, and uploading one requires uv", remedy, system)
    report(f"{problem}: uploading Python {version} for swarmbus")
    machine = system.platform.machine
    request = RuntimeRequest(cache=get_cache_directory(), clock=SystemClock(), report=report)
    try:
        interpreter = ensure_app_interpreter(request, version)
        directory = ensure_node_interpreter(request, interpreter, machine)
    except Unavailable as error:
        raise _build_error(f"cannot download Python {version} for {host}: {error}", MIRROR_HINT, system) from None
    try:
        installed = host.run_shell(_INSTALL, build_python_archive(directory, interpreter.program.name))
    except FailedPrecondition as error:
        remedy = "fix the problem and run this command again"
        raise _build_error(f"cannot install Python on {error}", remedy, system) from None
    report(f"installed Python {version} in {installed}")


def parse_host_system(text: str) -> HostSystem:
    """Parse the response to ``_DESCRIBE``."""
    machine, libc, names, release = [*text.split("|"), "", "", ""][:4]
    version = tuple(int(each) for each in re.findall(r"\d+", libc)[:2])
    platform = TargetPlatform(VERSION, machine, "glibc" if version else "", version)
    return HostSystem(platform, tuple(names.split()), release)


def suggest_python_package(system: HostSystem) -> str:
    """Return the command that installs a suitable Python from the host's distribution, if it has one."""
    major = int(number[0]) if (number := re.match(r"\d+", system.release)) else 0
    name = next(iter(system.distributions), "")
    if (name == "debian" and major >= 12) or (name == "ubuntu" and major >= 24):
        return "apt-get update && apt-get install -y python3"
    if (name == "amzn" and major == 2023) or ("rhel" in system.distributions and major in {8, 9}):
        return "dnf install -y python3.12"
    return ""


def build_python_archive(directory: Path, program: str) -> bytes:
    """Return an archive of the interpreter ``directory/bin/program`` and its standard library."""

    def select(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
        path = Path(member.name)
        return None if _EXCLUDED(str(path.parent), [path.name]) else reset_ownership(member)

    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w:gz", compresslevel=COMPRESSION, format=tarfile.GNU_FORMAT) as archive:
        archive.add(directory / "lib", "lib", filter=select)
        archive.add(directory / "bin" / program, f"bin/{program}", filter=select)
        link = tarfile.TarInfo("bin/python3")
        link.type, link.linkname = tarfile.SYMTYPE, program
        archive.addfile(link)
    return buffer.getvalue()


def _build_error(message: str, remedy: str, system: HostSystem) -> FailedPrecondition:
    error = FailedPrecondition(message)
    error.add_note(remedy)
    if command := suggest_python_package(system):
        error.add_note(f"alternatively, run `{command}` as root on the host")
    return error
