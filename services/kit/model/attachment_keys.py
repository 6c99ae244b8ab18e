"""The names under which a variables record stores attachment requests. A malformed name is ignored."""

from __future__ import annotations

from typing import Final, NamedTuple

_REQUEST: Final = "@"
"""No variable's name can start with this character."""


class RequestEntry(NamedTuple):
    """Identifies an attachment request, or one of its templates."""

    noun: str
    name: str
    prefix: str
    service: str
    variable: str | None = None
    """The template's variable, or None for the request itself."""


def is_variable_key(key: str) -> bool:
    return not key.startswith(_REQUEST)


def format_request_key(entry: RequestEntry) -> str:
    """Return the name of an entry. It has every field, because a viewer can read only names."""
    return _REQUEST + "/".join(each for each in entry if each is not None)


def parse_request_key(key: str) -> RequestEntry | None:
    parts = key.removeprefix(_REQUEST).split("/")
    return None if is_variable_key(key) or len(parts) not in {4, 5} else RequestEntry(*parts)
