"""Runs one request of the leader in the state store's task (``core/store_service.py``).

Invariants:

- Nothing is deleted from the catalog, so no cluster takes an exclusive lock on it.
- An image is deleted only if every state is readable, and none needs it.
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path
from tempfile import NamedTemporaryFile, TemporaryDirectory
from typing import Final, assert_never

from swarmbus.features.recovery.core import store_service as store
from swarmbus.features.recovery.core.store_service import IMAGES, STATES, StoreReply
from swarmbus.features.recovery.programs.images import ImageRepository
from swarmbus.features.recovery.programs.inspection import Inspection
from swarmbus.features.recovery.programs.permissions import check_permissions
from swarmbus.features.recovery.programs.repositories import (
    CATALOG,
    FILE_NAME,
    add_snapshot,
    list_snapshots,
    open_for_writing,
    read_value,
)
from swarmbus.features.volume_backups.core.branches import Snapshot
from swarmbus.features.volume_backups.core.listings import Listing
from swarmbus.features.volume_backups.core.retention import list_expired_snapshots
from swarmbus.features.volume_backups.programs.restic import PROBE_STALL_S, STALL_S, ResticRepository
from swarmbus.features.volume_backups.records import CLUSTER_RETENTION
from swarmbus.kit.errors import DataLoss, FailedPrecondition, PermissionDenied, SwarmError, Unavailable
from swarmbus.kit.model.storage.volume_copies import CACHE
from swarmbus.kit.model.stored_operations import StoredError
from swarmbus.kit.model.syntax.image_names import get_store_key
from swarmbus.kit.model.value import Value

_EXPIRED_MAX: Final = 10
"""To save requests, an upload deletes expired states only once there are this many."""


class _Label(Value):
    """The value of a state's snapshot, or of a catalog entry."""

    record: bytes
    images: tuple[str, ...] = ()
    """The store keys of the images that a state needs."""


def run_request(request: store.AnyStoreRequest) -> StoreReply:
    """Run a request in the task's working directory."""
    is_slow = isinstance(request, store.SaveImages | store.RestoreImages | store.Prune)
    is_inspection = isinstance(request, store.Poll | store.Verify)  # It locks one repository at a time.
    try:
        with nullcontext() if is_inspection else _lock_repository(IMAGES if is_slow else STATES):
            return _dispatch(request)
    except SwarmError as error:
        is_unreachable = isinstance(error, Unavailable | PermissionDenied)
        return StoreReply(error=StoredError.from_error(error), is_unreachable=is_unreachable)
    except OSError as error:
        return StoreReply(error=StoredError.from_error(FailedPrecondition(str(error))))


