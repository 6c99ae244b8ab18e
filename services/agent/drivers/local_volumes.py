"""Creates directories for local volumes and missing bind mount sources, for drivers without a container engine.

A named volume persists. An anonymous volume is removed with its task.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from swarmbus.agent.drivers.api import Rejected
from swarmbus.kit.model.specs import Mount
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.status.reasons import Reason, ReasonCode
from swarmbus.kit.model.storage.app_directories import NAME_SUFFIX
from swarmbus.kit.model.storage.local_volumes import is_volume_name
from swarmbus.kit.runtime.files import make_directory

SetOwner = Callable[[Mount, Path], None]
"""Sets the owner of a volume's directory for a mount."""
APP_STATE_FILE: Final = "swarmbus-directory.json"
"""Marks a volume as an application's directory."""
_OWNERSHIP_LOCK: Final = threading.Lock()
"""Serializes setting a volume's owner.

Tasks are prepared in several threads, and the first one determines the owner.
"""


def make_volumes(
    mounts: tuple[Mount, ...], *, named: Path, own: Path, give: SetOwner = lambda mount, volume: None
) -> dict[int, Path]:
    """Create the directories of volume mounts, and return them by mount index. Raises Rejected.

    Named volumes are created under ``named``, and anonymous ones under the task's ``own`` directory. ``give`` is called
    to set the owner of each volume that hasn't been used yet.
    """
    found: dict[int, Path] = {}
    for index, each in enumerate(mounts):
        if each.type is MountType.BIND and should_create_bind_source(each):
            _create_bind_source(index, each, give)
        if each.type is not MountType.VOLUME:
            continue
        if each.source and not is_volume_name(each.source):
            raise Rejected(f"container.mounts[{index}].source: {each.source!r} is not a valid volume name")
        found[index] = named / each.source if each.source else own / str(index)
        if not found[index].parent.exists():
            make_directory(found[index].parent)
        restrict_volumes_directory(named)
        if found[index].is_symlink() and not found[index].exists():
            raise Rejected(
                f"volume {each.source} is a link to {found[index].readlink()}, which doesn't exist: reattach that disk, or "
                f"remove the link {found[index]}"
            )
        if each.source.endswith(NAME_SUFFIX) and not each.read_only and (found[index] / APP_STATE_FILE).exists():
            raise Rejected(f"volume {each.source} is an application's directory, so it can only be mounted read-only")
        found[index].mkdir(mode=0o755, exist_ok=True)
        chown_if_unused(each, found[index], give)
    return found


def restrict_volumes_directory(directory: Path) -> None:
    """Close the directory of the named volumes to other users, no matter which program created it."""
    with suppress(FileNotFoundError, PermissionError):  # A node without root may not own it.
        if (mode := directory.stat().st_mode) & 0o067:
            directory.chmod(mode & 0o710)


def chown_if_unused(mount: Mount, volume: Path, set_owner: SetOwner) -> None:
    """Set the owner of an empty volume that root owns. File systems without ownership are left unchanged."""
    with _OWNERSHIP_LOCK, suppress(OSError):
        # Treat a volume that contains only lost+found as empty, because a newly formatted disk has that directory.
        if os.geteuid() == 0 and volume.stat().st_uid == 0 and not {*os.listdir(volume)} - {"lost+found"}:
            set_owner(mount, volume)


def should_create_bind_source(mount: Mount) -> bool:
    """Return whether a missing bind mount source must be created as a directory.

    A socket path is excluded, because a directory there would keep its server from creating the socket.
    """
    return mount.create_mountpoint and not mount.source.endswith(".sock")


def build_missing_directory_error(path: str, node: str) -> Rejected:
    """Return the error for a bind mount that lacks its data. ``node`` last had the data, and is empty for this node."""
    code = ReasonCode.DIRECTORY_MISSING if node else ReasonCode.DIRECTORY_LOST
    return Rejected(Reason(code=code, subject=node, detail=path))


def _create_bind_source(index: int, mount: Mount, set_owner: SetOwner) -> None:
    try:
        Path(mount.source).mkdir(mode=0o755, parents=True)
        chown_if_unused(mount, Path(mount.source), set_owner)
    except FileExistsError:
        return  # The source already exists. It doesn't have to be a directory, because a file can be bind-mounted too.
    except OSError as error:
        reason = f"{mount.source} does not exist and cannot be created: {error.strerror}"
        raise Rejected(f"container.mounts[{index}].source: {reason}") from error
