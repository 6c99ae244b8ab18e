"""Finds and installs the relocatable interpreters that uv manages."""

from __future__ import annotations

import json
import os
import re
import subprocess
from pathlib import Path
from typing import Final, NamedTuple

from swarmbus.operations.packages.python_target import Target
from swarmbus.operations.packages.uv import UvFailed, run_uv

_PLATFORM: Final = re.compile(r"(-[^-]+){3}\Z")
"""Matches the OS, architecture, and libc at the end of an interpreter's name."""
_DESCRIBE: Final = (
    "import json, sys, sysconfig; "
    "print(json.dumps([sys.version_info[:3], sys.implementation.name, sysconfig.get_config_var('SOABI')]))"
)


class Interpreter(NamedTuple):
    """An interpreter that runs on the deploying host."""

    program: Path
    target: Target
    """The interpreter's version and ABI, on the deploying host."""
    request: str = ""
    """The versions that the application accepts, in uv's format."""
    is_from_conda: bool = False

    @property
    def name(self) -> str:
        """uv's name for the interpreter without the platform, such as ``cpython-3.12.4``."""
        return _PLATFORM.sub("", self.program.parent.parent.name)


def find_interpreter(request: str) -> Interpreter | None:
    """Return the installed interpreter that satisfies a request in uv's format."""
    try:
        found = run_uv("python", "find", "--no-project", "--no-config", "--system", "--managed-python", request)
    except UvFailed:
        return None
    return describe_interpreter(Path(found))


def describe_interpreter(program: Path) -> Interpreter:
    program = program.resolve()
    output = subprocess.run((program, "-I", "-S", "-c", _DESCRIBE), capture_output=True, check=True).stdout
    (major, minor, patch), implementation, soabi = json.loads(output)
    first, second, *_ = soabi.split("-")
    abi = f"cp{second}" if first == "cpython" else f"{first}_{second}"
    target = Target(version=(major, minor, patch), architecture="", implementation=implementation, abi=abi)
    return Interpreter(program, target)


def ensure_interpreter(request: str, *, retries: int) -> Interpreter:
    """Return an interpreter that satisfies a request, installing it if necessary. Raises UvFailed."""
    if (found := find_interpreter(request)) is None:
        _install(retries, request)
        found = find_interpreter(request)
    if found is None:
        raise UvFailed(f"uv installed Python {request}, but cannot run it")
    return found


def install_newest_patch(interpreter: Interpreter) -> None:
    """Install the newest release of an interpreter's minor version that satisfies its request. Raises UvFailed."""
    flags = ("--no-config", "--managed-python", "--only-downloads", "--all-versions", "--output-format=json")
    target = interpreter.target
    newer = [
        (int(patch), each["key"])
        for each in json.loads(run_uv("python", "list", *flags, interpreter.request))
        if (patch := each["version"].removeprefix(f"{target.minor_version}.")).isdigit()
        and int(patch) > target.version[2]
        and each["implementation"] == target.implementation
        and each["variant"] == (interpreter.name.partition("+")[2] or "default")
    ]
    if newer:
        _install(1, max(newer)[1])


def ensure_interpreter_directory(interpreter: Interpreter, architecture: str, *, retries: int) -> Path:
    """Return the directory of the same interpreter for Linux nodes, installed next to the local one. Raises UvFailed.

    If ``architecture`` is empty, return the local interpreter's directory.
    """
    local = interpreter.program.parent.parent
    directory = local.with_name(f"{interpreter.name}-linux-{architecture}-gnu") if architecture else local
    if not directory.exists():
        _install(retries, "--install-dir", str(local.parent), directory.name)
    return directory


def _install(retries: int, *args: str) -> None:
    run_uv("python", "install", "--no-config", *args, env={"UV_HTTP_RETRIES": str(retries), **os.environ})