@contextmanager
def _lock_repository(name: str) -> Iterator[None]:
    """Wait for the task's other requests, such as one of the previous leader. ``STATES`` includes the catalog."""
    with Path(f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def _dispatch(request: store.AnyStoreRequest) -> StoreReply:
    def open_repository(name: str, cache: str = "cache") -> ResticRepository:
        # The catalog's directory is the same for every key, so that another key is detected.
        where = request.to.rpartition("/")[0] if name == CATALOG else request.to
        environment = {**os.environ, CACHE: str(Path(cache).resolve())}
        stall_s = PROBE_STALL_S if isinstance(request, store.Probe) else STALL_S
        repository = ResticRepository(name, where, None, environment, stall_s, hides_name=name != CATALOG)
        repository.was_opened = False  # The cluster has all the content, so a deleted repository is filled again.
        return repository

    reply = StoreReply()
    match request:
        case store.Probe():
            check_permissions(open_repository(CATALOG), open_repository(STATES))
            reply = _list_records(open_repository(CATALOG))
        case store.ReadCatalog() | store.ListStates():
            reply = _list_records(open_repository(CATALOG if isinstance(request, store.ReadCatalog) else STATES))
        case store.AddToCatalog():
            (catalog := open_repository(CATALOG)).open()
            add_snapshot(catalog, _Label(record=request.record), "echo")
        case store.SaveState():
            reply = _save_state(open_repository(STATES), request)
        case store.ReadState():
            reply = StoreReply(content=_read_state(open_repository(STATES), request.snapshot_id))
        case store.SaveImages():
            images = ImageRepository(repository := open_repository(IMAGES), open_for_writing(repository).snapshots)
            reply = StoreReply(problems=images.save(request.images, request.skipped))
        case store.MeasureImages():
            reply = StoreReply(sizes=_read_images(open_repository(IMAGES)).measure(request.images))
        case store.RestoreImages():
            reply = StoreReply(problems=_read_images(open_repository(IMAGES)).restore(request.images))
        case store.Prune():
            _prune(open_repository(STATES), open_repository(IMAGES), request)
        case store.Poll():
            names = (STATES, CATALOG) if request.has_catalog else (STATES,)
            inspection = Inspection(open_repository, _lock_repository)
            reply = StoreReply(records=_read_records(*inspection.poll(name) for name in names))
        case store.Verify():
            problems, states = Inspection(open_repository, _lock_repository).verify(request)
            reply = StoreReply(problems=problems, records=_read_records(states))
        case _:
            assert_never(request)
    return reply


def _read_images(repository: ResticRepository) -> ImageRepository:
    return ImageRepository(repository, list_snapshots(repository).snapshots)


def _list_records(repository: ResticRepository) -> StoreReply:
    listing = list_snapshots(repository)
    return StoreReply(records=_read_records(listing.snapshots), is_partial=listing.is_partial)


def _read_records(snapshots: Iterable[Snapshot]) -> dict[str, bytes]:
    return {each.id: label.record for each in snapshots if (label := read_value(each, _Label)) is not None}


def _save_state(repository: ResticRepository, request: store.SaveState) -> StoreReply:
    listing = open_for_writing(repository)
    label = _Label(record=request.record, images=tuple(sorted(set(map(get_store_key, request.images)))))
    with NamedTemporaryFile() as file:
        Path(file.name).write_bytes(request.content)
        add_snapshot(repository, label, "cat", file.name)
    if len(expired := _list_expired_states(listing)) >= _EXPIRED_MAX:
        with suppress(SwarmError):  # The state is saved, and the daily pruning reports this error.
            repository.delete_snapshots(expired)
    return StoreReply(was_empty=not listing.snapshots)


def _list_expired_states(listing: Listing) -> list[Snapshot]:
    snapshots = listing.snapshots
    return list_expired_snapshots(snapshots, snapshots[-1], CLUSTER_RETENTION) if snapshots else []


def _read_state(repository: ResticRepository, snapshot_id: str) -> bytes:
    """Return a state's content. Raises DataLoss only if reading fails twice while the storage responds."""
    with TemporaryDirectory() as directory:
        target, cause = Path(directory, FILE_NAME), ""
        for _ in range(2):
            try:
                repository.run("restore", "-q", "--target", directory, "--", snapshot_id)
                return target.read_bytes()
            except FailedPrecondition as error:
                cause = error.message
                list_snapshots(repository)
    raise DataLoss(cause)


def _prune(states: ResticRepository, images: ResticRepository, request: store.Prune) -> None:
    with _lock_repository(STATES):
        listing = list_snapshots(states)
        expired = _list_expired_states(listing)
        labels = [read_value(each, _Label) for each in listing.snapshots if each not in expired]
        if listing.is_partial or not labels or None in labels:
            raise _explain_damage(states, "the cluster's states", "a snapshot is damaged or missing")
        states.delete_snapshots(expired)
        states.prune()
    bundles = list_snapshots(images)
    if bundles.is_partial:
        raise _explain_damage(images, "images", "a snapshot is damaged")
    keys = {*map(get_store_key, request.images), *(*each.images for each in labels if each)}
    images.delete_snapshots(ImageRepository(images, bundles.snapshots).list_unused_bundles(keys))
    images.prune()


def _explain_damage(repository: ResticRepository, content: str, cause: str) -> DataLoss:
    return DataLoss(
        f"to start the backups of {content} again, rename directory {repository.directory_name} at the destination, "
        f"and wait up to an hour: {cause}"
    )
