"""Changes the status of a stored release, and limits the text that it retains."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from swarmbus.kit.errors import (
    Code,
)
from swarmbus.kit.model.objects import Object, Resource
from swarmbus.kit.model.releases.records import (
    ReleaseError,
    ReleaseRecord,
    ReleaseState,
    ReleaseStatus,
    decode_releases,
    describe_lost_access,
    encode_release,
    is_active_release,
    pack_plan,
    without_credentials,
)

TEXT_LENGTH_MAX: Final = 500
_ERRORS_MAX: Final = 20


def with_status(record: ReleaseRecord, status: ReleaseStatus, now: float) -> ReleaseRecord:
    plan, is_ended = record.unpack_plan(), not status.state.is_active
    # A rollback skips canary steps, so it must not restore a version that may never have been promoted.
    is_promoted = status.state is ReleaseState.SUCCEEDED or not any(spec.update.canary for spec in plan.specs.values())
    release = replace(
        record.release,
        state=status.state,
        finished_at=now if is_ended else 0.0,
        failed_services=tuple(each.service for each in status.errors if each.service),
        can_restore=is_ended and is_promoted and status.applied == len(plan.steps) and not record.release.is_partial,
    )
    errors = (
        replace(each, message=_explain_error(record, each)[: 4 * TEXT_LENGTH_MAX], notes=_shorten(each.notes))
        for each in (*status.errors[: _ERRORS_MAX - 1], *status.errors[_ERRORS_MAX - 1 :][-1:])
    )
    status = replace(status, errors=tuple(errors), warnings=_shorten(status.warnings[:_ERRORS_MAX]))
    if is_ended:
        record = replace(record, packed_plan=pack_plan(without_credentials(plan)), removed_logins=())
    elif plan.rotations and status.has_rotated:
        record = replace(record, packed_plan=pack_plan(replace(plan, rotations=())))
    return replace(record, release=release, status=status)


def end_release(record: ReleaseRecord, reason: str) -> ReleaseStatus:
    """Return the status of a release that is stopped, so that it can't change or roll back a newer version."""
    error = ReleaseError(code=Code.CONFLICT, message=f"release {record.release.number} {reason}")
    state = ReleaseState.FAILED if record.status.errors else ReleaseState.SUPERSEDED
    return replace(record.status, state=state, errors=(*record.status.errors, error), awaiting_promotion=())


def stop_restored_release(obj: Object, now: float) -> Object:
    """Return an object of a backup. A release that was active fails, because the cluster restores what was serving."""
    for record in decode_releases([obj] if isinstance(obj, Resource) and is_active_release(obj) else ()):
        status = end_release(record, "was stopped by a restore of the cluster")
        return encode_release(with_status(record, replace(status, state=ReleaseState.FAILED), now))
    return obj


def _explain_error(record: ReleaseRecord, error: ReleaseError) -> str:
    """The gateway's text addresses the release's user, who can no longer read it."""
    if error.code != Code.UNAUTHENTICATED:
        return error.message
    return f"release {record.release.number} was stopped, because {describe_lost_access(record.release)}"


def _shorten(notes: Iterable[str]) -> tuple[str, ...]:
    return tuple(each[:TEXT_LENGTH_MAX] for each in notes)
