"""Lets tasks without a sandbox reach their files in the state directory, which is closed to every other user.

Invariant: the state directory and ``worker/`` grant nothing to other users, so no mode below them can expose a file.
A sandbox mounts a task's files. Any other task passes the two directories as a member of a group that no login has.
"""

from __future__ import annotations

import os
import stat
import struct
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Final

from swarmbus.kit.runtime.dynamic_users import get_tasks_group_id

_ACL: Final = "system.posix_acl_access"
_ACL_VERSION: Final = 2
_OWNER, _USER, _GROUP, _MASK, _OTHERS = 0x01, 0x02, 0x04, 0x10, 0x20
"""The tags of ACL entries, from linux/posix_acl.h."""


def grant_tasks_access(path: Path, state_dir: Path) -> None:
    """Let the tasks' group traverse, but not list, the parents of a path in ``worker/``."""
    for name in path.relative_to(state_dir).parents:
        os.chown(state_dir / name, -1, get_tasks_group_id())
        # Below worker/, the tasks of earlier versions count as other users.
        _add_permissions(state_dir / name, stat.S_IXGRP | (stat.S_IXOTH if len(name.parts) > 1 else 0))


def grant_earlier_tasks_access(uids: Collection[int], state_dir: Path) -> bool:
    """Admit exactly these users too. Version 0.4.0 and earlier started their tasks without the tasks' group.

    Returns False if the file system has no ACLs. All users can then traverse the directories, or the tasks would fail.
    """
    entries = [
        (_OWNER, 7, 0),
        *((_USER, 1, uid) for uid in sorted(uids)),
        (_GROUP, 1, 0),
        (_MASK, 1, 0),
        (_OTHERS, 0, 0),
    ]
    acl = struct.pack("<I", _ACL_VERSION) + b"".join(struct.pack("<HHI", *each) for each in entries)
    is_private = True
    for directory in (state_dir, state_dir / "worker"):
        if not uids:
            with suppress(OSError):  # There is no ACL.
                os.removexattr(directory, _ACL)
            continue
        try:
            os.setxattr(directory, _ACL, acl)
        except OSError:
            _add_permissions(directory, stat.S_IXOTH)
            is_private = False
    return is_private


def _add_permissions(directory: Path, bits: int) -> None:
    directory.chmod(stat.S_IMODE(directory.stat().st_mode) | bits)
