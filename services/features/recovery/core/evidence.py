"""Decides which copies the leader verifies, and records which ones the destination has lost. Does no I/O."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmbus.features.recovery.core.store_service import IMAGES, STATES
from swarmbus.features.recovery.records import Loss, Status, UploadStatus
from swarmbus.features.volume_backups.core.status import get_backup_state
from swarmbus.features.volume_backups.system_tasks import get_snapshots, is_cluster_job, list_backup_jobs
from swarmbus.kit.messages.volumes import BACKUP_FAILED, BACKUP_UNREACHABLE
from swarmbus.kit.model.stored_operations import limit_text
from swarmbus.kit.state.view import StoreView

LOST_STATE: Final = "is missing or damaged at the destination"


class Copy(NamedTuple):
    """The last upload to a repository."""

    snapshot_id: str = ""
    """The snapshot of a volume or a database."""
    as_of: float = 0.0
    """The time of the state or the images."""
    has_failed: bool = False
    """Whether a later upload has failed, which is what a job does when its repository is gone."""


def list_copies(view: StoreView, status: Status) -> dict[str, Copy]:
    """Return the copies that the destination should have, by repository."""
    uploads = {STATES: status.state, IMAGES: status.images}
    copies = {name: Copy(as_of=upload.as_of) for name, upload in uploads.items() if upload.as_of}
    for job, backup in list_backup_jobs(view.services.values()):
        if is_cluster_job(job.spec) and (saved := get_snapshots(job)):
            has_failed = get_backup_state(view, job) in {BACKUP_FAILED, BACKUP_UNREACHABLE}
            copies[backup.repository] = Copy(snapshot_id=saved[-1].id, has_failed=has_failed)
    return copies


def is_suspect(copy: Copy, loss: Loss | None) -> bool:
    """Return whether a copy needs a verification before the daily one, because it failed or replaces a lost one."""
    if loss is None:
        return copy.has_failed
    return (copy.snapshot_id, copy.as_of) != (loss.snapshot_id, loss.as_of)


def is_check_requested(status: Status, requested_at: float, now: float) -> bool:
    """Return whether no check has started since a request. A time in the future is from a wrong clock."""
    return 0 < requested_at <= now and not requested_at <= status.checked_at <= now


def record_lost_state(status: Status) -> Status:
    """Return a status in which the state is lost. Whatever deleted it may have deleted more, so all is verified."""
    loss = Loss(as_of=status.state.as_of, problem=LOST_STATE)
    return replace(status, state=UploadStatus(), losses={**status.losses, STATES: loss}, verification=UploadStatus())


def record_verification(
    status: Status, before: Status, copies: Mapping[str, Copy], problems: Mapping[str, str], full_at: float | None
) -> Status:
    """Return the status after a verification that started with ``before``. ``full_at`` is set if it covered all copies."""
    if status.losses != before.losses:  # The state was lost in the meantime, so the result is outdated.
        return status
    losses = {name: each for name, each in status.losses.items() if name not in copies}
    if full_at is not None:  # Any other loss is that of a removed job.
        losses = {name: each for name, each in losses.items() if name in {STATES, IMAGES}}
        status = replace(status, verification=UploadStatus(as_of=full_at))
    elif problems.keys() - status.losses.keys():  # The cause of one loss may have deleted more.
        status = replace(status, verification=UploadStatus())
    for name, copy in copies.items():
        if name in problems:
            losses[name] = Loss(snapshot_id=copy.snapshot_id, as_of=copy.as_of, problem=limit_text(problems[name]))
    return replace(
        status,
        losses=losses,
        state=UploadStatus() if STATES in problems else status.state,
        images=UploadStatus() if IMAGES in problems else status.images,
    )
