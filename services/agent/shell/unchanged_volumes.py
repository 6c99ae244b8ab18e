"""Detects that a volume is unchanged since its last background copy, so that the next one needs no process.

Invariant: a fingerprint is taken before the copy starts, so a change during the copy causes another one.
"""

from __future__ import annotations

import hashlib
import os
import stat
from pathlib import Path
from typing import Final, NamedTuple

from swarmbus.kit.model.objects import SavedVolume, SpecVersion

REUSE_S: Final = 4 * 3600.0
"""After this time, the copy's own command runs again, because it has daily work."""
WARNING_REUSE_S: Final = 270.0
"""Replaces ``REUSE_S`` after a warning, because only that command can show that the problem is resolved."""


class FinishedCopy(NamedTuple):
    """A copy that succeeded."""

    spec: SpecVersion
    fingerprint: str
    started_at: float
    saved: tuple[SavedVolume, ...] = ()
    warning: str = ""

    def is_expired(self, now: float) -> bool:
        return not 0 <= now - self.started_at < (WARNING_REUSE_S if self.warning else REUSE_S)

    def covers(self, later: FinishedCopy) -> bool:
        """Return whether a later copy would have the same settings and data."""
        is_same = (self.spec, self.fingerprint) == (later.spec, later.fingerprint)
        return is_same and bool(self.fingerprint) and not self.is_expired(later.started_at)


def fingerprint_tree(top: Path) -> str:
    """Return a hash of the metadata of all files below a directory, or an empty string if any is unreadable."""
    try:
        root = top.stat()
        # Leave out the root's ctime, which changes whenever a job stores its bookmarks.
        digest = hashlib.sha256(b"%d %d %d %d" % (root.st_ino, root.st_mode, root.st_uid, root.st_gid))
        pending = [os.fsencode(top)]
        while pending:
            with os.scandir(pending.pop()) as entries:
                paths = sorted(each.path for each in entries)
            for path in paths:
                status = os.lstat(path)
                fields = (path, status.st_ino, status.st_mode, status.st_size, status.st_mtime_ns, status.st_ctime_ns)
                digest.update(b"\0%b\0%d %d %d %d %d" % fields)
                if stat.S_ISDIR(status.st_mode):
                    pending.append(path)
    except OSError:
        return ""
    return digest.hexdigest()
