"""Finds what another local user can access in a directory. Needs root."""

from __future__ import annotations

import subprocess
from collections.abc import Sequence
from pathlib import Path

NOBODY = 65534
# root supplies the names, because a user can guess those in a directory that they can't list.
_WALK = """
find "$1" ! -type l -ignore_readdir_race -print0 | setpriv --reuid "$0" --regid "$0" --clear-groups \
    xargs -0 sh -c 'for path; do if [ -r "$path" ] || [ -w "$path" ]; then echo "$path"; fi; done; echo checked' sh
"""


def list_accessible_paths(directory: Path | str, *, uid: int = NOBODY, wrapper: Sequence[str] = ()) -> list[str]:
    """Return the paths that a user can read or write. ``wrapper`` selects the host."""
    subprocess.run((*wrapper, "test", "-d", directory), check=True)
    lines = subprocess.check_output((*wrapper, "sh", "-c", _WALK, str(uid), directory), text=True).splitlines()
    assert "checked" in lines
    return [line for line in lines if line != "checked"]
