"""Configures and starts PostgreSQL on a data directory whose volume this process has locked."""

from __future__ import annotations

import shutil
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from swarmbus.features.databases.core.server_tuning import (
    CLIENT_AUTHENTICATION,
    build_postgres_settings,
    format_wal_limits,
    limit_unreserved_buffers,
)
from swarmbus.features.databases.core.settings import ALLOWED_SETTINGS, START_SETTINGS
from swarmbus.features.databases.programs.server.process import ServerProcess
from swarmbus.features.databases.programs.server.task import ServerTask
from swarmbus.features.databases.records import Engine
from swarmbus.features.databases.task_contract import FORMER_GENERATION_SETTING
from swarmbus.kit.runtime.files import read_text_or_empty, write_atomic

PRIVATE: Final = {"listen_addresses": "", "autovacuum": "off"}
"""The settings of a server that only this process uses."""
RELOADED_SETTINGS: Final = frozenset(ALLOWED_SETTINGS[Engine.POSTGRES]).difference(START_SETTINGS)
"""A server with clients gets these from ALTER SYSTEM, which can't override an argument."""
_STATUS_LINE: Final = 7
"""The index of the line in ``postmaster.pid`` with the server's state."""


def write_wal_limit(data: Path, limit_bytes: int, file_name: str = "postgresql.conf") -> bool:
    """Write the WAL limit, and return whether it has changed.

    A single server's other settings are arguments, so that a backup doesn't carry them to another host.
    """
    text = f"# swarmbus replaces this file.\n{format_wal_limits(limit_bytes)}"
    return _write_if_changed(data / file_name, text)


def write_client_authentication(data: Path) -> None:
    _write_if_changed(data / "pg_hba.conf", CLIENT_AUTHENTICATION)


def choose_settings(task: ServerTask) -> dict[str, str]:
    derived = build_postgres_settings(task.memory_bytes, task.measure_disk(), _measure_shared_memory())
    if not task.settings.memory_bytes:
        derived |= limit_unreserved_buffers(task.memory_bytes)
    return derived | task.settings.start_settings


@contextmanager
def run_postgres(
    task: ServerTask, lock: int, settings: Mapping[str, str], *, data: Path | None = None, runtime: Path | None = None
) -> Iterator[ServerProcess]:
    """Run a server, and enter the block when it accepts connections. The defaults are the task's data and runtime."""
    data = data or task.data
    # The volume's lock proves that no server runs. PostgreSQL would instead check the PID in these files, which an
    # unrelated process can have after a reboot or in a new PID namespace.
    for stale in (data / "postmaster.pid", *task.run_directory.glob(".s.PGSQL.*")):
        stale.unlink(missing_ok=True)
    # PostgreSQL rejects a directory that others can access, as they may after a volume was copied.
    data.chmod(0o700)
    write_client_authentication(data)
    settings = {
        **choose_settings(task),
        "port": str(task.port),
        "unix_socket_directories": task.socket_directory,
        "unix_socket_permissions": "0700",
        "ssl": "off",  # A member's postgresql.conf names the certificate of an earlier task.
        FORMER_GENERATION_SETTING: task.settings.former_generation,
        **settings,
    }
    omitted = RELOADED_SETTINGS if settings.get("listen_addresses") else ()
    arguments = (f"--{name}={value}" for name, value in settings.items() if name not in omitted)
    command = (f"{runtime or task.runtime}/bin/postgres", "-D", str(data), *arguments)
    with ServerProcess(command, (lock, task.run_descriptor), task.record_crash) as server:
        server.wait_until(lambda: is_accepting_connections(data))
        yield server


def is_accepting_connections(data: Path) -> bool:
    return bool(read_ready_pid(data))


def read_ready_pid(data: Path) -> int:
    """Return the ID of the server's main process if it accepts connections, and otherwise 0."""
    lines = read_text_or_empty(data / "postmaster.pid").splitlines()
    is_ready = len(lines) > _STATUS_LINE and lines[_STATUS_LINE].strip() == "ready"
    return int(lines[0]) if is_ready and lines[0].isdecimal() else 0


def _measure_shared_memory() -> int:
    with suppress(OSError):
        return shutil.disk_usage("/dev/shm").free  # noqa: S108 - only its size is read
    return 0


def _write_if_changed(path: Path, text: str) -> bool:
    if read_text_or_empty(path) == text:
        return False
    write_atomic(path, text.encode())
    return True
