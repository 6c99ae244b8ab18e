"""The list of migrations. A step's number is its position, starting at 1, so only append to the list."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from pathlib import Path
from typing import Final, NamedTuple

from swarmbus.kit.model.objects import Object, Resource, Service
from swarmbus.migrations import (
    app_directories,
    app_records,
    database_servers,
    failed_canaries,
    image_records,
    image_stores,
    release_authors,
    task_access,
)
from swarmbus.migrations.declared_tasks import declare_tasks


class StoreStep(NamedTuple):
    upgrade: Callable[[Object], Object]
    """Returns the object itself if there is nothing to change."""


class ServiceStep(NamedTuple):
    upgrade: Callable[[Object, Iterable[Service]], Object]
    """Also takes all services, which the other steps may not have converted yet."""


class ResourceStep(NamedTuple):
    upgrade: Callable[[Resource, Collection[Resource], Iterable[Service]], Resource]
    """Also takes all resources and all services. It is skipped if only some of them are known."""


class DiskStep(NamedTuple):
    upgrade: Callable[[Path], None]
    """Takes the state directory."""


STEPS: Final[tuple[StoreStep | ServiceStep | ResourceStep | DiskStep, ...]] = (
    StoreStep(declare_tasks),
    DiskStep(task_access.upgrade),
    DiskStep(image_records.upgrade),
    DiskStep(image_stores.upgrade),
    StoreStep(database_servers.add_configuration),
    ServiceStep(database_servers.add_terms),
    StoreStep(failed_canaries.pause_canary),
    ResourceStep(release_authors.add_authorship),
    ServiceStep(app_directories.add_directory),
    StoreStep(app_records.upgrade_release),
)


def upgrade_object(
    stored: Object, done: int = 0, services: Collection[Service] = (), resources: Collection[Resource] = ()
) -> Object:
    """Apply the store steps after the first ``done`` steps. Return the object itself if none changes it."""
    for step in STEPS[done:]:
        if isinstance(step, StoreStep):
            stored = step.upgrade(stored)
        elif isinstance(step, ServiceStep):
            stored = step.upgrade(stored, services)
        elif isinstance(step, ResourceStep) and isinstance(stored, Resource) and resources:
            stored = step.upgrade(stored, resources, services)
    return stored


def upgrade_objects(objects: Collection[Object], *, is_complete: bool = True) -> list[Object]:
    """Apply all store steps to the objects of a backup, or of one of its parts."""
    services = [each for each in objects if isinstance(each, Service)]
    resources = [each for each in objects if isinstance(each, Resource)] if is_complete else []
    converted = (app_records.replace_config(stored, objects) for stored in objects)
    return [upgrade_object(stored, services=services, resources=resources) for stored in converted]
