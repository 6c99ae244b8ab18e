"""Reads what a server's task provides to its programs, and runs the runtime's executables."""

from __future__ import annotations

import os
import pwd
import shutil
import subprocess
import sys
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

from swarmbus.features.databases.core.server_tuning import Disk, choose_memory_bytes
from swarmbus.features.databases.programs.environment import decode_variable, get_runtime, get_variable, read_input
from swarmbus.features.databases.task_contract import (
    CRASHES_FACT,
    DATA_VARIABLE,
    READY_FILE,
    RUN_DIRECTORY,
    RUNTIME,
    STATUS_FILE,
    ServerInput,
)
from swarmbus.kit.errors import FailedPrecondition, Unavailable
from swarmbus.kit.model.workloads.task_reports import StatusReport, StatusWarning, encode_status_report
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.files import make_directory, write_atomic

STATUS_INTERVAL_S: Final = 10.0
START_POLL_INTERVAL_S: Final = 0.05
_STATUS_AGE_MAX_S: Final = 300.0
_CRASHES_MAX: Final = 20
_INHERITED_VARIABLES: Final = ("PATH", "HOME", "TERM", "USER", "LOGNAME", "LD_PRELOAD")


class ServerTask:
    """The settings and paths of the task that this process runs in."""

    def __init__(self) -> None:
        self.input = read_input(ServerInput)
        self.settings = self.input.settings
        self.port = decode_variable("PORT", int)
        self.runtime = get_runtime(RUNTIME)
        self.volume = Path(get_variable(DATA_VARIABLE))
        self.data = self.volume / self.settings.engine.value
        """The data directory. It exists only if it is complete."""
        self._crash_times: tuple[int, ...] = ()
        self.run_directory = Path(RUN_DIRECTORY).absolute()
        make_directory(self.run_directory)
        self.run_descriptor = os.open(self.run_directory, os.O_RDONLY | os.O_DIRECTORY)
        self.socket_directory = f"/proc/self/fd/{self.run_descriptor}"
        """A path to ``run_directory`` for processes that inherit ``run_descriptor``.

        A socket's path can have only 107 bytes, which the working directory may exceed. A directory in /tmp would be
        short too, but more tasks can reach it, and it would remain after a kill.
        """

    @property
    def memory_bytes(self) -> int:
        return choose_memory_bytes(self.settings.memory_bytes, os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES"))

    def measure_disk(self) -> Disk:
        usage = shutil.disk_usage(self.volume)
        return Disk(total_bytes=usage.total, free_bytes=usage.free)

    def set_ready(self, *, is_ready: bool) -> None:
        if is_ready:
            (self.run_directory / READY_FILE).touch()
        else:
            (self.run_directory / READY_FILE).unlink(missing_ok=True)

    def require_ready(self) -> None:
        if not (self.run_directory / READY_FILE).exists():
            raise Unavailable(f"database {self.settings.name} is still starting; try again when it is ready")

    def record_crash(self) -> None:
        self._crash_times = (*self._crash_times, int(SystemClock().wall()))[-_CRASHES_MAX:]

    def write_status(self, warnings: Iterable[StatusWarning], facts: dict[str, str]) -> None:
        if self._crash_times:
            facts = {**facts, CRASHES_FACT: " ".join(map(str, self._crash_times))}
        report = StatusReport(
            warnings=tuple(warnings), facts=facts, written_at=SystemClock().wall(), max_age_s=_STATUS_AGE_MAX_S
        )
        write_atomic(Path(STATUS_FILE), encode_status_report(report), mode=0o644)


def find_user_name() -> str:
    """Return the name of this task's user, which initdb requires. Raises FailedPrecondition."""
    try:
        return pwd.getpwuid(os.getuid()).pw_name
    except KeyError:
        raise FailedPrecondition(
            f"user ID {os.getuid()} has no passwd entry, because the task has neither a sandbox nor nss_wrapper; run "
            "`supervisor doctor` on its node to see what the sandbox needs"
        ) from None


def build_environment(variables: Mapping[str, str] = {}) -> dict[str, str]:
    """Return the environment for a runtime's executable. It omits PG* variables, which would redirect connections."""
    inherited = {
        name: value for name, value in os.environ.items() if name in _INHERITED_VARIABLES or name.startswith("NSS_")
    }
    return {**inherited, "LC_ALL": "C.UTF-8", **variables}


def run_tool(
    *command: str | Path, variables: Mapping[str, str] = {}, descriptors: Iterable[int] = (), cwd: Path | None = None
) -> str:
    """Run an executable, and return its output. Raises Unavailable with the last lines of that output."""
    result = subprocess.run(
        command,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        env=build_environment(variables),
        pass_fds=tuple(descriptors),
        cwd=cwd,
        check=False,
    )
    output = result.stdout.decode(errors="replace")
    if result.returncode:
        raise Unavailable(f"{Path(command[0]).name} failed: {summarize_output(output, result.returncode)}")
    return output


def summarize_output(output: str, exit_code: int) -> str:
    return " ".join(output.strip().splitlines()[-8:])[-800:] or describe_exit(exit_code)


def describe_exit(exit_code: int) -> str:
    return f"it was killed by signal {-exit_code}" if exit_code < 0 else f"it exited with code {exit_code}"


def log(message: str) -> None:
    print(message, file=sys.stderr, flush=True)
