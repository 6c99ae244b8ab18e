"""Stores a stack's ``x-backup`` settings for its release, and creates or updates the jobs when the release runs."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec
from msgspec.structs import asdict, replace

from swarmbus.features.volume_backups.spec.destinations import parse_destination
from swarmbus.features.volume_backups.spec.options import BackupOptions
from swarmbus.features.volume_backups.workflows import jobs
from swarmbus.features.volume_backups.workflows.settings import describe_unspecified_settings, get_job_settings
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.paused_activities import Activity, is_paused
from swarmbus.kit.model.storage.local_volumes import VolumeKey
from swarmbus.operations.context import Context


class _StoredOptions(BackupOptions, frozen=True, kw_only=True):
    destination: None = None
    """Parsed again from ``to``, because a plan isn't trusted."""


def encode_backups(backups: Iterable[tuple[VolumeKey, BackupOptions]]) -> bytes:
    """Return the value for ``ReleasePlan.backups``."""
    stored = [(key, replace(options, destination=None, given=dict(options.given))) for key, options in backups]
    return msgspec.msgpack.encode(stored) if stored else b""


def _decode_backups(encoded: bytes) -> list[tuple[VolumeKey, BackupOptions]]:
    try:
        stored = msgspec.msgpack.decode(encoded, type=list[tuple[VolumeKey, _StoredOptions]])
    except msgspec.DecodeError as error:
        raise InvalidArgument.at("plan.backups", f"is malformed: {error}") from None
    return [
        (key, replace(BackupOptions(**asdict(each)), destination=parse_destination(each.to or "", "x-backup.to")))
        for key, each in stored
    ]


async def apply_steps(context: Context, encoded: bytes) -> None:
    """Create or update the backup jobs for a stack's volumes."""
    if is_paused(await context.client.clusters.get(), Activity.BACKUPS):
        context.output.print_to_stderr("warning: x-backup is not applied, because backups are paused in this rehearsal")
        return
    for key, options in _decode_backups(encoded):
        job = await jobs.create_or_update_backup_job(context, key, options)
        settings = get_job_settings(job.spec)
        schedule = "without a schedule" if settings.schedule is None else settings.schedule.cron
        context.output.print_to_stderr(f"{key.name} is backed up by {job.name}, {schedule}")
        for line in describe_unspecified_settings(settings, options):
            context.output.print_to_stderr(f"  unchanged, because x-backup doesn't set it: {line}")
