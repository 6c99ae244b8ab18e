"""Reads the agent's records of native processes, for the disk steps."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import msgspec

from swarmbus.kit.model.objects import SpecVersion
from swarmbus.kit.model.specs import ContainerSpec


class _Isolation(msgspec.Struct):
    is_boxed: bool = False


class Prepared(msgspec.Struct):
    """A task's ``prepared.json``."""

    apart: _Isolation | None = None
    program: str = ""
    python: str = ""
    app_env: tuple[tuple[str, str], ...] = ()
    app_path: tuple[str, ...] = ()
    has_tasks_group: bool = False
    """False if version 0.4.0 or earlier prepared the task."""


def iter_prepared(state_dir: Path) -> Iterator[tuple[str, Prepared]]:
    """Yield the ID and the record of each task whose record is readable."""
    for path in state_dir.glob("worker/process/*/prepared.json"):
        with suppress(OSError, ValueError, msgspec.DecodeError):
            yield path.parent.name, msgspec.json.decode(path.read_bytes(), type=Prepared)


def has_exited(state_dir: Path, task_id: str) -> bool:
    return (state_dir / "worker" / "tasks" / task_id / "exit.json").exists()


def read_container(state_dir: Path, task_id: str) -> ContainerSpec:
    """Return a task's container, or an empty one if the task is unknown."""
    query = "SELECT spec FROM tasks JOIN specs ON specs.id = spec_id WHERE tasks.id = ?"
    for (spec,) in execute(state_dir, query, task_id):
        with suppress(ValueError, msgspec.DecodeError):
            return msgspec.msgpack.decode(spec, type=SpecVersion).task.container
    return ContainerSpec()


def execute(state_dir: Path, statement: str, *values: str | bytes) -> list[Any]:
    """Run a statement in the agent's database. A missing or damaged database has no rows. Raises OSError."""
    import sqlite3  # noqa: PLC0415 - the supervisor doesn't load it for current data

    if not (path := state_dir / "worker" / "tasks.db").exists():
        return []
    try:
        with closing(sqlite3.connect(path, isolation_level=None)) as connection:
            return connection.execute(statement, values).fetchall()
    except sqlite3.OperationalError as error:
        raise OSError(f"{path}: {error}") from error
    except sqlite3.DatabaseError:  # The agent moves the file aside.
        return []
