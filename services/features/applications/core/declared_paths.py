"""Validates the ``PATH_VARIABLES``."""

from __future__ import annotations

import posixpath
from collections.abc import Iterable
from typing import Final

from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.storage.app_directories import (
    NAME_SUFFIX,
    PATH_PATTERN,
    PATHS_MAX,
    PERSISTENT_PATHS,
    get_entry_path,
    is_covered,
)

_RESERVED: Final = (
    "/bin", "/dev", "/etc", "/lib", "/lib32", "/lib64", "/proc", "/run", "/sbin", "/sys", "/var/run",
    "/tmp", "/usr/bin", "/usr/lib", "/usr/local/bin", "/usr/local/lib", "/usr/sbin", f"/{NAME_SUFFIX}",  # noqa: S108 - the path is rejected
)  # fmt: skip  # several items per line


def parse_paths(variable: str, texts: Iterable[str]) -> tuple[str, ...]:
    """Return the entries of one of the variables. Raises InvalidArgument."""
    entries = tuple(dict.fromkeys(filter(None, map(str.strip, texts))))
    if len(entries) > PATHS_MAX:
        raise InvalidArgument.at(variable, f"must have at most {PATHS_MAX} paths", hint="name a directory")
    for entry in entries:
        path, quoted = get_entry_path(entry), ascii(entry[:200])[1:-1]
        if (
            not PATH_PATTERN.fullmatch(path)
            or path != posixpath.normpath(path)
            or path.startswith(("..", "//"))
            or path == "."
        ):
            hint = "separate paths with commas, and use no `.` or `..`, as in db.sqlite3,uploads,*.lock"
            raise InvalidArgument.at(variable, "has an invalid path", quoted, hint)
        is_reserved = is_covered(path, _RESERVED) or any(is_covered(each, [path]) for each in _RESERVED)
        if is_reserved and variable == PERSISTENT_PATHS:
            raise InvalidArgument.at(
                variable, "would hide a system directory", quoted, "name a path that has only data"
            )
    return entries
