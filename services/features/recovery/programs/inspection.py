"""Finds out which snapshots the destination can restore, for the leader's ``Poll`` and ``Verify`` requests.

Invariants:

- A result is reused only while the destination lists the same files for its repository.
- Once a damaged snapshot is reported, the index has only readable data. Otherwise, an upload would skip the lost data.
- No snapshot of a volume is deleted, because its other files can be restored, and the next upload may complete it.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import msgspec
from msgspec.structs import replace

from swarmbus.features.recovery.core import store_service as store
from swarmbus.features.recovery.core.store_service import IMAGES, STATES
from swarmbus.features.recovery.programs.images import ImageRepository
from swarmbus.features.recovery.programs.repositories import CATALOG, list_objects, list_snapshots
from swarmbus.features.recovery.programs.storages import open_storage
from swarmbus.features.volume_backups.core.branches import Snapshot
from swarmbus.features.volume_backups.programs.restic import ResticRepository
from swarmbus.kit.errors import DataLoss, FailedPrecondition
from swarmbus.kit.model.syntax.json_decoding import decode_json_or_none
from swarmbus.kit.model.value import Value
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.files import read_text_or_empty, remove_path, write_atomic

SAMPLE_BYTES: Final = 128 << 20
"""The most data that a check reads from a repository. It always verifies that all of the data exists."""
SAMPLE_INTERVAL_S: Final = 3600.0
"""Limits the downloads for a script that keeps requesting checks. Smaller backups are read proportionally more often."""
REUSE_S: Final = 60.0
_RECENT_S: Final = 2 * 86400.0
_PARALLEL_CHECKS: Final = 3
_LOCK_WAIT: Final = "--retry-lock=2m"
_DAMAGED_PACKS: Final = re.compile(r"^restic repair packs ([0-9a-f ]+)$", re.MULTILINE)
_WRONG_INDEX: Final = re.compile(r"^pack |LoadIndex|loading index", re.MULTILINE)
_FAILED_READ: Final = re.compile(r"Load\(<")
_FILE_NAME: Final = re.compile(r"[0-9a-f]{64}")
_INTACT_SNAPSHOT: Final = re.compile(r"^snapshot (\w+) of .*\n\n", re.MULTILINE)
"""Matches a snapshot for which ``restic repair snapshots`` prints no change."""
_MISSING: Final = "is missing from the destination"
_DAMAGED: Final = "is damaged at the destination"


class _Result(Value):
    """The last inspection of a repository, which is stored in the task's directory."""

    files: str = ""
    """A digest of the repository's files before the inspection, or empty if they weren't listed."""
    snapshots: tuple[Snapshot, ...] = ()
    """The complete backups, without those that a check found damaged."""
    damaged: tuple[str, ...] = ()
    checked_at: float = 0.0
    read_at: float = 0.0
    is_suspect: bool = False
    """Whether data was damaged that only a sample covered, so that the next check must read everything."""


