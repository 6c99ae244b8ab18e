"""Stores the files of exited tasks in ``worker/retained-files/ID``, as ``record.json`` and the tree ``files``.

Invariants:

- Only the agent's user can enter the directory.
- Files are on disk before their record, and on their volume before they are deleted here.
- Files that are deleted before their week is over leave a record that reports it.
"""

from __future__ import annotations

import os
import posixpath
import secrets
import shutil
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from swarmbus.agent.core.written_files import COPIES_MAX, RetainedRecord, select_excess
from swarmbus.agent.drivers.file_trees import copy_tree, find_status, open_directory, set_owner
from swarmbus.agent.shell.written_files.merge import REPLACED, VolumeMerge, list_with_journals
from swarmbus.agent.taskd.files import remove_tree
from swarmbus.kit.model.workloads.persistent_paths import is_covered
from swarmbus.kit.model.workloads.written_files import FileMove, WrittenPath
from swarmbus.kit.runtime.files import make_directory, sync_file_system, write_atomic
from swarmbus.kit.runtime.log import Log

RETAINED_S: Final = 7 * 24 * 3600.0
EXCESS_RETAINED_S: Final = 24 * 3600.0
"""How long the most valuable of a stack's files over the limit stay, so that a user can react to the report."""
DISK_SHARE: Final = 0.1
OVER_LIMIT: Final = "they exceed the node's limit for retained files"


class Destination(NamedTuple):
    volume: Path
    path: str
    """Empty for the volume's top directory."""
    keeps_owners: bool = False
    """Whether the files keep their owners, as in a container. Otherwise, they get the volume's."""


