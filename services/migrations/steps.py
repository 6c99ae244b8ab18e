"""The list of migrations. A step's number is its position, starting at 1, so only append to the list."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from pathlib import Path
from typing import Final, NamedTuple

from swarmbus.kit.model.objects import Object, Service
from swarmbus.migrations import database_servers, image_records, image_stores, task_access
from swarmbus.migrations.declared_tasks import declare_tasks


class StoreStep(NamedTuple):
    upgrade: Callable[[Object], Object]
    """Returns the object itself if there is nothing to change."""


class ServiceStep(NamedTuple):
    upgrade: Callable[[Service, Iterable[Service]], Service]
    """Also takes all services, which the other steps may not have converted yet."""


class DiskStep(NamedTuple):
    upgrade: Callable[[Path], None]
    """Takes the state directory."""


STEPS: Final[tuple[StoreStep | ServiceStep | DiskStep, ...]] = (
    StoreStep(declare_tasks),
    DiskStep(task_access.upgrade),
    DiskStep(image_records.upgrade),
    DiskStep(image_stores.upgrade),
    StoreStep(database_servers.add_configuration),
    ServiceStep(database_servers.add_terms),
)


def upgrade_object(stored: Object, done: int = 0, services: Collection[Service] = ()) -> Object:
    """Apply the store steps after the first ``done`` steps. Return the object itself if none changes it."""
    for step in STEPS[done:]:
        if isinstance(step, StoreStep):
            stored = step.upgrade(stored)
        elif isinstance(step, ServiceStep) and isinstance(stored, Service):
            stored = step.upgrade(stored, services)
    return stored


def upgrade_objects(objects: Collection[Object]) -> list[Object]:
    """Apply all store steps to the objects of a backup."""
    services = [each for each in objects if isinstance(each, Service)]
    return [upgrade_object(each, services=services) for each in objects]
