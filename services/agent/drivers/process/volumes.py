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
import shlex
import stat
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from swarmbus.agent.core.task_bundle import TaskBundle
from swarmbus.agent.drivers.api import Rejected
from swarmbus.agent.drivers.isolation.argument_paths import may_use_path
from swarmbus.kit.model.specs import ContainerSpec, Mount
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.storage.local_volumes import PIN_LABEL
from swarmbus.kit.model.workloads.isolation import ADVISORY_READ_ONLY_LABEL, PROCESS_ISOLATION
from swarmbus.kit.runtime.dynamic_users import derive_user_id, get_volumes_group_id, is_dynamic_user

VARIABLE: Final = "SWARMBUS_VOLUME_"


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
        if not works_by_path or may_use_path(container, Path(mount.target)):
            return mount.target
    return ""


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
    return bundle.app_uid or derive_user_id(data[0].source if data else bundle.id)


def _is_persistent_mount(mount: Mount) -> bool:
    return bool(mount.source) and mount.type in {MountType.VOLUME, MountType.BIND}


def _host_path(bundle: TaskBundle, mount: Mount) -> Path:
    return Path(mount.source if mount.type is MountType.BIND else f"{bundle.node.volumes_dir}/{mount.source}")


def is_adoptable(bundle: TaskBundle, index: int, volume: Path) -> bool:
    """Return whether a task gets root's files in a volume, as a database or an uploaded application does in its own.

    A confined task adopts nothing, because an operator controls it. A link leads to a directory of the host.
    """
    container, mount = bundle.container, bundle.container.mounts[index]
    is_own = mount.labels.get(PIN_LABEL) == "yes" and not mount.read_only and not volume.is_symlink()
    return is_own and bool(container.image) and container.isolation == PROCESS_ISOLATION


def check_volume_ownership(bundle: TaskBundle, uid: int, volumes: Mapping[int, Path]) -> None:
    """Raise Rejected if a volume belongs to another user and is inaccessible to a task that specifies no user."""
    for index, volume in volumes.items():
        mount, found = bundle.container.mounts[index], volume.stat()
        if found.st_uid == 0 and is_adoptable(bundle, index, volume):
            continue
        wanted = stat.S_IROTH | stat.S_IXOTH | (0 if mount.read_only else stat.S_IWOTH)
        if found.st_uid != uid and found.st_mode & wanted != wanted:
            hint = f"give the service --user {found.st_uid}" + ("" if mount.read_only else ", or mount it read-only")
            if found.st_uid == 0:
                path = shlex.quote(str(volume.resolve()))
                hint += f"; to hand it to the task instead, run `chown -R {uid}:{uid} {path}` on the node"
            raise Rejected(f"container.mounts[{index}]: volume {mount.source} belongs to user {found.st_uid}: {hint}")


def grant_group_access_to_volumes(volumes_dir: Path) -> None:
    """Let members of the volumes group reach the node's volumes by path. Other users still can't."""
    os.chown(volumes_dir, -1, get_volumes_group_id())
    volumes_dir.chmod(0o710)
