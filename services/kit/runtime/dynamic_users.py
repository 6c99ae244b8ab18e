"""Derives a Unix user ID for a task that runs as a native process and doesn't specify a user.

The IDs are outside the ranges that systems normally use.
"""

from __future__ import annotations

import os
import sys
import zlib
from functools import cache
from typing import Final

_UIDS: Final = (0x7000_0000, 0x0FFF_FFFF)
"""The first ID and the size of the range of dynamic user IDs."""


def derive_user_id(key: str) -> int:
    """Return the user ID that is derived from ``key``, which identifies a task or its data.

    It is the same on every node.
    """
    first, count = _get_dynamic_uid_range()
    return first + 1 + zlib.crc32(key.encode()) % max(1, count - 1)


def is_dynamic_user(uid: int) -> bool:
    first, count = _get_dynamic_uid_range()
    return first < uid < first + max(2, count)


def get_volumes_group_id() -> int:
    """Return the group whose members may traverse the node's volumes directory."""
    return _get_dynamic_uid_range()[0]


def get_tasks_group_id() -> int:
    """Return the group whose members may traverse the node's state directory."""
    return _get_dynamic_uid_range()[0] - 1


def is_task_group(gid: int) -> bool:
    """Return whether a group is one of those two. Only a node that runs as root uses them."""
    if sys.platform != "linux" or os.geteuid() != 0 or gid == 0:
        return False
    return gid in {get_volumes_group_id(), get_tasks_group_id()}


@cache
def _get_dynamic_uid_range() -> tuple[int, int]:
    """Return the first ID and the size of the range of dynamic user IDs.

    If the agent runs in a user namespace that maps too few IDs for the default range, the last quarter of the mapped
    IDs is used.
    """
    with open("/proc/self/uid_map", encoding="ascii") as file:
        known = sum(int(line.split()[2]) for line in file)
    return _UIDS if known > sum(_UIDS) else (known * 3 // 4, max(1, known // 4 - 2))
