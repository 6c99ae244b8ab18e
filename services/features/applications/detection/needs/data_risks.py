"""Recognizes the commands and the addresses through which an automatic step could harm existing data."""

from __future__ import annotations

import re
from typing import Final

from swarmbus.releases.core.database_needs import DatabaseNeed

DESTRUCTIVE_TERMS: Final = (
    r"reset|force|fresh|refresh|drop\w*|down|downgrade|zero|undo|redo|revert|rollback|seed\w*|loaddata|truncate|wipe"
    r"|flush|purge|clean|clear|loss"
)
"""A pattern for the words with which a database command deletes or overwrites data."""
_ADDRESS: Final = re.compile(r"(?:[\w+]+://)?(?:[^@\s]*@)?(\[[\w:]+\]|[\w.-]+)(?:[:/?,].*)?")
_LOCAL_HOST: Final = re.compile(r"[\w-]+|127\.[\d.]+|0\.0\.0\.0|\[::1?\]|host\.docker\.internal|.*\.localhost")
_DATABASE_URL: Final = re.compile(r"\b(?:postgres(?:ql)?|postgis|mysql2?|mariadb|mongodb)(?:\+\w+)?://[^\s'\"]{1,500}")


def is_remote_address(text: str) -> bool:
    """Return whether a URL or a host names another computer. A name without a dot is that of a Compose service."""
    if re.search(r"^sqlite|^\.|\.(?:db|sqlite3?)$", text):
        return False
    found = _ADDRESS.fullmatch(text[:1000])
    return found is not None and not _LOCAL_HOST.fullmatch(found[1])


def has_remote_url(text: str) -> bool:
    """Return whether a text contains the URL of a database on another computer."""
    return any(map(is_remote_address, _DATABASE_URL.findall(text)))


def list_address_variables(need: DatabaseNeed) -> list[str]:
    return [name for name, text in need.variables.items() if "{url}" in text or "{host}" in text]
