"""Derives variables such as ``ALLOWED_HOSTS`` from a site's address and domains.

Invariant: a variable counts as derived only while it has exactly the value that its derivation yields.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

import msgspec

from swarmbus.features.applications.detection.needs.variable_names import find_host_template
from swarmbus.kit.model.apps.app import App
from swarmbus.kit.model.apps.derivations import HOSTS_WITH_PORT, TEMPLATES, Derivation

_LIST_NAME: Final = re.compile(r"(?:\w+_)?(?:(?:ALLOWED|TRUSTED|SITE|DJANGO)_HOSTS|(?:TRUSTED|CSRF)_ORIGINS)")


def is_address_list(name: str) -> bool:
    return bool(_LIST_NAME.fullmatch(name))


def is_address_variable(name: str) -> bool:
    return name in HOSTS_WITH_PORT or is_address_list(name) or bool(find_host_template(name))


def find_derivations(app: App, addresses: Iterable[Derivation]) -> dict[str, Derivation]:
    """Return an application's derived variables.

    A variable without a derivation counts if it is just one of the site's ``addresses``, because a user may have run
    the ``env set`` command that a setup plan prints, which stores none.
    """
    found = app.list_derived()
    candidates = [msgspec.structs.replace(each, template=template) for each in addresses for template in TEMPLATES]
    for name, value in app.environment.items():
        if is_address_variable(name) and (same := [each for each in candidates if each.render(name, ()) == value]):
            found.setdefault(name, same[0])
    return found


def lists_host(value: str, host: str) -> bool:
    """Return whether a variable has a host, a URL with that host, or a pattern that matches it."""
    items = (each.removeprefix("*") for each in re.findall(r"[\w.*-]+", value.lower()))
    return any(each in {"", host} or (each[0] == "." and f".{host}".endswith(each)) for each in items)
