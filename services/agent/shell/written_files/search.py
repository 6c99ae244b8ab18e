"""Compares a task's directory with its image, by the times of its files."""

from __future__ import annotations

import os
import stat
from collections.abc import Collection
from contextlib import suppress
from typing import Final

from swarmbus.agent.core import written_files as rules
from swarmbus.agent.drivers.api import OwnFiles
from swarmbus.agent.drivers.file_trees import DEPTH_MAX, find_status, open_directory, open_file
from swarmbus.kit.model.workloads.persistent_paths import is_covered
from swarmbus.kit.model.workloads.written_files import WrittenPath

ENTRIES_MAX: Final = 500_000
_COLLECTION_S: Final = 30.0
_HEAD_BYTES: Final = 32
_MEASURED_BYTES: Final = 8 << 20


def measure_file(directory: int, name: str) -> tuple[bytes, int]:
    """Return a file's first bytes, and its ``content_bytes``."""
    with open_file(directory, name) as file:
        head, size = file.read(_HEAD_BYTES), os.fstat(file.fileno()).st_size
        if not rules.is_database(name, head):
            return head, size
        content = head + file.read(_MEASURED_BYTES)
    size -= len(content)
    with suppress(OSError), open_file(directory, f"{name}-wal") as log:
        content = rules.apply_sqlite_log(content, log.read(_MEASURED_BYTES))
    return head, size + len(content) - content.count(0)


class FileSearch:
    """One search. It blocks, and raises OSError."""

    def __init__(self, files: OwnFiles) -> None:
        self._files = files
        self._entries_left = ENTRIES_MAX
        self.sqlite_files: list[str] = []
        self._collected: dict[str, float] = {}
        """For each directory that Django's ``collectstatic`` has filled in this task, when it had finished."""
        self.problem = ""
        with open_directory(files.directory) as top:
            self._shares_root_files = not files.prefix and os.fstat(top).st_uid != 0
            found = self._search(top, files.prefix, set(os.listdir(top))).paths
        self.paths: tuple[WrittenPath, ...] = tuple(
            sorted(
                found,
                key=lambda each: (not each.has_database, each.is_scratch, each.is_file, -each.content_bytes, each.path),
            )
        )

    def _search(self, directory: int, prefix: str, names: Collection[str]) -> rules.DirectorySummary:
        files = self._files
        has_code = any(is_covered(each, [prefix]) for each in (*files.skipped, *files.code_directories))
        summary = rules.DirectorySummary(prefix, has_code)
        has_new_names = not files.is_copy and os.fstat(directory).st_mtime > files.since
        if "admin" in names and not has_code:
            with suppress(OSError), open_directory(directory, "admin/js/admin") as scripts:
                if (written_at := os.lstat("RelatedObjectLookups.js", dir_fd=scripts).st_mtime) > files.since:
                    self._collected[prefix] = written_at + _COLLECTION_S
        for name in sorted(names):
            self._entries_left -= 1
            if self._entries_left < 0 or prefix.count("/") >= DEPTH_MAX:
                self.problem = "the task has too many files, or nests them too deep"
                break
            if name in rules.DEPENDENCIES:
                summary.add_shipped(name)
            elif not (rules.is_cache(name) or rules.is_journal(name, names) or prefix + name in files.skipped):
                try:
                    self._add_entry(summary, directory, name, has_new_names=has_new_names)
                except FileNotFoundError:
                    continue
                except OSError as error:
                    self.problem = f"cannot read {prefix + name!a}: {error.strerror}"
        return summary

    def _add_entry(self, summary: rules.DirectorySummary, directory: int, name: str, *, has_new_names: bool) -> None:
        status, since = os.lstat(name, dir_fd=directory), self._files.since
        if stat.S_ISDIR(status.st_mode):
            with open_directory(directory, name) as child:
                names = set(os.listdir(child))
                found = self._search(child, f"{summary.prefix}{name}/", names)
            is_database = rules.is_database_directory(names)
            summary.add_directory(found, is_changed=status.st_mtime > since, is_one_database=is_database)
        elif stat.S_ISLNK(status.st_mode):  # The directory may exist only for the link of a persistent path.
            summary.has_shipped_files = True
        elif stat.S_ISREG(status.st_mode):
            # An extracted or moved file can have an old time. In WAL mode, only a database's log may have changed.
            is_new = has_new_names and status.st_ctime > since and not rules.is_code(name)
            is_written = status.st_mtime > since or is_new or _has_log(directory, name, since)
            if not is_written or (self._shares_root_files and status.st_uid == 0 and status.st_nlink > 1):
                summary.add_shipped(name, is_executable=bool(status.st_mode & stat.S_IXUSR))
                return
            head, size = measure_file(directory, name)
            is_generated = any(
                summary.prefix.startswith(x) and status.st_mtime < at for x, at in self._collected.items()
            )
            is_generated |= name.startswith(".") and size == len(head) and head.isspace()  # As from `echo > .env`.
            summary.add_written(
                name, size, status.st_size, has_database=rules.is_database(name, head), is_generated=is_generated
            )
            if head.startswith(rules.SQLITE_HEADER):
                self.sqlite_files.append(summary.prefix + name)


def _has_log(directory: int, name: str, since: float) -> bool:
    """Return whether a database has a changed log. That of a reader is empty."""
    with suppress(OSError):
        logs = (find_status(directory, name + suffix) for suffix in ("-wal", ".wal"))
        return any(each is not None and each.st_size > 0 and each.st_mtime > since for each in logs)
    return False
