"""Checks whether any user other than root and the current user could replace the file at a path.

A node checks the paths that it trusts or executes: its state directory, driver executables, and socket directories.
Users who can write to a directory control it and everything below it. The exception is a sticky directory such as
``/tmp``, where users control only their own entries.
"""

from __future__ import annotations

import errno
import grp
import os
import pwd
import stat
from collections.abc import Iterator
from functools import cache
from pathlib import Path

from swarmbus.kit.errors import FailedPrecondition

LINKS_MAX = 40
"""The kernel's limit on symbolic links in a path."""
_FULL_UID_MAP = ["0", "0", "4294967295"]


def check_safe_path(path: Path, description: str) -> None:
    """Raise FailedPrecondition with a remedy if another user controls a path or its parents.

    If the path doesn't exist, only its parents are checked.
    """
    why = find_ownership_problem(path)
    if why:
        raise FailedPrecondition(f"{description} {path} is not safe: {why}")


def find_ownership_problem(path: Path, *, is_shared: bool = False, below: Path = Path("/")) -> str:
    """Describe how another user controls a path and how to fix it, or return an empty string if the path is safe.

    With ``is_shared``, the path itself can be a sticky directory like ``/tmp``. Directories above ``below`` aren't
    checked.
    """
    end = Path(os.path.realpath(path))
    closed: list[Path] = []
    for component in list_path_components(path):
        if (
            component in below.parents
            or any(each in component.parents for each in closed)
            or not os.path.lexists(component)
        ):
            continue
        found = component.lstat()
        if not _is_trusted_uid(found.st_uid):
            current_user = _get_user_name(os.geteuid())
            return (
                f"{component} belongs to {_get_user_name(found.st_uid)}: run `chown {current_user} {component}` if you trust its contents, or "
                "use another path"
            )
        if stat.S_ISLNK(found.st_mode) or (found.st_mode & stat.S_ISVTX and (component != end or is_shared)):
            continue
        if _grants_access_to_others(found, stat.S_IWOTH, stat.S_IWGRP):
            return f"other users can write to {component}: run `chmod go-w {component}`, or use another path"
        if stat.S_ISDIR(found.st_mode) and not _grants_access_to_others(found, stat.S_IXOTH, stat.S_IXGRP):
            # Skip everything below this directory, because other users can't reach it, regardless of who owns it.
            closed.append(component)
    return ""


def list_path_components(path: Path) -> Iterator[Path]:
    """Yield every directory and symbolic link that resolving a path traverses, and the final target."""
    at, left, links = Path("/"), [*reversed(path.absolute().parts[1:])], 0
    yield at
    while left:
        name = left.pop()
        candidate = at.parent if name == ".." else at / name
        yield candidate
        if not candidate.is_symlink():
            at = candidate
            continue
        links += 1
        if links > LINKS_MAX:
            raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), str(path))
        target = candidate.readlink()
        at = Path("/") if target.is_absolute() else at
        left += reversed(target.parts[1:] if target.is_absolute() else target.parts)


def _is_trusted_uid(user: int) -> bool:
    return user in {0, os.geteuid(), _read_overflow_uid()}


@cache
def _read_overflow_uid() -> int:
    """Return the UID that owners outside this user namespace are mapped to, or -1 if all UIDs are mapped."""
    if Path("/proc/self/uid_map").read_text().split() == _FULL_UID_MAP:
        return -1
    return int(Path("/proc/sys/kernel/overflowuid").read_text())


def _grants_access_to_others(found: os.stat_result, everybody: int, group: int) -> bool:
    """Return whether another user has one of these permissions."""
    return bool(found.st_mode & everybody or (found.st_mode & group and not _is_private_group(found.st_gid)))


def _is_private_group(group: int) -> bool:
    """Return whether a group contains only the current user and root, like the per-user groups of many systems."""
    if group in {0, _read_overflow_uid()}:
        return True
    try:
        members = set(grp.getgrgid(group).gr_mem)
    except KeyError:
        members = set()
    members |= {user.pw_name for user in pwd.getpwall() if user.pw_gid == group}
    return members <= {"root", _get_user_name(os.geteuid())}


def _get_user_name(user: int) -> str:
    try:
        return pwd.getpwuid(user).pw_name
    except KeyError:
        return str(user)
