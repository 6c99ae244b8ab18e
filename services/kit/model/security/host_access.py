"""Detects the settings that give a service more access to its host than an isolated container has.

Only admins can deploy such a service: the gateway denies it to operators, and the dashboard doesn't offer it to them.

Invariant: any setting that isn't listed here as harmless counts as host access.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

from msgspec.structs import replace

from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.specs import ContainerSpec, Mount, Privileges, TaskSpec
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.workloads.confinement import is_confined
from swarmbus.kit.model.workloads.system_tasks import imitates_system_task

_HARMLESS_FIELDS = frozenset(
    {
        "image", "command", "args", "env", "labels", "hostname", "dir", "user", "groups", "init", "tty", "open_stdin",
        "read_only", "stop_signal", "stop_grace_period_s", "secrets", "configs", "health_check", "capability_drop",
        "sysctls", "ulimits", "pids_limit", "hosts", "nameservers", "dns_search", "dns_options", "registry_auth",
        "shm_size_bytes",
    }
)  # fmt: skip
"""Container fields that never give access to the host, regardless of their value."""
_INSPECTED_FIELDS = frozenset({"mounts", "privileges"})
_DEFAULT_CONTAINER = ContainerSpec()
_NETWORKS: tuple[dict[str, str], ...] = ({}, {"network": "bridge"}, {"network": "none"})
"""Options of the docker driver that don't put a task on the host network."""
_LOG_DRIVERS = frozenset({"", "json-file", "local", "none"})
_VOLUME = re.compile(r"([A-Za-z0-9][A-Za-z0-9_.-]*)?")


def service_host_access(service: Service) -> str:
    """Return the first setting that gives host access in a service's current spec or its rollback spec."""
    specs = (service.spec, service.previous_spec)
    return next((found for spec in specs if spec is not None and (found := task_host_access(spec.task))), "")


def task_host_access(task: TaskSpec) -> str:
    """Return the first setting that gives a task access to its host, or an empty string."""
    return next(find_host_access_settings(task), "")


def find_host_access_settings(task: TaskSpec) -> Iterator[str]:
    """Yield each setting that gives a task access to its host."""
    if task.copies is not None:
        # A backup reads all of a volume's data, and runs commands in other services' tasks.
        yield f"backup of volume {task.copies.name}"
    if task.driver != "fake":  # The fake driver doesn't run anything.
        yield from _find_driver_access_settings(task)


def _find_driver_access_settings(task: TaskSpec) -> Iterator[str]:
    container = task.container
    if is_confined(task):
        container = replace(container, isolation=_DEFAULT_CONTAINER.isolation)
        if imitates_system_task(task):
            yield "command of a system service"
    elif task.driver != "docker":
        yield f"driver {task.driver}"
    if task.driver_options not in _NETWORKS:
        yield "driver options"
    if task.log_driver.name not in _LOG_DRIVERS:
        yield f"log driver {task.log_driver.name}"
    if any(network.driver_options for network in task.networks):
        yield "network options"
    for name in container.__struct_fields__:
        is_known = name in _HARMLESS_FIELDS or name in _INSPECTED_FIELDS
        if not is_known and getattr(container, name) != getattr(_DEFAULT_CONTAINER, name):
            yield name.replace("_", " ")
    if replace(container.privileges, no_new_privileges=False) != Privileges():
        yield "privileges"
    yield from (f"mount of {mount.source or mount.type}" for mount in container.mounts if not _is_mount_isolated(mount))
    yield from _list_requested_devices(task)


def _list_requested_devices(task: TaskSpec) -> Iterator[str]:
    for resource in task.resources.reservations.generic:
        if "/" in resource.kind:  # Devices are generic resources named like vendor.com/class.
            yield f"device {resource.kind}"


def _is_mount_isolated(mount: Mount) -> bool:
    if mount.type in {MountType.TMPFS, MountType.CLUSTER}:
        return True
    is_plain = mount.volume_driver in {"", "local"} and not mount.volume_driver_options
    return mount.type is MountType.VOLUME and is_plain and _VOLUME.fullmatch(mount.source) is not None
