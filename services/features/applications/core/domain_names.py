"""Parses a domain as users type it."""

from __future__ import annotations

import re
import unicodedata
from typing import Final

from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.validation.validate_ingress import HOST_LENGTH_MAX

_URL: Final = re.compile(r"(?:https?://)?(.*?)\.?(?::443)?/?", re.DOTALL)
_DOMAIN: Final = re.compile(r"(?:\*\.)?(?:(?!-)[a-z0-9-]{1,63}(?<!-)\.)+[a-z][a-z0-9-]{0,62}(?<!-)")


def parse_domain(text: str) -> str:
    """Return the name that browsers send for a host name or a URL. Raises InvalidArgument."""
    found = _URL.fullmatch(unicodedata.normalize("NFKC", text.strip()).lower().replace("。", "."))
    host = ".".join(map(_encode_label, found[1].split("."))) if found else ""
    if len(host) > HOST_LENGTH_MAX or not _DOMAIN.fullmatch(host):
        reason = "must be a full DNS name, not an IP address, and without a port or path"
        raise InvalidArgument.at("HOST", reason, text, "use a name such as shop.example.org or *.example.org")
    return host


def _encode_label(label: str) -> str:
    """Return a label in Punycode. Python's ``idna`` codec turns ß into ss, which is another domain."""
    is_word = all(each == "-" or unicodedata.category(each)[0] in "LMN" for each in label)
    return f"xn--{label.encode('punycode').decode()}" if is_word and not label.isascii() else label
