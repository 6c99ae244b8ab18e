"""Delegates the steps for a stack's backups to the feature that defines ``x-backup``.

A stored plan has one field for the steps of another feature, ``backups``. A second key would need a new field.
"""

from __future__ import annotations

from collections.abc import Collection
from importlib import import_module
from typing import TYPE_CHECKING, Final, cast

from swarmbus.kit.errors import FailedPrecondition
from swarmbus.operations.context import Context
from swarmbus.spec.stack.stack_part import StepPlanner, StepRunner, VolumeExtension, list_volume_extensions

if TYPE_CHECKING:
    from swarmbus.spec.stack.file import StackFile
    from swarmbus.spec.stack.secret_changes import ObjectDeployStep

BACKUP_KEY: Final = "x-backup"


async def plan_backups(
    context: Context, file: StackFile, planned_secrets: Collection[str]
) -> tuple[ObjectDeployStep, ...]:
    settings = file.list_volume_settings(BACKUP_KEY)
    return await _load_planner().plan_steps(context, settings, file.services, planned_secrets) if settings else ()


def encode_backups(file: StackFile) -> bytes:
    """Return the value for ``ReleasePlan.backups``."""
    settings = file.list_volume_settings(BACKUP_KEY)
    return _load_planner().encode_steps(settings, file.services) if settings else b""


async def apply_backup_jobs(context: Context, encoded: bytes) -> None:
    await cast("StepRunner", import_module(_find_extension().runner)).apply_steps(context, encoded)


def _load_planner() -> StepPlanner:
    return cast("StepPlanner", import_module(_find_extension().planner))


def _find_extension() -> VolumeExtension:
    for extension in list_volume_extensions():
        if extension.key == BACKUP_KEY:
            return extension
    raise FailedPrecondition(f"this installation doesn't support {BACKUP_KEY}")
