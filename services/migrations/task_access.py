"""Closes the state directory to other users, except to the tasks that 0.4.0 or earlier started without a sandbox.

Those tasks lack the tasks' group, so an ACL admits their users. The first start after they have exited removes it.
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
from swarmbus.kit.runtime.host.process_capabilities import can_switch_users
from swarmbus.kit.runtime.log import Log
from swarmbus.migrations.stored_tasks import has_exited, iter_prepared

_ACL: Final = "system.posix_acl_access"
_ACL_VERSION: Final = 2
_OWNER, _USER, _GROUP, _MASK, _OTHERS = 0x01, 0x02, 0x04, 0x10, 0x20
"""The tags of ACL entries, from linux/posix_acl.h."""


def upgrade(state_dir: Path) -> None:
    uids: set[int] = set()
    tops, tasks_dir = (state_dir, state_dir / "worker"), state_dir / "worker" / "process"
    for task_id, prepared in iter_prepared(state_dir) if can_switch_users() else ():
        work_dir = tasks_dir / task_id / "work"
        if (prepared.apart and prepared.apart.is_boxed) or not work_dir.exists() or not (uid := work_dir.stat().st_uid):
            continue
        is_groupless = not prepared.has_tasks_group and not has_exited(state_dir, task_id)
        if is_groupless:
            uids.add(uid)
        for directory in (*tops, tasks_dir, work_dir.parent):
            os.chown(directory, -1, get_tasks_group_id())
            _change_mode(directory, add=stat.S_IXGRP | (stat.S_IXOTH if is_groupless and directory not in tops else 0))
    for directory in tops:
        _admit_only(uids, directory)


def _admit_only(uids: Collection[int], directory: Path) -> None:
    if not uids:
        with suppress(OSError):  # There is no ACL.
            os.removexattr(directory, _ACL)
        _change_mode(directory, remove=stat.S_IXOTH)
        return
    users = ((_USER, 1, uid) for uid in sorted(uids))
    entries = [(_OWNER, 7, 0), *users, (_GROUP, 1, 0), (_MASK, 1, 0), (_OTHERS, 0, 0)]
    acl = struct.pack("<I", _ACL_VERSION) + b"".join(struct.pack("<HHI", *each) for each in entries)
    try:
        os.setxattr(directory, _ACL, acl)
    except OSError:  # The file system has no ACLs, so the tasks have run with this permission.
        _change_mode(directory, add=stat.S_IXOTH)
        hint = "restart the native processes that an earlier version started, and then restart the node"
        Log("migrations").warning("local users can traverse the state directory", path=str(directory), hint=hint)


def _change_mode(directory: Path, *, add: int = 0, remove: int = 0) -> None:
    directory.chmod(stat.S_IMODE(directory.stat().st_mode) & ~remove | add)