class Inspection:
    def __init__(
        self,
        open_repository: Callable[[str, str], ResticRepository],
        lock_repository: Callable[[str], AbstractContextManager[None]],
    ) -> None:
        """``open_repository`` takes a name and the directory for restic's cache."""
        self._open, self._lock = open_repository, lock_repository

    def poll(self, name: str) -> tuple[Snapshot, ...]:
        """Return the snapshots of ``STATES`` or ``CATALOG``. If they are unchanged, this takes one request to S3."""
        with self._lock(STATES), self._open_for_check(name) if name == CATALOG else nullcontext() as catalog:
            repository = catalog or self._open(name, "cache")
            objects = _list_if_possible(repository, f"{repository.directory_name}/")
            files, last = _digest_files(objects, ""), _read_result(repository)
            if not files or files != last.files:
                last = replace(last, files=files, snapshots=list_snapshots(repository).snapshots, checked_at=0.0)
                _write_result(repository, last)
            return last.snapshots

    def verify(self, request: store.Verify) -> tuple[dict[str, str], tuple[Snapshot, ...]]:
        """Return the problem of each repository that has one, and the intact states. Raises a SwarmError in an outage."""
        states = self._open(STATES, "cache")
        objects = _list_if_possible(states, "")
        results: dict[str, _Result] = {}

        def find_problem(name: str) -> str:
            with self._lock(name), self._open_for_check(name, request.snapshots[name]) as repository:
                files = _digest_files(objects, f"{repository.directory_name}/")
                try:
                    results[name] = _check(repository, files)
                except DataLoss as error:
                    list_snapshots(self._open(CATALOG, "cache"))  # An outage isn't damage, and raises its own error.
                    return f"cannot be verified ({repository.format_restart_remedy()}): {error}"
                if name == IMAGES:
                    found = ImageRepository(repository, results[name].snapshots).measure(request.images)
                    if results[name].is_suspect:
                        return _DAMAGED
                    return "" if found.keys() >= set(request.images) else "is incomplete at the destination"
                return _judge_newest(results[name], request.snapshots[name])

        with ThreadPoolExecutor(_PARALLEL_CHECKS) as pool:
            problems = dict(zip(request.snapshots, pool.map(find_problem, request.snapshots), strict=True))
        return {name: text for name, text in problems.items() if text}, results.get(STATES, _Result()).snapshots

    @contextmanager
    def _open_for_check(self, name: str, snapshot_id: str = "") -> Iterator[ResticRepository]:
        """Yield a repository whose cache has nothing that a recovery needs, because that would hide a damaged original.

        The files of earlier days' snapshots stay cached. Each would take a request, and no copy is judged by them.
        """
        cache = Path("checks", hashlib.sha256(name.encode()).hexdigest())
        cache.mkdir(parents=True, exist_ok=True)
        for path in cache.glob("*/snapshots/*/*"):
            is_recent = SystemClock().wall() - path.stat().st_mtime < _RECENT_S
            if is_recent or name in {CATALOG, IMAGES} or (snapshot_id and path.name.startswith(snapshot_id)):
                path.unlink()
        try:
            yield self._open(name, str(cache))
        finally:
            for path in (*cache.glob("*/data"), *cache.glob("*/index")):
                remove_path(path)


def _list_if_possible(repository: ResticRepository, directory: str) -> dict[str, str] | None:
    try:
        return list_objects(repository, directory)
    except OSError:  # restic then explains the failure.
        return None


def _judge_newest(result: _Result, snapshot_id: str) -> str:
    """Return the problem of a snapshot. For an empty ID, the leader judges the snapshots by their signed records."""
    if result.is_suspect:
        return _DAMAGED
    if not snapshot_id or any(each.id.startswith(snapshot_id) for each in result.snapshots):
        return ""
    return _DAMAGED if any(each.startswith(snapshot_id) for each in result.damaged) else _MISSING


def _check(repository: ResticRepository, files: str) -> _Result:
    """Check a repository, and repair its index if necessary.

    Raises DataLoss if it can't be repaired, and another SwarmError if the result is inconclusive.
    """
    last, now = _read_result(repository), SystemClock().wall()
    if files and files == last.files and abs(now - last.checked_at) < REUSE_S and not last.is_suspect:
        return last
    listing = list_snapshots(repository)
    if listing.is_partial:
        _set_corrupt_snapshots_aside(repository)
    if not (snapshots := listing.snapshots):
        return _Result()
    result = _Result(files=files, snapshots=snapshots, checked_at=now, read_at=last.read_at)
    share = min(1.0, (snapshots[-1].size_bytes or SAMPLE_BYTES) / SAMPLE_BYTES)
    flags: tuple[str, ...] = ("--read-data",) if last.is_suspect else ()
    if not last.is_suspect and abs(now - last.read_at) >= share * SAMPLE_INTERVAL_S:
        flags, result = (f"--read-data-subset={SAMPLE_BYTES >> 20}M",), replace(result, read_at=now)
    if errors := _find_errors(repository, flags):
        is_suspect = bool(_DAMAGED_PACKS.search(errors)) and not last.is_suspect
        _write_result(repository, _Result(is_suspect=is_suspect or last.is_suspect, damaged=last.damaged))
        damaged = _repair(repository, errors, snapshots, last.damaged)
        if repository.name in {STATES, IMAGES}:  # A part of these is useless, and would count as uploaded.
            repository.delete_snapshots(damaged)
        remaining = tuple(each for each in snapshots if each not in damaged)
        result = replace(result, snapshots=remaining, damaged=tuple(x.id for x in damaged), is_suspect=is_suspect)
    _write_result(repository, result)
    return result


