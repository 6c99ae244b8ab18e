"""Maps a task's generic resources to environment variables and devices, and finds which task holds a resource.

The scheduler allocates a named resource to one task at a time, but a stopping task releases the resource only when it
exits. The agent uses ``find_resource_holder`` to delay the next task until then.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping

from swarmbus.kit.errors import Problem, reject
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.specs import GenericResource

PREFIXES = ("SWARMBUS_RESOURCE_", "DOCKER_RESOURCE_")
"""Prefixes of the environment variables that list a task's resources: swarmbus's own, and the one that SwarmKit uses."""

DeviceMap = Mapping[tuple[str, str], tuple[str, ...]]
"""Devices by resource kind and name. An empty name applies to every task that is allocated that kind."""


def build_resource_env_vars(allocated: Iterable[GenericResource]) -> dict[str, str]:
    """Return the environment variables that describe a task's allocated generic resources.

    There is one variable for each resource kind and prefix. Its value is the comma-separated resource names, or the
    count.
    """
    variables: dict[str, str] = {}
    for resource in allocated:
        kind = re.sub("[^A-Za-z0-9]", "_", resource.kind).upper()
        value = ",".join(resource.names) or str(resource.count)
        for prefix in PREFIXES:
            variables[f"{prefix}{kind}"] = value
    return variables


def parse_devices(entries: Iterable[str]) -> DeviceMap:
    """Parse ``KIND/name=DEVICE`` and ``KIND=DEVICE`` entries. Raises InvalidArgument, which lists every error."""
    devices: dict[tuple[str, str], tuple[str, ...]] = {}
    problems: list[Problem] = []
    for index, entry in enumerate(entries):
        resource, _, device = (part.strip() for part in entry.partition("="))
        kind, _, name = resource.partition("/")
        if not kind or not device:
            reason = "must have the form KIND/name=DEVICE or KIND=DEVICE"
            problems.append(Problem(path=f"resource_devices.{index}", reason=reason, value=entry))
        devices[kind, name] = (*devices.get((kind, name), ()), device)
    reject(problems)
    return devices


def allocated_devices(allocated: Iterable[GenericResource], devices: DeviceMap) -> tuple[str, ...]:
    """Return the devices that belong to a task's allocated resources, without duplicates."""
    found: list[str] = []
    for resource in allocated:
        for name in ("", *resource.names):
            found += devices.get((resource.kind, name), ())
    return tuple(dict.fromkeys(found))


def find_resource_holder(
    allocated: Iterable[GenericResource], others: Iterable[tuple[TaskId, tuple[GenericResource, ...]]]
) -> tuple[str, TaskId] | None:
    """Return a named resource that another task still holds and that task's ID, or None if all are free."""
    wanted = {(resource.kind, name) for resource in allocated for name in resource.names}
    if not wanted:
        return None
    for task_id, held in sorted(others):
        for resource in held:
            for name in resource.names:
                if (resource.kind, name) in wanted:
                    return f"{resource.kind} {name}", task_id
    return None
