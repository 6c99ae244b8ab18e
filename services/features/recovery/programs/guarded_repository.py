"""Serves one repository to nodes that have neither its password nor the right to delete backups.

A node gets a key file that its own token opens, so the destination has only the key file of the data key.

Invariants:

- Apart from the configuration, which is written once, a file's name is its checksum. So nothing is overwritten.
- A node deletes only locks, and snapshots that aren't backups or that the retention policy expires.
- A new snapshot has about the current time, so that it can't displace the backups of earlier days.
"""

from __future__ import annotations

import errno
import hashlib
import threading
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import Final

from swarmbus.features.recovery.programs.restic_files import Key, decode_snapshot, unwrap_key, wrap_key
from swarmbus.features.recovery.programs.storages import Storage
from swarmbus.features.volume_backups.core.branches import Snapshot, group_branches
from swarmbus.features.volume_backups.core.retention import list_expired_snapshots
from swarmbus.features.volume_backups.programs.restic import SnapshotListing, group_snapshots
from swarmbus.features.volume_backups.programs.restic_rest_server import locate_file

_ID_LENGTH: Final = 64
CLOCK_SKEW_MAX_S: Final = 3600.0
BACKDATING_MAX_S: Final = 86400.0
"""How much older than the newest backup a new one can be. Its time is the start of its upload."""


class GuardedRepository:
    """Every method raises OSError."""

    def __init__(self, storage: Storage, directory: str, name: str, data_key: str) -> None:
        self._storage, self._directory, self._name, self._data_key = storage, Path(directory), name, data_key
        self._lock = threading.RLock()
        self._keys: dict[str, Key | None] = {}
        self._snapshots: dict[str, Snapshot] = {}
        self._deletable: set[str] = set()

    def list_files(self, kind: str, token: str) -> dict[str, int]:
        if kind == "keys":
            return {name: len(content) for name, content in self._wrap_keys(token, is_cached=False).items()}
        return self._storage.list_files(f"{self._directory}/{kind}")

    def measure(self, kind: str, name: str, token: str) -> int:
        return len(self.read(kind, name, token)) if kind == "keys" else self._storage.measure(self._locate(kind, name))

    def read(self, kind: str, name: str, token: str, start: int = 0, length: int = 0) -> bytes:
        if kind != "keys":
            return self._storage.read(self._locate(kind, name), start, length)
        if (content := self._wrap_keys(token, is_cached=True).get(name)) is None:
            raise OSError(errno.ENOENT, "no such key")
        return content[start:][: length or None]

    def add(self, kind: str, name: str, content: bytes, token: str, now: float) -> None:
        """Also raises ValueError."""
        if kind != "config" and hashlib.sha256(content).hexdigest() != name:
            raise ValueError("the file does not match its name")
        if kind in {"data", "index", "locks"}:
            self._storage.write(self._locate(kind, name), content)
            return
        with self._lock:
            if kind == "snapshots":
                self._check_snapshot(decode_snapshot(content, self._get_key()), now)
                self._deletable.clear()
            else:
                self._check_new(kind)
            if kind == "keys":
                content = wrap_key(unwrap_key(content, token), self._data_key)
                name = hashlib.sha256(content).hexdigest()
            self._storage.write(self._locate(kind, name), content)

    def delete(self, kind: str, name: str, keep: Sequence[str]) -> None:
        if kind == "snapshots":
            with self._lock:
                if name not in self._deletable:
                    self._deletable = _find_deletable(self._list_snapshots(), keep)
                if name in self._deletable:
                    self._storage.delete(self._locate(kind, name))
                    return
        if kind != "locks":
            raise OSError(errno.EPERM, "a backup job can delete only the snapshots that its retention policy expires")
        self._storage.delete(self._locate(kind, name))

    def _locate(self, kind: str, name: str) -> str:
        return str(locate_file(self._directory, kind, name))

    def _check_new(self, kind: str) -> None:
        """Accept a key file or a configuration only as part of creating the repository."""
        with suppress(FileNotFoundError):
            self._storage.measure(self._locate("config", ""))
            raise OSError(errno.EPERM, "the repository already exists")
        if self._storage.list_files(f"{self._directory}/{'keys' if kind == 'keys' else 'snapshots'}"):
            raise OSError(errno.EPERM, "the repository has lost its configuration")

    def _check_snapshot(self, snapshot: Snapshot, now: float) -> None:
        if snapshot.hostname != self._name:  # It is a marker, or no listing has it.
            return
        times = (snapshot.created_at, datetime.fromisoformat(snapshot.time).timestamp())
        earliest = now - BACKDATING_MAX_S
        if min(times) < earliest:
            newest = max((each.created_at for each in self._list_snapshots().backups), default=0.0)
            earliest = min(newest, now) - BACKDATING_MAX_S
        if not all(earliest <= each <= now + CLOCK_SKEW_MAX_S for each in times):
            raise OSError(errno.EPERM, "the clock of the volume's node differs from that of the managers")

    def _read_keys(self) -> None:
        known, self._keys = self._keys, {}
        for name in self._storage.list_files(f"{self._directory}/keys"):
            if name not in known:
                known[name] = None
                with suppress(ValueError):  # An admin can add a key with another password.
                    known[name] = unwrap_key(self._storage.read(self._locate("keys", name)), self._data_key)
            self._keys[name] = known[name]

    def _wrap_keys(self, token: str, *, is_cached: bool) -> dict[str, bytes]:
        with self._lock:
            if not (is_cached and self._keys):
                self._read_keys()
            files = [wrap_key(each, token) for each in self._keys.values() if each]
        return {hashlib.sha256(each).hexdigest(): each for each in files}

    def _get_key(self) -> Key:
        if not any(self._keys.values()):
            self._read_keys()
        for key in filter(None, self._keys.values()):
            return key
        raise OSError(errno.ENOENT, "the repository has no key")

    def _list_snapshots(self) -> SnapshotListing:
        names, key = self._storage.list_files(f"{self._directory}/snapshots"), self._get_key()
        self._snapshots = {name: each for name, each in self._snapshots.items() if name in names}
        is_partial = False
        for name in (each for each in names if each not in self._snapshots and len(each) == _ID_LENGTH):
            try:
                self._snapshots[name] = decode_snapshot(self._storage.read(self._locate("snapshots", name)), key)
            except ValueError:
                is_partial = True
        return group_snapshots(list(self._snapshots.values()), self._name, is_partial=is_partial)


def _find_deletable(listing: SnapshotListing, keep: Sequence[str]) -> set[str]:
    if listing.is_partial:  # The unreadable snapshot may be the marker that makes a leftover a backup.
        return {each.id for each in listing.leftovers} & {each.original or "" for each in listing.backups}
    found = [*listing.leftovers, *listing.damage_markers]
    for name in {each.series for each in listing.backups}:
        series = [each for each in listing.backups if each.series == name]
        found += (*list_expired_snapshots(series, branch.head, keep) for branch in group_branches(series))
    return {each.id for each in found}
