"""Determines the paths of a native process task's volumes, and the user that the task accesses them as.

Used by the process driver.

In a sandbox, a volume is mounted at the target path in the service's spec. With or without a sandbox, the volume is
also available at its host path, which is passed to the process. Volumes therefore also work on nodes without sandbox
support, and for tasks that run outside a sandbox.

A task that specifies no user runs under a dynamically allocated user ID (see ``dynamic_users``). If such an ID already
owns the task's data, the task reuses that ID. A replacement task can then write to the data on any node.
"""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from swarmbus.agent.core.task_bundle import TaskBundle
from swarmbus.agent.drivers.api import Rejected
from swarmbus.agent.drivers.isolation.argument_paths import find_referenced_host_paths
from swarmbus.kit.model.specs import ContainerSpec, Mount
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.workloads.isolation import ADVISORY_READ_ONLY_LABEL, PROCESS_ISOLATION
from swarmbus.kit.runtime.host.dynamic_users import derive_user_id, get_volumes_group_id, is_dynamic_user
from swarmbus.kit.runtime.host.process_capabilities import can_switch_users

VARIABLE: Final = "SWARMBUS_VOLUME_"
STATE_DEPTH: Final = 2
"""Number of directory levels from the node's state directory down to the volumes directory.

Tasks can already traverse these levels, so only the directories above them need a permission check.
"""


def build_volume_env_vars(bundle: TaskBundle) -> dict[str, str]:
    """Return an environment variable for each volume, such as SWARMBUS_VOLUME_DATA."""
    return {f"{VARIABLE}{re.sub('[^A-Za-z0-9]', '_', name).upper()}": path for name, path in bundle.volumes.items()}


def mount_requiring_sandbox(container: ContainerSpec) -> str:
    """Return the first mount target that requires a sandbox, or an empty string if passing the volumes' host paths is
    enough.
    """
    is_advisory = container.labels.get(ADVISORY_READ_ONLY_LABEL) == "true"
    for mount in container.mounts:
        works_by_path = mount.type is MountType.VOLUME and mount.source and (is_advisory or not mount.read_only)
        if not works_by_path or _is_mount_target_referenced(container, Path(mount.target)):
            return mount.target
    return ""


def _is_mount_target_referenced(container: ContainerSpec, target: Path) -> bool:
    return any(target in (path, *path.parents) for path in find_referenced_host_paths(container))


def find_inaccessible_parent_dir(bundle: TaskBundle) -> Path | None:
    """Return the ancestor of the state directory that keeps a task's user from reaching its volumes, or None.

    This happens, for example, if the node runs in root's home directory.
    """
    container = bundle.container
    name = container.user.partition(":")[0]
    runs_as_agent = name in {"root", "0"} if name else container.isolation != PROCESS_ISOLATION
    if not can_switch_users() or runs_as_agent or not any(mount.type is MountType.VOLUME for mount in container.mounts):
        return None
    above = Path(bundle.node.volumes_dir).parents[STATE_DEPTH:]
    return next((directory for directory in above if not directory.stat().st_mode & stat.S_IXOTH), None)


def owner_of_data(bundle: TaskBundle) -> int:
    """Return the user ID for a task that specifies no user.

    If the task's writable volumes are new, it takes the user of a volume that it mounts read-only. That lets it read
    another service's private files there, such as to restore a backup, without any change to their permissions.
    """
    data = sorted(filter(_is_persistent_mount, bundle.container.mounts), key=lambda mount: mount.read_only)
    for mount in data:
        try:
            uid = _host_path(bundle, mount).stat().st_uid
        except OSError:
            continue  # Skip a source that doesn't exist yet. It will be created for this task.
        if is_dynamic_user(uid):
            return uid
    return derive_user_id(data[0].source if data else bundle.id)


def _is_persistent_mount(mount: Mount) -> bool:
    return bool(mount.source) and mount.type in {MountType.VOLUME, MountType.BIND}


def _host_path(bundle: TaskBundle, mount: Mount) -> Path:
    return Path(mount.source if mount.type is MountType.BIND else f"{bundle.node.volumes_dir}/{mount.source}")


def check_volume_ownership(bundle: TaskBundle, uid: int, volumes: Mapping[int, Path]) -> None:
    """Raise Rejected if a volume belongs to another user and is inaccessible to a task that specifies no user."""
    for index, volume in volumes.items():
        mount, found = bundle.container.mounts[index], volume.stat()
        wanted = stat.S_IROTH | stat.S_IXOTH | (0 if mount.read_only else stat.S_IWOTH)
        if found.st_uid != uid and found.st_mode & wanted != wanted:
            hint = f"give the service --user {found.st_uid}" + ("" if mount.read_only else ", or mount it read-only")
            raise Rejected(f"container.mounts[{index}]: volume {mount.source} belongs to user {found.st_uid}: {hint}")


def grant_group_access_to_volumes(volumes_dir: Path) -> None:
    """Let members of the volumes group reach the node's volumes by path. Other users still can't."""
    os.chown(volumes_dir, -1, get_volumes_group_id())
    volumes_dir.chmod(0o710)
