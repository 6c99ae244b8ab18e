"""Records how a variable such as ``ALLOWED_HOSTS`` was derived from a site's address, so that it can follow a change."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from swarmbus.kit.model.networking.ingress import WILDCARD
from swarmbus.kit.model.value import Value

HOSTS_WITH_PORT: Final = frozenset({"SERVER_NAME", "MAIN_SITE_HOSTS"})
"""The variables that are compared with the whole Host header, as Flask does."""
TEMPLATES: Final = ("{host}", "{url}", '["{host}"]', '["{url}"]')
_URL: Final = re.compile(r"https?://(?P<authority>(?P<host>\[.*?\]|[^/:]+)(?P<port>:\d+)?)(?P<path>/.*)?")


class Derivation(Value):
    """How a variable was derived."""

    template: str = "{host}"
    """Repeated items of a list are dropped, so ``{host} {host}`` selects spaces as its separator."""
    url: str
    """The site's address without its domains."""
    is_named: bool = False
    """Whether the host is an option of the port. Otherwise, it is the address at which one user reached a node."""

    def render(self, name: str, domains: Sequence[str]) -> str:
        """Return a variable's value. A list gets every address, and any other variable gets the first domain."""
        urls = [f"https://{each}{_split_url(self.url)['path']}" for each in domains]
        is_json = self.template in TEMPLATES[2:]
        if not (is_json or name.endswith(("HOSTS", "ORIGINS"))):
            return _fill(self.template, name, next((each for each in urls if WILDCARD not in each), self.url))
        template = self.template[1:-1] if is_json else self.template
        separator = " " if " " in template and "," not in template else ","
        items = (*_fill(template, name, url).split(separator) for url in (self.url, *urls))
        text = separator.join(dict.fromkeys(items))
        return f"[{text}]" if is_json else text

    def move_to(self, url: str, *, is_named: bool) -> Derivation:
        """Return the derivation for the site's new address. Another route to the same port isn't a new address."""
        if not (is_named or self.is_named):
            url = url.replace(_split_url(url)["host"], _split_url(self.url)["host"], 1)
        return Derivation(template=self.template, url=url, is_named=is_named)

    @property
    def host(self) -> str:
        return _split_url(self.url)["host"]


def _split_url(url: str) -> dict[str, str]:
    found = _URL.fullmatch(url)
    return found.groupdict("") if found else dict.fromkeys(_URL.groupindex, "")


def _fill(template: str, name: str, url: str) -> str:
    # Lists of allowed hosts write a wildcard as a leading dot.
    host = _split_url(url)["authority" if name in HOSTS_WITH_PORT else "host"].removeprefix("*")
    return template.replace("{host}", host).replace("{url}", url)
