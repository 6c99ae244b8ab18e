"""Implements the task of a backup job: stores a restic snapshot, checks the repository, and applies the retention
policy.

The agent passes the paths of the volume's directory and of a result file in the environment
(``agent/shell/volume_copy_tasks.py``).

Invariants:

- After a job's integrity check finds damage, every run fails and deletes no backups until a check of all data passes.
  Cluster jobs run no check, because the leader checks their repositories.
- The retention policy deletes only snapshots of the volume's branch (``core/branches.py``). If the job has a
  retention tag, it deletes only the job's own.
- A snapshot that may mix different moments has the tag ``INCONSISTENT`` and a warning (``instant_uploads.py``).
"""

from __future__ import annotations

import hashlib
import os
import secrets
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import msgspec

from swarmbus.agent.shell.unchanged_volumes import fingerprint_tree
from swarmbus.features.volume_backups import records
from swarmbus.features.volume_backups.core.branches import (
    TOKEN_LENGTH,
    Bookmark,
    Lineage,
    Snapshot,
    find_tag_value,
    group_branches,
    is_restored_from_other_job,
    list_open_branches,
    plan_backup,
)
from swarmbus.features.volume_backups.core.retention import list_expired_snapshots
from swarmbus.features.volume_backups.programs.change_detection import (
    UploadRecord,
    read_upload_record,
    settle_timestamps,
    write_upload_record,
)
from swarmbus.features.volume_backups.programs.instant_uploads import Outcome, Request, Run, upload_instant
from swarmbus.features.volume_backups.programs.link_targets import check_link_targets
from swarmbus.features.volume_backups.programs.restic import CLUSTER_MAINTENANCE_SIZE, ResticRepository, SnapshotListing
from swarmbus.features.volume_backups.programs.upload_plans import PlanUpload, UploadPlan
from swarmbus.features.volume_backups.programs.upload_slots import count_upload_slots, hold_upload_slot
from swarmbus.features.volume_backups.records import CONSISTENT, INCONSISTENT
from swarmbus.features.volume_backups.task_messages import EARLIER_INSTANT, format_branch_conflict, format_inconsistency
from swarmbus.kit.errors import DataLoss, FailedPrecondition, SwarmError, Unavailable
from swarmbus.kit.model.objects import SavedVolume
from swarmbus.kit.model.storage import volume_copies
from swarmbus.kit.model.syntax.time_format import format_size, format_timestamp
from swarmbus.kit.model.text import format_names
from swarmbus.kit.runtime.files import read_text_or_empty, write_atomic

UNREAD_LISTED_MAX: Final = 3
_EXPIRED_SHARE: Final = 0.05
"""To save requests, a frequent job deletes expired snapshots only once they are this share of all snapshots."""
_CLUSTER_EXPIRED_MIN: Final = 10
_CLUSTER_PRUNE_INTERVAL: Final = 240
"""A cluster job prunes weekly, and after this many uploads. Each adds an index file, which a recovery has to download."""
_ABANDONED_S: Final = 7 * 86400.0
"""The age at which the pending snapshot of another writer is deleted."""
_REQUEST_LIFETIME_S: Final = 86400.0
"""How long ``BackupRun.keep_current`` waits for a backup that succeeds."""
_REQUEST_TAG: Final = "swarmbus-kept-"
"""Tag prefix of a snapshot. The value of ``BackupRun.keep_current`` follows, so that the request applies only once."""


def check_repository_usable(repository: ResticRepository) -> None:
    """Verify that the repository is reachable, writable, and not locked; raises a SwarmError."""
    with _report_errors_to_agent(repository):
        repository.probe()


