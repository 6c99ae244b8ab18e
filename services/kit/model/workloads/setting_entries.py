"""Stores an application's settings as entries of its variables record. Does no I/O.

A key starts with ``@`` and has no slash, so it is neither a variable nor an attachment request. Viewers can read only
keys, so a key has everything that they may see.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from typing import Final

from swarmbus.kit.model.value import Value

_PREFIX: Final = "@app:"
MAINTENANCE_KEY: Final = f"{_PREFIX}maintenance"
"""The entry that exists, with an empty value, while the site is in maintenance mode."""
_DERIVED: Final = f"{_PREFIX}derived:"
_DOMAIN: Final = re.compile(rf"{_PREFIX}domain:(?P<position>[0-9]{{1,18}}):(?P<host>[a-z0-9*.-]+)")


class AppSettings(Value, frozen=True, kw_only=True):
    domains: tuple[str, ...] = ()
    """The site's host names, in the order in which they were added."""
    maintenance: bool = False
    derived: dict[str, str] = {}
    """How each variable that depends on the site's address was derived, by the variable's name."""


def parse_settings(entries: Mapping[str, str]) -> AppSettings:
    return AppSettings(
        domains=tuple(dict.fromkeys(each["host"] for each in _match_domains(entries))),
        maintenance=MAINTENANCE_KEY in entries,
        derived={key.removeprefix(_DERIVED): text for key, text in entries.items() if key.startswith(_DERIVED)},
    )


def _match_domains(keys: Iterable[str]) -> list[re.Match[str]]:
    return sorted(filter(None, map(_DOMAIN.fullmatch, keys)), key=lambda each: (int(each["position"]), each["host"]))


def build_domain_changes(
    entries: Mapping[str, str], *, add: Collection[str] = (), remove: Collection[str]
) -> dict[str, str | None]:
    """Return the changes to a record's entries. Adding an existing domain sets its entry again, which approves it."""
    stored = _match_domains(entries)
    changes = {x.string: None if x["host"] in remove else "" for x in stored if x["host"] in (*add, *remove)}
    new = (host for host in dict.fromkeys(add) if all(host != each["host"] for each in stored))
    first = int(stored[-1]["position"]) + 1 if stored else 1
    return changes | {f"{_PREFIX}domain:{position}:{host}": "" for position, host in enumerate(new, first)}


def format_derived_key(variable: str) -> str:
    return _DERIVED + variable


def describe_routing_entry(key: str) -> str:
    """Name the entry of a domain or of maintenance mode. Return an empty string for any other key."""
    if found := _DOMAIN.fullmatch(key):
        return f"domain {found['host']}"
    return "maintenance mode" if key == MAINTENANCE_KEY else ""