def _find_errors(repository: ResticRepository, flags: Sequence[str]) -> str:
    """Return restic's report of damage. A lock would fail the uploads, so a concurrent deletion can fail one check."""
    for is_last in (False, True):
        process = repository.attempt("check", "-q", "--no-lock", "--with-cache", *flags)
        errors = "\n".join(map(str.rstrip, process.errors)) if process.code else ""
        if not process.code or (process.found_corruption and (is_last or _DAMAGED_PACKS.search(errors))):
            return errors
    raise FailedPrecondition(process.summarize_errors())  # type: ignore[possibly-undefined]


def _repair(
    repository: ResticRepository, errors: str, snapshots: Sequence[Snapshot], known: Collection[str]
) -> list[Snapshot]:
    """Remove lost data from the index, and return the snapshots that need some. ``known`` has those of the last check."""
    if repository.is_restic_older((0, 16)):
        raise DataLoss("it is damaged, and only restic 0.16 and later can repair that")
    packs = _DAMAGED_PACKS.search(errors)
    if known and not (packs or _WRONG_INDEX.search(errors)):
        damaged = _list_damaged(repository, snapshots)
        if all(each.id in known for each in damaged):  # Another repair would only block the uploads.
            return damaged
    if packs:
        with TemporaryDirectory() as directory:  # restic leaves a copy of each pack there.
            repository.run("repair", "packs", "-q", _LOCK_WAIT, *packs[1].split(), directory=Path(directory))
    repository.run("repair", "index", "-q", _LOCK_WAIT)
    return _list_damaged(repository, snapshots)


def _list_damaged(repository: ResticRepository, snapshots: Sequence[Snapshot]) -> list[Snapshot]:
    """The index has only files that exist, so a failed read is a storage error, not evidence of a damaged snapshot."""
    process = repository.attempt("repair", "snapshots", "--dry-run", "--no-lock")
    if process.code or process.is_repository_unreachable or any(map(_FAILED_READ.search, process.errors)):
        raise FailedPrecondition(process.summarize_errors())
    intact = tuple(_INTACT_SNAPSHOT.findall("\n".join(process.output)))
    return [each for each in snapshots if not each.id.startswith(intact)]


def _set_corrupt_snapshots_aside(repository: ResticRepository) -> None:
    """Rename the snapshot files that don't have their checksum. Each would stop a recovery, and restic can't delete it."""
    directory = f"{repository.directory_name}/snapshots"
    try:
        with closing(open_storage(repository)) as storage:
            for name in filter(_FILE_NAME.fullmatch, storage.list_files(directory)):
                content = storage.read(f"{directory}/{name}")
                if hashlib.sha256(content).hexdigest() != name and storage.read(f"{directory}/{name}") == content:
                    storage.write(f"{repository.directory_name}/damaged/{name}", content)
                    storage.delete(f"{directory}/{name}")
    except OSError as error:
        raise FailedPrecondition(f"cannot read a snapshot: {error.strerror}") from None
    if list_snapshots(repository).is_partial:
        raise FailedPrecondition("restic cannot read every snapshot")


def _digest_files(objects: Mapping[str, str] | None, directory: str) -> str:
    if objects is None:
        return ""
    files = sorted(
        (path.removeprefix(directory), version)
        for path, version in objects.items()
        if path.startswith(directory) and not path.startswith(f"{directory}locks/")
    )
    return hashlib.sha256(msgspec.json.encode(files)).hexdigest()


def _read_result(repository: ResticRepository) -> _Result:
    stored = read_text_or_empty(Path(f"{repository.destination_id}.inspection"))
    return decode_json_or_none(stored.encode(), _Result) or _Result()


def _write_result(repository: ResticRepository, result: _Result) -> None:
    write_atomic(Path(f"{repository.destination_id}.inspection"), msgspec.json.encode(result))