def back_up_volume(
    repository: ResticRepository,
    directory: Path,
    keep: Sequence[str],
    now: float,
    *,
    is_quiesced: bool,
    plan_upload: PlanUpload = lambda *_: UploadPlan(),
) -> SavedVolume | None:
    """Back up a volume, and record the repository's backups for the agent; raises a SwarmError.

    If ``is_quiesced``, the tasks that write to the volume are stopped until it has been read. Returns None if
    ``plan_upload`` skips the upload.
    """
    with suppress(FileNotFoundError):
        print(_task_file_path(volume_copies.HOOK_OUTPUT_FILE).read_text(), end="", flush=True)
    with _report_errors_to_agent(repository):
        plan = plan_upload(directory, os.environ)
        if plan.skip_reason:
            print(f"nothing was uploaded: {plan.skip_reason}", flush=True)
            return None
        if repository.requests.upload:
            upload = _upload_if_changed(repository, directory, plan, keep, now, is_quiesced=is_quiesced)
        else:
            plan = UploadPlan(tags=plan.tags)
            upload = _upload(repository, directory, plan, keep, now, UploadRecord(), is_quiesced=is_quiesced)
    if warnings := list(map(repository.redact_message, upload.warnings)):
        write_task_message("; ".join(warnings))
        print(*(f"warning: {each}" for each in warnings), sep="\n", flush=True)
    return upload.saved


def _upload_if_changed(
    repository: ResticRepository,
    directory: Path,
    plan: UploadPlan,
    keep: Sequence[str],
    now: float,
    *,
    is_quiesced: bool,
) -> UploadRecord:
    """Upload a volume, or report the last upload again if that has the same data and settings."""
    last = read_upload_record(repository.upload_record)
    own = (
        each for each in repository.open_bookmarks(directory).read() if each.destination == repository.destination_id
    )
    if (newest := next(own, None)) is None or newest.token != last.token or newest.supersedes:
        last = last.invalidate()
    data = fingerprint_tree(directory) if plan.fingerprint is None else plan.fingerprint
    requests = msgspec.structs.replace(repository.requests, request="")
    inputs = (data, repository.fingerprint_settings(), requests, keep, is_quiesced)
    fingerprint = hashlib.sha256(msgspec.json.encode(inputs)).hexdigest()
    if data and fingerprint == last.fingerprint and last.saved is not None and not last.is_full_read_due(now):
        saved = last.saved
        if plan.as_of is not None:
            saved = msgspec.structs.replace(saved, at=plan.as_of, unchanged_since=saved.at)
        _write_backup_result(last.backups, saved)
        print(f"nothing was uploaded: the data is unchanged since snapshot {saved.id}", flush=True)
        return last
    write_upload_record(repository.upload_record, last.invalidate())
    if plan.fingerprint is None and not is_quiesced:
        settle_timestamps(directory)
    # The upload of another volume can keep its service stopped, or between its hooks.
    can_wait = repository.is_archive and not is_quiesced
    with hold_upload_slot(repository.upload_record.parent, count_upload_slots()) if can_wait else nullcontext():
        upload = _upload(repository, directory, plan, keep, now, last, is_quiesced=is_quiesced)
    write_upload_record(repository.upload_record, msgspec.structs.replace(upload, fingerprint=fingerprint))
    return upload


