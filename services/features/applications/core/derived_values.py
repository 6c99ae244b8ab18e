"""Derives variables such as ``ALLOWED_HOSTS`` from a site's address and domains.

Invariant: a variable counts as derived only while it has exactly the value that its derivation yields.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from typing import Final

import msgspec

from swarmbus.features.applications.detection.needs.variable_names import find_host_template
from swarmbus.kit.model.workloads.derivations import HOSTS_WITH_PORT, TEMPLATES, Derivation, read_derivations
from swarmbus.kit.model.workloads.setting_entries import format_derived_key, parse_settings

_LIST_NAME: Final = re.compile(r"(?:\w+_)?(?:(?:ALLOWED|TRUSTED|SITE|DJANGO)_HOSTS|(?:TRUSTED|CSRF)_ORIGINS)")


def is_address_list(name: str) -> bool:
    return bool(_LIST_NAME.fullmatch(name))


def is_address_variable(name: str) -> bool:
    return name in HOSTS_WITH_PORT or is_address_list(name) or bool(find_host_template(name))


def find_derivations(
    entries: Mapping[str, str], unapproved: Collection[str], addresses: Iterable[Derivation]
) -> dict[str, Derivation]:
    """Return the derived variables among a record's entries.

    A variable without a derivation counts if it is just one of the site's ``addresses``, because a user may have run
    the ``env set`` command that a setup plan prints, which stores none.
    """
    settings, stored, found = parse_settings(entries), read_derivations(entries), {}
    candidates = [msgspec.structs.replace(each, template=template) for each in addresses for template in TEMPLATES]
    for name, value in entries.items():
        # An operator's derivation must not decide the value of a variable that an admin set.
        if name in settings.derived and (name in unapproved or format_derived_key(name) not in unapproved):
            if name in stored:
                found[name] = stored[name]
        elif is_address_variable(name) and (same := [x for x in candidates if x.render(name, ()) == value]):
            found[name] = same[0]
    return found


def lists_host(value: str, host: str) -> bool:
    """Return whether a variable has a host, a URL with that host, or a pattern that matches it."""
    items = (each.removeprefix("*") for each in re.findall(r"[\w.*-]+", value.lower()))
    return any(each in {"", host} or (each[0] == "." and f".{host}".endswith(each)) for each in items)
