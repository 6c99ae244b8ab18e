"""Stores a stack's ``x-backup`` settings for its release, and creates or updates the jobs when the release runs."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from swarmbus.features.volume_backups.core.policy_changes import describe_unspecified_settings
from swarmbus.features.volume_backups.spec.options import BackupOptions
from swarmbus.features.volume_backups.workflows.policies import apply_volume_options
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.paused_activities import Activity, is_paused
from swarmbus.kit.model.storage.local_volumes import VolumeKey
from swarmbus.operations.context import Context


def encode_backups(backups: Iterable[tuple[VolumeKey, BackupOptions]]) -> bytes:
    """Return the value for ``ReleasePlan.backups``."""
    stored = list(backups)
    return msgspec.msgpack.encode(stored) if stored else b""


def _decode_backups(encoded: bytes) -> list[tuple[VolumeKey, BackupOptions]]:
    try:
        return msgspec.msgpack.decode(encoded, type=list[tuple[VolumeKey, BackupOptions]])
    except msgspec.DecodeError as error:
        raise InvalidArgument.at("plan.backups", f"is malformed: {error}") from None


async def apply_steps(context: Context, encoded: bytes) -> None:
    """Create or update the backup jobs for a stack's volumes."""
    if is_paused(await context.client.clusters.get(), Activity.BACKUPS):
        context.output.print_to_stderr("warning: x-backup is not applied, because backups are paused in this rehearsal")
        return
    for key, options in _decode_backups(encoded):
        stored = await apply_volume_options(context, key, options)
        schedule = "without a schedule" if stored.policy.schedule is None else stored.policy.schedule.cron
        context.output.print_to_stderr(f"{key.name} is backed up by {stored.job.name}, {schedule}")
        for line in describe_unspecified_settings(stored.policy, options):
            context.output.print_to_stderr(f"  unchanged, because x-backup doesn't set it: {line}")
