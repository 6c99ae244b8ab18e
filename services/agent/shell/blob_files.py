"""Reads and deletes the files of a node's image stores. Every method blocks, and can raise OSError.

A store's server owns these files and is less privileged than the agent, so symbolic links are ignored.
"""

from __future__ import annotations

import hashlib
import json
import os
import stat
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import IO, Final

from swarmbus.addons.images.store import ABANDONED_AFTER_S, DIGEST, BlobStore, is_leased, lock_directory
from swarmbus.agent.core.blob_cleanup import Blob, Blobs, Deletion, get_key_stack
from swarmbus.kit.model.syntax.image_names import decode_stack_name, encode_stack_name
from swarmbus.kit.model.workloads.image_manifests import compute_digest
from swarmbus.kit.runtime.clock import SystemClock

MANIFEST_BYTES_MAX: Final = 4 << 20
STACK_PARTS_MAX: Final = 100_000
ALL_STACKS_PARTS_MAX: Final = 400_000
"""Limit the agent's memory for the manifests of one stack and of all stacks. Further manifests count as unreadable."""
LOCK_TIMEOUT_S: Final = 10.0
_MANIFEST_START: Final = b'{"schemaVersion":2,'


class BlobFiles:
    def __init__(self, worker_dir: Path) -> None:
        self.cluster_root = worker_dir / "volumes" / "images"
        self.stacks_root = worker_dir / "stack-images"
        self._parts: dict[tuple[str, int, int], Mapping[str, int]] = {}

    def list_roots(self) -> list[Path]:
        return [each for each in (self.cluster_root, self.stacks_root) if os.path.isdir(each)]

    def read_change_times(self) -> list[int]:
        """Return a value that changes when a blob is added or removed."""
        return [directory.stat().st_mtime_ns for _, directory in self._list_directories()]

    def scan(self) -> Blobs:
        files = {(key, status.st_ino, status.st_ctime_ns): status for key, status in self._list_files()}
        parts = {version: each for version, each in self._parts.items() if version in files}
        blobs, counts, total, now = {}, Counter[str](), 0, SystemClock().wall()
        for version in sorted(files, key=lambda each: (each not in parts, files[each].st_size)):
            status, stack = files[version], get_key_stack(key := version[0])
            is_within_limits = not stack or (counts[stack] < STACK_PARTS_MAX and total < ALL_STACKS_PARTS_MAX)
            with suppress(FileNotFoundError):
                if version not in parts and is_within_limits:
                    parts[version] = self._read_parts(key)
                found = parts.get(version, {})
                counts[stack] += len(found)
                total += len(found) if stack else 0
                blobs[key] = Blob(status.st_size, status.st_mtime, is_leased(status.st_mtime, now), found)
        self._parts = parts
        return blobs

    def _list_files(self) -> Iterator[tuple[str, os.stat_result]]:
        for stack, directory in self._list_directories():
            for name in filter(DIGEST.fullmatch, os.listdir(directory)):
                with suppress(FileNotFoundError):
                    if stat.S_ISREG((status := os.lstat(f"{directory}/{name}")).st_mode):
                        yield f"{stack}/{name}", status

    def delete(self, choose: Callable[[Blobs], list[Deletion]]) -> list[Deletion]:
        """Choose and delete blobs while no upload can add or lease one."""
        with self._lock():
            chosen = choose(self.scan())
            for key in (*each.blobs for each in chosen):
                self._get_path(key).unlink(missing_ok=True)
        return chosen

    def set_times(self, keys: Iterable[str], scanned: Blobs, at: float) -> None:
        """Set the modification time of blobs, which releases their leases, unless those were renewed after the scan."""
        with self._lock():
            for key in keys:
                with suppress(FileNotFoundError):
                    if (path := self._get_path(key)).lstat().st_mtime == scanned[key].modified_at:
                        os.utime(path, (at, at), follow_symlinks=False)

    def remove_leftovers(self) -> None:
        """Remove the files of interrupted transfers, and the directories of stacks without blobs."""
        for stack, directory in self._list_directories():
            BlobStore(directory).remove_stale_temp_files()
            if stack and directory.stat().st_mtime < SystemClock().wall() - ABANDONED_AFTER_S:
                with suppress(OSError):  # The directory isn't empty.
                    directory.rmdir()

    def remove_if_corrupt(self, key: str) -> bool:
        with suppress(FileNotFoundError), self._open(key) as file:
            found = hashlib.sha256()
            while chunk := file.read(1 << 20):
                found.update(chunk)
            if not key.endswith(found.hexdigest()):
                with self._lock():
                    if os.fstat(file.fileno()).st_nlink:  # Otherwise, an upload has replaced the file.
                        self._get_path(key).unlink()
                        return True
        return False

    def _read_parts(self, key: str) -> Mapping[str, int]:
        """Return the blobs that a manifest lists, or nothing for any other blob."""
        with self._open(key) as file:
            if file.read(len(_MANIFEST_START)) != _MANIFEST_START:
                return {}
            content = _MANIFEST_START + file.read(MANIFEST_BYTES_MAX)
        stack, _, digest = key.partition("/")
        with suppress(ValueError, KeyError, TypeError, RecursionError, OverflowError):
            manifest = json.loads(content)
            sizes = {each["digest"]: int(each["size"]) for each in (manifest["config"], *manifest["layers"])}
            if digest == compute_digest(content) and all(map(DIGEST.fullmatch, sizes)):
                return {f"{stack}/{part}": size for part, size in sizes.items()}
        return {}

    def _open(self, key: str) -> IO[bytes]:
        return os.fdopen(os.open(self._get_path(key), os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb")

    def _get_path(self, key: str) -> Path:
        stack, _, digest = key.partition("/")
        return (self.stacks_root / encode_stack_name(stack) if stack else self.cluster_root) / digest

    def _list_directories(self) -> Iterator[tuple[str, Path]]:
        if self.cluster_root.is_dir():
            yield "", self.cluster_root
        for each in sorted(self.stacks_root.iterdir()) if self.stacks_root.is_dir() else ():
            if (stack := decode_stack_name(each.name)) and each.is_dir() and not each.is_symlink():
                yield stack, each

    @contextmanager
    def _lock(self) -> Iterator[None]:
        with ExitStack() as locks:
            for root in self.list_roots():
                locks.enter_context(lock_directory(root, LOCK_TIMEOUT_S))
            yield
