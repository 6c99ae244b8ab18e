"""Derives variables such as ``ALLOWED_HOSTS`` from a site's address and domains.

Invariant: a variable counts as derived only while it has exactly the value that its derivation yields.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Final

import msgspec

from swarmbus.features.applications.detection.needs.variable_names import find_host_template
from swarmbus.kit.model.networking.ingress import WILDCARD
from swarmbus.kit.model.value import Value
from swarmbus.kit.model.workloads.setting_entries import format_derived_key, parse_settings

HOSTS_WITH_PORT: Final = frozenset({"SERVER_NAME", "MAIN_SITE_HOSTS"})
"""The variables that are compared with the whole Host header, as Flask does."""
_LIST_NAME: Final = re.compile(r"(?:\w+_)?(?:(?:ALLOWED|TRUSTED|SITE|DJANGO)_HOSTS|(?:TRUSTED|CSRF)_ORIGINS)")
_TEMPLATES: Final = ("{host}", "{url}", '["{host}"]', '["{url}"]')
_URL: Final = re.compile(r"https?://(?P<authority>(?P<host>\[.*?\]|[^/:]+)(?P<port>:\d+)?)(?P<path>/.*)?")


class Derivation(Value, frozen=True, kw_only=True):
    """How a variable was derived. It is stored in the variables record."""

    template: str = "{host}"
    """Repeated items of a list are dropped, so ``{host} {host}`` selects spaces as its separator."""
    url: str
    """The site's address without its domains."""
    is_named: bool = False
    """Whether the host is an option of the port. Otherwise, it is the address at which one user reached a node."""

    def render(self, name: str, domains: Sequence[str]) -> str:
        """Return a variable's value. A list gets every address, and any other variable gets the first domain."""
        urls = [f"https://{each}{_split_url(self.url)['path']}" for each in domains]
        is_json = self.template in _TEMPLATES[2:]
        if not (is_json or name.endswith(("HOSTS", "ORIGINS"))):
            return _fill(self.template, name, next((each for each in urls if WILDCARD not in each), self.url))
        template = self.template[1:-1] if is_json else self.template
        separator = " " if " " in template and "," not in template else ","
        items = (*_fill(template, name, url).split(separator) for url in (self.url, *urls))
        text = separator.join(dict.fromkeys(items))
        return f"[{text}]" if is_json else text

    def to_entry(self, name: str) -> dict[str, str]:
        return {format_derived_key(name): msgspec.json.encode(self).decode()}

    def move_to(self, url: str, *, is_named: bool) -> Derivation:
        """Return the derivation for the site's new address. Another route to the same port isn't a new address."""
        if not (is_named or self.is_named):
            url = url.replace(_split_url(url)["host"], _split_url(self.url)["host"], 1)
        return Derivation(template=self.template, url=url, is_named=is_named)


def _split_url(url: str) -> dict[str, str]:
    found = _URL.fullmatch(url)
    return found.groupdict("") if found else dict.fromkeys(_URL.groupindex, "")


def _fill(template: str, name: str, url: str) -> str:
    # Lists of allowed hosts write a wildcard as a leading dot.
    host = _split_url(url)["authority" if name in HOSTS_WITH_PORT else "host"].removeprefix("*")
    return template.replace("{host}", host).replace("{url}", url)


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
    settings, found = parse_settings(entries), {}
    candidates = [msgspec.structs.replace(each, template=template) for each in addresses for template in _TEMPLATES]
    for name, value in entries.items():
        # An operator's derivation must not decide the value of a variable that an admin set.
        if name in settings.derived and (name in unapproved or format_derived_key(name) not in unapproved):
            with suppress(msgspec.DecodeError):
                stored = msgspec.json.decode(settings.derived[name], type=Derivation)
                if value in {stored.render(name, settings.domains), stored.render(name, ())}:
                    found[name] = stored
        elif is_address_variable(name) and (same := [x for x in candidates if x.render(name, ()) == value]):
            found[name] = same[0]
    return found


def lists_host(value: str, host: str) -> bool:
    """Return whether a variable has a host, a URL with that host, or a pattern that matches it."""
    items = (each.removeprefix("*") for each in re.findall(r"[\w.*-]+", value.lower()))
    return any(each in {"", host} or (each[0] == "." and f".{host}".endswith(each)) for each in items)
