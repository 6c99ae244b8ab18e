"""Restores the extended attributes and ACLs that restic silently omits from read-only files if it runs without root."""

from __future__ import annotations

import os
import re
import stat
import struct
import tarfile
from pathlib import Path
from typing import Final

from swarmbus.addons.file_trees import (
    PATH_ONLY,
    list_portable_xattr_names,
    proc_fd_path,
    temporarily_add_permissions,
    walk,
)
from swarmbus.features.volume_backups.core.branches import Snapshot
from swarmbus.features.volume_backups.programs.restic import ResticRepository
from swarmbus.kit.errors import FailedPrecondition

_KEEPS_ATTRIBUTES: Final = (0, 18)
"""The first restic version that is known to set a file's extended attributes before its mode."""
_ACL: Final = b"system.posix_acl_access"
_ATTRIBUTE_HEADER: Final = "SCHILY.xattr."
_ACL_ENTRY: Final = re.compile(r"(user|group|mask|other):(\d*):([r-][w-][x-])")
_ACL_TAGS: Final = {"user": 0x01, "group": 0x04, "mask": 0x10, "other": 0x20}
"""From ``linux/posix_acl.h``. An entry with the ID of a user or group has the next bit instead."""
_ACL_VERSION: Final = 2
_NO_ID: Final = 0xFFFFFFFF


def may_lack_attributes(repository: ResticRepository, top: Path) -> bool:
    """Return whether restic may have failed to restore the extended attributes of read-only files.

    Older restic versions make a file read-only before they set its attributes, and don't report the resulting error.
    Every version does so if the first attribute is an ACL, because an ACL also sets the mode.
    """
    if os.geteuid() == 0:
        return False
    is_old = repository.is_restic_older(_KEEPS_ATTRIBUTES)
    read_only = (inode for inode in walk(top, at_rest=True) if not inode.status.st_mode & stat.S_IWUSR)
    try:
        return any(is_old or _ACL in list_portable_xattr_names(inode.descriptor) for inode in read_only)
    except FailedPrecondition:  # The walk has the size limits of a move, which don't apply to a restore.
        return True


def restore_attributes(repository: ResticRepository, snapshot: Snapshot, target: Path) -> None:
    """Restore the ``user.*`` extended attributes and the ACLs of read-only files and directories.

    The values are read from ``restic dump``, the only command that lists them for a whole snapshot.
    """
    with (
        repository.stream_restic_output("dump", "-q", snapshot.id, "/") as output,
        tarfile.open(fileobj=output, mode="r|") as archive,
    ):
        for member in archive:
            headers = [each for each in member.pax_headers if each.startswith(f"{_ATTRIBUTE_HEADER}user.")]
            if not headers or member.mode & stat.S_IWUSR:
                continue
            descriptor = os.open(target / member.name.lstrip("/"), PATH_ONLY)
            try:
                with temporarily_add_permissions(descriptor, stat.S_IWUSR):
                    for header in headers:
                        value = member.pax_headers[header].encode(errors="surrogateescape")
                        os.setxattr(proc_fd_path(descriptor), header.removeprefix(_ATTRIBUTE_HEADER), value)
                # restic also skips the attributes after the one that failed.
                for kind in ("access", "default"):
                    if text := member.pax_headers.get(f"SCHILY.acl.{kind}"):
                        os.setxattr(proc_fd_path(descriptor), f"system.posix_acl_{kind}", _encode_acl(text))
            finally:
                os.close(descriptor)


def _encode_acl(text: str) -> bytes:
    encoded = struct.pack("<I", _ACL_VERSION)
    for kind, number, letters in _ACL_ENTRY.findall(text):
        permissions = sum(4 >> index for index, letter in enumerate(letters) if letter != "-")
        encoded += struct.pack("<HHI", _ACL_TAGS[kind] << bool(number), permissions, int(number or _NO_ID))
    return encoded
