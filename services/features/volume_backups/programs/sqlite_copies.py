"""Writes a consistent copy of each SQLite database in a volume, as the ``before`` hook of a native task.

Invariants:

- Only a hook runs this code. A backup job may be root, so it must not open a task's files with SQLite.
- A copy appears complete or not at all, and the live database is only read.
- A database that can't be copied doesn't prevent the backup, which reports that database if it was in use.
"""

from __future__ import annotations

import os
import shutil
import sqlite3
from collections.abc import Iterator, Mapping
from contextlib import closing
from pathlib import Path
from typing import Final

from swarmbus.features.volume_backups.programs.database_files import list_sqlite_files
from swarmbus.features.volume_backups.records import CONSISTENT_SUFFIX
from swarmbus.kit.errors import NotFound
from swarmbus.kit.model.syntax.time_format import format_size

_LOCK_TIMEOUT_S: Final = 30.0
_RESERVED_BYTES: Final = 64 << 20
"""The disk space that remains for the application's own writes."""


def find_mounted_volume(name: str, environment: Mapping[str, str]) -> Path:
    """Return the directory of a volume of this native task. Raises NotFound."""
    for variable, value in environment.items():
        if variable.startswith("SWARMBUS_VOLUME_") and Path(value).name == name and Path(value).is_dir():
            return Path(value).absolute()
    raise NotFound(f"this task doesn't mount a volume {name!r}: use the name from `swarmctl volume ls`")


def copy_databases(volume: Path) -> Iterator[str]:
    """Copy each database, and yield a line with the outcome."""
    for path in list_sqlite_files(volume):
        name = str(path.relative_to(volume))
        try:
            _copy_database(path)
        except (OSError, sqlite3.Error) as error:
            yield f"warning: cannot copy {name!r}: {error}"
        else:
            yield f"copied {name!r}"


def _copy_database(path: Path) -> None:
    copy, partial = Path(f"{path}{CONSISTENT_SUFFIX}"), Path(f"{path}{CONSISTENT_SUFFIX * 2}")
    copy.unlink(missing_ok=True)
    partial.unlink(missing_ok=True)
    with closing(sqlite3.connect(f"{path.as_uri()}?mode=ro", uri=True, timeout=_LOCK_TIMEOUT_S)) as source:
        # The read transaction takes the lock with a timeout. ``backup`` would retry forever.
        source.execute("begin")
        [(size,)] = source.execute("select page_count * page_size from pragma_page_count, pragma_page_size")
        if shutil.disk_usage(path.parent).free < size + _RESERVED_BYTES:
            raise OSError(f"the copy needs {format_size(size + _RESERVED_BYTES)} of free disk space")
        try:
            partial.touch(0o600, exist_ok=False)
            with closing(sqlite3.connect(partial)) as target:
                target.executescript("pragma journal_mode = off; pragma synchronous = off")
                source.backup(target)
            os.replace(partial, copy)
        finally:
            partial.unlink(missing_ok=True)