def _upload(
    repository: ResticRepository,
    directory: Path,
    plan: UploadPlan,
    keep: Sequence[str],
    now: float,
    last: UploadRecord,
    *,
    is_quiesced: bool,
) -> UploadRecord:
    opened = None if last.has_recent_listing(now) and not repository.is_requested else repository.open()
    known = last.backups if opened is None else opened.backups
    earlier = [each for each in known if each.series == repository.series]
    bookmarks = repository.open_bookmarks(directory).read()
    lost_snapshot = repository.requests.lost_snapshot
    is_repair = lost_snapshot != last.lost_snapshot  # No earlier snapshot is then known to be intact.
    reads_all = is_repair or (last.is_full_read_due(now) and not (is_quiesced or repository.is_archive))
    uploader = _Uploader(repository, directory, earlier, plan.tags, now, reads_all=reads_all, is_quiesced=is_quiesced)
    if is_quiesced or repository.is_archive:
        uploader.upload(directory, 0.0)
        outcome = Outcome()
    else:
        run = _describe_run(repository, directory, () if is_repair else earlier, bookmarks, now)
        outcome = upload_instant(run, uploader)
    warnings = [EARLIER_INSTANT] if outcome.is_earlier else []
    if outcome.problem:
        warnings.append(format_inconsistency(f"its files kept changing, and {outcome.problem}"))
    if (pending := uploader.pending) is None:
        snapshot, listing = earlier[-1], opened or repository.open()
        saved_volume = SavedVolume(id=snapshot.id[:8], at=snapshot.created_at)
        print(f"nothing was uploaded: snapshot {saved_volume.id} remains the newest", flush=True)
    else:
        snapshot, listing = repository.mark_snapshot_complete(
            pending.id, INCONSISTENT if outcome.problem else CONSISTENT
        )
        saved_volume = msgspec.structs.replace(
            pending, id=snapshot.id[:8], at=snapshot.created_at if plan.as_of is None else plan.as_of
        )
        sizes = f"{format_size(pending.size_bytes)}, of which {format_size(pending.stored_bytes)} are new"
        print(f"snapshot {saved_volume.id}: {sizes}", flush=True)
    _write_backup_result(listing.backups, saved_volume)
    leftovers = [each for each in listing.leftovers if _is_abandoned(each, bookmarks, now)]
    listing = msgspec.structs.replace(listing, leftovers=leftovers)
    problems = list(_check_and_prune_repository(repository, listing, snapshot, saved_volume, keep, now))
    if not repository.is_archive:
        problems.extend(check_link_targets(repository, directory))
    branches = list_open_branches(each for each in listing.backups if each.series == snapshot.series)
    if others := [each.head for each in branches if snapshot not in each.snapshots]:
        problems.append(format_branch_conflict(others[-1].id[:TOKEN_LENGTH], format_timestamp(others[-1].created_at)))
    return UploadRecord(
        read_all_at=now if pending and last.is_full_read_due(now) else last.read_all_at,
        lost_snapshot=lost_snapshot,
        at=now,
        # Only another upload can show that a problem is resolved, or has the changes after an earlier instant.
        token="" if problems or warnings else snapshot.lineage.token,
        saved=saved_volume,
        backups=tuple(listing.backups),
        warnings=(*warnings, *problems),
    )


class _Uploader:
    """Stores the pending snapshots of one run. All but the last are discarded."""

    def __init__(
        self,
        repository: ResticRepository,
        volume: Path,
        earlier: Sequence[Snapshot],
        tags: Sequence[str],
        now: float,
        *,
        reads_all: bool,
        is_quiesced: bool,
    ) -> None:
        self._repository, self._volume, self._earlier, self._tags, self._now = repository, volume, earlier, tags, now
        self._reads_all, self._is_quiesced = reads_all, is_quiesced
        self.pending: SavedVolume | None = None

    def upload(self, directory: Path, at: float) -> None:
        lineage, tags = _record_lineage(self._repository, self._volume, self._earlier, self._now)
        parent = next((each.id for each in self._earlier if each.lineage.token == lineage.previous), "")
        self.pending, unread = self._repository.back_up(
            directory,
            is_quiesced=self._is_quiesced,
            hook_started_at=_read_hook()[1],
            tags=(*tags, *self._tags, *([f"{records.INSTANT_TAG_PREFIX}{at}"] if at else [])),
            # A running writer can change a memory-mapped file without a new modification time.
            parent="" if self._reads_all else parent,
        )
        _task_file_path(volume_copies.READ_FILE).touch()
        if unread:
            self.discard()
            raise FailedPrecondition(
                f"the backup cannot read all files: {format_names(unread, UNREAD_LISTED_MAX, '; ')}"
            )

    def discard(self) -> None:
        assert self.pending is not None, "only an upload can be discarded"
        # A failed deletion is harmless: a pending snapshot isn't treated as a backup, and a later run deletes it.
        with suppress(SwarmError):
            self._repository.run("forget", "-q", self.pending.id)
        self.pending = None


