"""Reads and writes the files that mark a member's volume, and turns a member's data into a single server's."""

from __future__ import annotations

import shutil

import msgspec

from swarmbus.features.databases.core.member_config import WAL_LIMIT_FILE
from swarmbus.features.databases.core.member_names import MARKER_FILE, MEMBER_NAMES, RETIRED_FILE, UNUSABLE_FILE
from swarmbus.features.databases.core.member_volumes import Marker, Volume
from swarmbus.features.databases.programs.server.postgres_origins import check_major_version
from swarmbus.features.databases.programs.server.postgres_process import PRIVATE, run_postgres
from swarmbus.features.databases.programs.server.task import ServerTask, log
from swarmbus.kit.errors import DataLoss
from swarmbus.kit.runtime.files import sync_directory, write_atomic


def inspect_volume(task: ServerTask) -> Volume:
    path = task.volume / MARKER_FILE
    try:
        marker = msgspec.json.decode(path.read_bytes(), type=Marker)
    except FileNotFoundError:
        marker = None
    except msgspec.DecodeError as error:
        raise DataLoss(f"the file {path} in the volume of database {task.settings.name} is damaged: {error}") from None
    generation = task.settings.generation
    return Volume(
        marker=marker,
        has_data=task.data.exists(),
        is_unusable=(task.volume / UNUSABLE_FILE).exists(),
        is_retired=(marker is None or marker.generation == generation) and generation in _list_retired(task),
    )


def _list_retired(task: ServerTask) -> list[str]:
    path = task.volume / RETIRED_FILE
    return path.read_text(errors="replace").split() if path.exists() else []


def write_marker(task: ServerTask, *, is_seed: bool = False, commits_alone: bool = False) -> None:
    marker = Marker(generation=task.settings.generation, is_seed=is_seed, commits_alone=commits_alone)
    write_atomic(task.volume / MARKER_FILE, msgspec.json.encode(marker))


def set_unusable(task: ServerTask, *, is_unusable: bool) -> None:
    if is_unusable:
        (task.volume / UNUSABLE_FILE).touch()
    else:
        (task.volume / UNUSABLE_FILE).unlink(missing_ok=True)
    sync_directory(task.volume)


def take_over(task: ServerTask, lock: int) -> None:
    """Remove what belongs to a member. The marker goes last, so the next start repeats an interrupted attempt."""
    log("converting the data of a member into that of a single server")
    check_major_version(task, task.data, task.settings.major_version)
    retired = {*_list_retired(task), task.settings.former_generation}
    write_atomic(task.volume / RETIRED_FILE, "".join(f"{each}\n" for each in sorted(retired)).encode())
    write_atomic(task.data / "postgresql.conf", b"")
    for name in (WAL_LIMIT_FILE, "patroni.dynamic.json", *(each.name for each in task.data.glob("*.conf.backup"))):
        (task.data / name).unlink(missing_ok=True)
    for name in MEMBER_NAMES:
        if (slot := task.data / "pg_replslot" / name).exists():
            shutil.rmtree(slot.rename(slot.with_suffix(".tmp")))  # PostgreSQL deletes a leftover with this suffix.
    # A member always starts as a standby, so the last primary may be one. This replays its WAL and promotes it.
    if (task.data / "standby.signal").exists():
        (task.data / "standby.signal").rename(task.data / "recovery.signal")
    with run_postgres(task, lock, {**PRIVATE, "restore_command": "false", "hot_standby": "off"}):
        pass
    (task.volume / MARKER_FILE).unlink()
    sync_directory(task.volume)
