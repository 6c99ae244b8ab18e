"""Runs an application's build commands on the deploying host, once for each set of inputs.

Invariants:

- Commands run in a copy of the files that are uploaded. The user's directory doesn't change, and ignored and secret
  files aren't in the copy.
- Commands get an empty home directory, and none of the deployer's variables except those in ``HOST_VARIABLES``.
- The cache key covers the files, the commands, the variables, and the tools.
"""

from __future__ import annotations

import os
import platform
import shutil
import signal
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory, TemporaryFile
from threading import Event
from typing import Final

from swarmbus.kit.errors import FailedPrecondition
from swarmbus.operations.images.build_cache import compute_cache_key, get_or_build_directory, hash_files
from swarmbus.operations.images.source_files import check_files, copy_files, walk_files
from swarmbus.operations.images.toolchain import APP_DIR, BuildCommand, BuildRequest, Toolchain

TIMEOUT_S: Final = 3600.0
"""The time limit for each build command."""
OUTPUT_LINES_MAX: Final = 30
"""The number of output lines that the error for a failed command shows."""
HOST_VARIABLES: Final = (
    *("PATH", "TMPDIR", "SSL_CERT_FILE", "SSL_CERT_DIR", "REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE", "GIT_SSL_CAINFO"),
    *("NODE_EXTRA_CA_CERTS", "HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY", "http_proxy", "https_proxy", "no_proxy"),
)
"""The deployer's variables that build commands need to find tools and to download files."""
_POLL_INTERVAL_S: Final = 0.2
_OUTPUT_BYTES_MAX: Final = 64 << 10
_DEFAULT_ENV: Final = {"LANG": "C.UTF-8", "SOURCE_DATE_EPOCH": "315532800", "PYTHONDONTWRITEBYTECODE": "1"}
_LAYOUT: Final = 1
"""Change this whenever a code change makes the same inputs produce other files."""


def list_build_commands(request: BuildRequest, toolchains: Sequence[Toolchain]) -> list[BuildCommand]:
    """Return an application's build commands in the order in which they run."""
    defaults = [command for each in toolchains for command in each.build_commands]
    return [
        *(command for each in toolchains for command in each.install_commands),
        *([BuildCommand(request.command)] if request.command else defaults),
        *(command for each in toolchains for command in each.finish_commands),
    ]


def run_build(request: BuildRequest, toolchains: Sequence[Toolchain]) -> Path:
    """Return a cached directory with the application's files as the build commands leave them.

    Raises FailedPrecondition if a command fails, or InvalidArgument if its output can't be uploaded.
    """
    commands = list_build_commands(request, toolchains)
    env = _DEFAULT_ENV | {name: value for each in toolchains for name, value in each.build_env.items()}
    env |= request.env
    discarded = [name for each in toolchains for name in each.discarded]
    tools = [(each.cache_key, each.build_path, each.task_path) for each in toolchains]
    source_hash = hash_files(request.directory, request.files)
    lines = [each.line for each in commands]
    key = compute_cache_key(_LAYOUT, platform.system(), platform.machine(), source_hash, lines, env, tools, discarded)

    def build(staging: Path) -> None:
        copy_files(request.directory, request.files, staging)
        if hash_files(staging, request.files) != source_hash:
            changed = FailedPrecondition(f"files in {request.directory} changed during the deployment")
            changed.add_note("run the command again")
            raise changed
        with TemporaryDirectory(prefix="swarmbus-home-", ignore_cleanup_errors=True) as home:
            variables = _build_environment(toolchains, env, staging, home)
            for command in commands:
                request.report(f"building: {command.label or command.line}")
                if ignored := _run_command(command, staging, variables, request.canceled):
                    request.report(f"  skipped: {ignored}")
        for name in discarded:
            _remove_path(staging / name)
        check_files(staging, list_built_files(staging))

    return get_or_build_directory(request.cache / "builds", key, request.clock, build)


def list_built_files(directory: Path) -> list[str]:
    """Return the sorted paths of the files to upload from the result of ``run_build``."""
    return sorted(walk_files(directory, without={"__pycache__"}), key=os.fsencode)


def select_host_variables() -> dict[str, str]:
    """Return the deployer's variables that a build can see."""
    return {"PATH": os.defpath} | {name: os.environ[name] for name in HOST_VARIABLES if name in os.environ}


def _build_environment(
    toolchains: Sequence[Toolchain], env: Mapping[str, str], directory: Path, home: str
) -> dict[str, str]:
    host = select_host_variables() | {name: value for each in toolchains for name, value in each.host_env.items()}
    path = [
        *(str(directory / name) for each in toolchains for name in each.task_path),
        *(str(name) for each in toolchains for name in each.build_path),
        host["PATH"],
    ]
    # Override the application's PATH, HOME, and application directory, because their values are paths on a node and the
    # build runs on this host.
    return {**host, **env, "PATH": os.pathsep.join(path), "HOME": home, APP_DIR: str(directory)}


def _run_command(command: BuildCommand, directory: Path, env: Mapping[str, str], canceled: Event) -> str:
    """Run a command, and return the ignored error that it failed with, if any. Raises FailedPrecondition."""
    shell = (bash, "-o", "pipefail") if (bash := shutil.which("bash")) else ("/bin/sh",)
    with TemporaryFile() as log:
        process = subprocess.Popen(
            (*shell, "-ec", command.line),
            cwd=directory,
            env=env,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
        try:
            outcome = _wait_for_command(process, canceled)
        finally:
            # Also stop background processes, which could otherwise change the output after it is cached.
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
        if not outcome:
            return ""
        log.seek(max(0, log.seek(0, os.SEEK_END) - _OUTPUT_BYTES_MAX))
        output = log.read().decode(errors="replace").replace(f"{directory}/", "")
    if ignored := next((each for each in command.ignored_errors if each in output), ""):
        return ignored
    tail = "".join(f"\n    {line}" for line in output.rstrip().splitlines()[-OUTPUT_LINES_MAX:])
    error = FailedPrecondition(f"build command `{command.label or command.line}` {outcome}{':' if tail else ''}{tail}")
    if command.hint:
        error.add_note(command.hint)
    raise error


def _wait_for_command(process: subprocess.Popen[bytes], canceled: Event) -> str:
    """Return how a command failed, or an empty string if it succeeded.

    The command has its own session, so Ctrl-C doesn't reach it.
    """
    for _ in range(round(TIMEOUT_S / _POLL_INTERVAL_S)):
        if canceled.is_set():
            return "was interrupted"
        with suppress(subprocess.TimeoutExpired):
            code = process.wait(_POLL_INTERVAL_S)
            return f"was killed by signal {-code}" if code < 0 else f"exited with code {code}" if code else ""
    return f"did not finish within {TIMEOUT_S / 60:.0f} minutes"


def _remove_path(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)
