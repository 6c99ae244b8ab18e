"""Provides an application's interpreter from uv or, if uv can't download it, from conda-forge."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path
from typing import Final

from swarmbus.kit.errors import Unavailable
from swarmbus.operations.packages.conda_archives import SHARED_LIBRARY, remove_unused_libraries
from swarmbus.operations.packages.conda_runtimes import CondaRecipe, CondaRuntime, CondaSelection, get_host_platform
from swarmbus.operations.packages.downloads import CHANNEL, MIRROR_VARIABLE
from swarmbus.operations.packages.interpreters import (
    Interpreter,
    describe_interpreter,
    ensure_interpreter,
    ensure_interpreter_directory,
    find_interpreter,
    install_newest_patch,
)
from swarmbus.operations.packages.runtime_request import RuntimeRequest, build_update_error
from swarmbus.operations.packages.uv import UvFailed
from swarmbus.operations.provision.remote_python import FIND_CERTIFICATES

OLDEST_MINOR: Final = 8
"""Python 3.8 is the oldest version that uv can download for every platform."""
MIRROR_HINT: Final = f"to use a mirror, set UV_PYTHON_INSTALL_MIRROR, or {MIRROR_VARIABLE} for {CHANNEL}"
_APPENDED: Final = {
    "ssl.py": FIND_CERTIFICATES,
    "zoneinfo/__init__.py": """
# Added by swarmbus: if the host lacks a time zone, use the bundled one.
reset_tzpath((*_tzpath.TZPATH, __import__("sys").base_prefix + "/lib/zoneinfo"))
""",
}
"""Code for the modules that otherwise look for their data in a fixed installation directory."""
DEFAULT_MINOR: Final = 15
"""Python 3.15 is preferred. It is a constant so that every computer selects the same version for an application."""
_PRERELEASE: Final = re.compile(r"\.\d+(?:a|b|rc)\d")


def _make_relocatable(prefix: Path) -> None:
    remove_unused_libraries(prefix)
    if (zones := prefix / "share/zoneinfo").exists():  # Runtimes are uploaded without the directory "share".
        zones.rename(prefix / "lib/zoneinfo")
    for name, code in _APPENDED.items():
        for module in prefix.glob(f"lib/python3.*/{name}"):
            module.write_bytes(module.read_bytes() + code.encode())


_RECIPE: Final = CondaRecipe(
    "Python",
    ("python",),
    # Tk is left out, because it needs the libraries of a desktop.
    rf"{SHARED_LIBRARY}|bin/python[\d.]*|ssl/cacert\.pem|share/zoneinfo/(?!right/|posix/|build/).+"
    r"|(include|lib)/python3[^/]+/(?!.*(__pycache__|tkinter|turtle)|test/|idlelib/).+",
    _make_relocatable,
)


def find_app_interpreter(request: RuntimeRequest, wanted: str) -> Interpreter | None:
    """Return the installed interpreter that satisfies a request in uv's format."""
    if (found := find_interpreter(wanted)) is not None and not _is_superseded(found, wanted):
        return found._replace(request=wanted)
    runtime = _select_for_host(wanted).find(request)
    return _describe_runtime(runtime, wanted) if runtime else None


def ensure_app_interpreter(request: RuntimeRequest, wanted: str) -> Interpreter:
    """Return an interpreter that satisfies a request, installing it if necessary. Raises Unavailable."""
    try:
        found = find_app_interpreter(request, wanted) or ensure_interpreter(wanted, retries=0)._replace(request=wanted)
        if _is_superseded(found, wanted):
            raise UvFailed(f"uv has only the prerelease {found.name}")
    except UvFailed as error:
        return _describe_runtime(_select_for_host(wanted).install_as_fallback(request, _summarize(error)), wanted)
    return found


def _is_superseded(found: Interpreter, wanted: str) -> bool:
    """Return whether uv selected a prerelease of a released version, as it does if it is older than that release."""
    is_unrequested = bool(_PRERELEASE.search(found.name)) and not _PRERELEASE.search(wanted)
    return is_unrequested and found.target.version[1] <= DEFAULT_MINOR


def update_app_interpreter(request: RuntimeRequest, current: Interpreter) -> None:
    """Install the newest patch release, which the interpreter's request then selects. Raises FailedPrecondition."""
    name = f"Python {current.target.full_version}"
    if current.request == current.target.full_version:
        request.report(f"warning: the application pins {name}; to update it, specify {current.target.minor_version}")
    if current.is_from_conda:
        _select_for_host(current.request).update(request, current.target.minor_version)
        return
    try:
        install_newest_patch(current)
    except UvFailed as error:
        raise build_update_error(name, _summarize(error)) from None
    request.report("note: uv may lack the Python releases that are newer than itself, so keep uv up to date")


def ensure_node_interpreter(request: RuntimeRequest, local: Interpreter, architecture: str) -> Path:
    """Return the directory of an equivalent interpreter for nodes, or for this host. Raises Unavailable."""
    if local.is_from_conda and architecture in {"", get_host_platform()}:
        return local.program.parent.parent
    same = (f"=={local.target.full_version}", f"{local.target.minor_version}.*")
    versions = [f"{each},{allowed}" for each in same for allowed in _convert_request(local.request)]
    selection = CondaSelection(_RECIPE, versions, architecture)
    if local.is_from_conda or selection.find(request):
        selection.update(request, local.target.minor_version)
        return selection.install(request).prefix
    try:
        return ensure_interpreter_directory(local, architecture, retries=0)
    except UvFailed as error:
        return selection.install_as_fallback(request, _summarize(error)).prefix


def select_conda_python(wanted: str, platform: str) -> CondaSelection:
    return CondaSelection(_RECIPE, _convert_request(wanted), platform)


def _select_for_host(wanted: str) -> CondaSelection:
    return select_conda_python(wanted, get_host_platform())


def _convert_request(wanted: str) -> list[str]:
    """Return a request as a range in conda's syntax, or nothing if it isn't for a standard build of CPython."""
    clauses = [f">=3.{OLDEST_MINOR}"]
    for clause in wanted.replace(" ", "").split(","):
        if not (found := re.fullmatch(r"([<>]=?|[=!~]=)?(\d+(?:\.\d+)*(?:(?:a|b|rc)\d+)?)(\.\*)?", clause)):
            return []
        is_prefix = not found[1] or (found[1] == "==" and found[3])
        clauses.append(f"{found[2]}.*" if is_prefix else clause)
    return [",".join(sorted(clauses))]


def _describe_runtime(runtime: CondaRuntime, wanted: str) -> Interpreter:
    try:
        return describe_interpreter(runtime.prefix / "bin/python3")._replace(request=wanted, is_from_conda=True)
    except (OSError, subprocess.CalledProcessError) as error:
        raise Unavailable(f"Python {runtime.version} from {CHANNEL} doesn't run on this computer: {error}") from None


def _summarize(error: UvFailed) -> str:
    """Return the innermost cause of a failed installation."""
    causes = re.findall(r"(?mi)^\s*(?:error|cause|caused by): (.+)", error.stderr)
    return f"uv python install: {causes[-1]}" if causes else " ".join(str(error).split())
