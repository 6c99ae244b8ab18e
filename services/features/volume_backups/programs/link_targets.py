"""Detects the symbolic links that an older restic silently corrupts, because it stores their targets as JSON text."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from swarmbus.features.volume_backups.programs.restic import ResticRepository

_KEEPS_ANY_TARGET: Final = (0, 16)


def check_link_targets(repository: ResticRepository, top: Path) -> Iterator[str]:
    """Yield a warning if this restic can't store the target of a link in ``top``."""
    if repository.is_restic_older(_KEEPS_ANY_TARGET) and (link := next(_iter_non_utf8_links(top), None)):
        yield (
            f"the backup has wrong targets for symbolic links such as {os.path.relpath(link, top)!r}, "
            "because they are not UTF-8: install restic 0.16 or later on the node"
        )


def _iter_non_utf8_links(top: Path) -> Iterator[str]:
    """Read only directories and links. A walk that gets the status of each file takes three times as long."""
    pending = [str(top)]
    while pending:
        # A running task can remove any entry.
        with suppress(OSError), os.scandir(pending.pop()) as entries:
            for entry in entries:
                try:
                    if entry.is_symlink():
                        os.readlink(os.fsencode(entry)).decode()
                    elif entry.is_dir():
                        pending.append(entry.path)
                except UnicodeDecodeError:
                    yield entry.path
                except OSError:
                    continue
