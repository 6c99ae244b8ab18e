"""The base of the application and runtime caches: directories that images share, and a record for each image.

A record names an image's directories, so a task starts from them even if the image store is down or empty.

Invariant: a directory is never removed while a task uses it. A starting task holds its image until it has written
``prepared.json``, and each directory is claimed for that hold before its existence is checked.
"""

from __future__ import annotations

import threading
import weakref
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import msgspec

from swarmbus.agent.core.cleanup import CacheRemovals, Retention, plan_cache_removals
from swarmbus.agent.taskd.files import remove_tree
from swarmbus.kit.model.syntax.image_names import is_in_builtin_registry
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.files import sync_directory, write_atomic

PARTIAL_PREFIX: Final = ".half-"
UNRECORDED_RETENTION_S: Final = 7 * 86400.0
"""How long after its last use a directory stays if it has no record, for example because the disk was full."""


class ImageCache(ABC):
    """Its methods are thread-safe, and all except ``hold`` block."""

    def __init__(self, entries: Path, records: Path, used: Callable[[], Iterable[str]]) -> None:
        self._entries = entries
        self._records = records
        self._used = used
        self._locks: weakref.WeakValueDictionary[str, threading.Lock] = weakref.WeakValueDictionary()
        """One lock per directory, held while the directory is built."""
        self._guard = threading.Lock()
        """Orders claims and removals."""
        self._holds_guard = threading.Lock()
        """Never held during I/O, because the event loop takes it."""
        self._holds: Counter[str] = Counter()
        self._claims: dict[str, set[str]] = {}
        self._first_images: frozenset[str] | None = None
        """The current images in the first list. Only an earlier agent process can have lost a record."""
        self._unsaved: dict[Path, bytes] = {}
        """The records that a full disk had no space for. Each cleanup tries to write them."""

    @abstractmethod
    def clean_up(self) -> None:
        """Remove the files that belong to no complete directory."""

    @abstractmethod
    def _get_record_path(self, image: str) -> Path: ...

    @abstractmethod
    def _parse_names(self, record: bytes) -> Collection[str]:
        """Return the directories that a record names. Raises DecodeError."""

    @contextmanager
    def hold(self, image: str) -> Iterator[None]:
        """Protect the directories that are found or built for an image meanwhile."""
        with self._holds_guard:
            self._holds[image] += 1
            self._claims.setdefault(image, set())
        try:
            yield
        finally:
            with self._holds_guard:
                self._holds[image] -= 1
                if not self._holds[image]:
                    del self._holds[image], self._claims[image]

    def list_names(self) -> set[str]:
        return {each.name for each in self._entries.glob("[!.]*") if not each.suffix}

    def list_paths(self, names: Iterable[str]) -> list[Path]:
        """Return all paths that have the files of these directories."""
        return [self._entries / name for name in names]

    def plan_removals(self, retention: Retention) -> CacheRemovals:
        # Read the holds before the tasks' records, because a task writes its record before it releases its hold.
        with self._holds_guard:
            held, used = set(self._claims), set[str]().union(*self._claims.values())
        records = {path.name: self._parse_names(record) for path, record in self._unsaved.copy().items()}
        for path in self._records.glob("[!.]*.json"):
            with suppress(FileNotFoundError, msgspec.DecodeError):
                records[path.name] = self._parse_names(path.read_bytes())
        if not (names := self.list_names()) and not records:
            return CacheRemovals()
        used.update(self._used())
        retained = {self._get_record_path(image).name for image in held | retention.unpacked}
        if self._may_lack_image(retention, records):
            used.update(filter(self._was_recently_used, names.difference(*records.values())))
        return plan_cache_removals(retention, names, records, retained, used)

    def _may_lack_image(self, retention: Retention, records: Collection[str]) -> bool:
        """Return whether a directory without a record may be the last copy of a current image."""
        if self._first_images is None and retention.is_known:
            self._first_images = frozenset(filter(is_in_builtin_registry, retention.current))
        unstored = retention.current.intersection(self._first_images or ()) - retention.stored
        return any(self._get_record_path(image).name not in records for image in unstored)

    def _was_recently_used(self, name: str) -> bool:
        with suppress(FileNotFoundError):
            return abs(SystemClock().wall() - (self._entries / name).stat().st_mtime) < UNRECORDED_RETENTION_S
        return False

    def free(self, retention: Retention) -> None:
        with self._guard:
            removals = self.plan_removals(retention)
            trash = {name: self._entries / f"{PARTIAL_PREFIX}{name}" for name in removals.directories}
            for name, path in trash.items():
                remove_tree(str(path))
                (self._entries / name).rename(path)
            if trash:  # After a power failure, a directory that has its final name must be complete.
                sync_directory(self._entries)
            for name in removals.records:
                (self._records / name).unlink(missing_ok=True)
                self._unsaved.pop(self._records / name, None)
        for path in trash.values():
            remove_tree(str(path))
        if trash:
            self.clean_up()
        self._save_records()

    def _write_record(self, image: str, record: bytes) -> None:
        with self._guard:
            self._unsaved[self._get_record_path(image)] = record
        self._save_records()

    def _save_records(self) -> None:
        with self._guard, suppress(OSError):
            for path, record in self._unsaved.copy().items():
                self._records.mkdir(mode=0o700, exist_ok=True)
                write_atomic(path, record)
                del self._unsaved[path]

    def _claim(self, image: str, name: str) -> threading.Lock:
        """Protect a directory of a held image, and return the lock for building it."""
        with self._guard, self._holds_guard:
            self._claims[image].add(name)
            return self._locks.setdefault(name, threading.Lock())

    def _read_record(self, image: str) -> bytes | None:
        """Return an image's record if all of its directories exist."""
        with self._guard, suppress(OSError, msgspec.DecodeError):
            path = self._get_record_path(image)
            record = self._unsaved.get(path) or path.read_bytes()
            if all((self._entries / name).is_dir() for name in self._parse_names(record)):
                return record
        return None