def _read_hook() -> tuple[str, float]:
    """Return the ``before`` hook of this run and its start time, if one ran."""
    marker = _task_file_path(volume_copies.HOOK_STARTED_FILE)
    return (marker.read_text(), marker.stat().st_mtime) if marker.exists() else ("", 0.0)


def _describe_run(
    repository: ResticRepository, volume: Path, earlier: Sequence[Snapshot], bookmarks: Sequence[Bookmark], now: float
) -> Run:
    command = repository.requests.request
    served = repository.upload_record.with_name(f"{repository.directory_name}.command")
    request = Request.SCHEDULE
    if command not in {"", read_text_or_empty(served)}:
        request = Request.PAUSE if command.endswith(records.PAUSE_SUFFIX) else Request.COMMAND
        with suppress(OSError):  # The disk may be full.
            served.write_text(command)
    newest = earlier[-1] if earlier else None
    hook, hook_started_at = _read_hook()
    is_own = newest is not None and any(each.token == newest.lineage.token for each in bookmarks)
    return Run(
        volume=volume,
        copies_dir=repository.upload_record.parents[1],
        task_dir=Path(os.environ[volume_copies.RESULT]).parent,
        started_at=hook_started_at or now,
        request=request,
        hook=hook,
        previous_at=0.0 if newest is None else newest.created_at,
        can_keep_previous=is_own and CONSISTENT in (earlier[-1].tags or ()),
    )


