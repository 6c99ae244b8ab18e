"""The list of migrations. A step's number is its position, starting at 1, so only append to the list."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

from swarmbus.kit.model.objects import Object
from swarmbus.migrations import image_records, image_stores, task_access
from swarmbus.migrations.declared_tasks import declare_tasks


class StoreStep(NamedTuple):
    upgrade: Callable[[Object], Object]
    """Returns the object itself if there is nothing to change."""


class DiskStep(NamedTuple):
    upgrade: Callable[[Path], None]
    """Takes the state directory."""


STEPS: Final[tuple[StoreStep | DiskStep, ...]] = (
    StoreStep(declare_tasks),
    DiskStep(task_access.upgrade),
    DiskStep(image_records.upgrade),
    DiskStep(image_stores.upgrade),
)


def upgrade_object(stored: Object, done: int = 0) -> Object:
    """Apply the store steps after the first ``done`` steps. Return the object itself if none changes it."""
    for step in STEPS[done:]:
        if isinstance(step, StoreStep):
            stored = step.upgrade(stored)
    return stored
