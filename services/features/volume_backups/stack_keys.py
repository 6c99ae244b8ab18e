"""Parses a stack volume's ``x-backup`` key: the destination, schedule, and retention policy."""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from swarmbus.features.volume_backups.spec import options as backup_options
from swarmbus.features.volume_backups.spec.destinations import HINT, parse_destination, parse_retention
from swarmbus.spec.stack.scalars import parse_field
from swarmbus.spec.stack.stack_part import StackPart, VolumeExtension
from swarmbus.spec.stack.yaml_nodes import YamlElement
from swarmbus.spec.value_types import parse_bool

KEYS: Final = ("to", "schedule", "time_zone", "keep", "stop", "before", "after", "secrets")


class StackBackup(Struct, frozen=True, kw_only=True):
    """The backup configuration for one of a stack's volumes."""

    source: str
    """The volume name as used in mounts. It is a template if each slot has its own volume."""
    options: backup_options.BackupOptions


def read_backup(element: YamlElement | None, source: str) -> StackBackup | None:
    """Parse ``x-backup``. Errors are collected instead of raised."""
    if element is None or element.is_null:
        return None
    fields = element.as_mapping(KEYS)
    if "to" not in fields:
        element.add_error("must specify a destination", hint=f"add a `to` key; {HINT}")
        return None
    destination = parse_field(fields, "to", parse_destination, None)
    keep = parse_field(fields, "keep", parse_retention, None)
    cron = parse_field(fields, "schedule", backup_options.parse_cron_expression, None)
    zone = parse_field(fields, "time_zone", backup_options.parse_time_zone, None)
    stop = parse_field(fields, "stop", parse_bool, None)
    before, after = (fields[key].as_text() if key in fields else None for key in ("before", "after"))
    if stop and (before or after):
        fields["stop"].add_error(backup_options.NO_TASK_FOR_COMMAND, hint="use either stop, or before and after")
    secrets = fields["secrets"].as_mapping() if "secrets" in fields else {}
    secret_names = {
        element.stack.reading.parse_or_default(
            backup_options.parse_restic_variable_name, name, each.source_location, ""
        ): each.as_text()
        for name, each in secrets.items()
    }
    if destination is None:
        return None
    options = backup_options.BackupOptions(
        to=fields["to"].as_text(),
        keep=keep,
        given=secret_names,
        replaces_secrets="secrets" in fields,
        cron=cron,
        time_zone=zone,
        schedule=backup_options.build_backup_schedule(cron or backup_options.NIGHTLY, zone or "UTC"),
        stop=stop,
        before=before,
        after=after,
    )
    return StackBackup(source=source, options=options)


PART = StackPart(
    volume_extensions=(
        VolumeExtension(
            key="x-backup",
            read=read_backup,
            planner="swarmbus.features.volume_backups.workflows.stack_plan",
            runner="swarmbus.features.volume_backups.workflows.stack_jobs",
        ),
    )
)