def _record_lineage(
    repository: ResticRepository, directory: Path, earlier: Sequence[Snapshot], now: float
) -> tuple[Lineage, tuple[str, ...]]:
    """Bookmark the next snapshot in the volume, and return its lineage and tags."""
    request = repository.requests.keep_current
    is_requested = bool(request) and now < float(request) + _REQUEST_LIFETIME_S
    is_empty = all(each.name == "lost+found" for each in directory.iterdir())
    legacy = earlier[-1] if earlier and not earlier[-1].lineage.number else None
    # Without a lineage, only the tag of another job shows that a snapshot is from another volume of this name.
    writer = "" if legacy is None or legacy.series else find_tag_value(legacy.tags or (), records.JOB_TAG_PREFIX)
    is_foreign = bool(writer) and records.JOB_TAG_PREFIX + writer != repository.own_tag and not repository.was_opened
    was_empty = is_empty and legacy is not None and repository.is_snapshot_empty(legacy)
    keeps_current = is_requested and all(_REQUEST_TAG + request not in (each.tags or ()) for each in earlier)
    store = repository.open_bookmarks(directory)
    with store.lock():
        bookmarks = store.read()
        lineage, updated = plan_backup(
            group_branches(earlier),
            bookmarks,
            secrets.token_hex(TOKEN_LENGTH // 2),
            now,
            destination=repository.destination_id,
            is_empty=is_empty,
            was_empty=was_empty,
            may_adopt=not is_foreign and all(each.destination != repository.destination_id for each in bookmarks),
            supersedes_all=keeps_current
            or is_restored_from_other_job(earlier, bookmarks, is_cluster=repository.is_cluster),
        )
        store.write(updated)
    return lineage, (*lineage.format_tags(), *([_REQUEST_TAG + request] if is_requested else []))


def _is_abandoned(leftover: Snapshot, bookmarks: Sequence[Bookmark], now: float) -> bool:
    """Return False for a pending snapshot that another writer may be about to accept."""
    lineage = leftover.lineage
    is_own = any(each.token == lineage.token for each in bookmarks)
    return is_own or not lineage.number or now - leftover.created_at > _ABANDONED_S


def _check_and_prune_repository(
    repository: ResticRepository,
    listing: SnapshotListing,
    written: Snapshot,
    saved_volume: SavedVolume,
    keep: Sequence[str],
    now: float,
) -> Iterator[str]:
    """Check the repository if that is due, delete old snapshots, and yield warnings; raises DataLoss.

    Deleted backups are also removed from ``listing``.
    """
    # The leader checks the cluster's repositories, where an old damaged snapshot must not fail the new ones.
    is_damaged = not repository.is_cluster and repository.is_damaged(listing)
    has_history = not repository.is_cluster and len(listing.backups) > 1
    is_checked = False
    weeks = {_iso_year_and_week(now), *(_iso_year_and_week(each.created_at) for each in listing.backups[-2:])}
    is_prune_due = saved_volume.stored_bytes and (
        len(weeks) > 1 or not written.lineage.number % _CLUSTER_PRUNE_INTERVAL
    )
    if is_damaged or (
        has_history and _iso_year_and_week(repository.read_last_integrity_check().at) != _iso_year_and_week(now)
    ):
        try:
            repository.check_integrity(now, read_all=is_damaged)
            is_checked = True
        except (FailedPrecondition, Unavailable) as error:
            if is_damaged:
                raise DataLoss(
                    f"the backup repository was found damaged, and cannot be checked again: {error}"
                ) from None
            yield f"the integrity check did not finish: {error}"
    if listing.is_partial:
        # Delete no snapshots if restic couldn't load them all. A snapshot that didn't load may be the marker that
        # records a backup as complete, and without its marker that backup would be deleted as incomplete.
        yield "old snapshots were not deleted: restic cannot load every snapshot"
        return
    try:
        repository.delete_snapshots(listing.leftovers)
        series = [each for each in listing.backups if each.series == written.series]
        expired = list_expired_snapshots(series, written, keep, repository.own_tag)
        is_frequent = sum(each.created_at > now - 3600 for each in series) > 2
        batch = _CLUSTER_EXPIRED_MIN if repository.is_cluster else _EXPIRED_SHARE * len(series)
        if expired and (is_checked or not is_frequent or len(expired) >= batch):
            try:
                repository.delete_snapshots(expired)
            finally:
                listing.backups[:] = repository.list_all_snapshots("--no-lock").backups
                _write_backup_result(listing.backups, saved_volume)
        if keep and repository.is_cluster and is_prune_due:
            repository.prune(f"--max-repack-size={CLUSTER_MAINTENANCE_SIZE}")
        elif keep and is_checked:
            repository.prune()
    except (FailedPrecondition, Unavailable) as error:
        yield f"old snapshots were not deleted: {error}"


def _write_backup_result(backups: Sequence[Snapshot], saved_volume: SavedVolume) -> None:
    """Record the repository's backups for the agent."""
    saved = [
        saved_volume if each.id.startswith(saved_volume.id) else SavedVolume(id=each.id[:8], at=each.created_at)
        for each in backups
    ]
    if saved_volume not in saved:
        raise DataLoss(f"the backup repository does not have snapshot {saved_volume.id}, which restic has just stored")
    saved.sort(key=lambda each: each == saved_volume)  # The last one is the result, even if another branch is newer.
    write_atomic(Path(os.environ[volume_copies.RESULT]), msgspec.json.encode(saved[-records.REPORTED_BACKUPS_MAX :]))


@contextmanager
def _report_errors_to_agent(repository: ResticRepository) -> Iterator[None]:
    """Pass the cause of a failure to the agent, which reports it as the task's error."""
    try:
        yield
    except (SwarmError, OSError) as error:
        if isinstance(error, SwarmError):
            error.message = repository.redact_message(error.message)
        write_task_message(str(error))
        raise


def write_task_message(message: str) -> None:
    """Pass the cause of a failure, or the warnings after a success, to the agent."""
    with suppress(OSError):  # The write can fail if the node's disk is full. The message is also in the task's log.
        _task_file_path(volume_copies.MESSAGE_FILE).write_text(message, errors="replace")


def _task_file_path(name: str) -> Path:
    return Path(os.environ[volume_copies.RESULT]).with_name(name)


def _iso_year_and_week(at: float) -> tuple[int, int]:
    return datetime.fromtimestamp(at, UTC).isocalendar()[:2]
