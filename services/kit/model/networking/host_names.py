"""Derives a valid host name (RFC 1123) from a service's name. Ruby and Java reject a URL whose host has an underscore.

Invariants:

- The result never changes, because applications store it.
- A derived name has dots, so it is never a service's name, and an operator can't use it as an alias on a shared network.
- The digest keeps ``a_b-c`` apart from ``a-b_c``.
- The domain ``internal`` is reserved for private use, so no public server resolves a derived name.
"""

from __future__ import annotations

import re
from hashlib import sha256
from typing import Final

_LABEL: Final = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
_RESOLVED_LOCALLY: Final = re.compile(r"[0-9]+|0x[0-9a-f]*|localhost")
"""A resolver reads a number as an IPv4 address."""
_DERIVED: Final = re.compile(r"[a-z0-9-]+\.[0-9a-f]{8}\.internal")


def to_host_name(service: str) -> str:
    """Return a service's name if it is a valid host name, and otherwise a name like ``blog-db.DIGEST.internal``."""
    name = service.lower()
    if _LABEL.fullmatch(name) and not _RESOLVED_LOCALLY.fullmatch(name):
        return service
    return f"{name.replace('_', '-')}.{sha256(name.encode()).hexdigest()[:8]}.internal"


def is_derived_host_name(name: str) -> bool:
    return _DERIVED.fullmatch(name) is not None