class RetainedFileStore:
    """Its methods block, raise OSError, and must not run concurrently."""

    def __init__(self, worker_dir: Path) -> None:
        self._directory = worker_dir / "retained-files"
        self.records: Mapping[str, RetainedRecord] = {}
        """It is replaced and never changed, so that other threads can read it."""

    def load(self) -> None:
        for each in self._directory.glob("*"):
            try:
                record = msgspec.json.decode((each / "record.json").read_bytes(), type=RetainedRecord)
                self.records = {**self.records, each.name: record}
            except FileNotFoundError:  # The task of an interrupted copy still has its files.
                remove_tree(str(each))
            except (OSError, msgspec.MsgspecError) as error:
                Log("files").warning("failed to read record of retained files", path=str(each), reason=str(error))

    def clear_export_directory(self) -> Path:
        remove_tree(str(path := self._directory / "export"))
        make_directory(self._directory)
        make_directory(path)
        return path

    def keep(self, record: RetainedRecord, source: str, paths: Iterable[str]) -> None:
        """Add the paths of an exited task's directory to a record's files. A failed path doesn't stop the others."""
        top, size, failure = self._create_tree(record), record.disk_bytes, None
        for parent, name in map(posixpath.split, paths):
            try:
                with open_directory(source, parent) as old, open_directory(top, parent, creates=True) as new:
                    # A link in the place of a path leads to the volume that already has it.
                    if name not in {"", ".", ".."} and not os.path.islink(f"/proc/self/fd/{old}/{name}"):
                        size += sum(copy_tree(old, each, new) for each in list_with_journals(name))
            except FileNotFoundError, NotADirectoryError:
                continue
            except OSError as error:
                failure = error
        sync_file_system(top)
        files = replace(record.files, problem=str(failure.strerror)) if failure else record.files
        self.save(replace(record, files=files, disk_bytes=size))
        if failure:
            raise failure

    def move(self, source: str, move: FileMove, locations: Mapping[str, Destination], receiver: RetainedRecord) -> None:
        """Merge a record's files into volumes. The versions that they replace get a record like ``receiver``."""
        record, top = self.records[source], self.locate(source)
        replaced = replace(receiver, lineage="", files=replace(receiver.files, id=f"replaced-{secrets.token_hex(5)}"))
        moved = []
        for path, location in locations.items():
            merge = _merge_path(top, path, location, replaced.files.id, is_preferred=source in move.preferred)
            if merge is not None and merge.is_complete:
                moved.append(path)
            if merge is not None and merge.replaced_bytes:
                replaced = self._keep_replaced(replaced, path, location, merge.replaced_bytes)
        self.release(replace(record, moves=(*record.moves, move.id)), moved, locations)

    def locate(self, source: str) -> Path:
        return self._directory / source / "files"

    def release(self, record: RetainedRecord, moved: Collection[str], handled: Collection[str] = ()) -> None:
        """Delete the paths that a volume or a task now has. Those in ``handled`` have another version there."""
        top = self.locate(record.files.id)
        left = tuple(each for each in record.files.paths if not is_covered(each.path, moved))
        superseded = (x.path for x in left if is_covered(x.path, (*handled, *record.files.superseded)))
        files = replace(record.files, paths=left, superseded=tuple(superseded))
        size = max(1, record.disk_bytes - record.files.content_bytes + files.content_bytes) if left else 0
        self.save(replace(record, files=files, disk_bytes=size))
        for parent, name in map(posixpath.split, moved):
            with suppress(OSError), open_directory(top, parent) as directory:
                for each in list_with_journals(name):
                    remove_tree(f"/proc/self/fd/{directory}/{each}")

    def _keep_replaced(
        self, record: RetainedRecord, path: str, location: Destination, content_bytes: int
    ) -> RetainedRecord:
        (parent, name), top = posixpath.split(location.path), self._create_tree(record)
        with (
            open_directory(location.volume, f"{REPLACED}/{record.files.id}/{parent}") as old,
            open_directory(top, posixpath.dirname(path) if name else path, creates=True) as new,
        ):
            size = sum(copy_tree(old, each, new) for each in (list_with_journals(name) if name else os.listdir(old)))
        written = WrittenPath(
            path=path, is_file=not (top / path.lstrip("/")).is_dir(), content_bytes=content_bytes, size_bytes=size
        )
        files = replace(record.files, paths=(*record.files.paths, written), superseded=(*record.files.superseded, path))
        self.save(record := replace(record, files=files, disk_bytes=record.disk_bytes + size))
        return record

    def enforce_limits(self, now: float, needed: Collection[str]) -> None:
        """Delete the files that have expired or exceed the limit, except for those that a move needs."""
        lost = Counter[str]()
        # A task in the history needs its record, or else a restarted agent would keep its outdated files again.
        for record in sorted(self.records.values(), key=lambda each: -each.files.retained_at):
            files = record.files
            lost[files.service_name] += not record.disk_bytes
            is_surplus = not record.disk_bytes and lost[files.service_name] > COPIES_MAX
            if files.id not in needed and (now >= files.retained_at + RETAINED_S or is_surplus):
                remove_tree(str(self._directory / files.id))
                self.records = {key: each for key, each in self.records.items() if key != files.id}
        if not (stored := [x for x in self.records.values() if x.disk_bytes and x.files.id not in needed]):
            return
        spared = set()
        for record in select_excess(stored, int(shutil.disk_usage(self._directory).total * DISK_SHARE)):
            files = record.files
            expires_at = min(files.expires_at, now + EXCESS_RETAINED_S)
            if files.stack not in spared and now < expires_at:
                spared.add(files.stack)
                self.save(replace(record, files=replace(files, expires_at=expires_at)))
            else:
                Log("files").warning(
                    "deleting retained files over the limit", task=files.id, service=files.service_name
                )
                remove_tree(str(self._directory / files.id / "files"))
                self.save(replace(record, files=replace(files, problem=OVER_LIMIT, expires_at=0.0), disk_bytes=0))

    def save(self, record: RetainedRecord) -> None:
        self.records = {**self.records, record.files.id: record}
        write_atomic(self._create_tree(record).with_name("record.json"), msgspec.json.encode(record))

    def _create_tree(self, record: RetainedRecord) -> Path:
        make_directory(self._directory)
        make_directory(top := self._directory / record.files.id / "files")
        return top


def _merge_path(
    top: Path, path: str, location: Destination, replaced_id: str, *, is_preferred: bool
) -> VolumeMerge | None:
    """Return the finished merge, or None if the tree lacks the path."""
    parent, name = posixpath.split(path)
    try:
        with open_directory(top, parent) as source:
            status = None if name in {"", ".", ".."} else find_status(source, name)
    except FileNotFoundError, NotADirectoryError:
        return None
    if status is None:
        return None
    with open_directory(top, parent) as source, open_directory(location.volume) as volume:
        own = os.fstat(volume)
        if location.keeps_owners and own.st_uid == 0:
            set_owner(volume, (status.st_uid, status.st_gid))
        owner = None if location.keeps_owners else (own.st_uid, own.st_gid)
        merge = VolumeMerge(volume, replaced_id, owner, is_preferred=is_preferred)
        if location.path:
            merge.merge_entry(source, name, posixpath.dirname(location.path))
        else:
            with open_directory(source, name) as directory:
                merge.merge_directory(directory, "")
        sync_file_system(volume)
    return merge
