"""Tests the permissions that cluster backups need at their destination, and names the one that is missing."""

from __future__ import annotations

import re
from typing import Final

from swarmbus.features.recovery.programs.repositories import list_objects, list_snapshots
from swarmbus.features.volume_backups.programs.restic import ResticRepository
from swarmbus.kit.errors import PermissionDenied, SwarmError

_S3_ACTIONS: Final = {
    "list": "s3:ListBucket",
    "read": "s3:GetObject",
    "write": "s3:PutObject",
    "delete": "s3:DeleteObject",
}
_OPERATIONS: Final = {
    "delete": re.compile(r"Remove\(|RemoveObject|while unlocking"),
    "write": re.compile(r"Save\(|PutObject|MakeBucket|[Mm]kdir|create (repository|key|lock)"),
    "list": re.compile(r"List\(|ReadDir"),
    "read": re.compile(r"Load\(|Stat[(:]"),
}
"""How restic names a request that needs each permission."""
_DENIED: Final = re.compile(r"access ?denied|permission denied|\(403\)|forbidden|not entitled", re.IGNORECASE)
_FAILED_LOGIN: Final = re.compile(r"Permission denied \(")


def check_permissions(catalog: ResticRepository, states: ResticRepository) -> None:
    """List, read, write, and delete files. Raises PermissionDenied with the missing permission, or another SwarmError."""
    try:
        list_snapshots(catalog)
        states.probe()
    except SwarmError as error:
        raise _name_permission(states, error.message) or error from None
    # restic succeeds even if it can't delete its lock.
    errors = states.attempt("list", "keys", "-q", "--no-lock=false").errors
    if failure := next(filter(_OPERATIONS["delete"].search, errors), ""):
        raise _build_error(states, "delete", failure.strip())


def _name_permission(repository: ResticRepository, message: str) -> PermissionDenied | None:
    if not _DENIED.search(message) or _FAILED_LOGIN.search(message):
        return None
    # restic's first request is a HEAD, whose denial is the same for a wrong key, and for a key that can't list or read.
    try:
        list_objects(repository, f"{repository.directory_name}/")
    except PermissionError as error:
        return _build_error(repository, "list", message) if "AccessDenied" in str(error) else None
    except OSError:
        pass
    permission = next((name for name, pattern in _OPERATIONS.items() if pattern.search(message)), "")
    return _build_error(repository, permission, message) if permission else None


def _build_error(repository: ResticRepository, permission: str, cause: str) -> PermissionDenied:
    is_s3 = repository.environment["RESTIC_REPOSITORY"].startswith("s3:")
    action = f" ({_S3_ACTIONS[permission]})" if is_s3 else ""
    return PermissionDenied(
        f"the credentials lack the permission to {permission} files{action}, and backups must list, read, write, and "
        f"delete them: {cause}"
    )
