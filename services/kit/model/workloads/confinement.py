"""Defines ``isolation: confined``, which isolates a native process from its node as well as a container is isolated.

Users with the operator role can run only such native processes. The leader checks these rules when it stores a service,
and the node checks them again. A release that doesn't know the mode rejects it, on managers and on workers.
"""

from __future__ import annotations

import posixpath
from collections.abc import Iterator
from typing import Final

from swarmbus.kit.errors import Problem
from swarmbus.kit.model.specs import Mount, TaskSpec
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.storage.local_volumes import list_source_names
from swarmbus.kit.model.syntax.image_names import find_image_stack

CONFINED: Final = "confined"
CONFINEMENT_REQUIREMENTS: Final = (
    "a node can confine native processes if it runs this version as root, on x86_64 or aarch64, has bubblewrap and "
    "setpriv, and supports overlay networks"
)
IMAGE_STORE_VOLUME: Final = "images"
"""The name of the node's volume that holds the cluster's image store."""
MOUNTS_MAX: Final = 64
TARGET_LENGTH_MAX: Final = 255
"""Limits that keep the command that creates the sandbox small."""
_SYSTEM_DIRECTORIES: Final = (
    "/bin", "/dev", "/etc", "/lib", "/lib32", "/lib64", "/libx32",
    "/proc", "/sbin", "/sys", "/usr", "/var/run",
)  # fmt: skip  # several items per line
"""Programs that run as root inside the sandbox read these directories. ``/var/run`` has the socket of nscd."""


def is_confined(task: TaskSpec) -> bool:
    return task.driver == "process" and task.container.isolation == CONFINED


def normalize_mount_target(mount: Mount) -> str:
    return posixpath.normpath(f"/{mount.target.lstrip('/')}")


def find_confinement_problems(task: TaskSpec) -> Iterator[Problem]:
    """Yield the settings that conflict with confinement, with paths relative to the task template.

    Fields that the mode doesn't support at all, such as ``user``, are in ``driver_fields``.
    """
    container = task.container
    if not is_confined(task):
        if task.driver == "process" and find_image_stack(container.image):
            reason = f"must be {CONFINED} for an application that an operator may have uploaded"
            hint = "to run it with other isolation, deploy it from its source as an admin"
            yield Problem(path="container.isolation", reason=reason, value=container.isolation, hint=hint)
        return
    if not task.networks:
        hint = "use --network with an overlay network, or networks: [default] in a stack file"
        yield Problem(path="networks", reason="must include an overlay network for a confined process", hint=hint)
    for kind, references in (("secrets", container.secrets), ("configs", container.configs)):
        if any(each.target is not None and not 0 <= each.target.mode <= 0o777 for each in references):
            yield Problem(path=f"container.{kind}", reason="must not have modes above 0777 in a confined process")
    if len(container.mounts) > MOUNTS_MAX:
        yield Problem(path="container.mounts", reason=f"must have at most {MOUNTS_MAX} entries in a confined process")
        return
    volumes = {normalize_mount_target(each) for each in container.mounts if each.type is not MountType.TMPFS}
    for index, mount in enumerate(container.mounts):
        if reason := _find_mount_problem(mount, volumes):
            yield Problem(path=f"container.mounts[{index}]", reason=reason, value=mount.target)


def _find_mount_problem(mount: Mount, volumes: set[str]) -> str:
    if mount.type is MountType.BIND:
        return "cannot be a bind mount in a confined process"
    if mount.type is MountType.VOLUME and list_source_names(mount.source)[0].lower() == IMAGE_STORE_VOLUME:
        return f"cannot be the volume {IMAGE_STORE_VOLUME}, which holds the cluster's image store"
    if len(mount.target) > TARGET_LENGTH_MAX:
        return f"cannot have a target of more than {TARGET_LENGTH_MAX} characters in a confined process"
    target = normalize_mount_target(mount)
    parents = _list_parents(target)
    for directory in _SYSTEM_DIRECTORIES:
        if directory in (target, *parents) or target in _list_parents(directory):
            return f"cannot overlap the system directory {directory} in a confined process"
    outer = next((each for each in parents if each in volumes), "")
    return outer and f"cannot be inside the volume at {outer} in a confined process"


def _list_parents(path: str) -> list[str]:
    return [path[:end] or "/" for end, letter in enumerate(path) if letter == "/"]
