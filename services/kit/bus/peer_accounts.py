"""Names the account behind a local connection, for the audit log. Only this host can resolve its own UIDs."""

from __future__ import annotations

import pwd
from contextlib import suppress
from functools import lru_cache
from pathlib import Path


def describe_account(uid: int, pid: int, proc: Path = Path("/proc")) -> str:
    """Return an account's name, or ``LOGIN as ACCOUNT`` if the process came from another login, as with sudo.

    The result is empty if the UID has no name. It must never decide a permission.
    """
    account, login = _find_name(uid), ""
    # The kernel keeps the UID of an ssh or console login across sudo. Without a login, it has a UID with no name.
    with suppress(OSError, ValueError):
        login = _find_name(int((proc / str(pid) / "loginuid").read_text()))
    return f"{login} as {account}" if account and login not in {"", account} else account


@lru_cache(maxsize=256)
def _find_name(uid: int) -> str:
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError, OverflowError:
        return ""
