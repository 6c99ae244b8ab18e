"""Selects one of the services that share a port, based on the requested hostname and path.

The data plane uses this module, so it imports only the standard library.

Invariants:
- The most specific hostname wins: an exact name, then a ``*.`` wildcard, then any name. For that hostname, the longest
  path wins.
- The result doesn't depend on the order in which services were added.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence

ANY = "*"
_ESCAPE = re.compile(r"%([0-9A-Fa-f]{2})")
_IRREGULAR = re.compile(r"[%\\;]|/[/.]")
_PARENT_SEGMENT = re.compile(r"[/\\]\.\.(?![^/\\;#])")
_DISPUTED_SYNTAX = re.compile(r"(?i)[\\;]|//|%(?:2e|2f|3b|5c)")
_PARAMETERS = re.compile(r";[^/]*")
type PathEntries[OwnerT] = list[tuple[str, OwnerT]]
"""Pairs of a path prefix and the service that handles it (its owner), with the longest prefix first."""


class VirtualHosts[OwnerT]:
    def __init__(self) -> None:
        self._names: dict[str, list[PathEntries[OwnerT]]] = {}

    def add(self, names: Sequence[str], paths: Sequence[str], owner: OwnerT) -> None:
        """Route these hostnames and paths to an owner. Empty ``names`` or ``paths`` match everything."""
        entries = sorted(((_to_prefix(path), owner) for path in paths or ("",)), key=lambda entry: -len(entry[0]))
        for name in names or (ANY,):  # All names share one list to save memory if there are many names and paths.
            self._names.setdefault(name.lower(), []).append(entries)

    def owner(self, name: str, path: str = "/") -> OwnerT | None:
        for known in self._matching_entries(name):
            found = [entry for entries in known if (entry := _match_path_prefix(entries, path)) is not None]
            if found:
                return max(found, key=lambda entry: len(entry[0]))[1]
        return None

    def has_paths(self, name: str) -> bool:
        """Return whether the path of a request can affect which service handles this hostname."""
        return any(prefix for known in self._matching_entries(name) for entries in known for prefix, _ in entries)

    def owner_of_name(self, name: str) -> OwnerT | None:
        """Return a service that handles some path under a hostname. Use this when the request path isn't known yet."""
        return next((entries[0][1] for known in self._matching_entries(name) for entries in known), None)

    def _matching_entries(self, name: str) -> Iterator[list[PathEntries[OwnerT]]]:
        """Yield the entries that match a hostname, most specific first."""
        name = name.lower().rstrip(".")
        for pattern in (name, ANY + "." + name.partition(".")[2], ANY):
            if pattern in self._names:
                yield self._names[pattern]


def _to_prefix(path: str) -> str:
    return normalize_path(path.encode().decode("latin-1")).rstrip("/")


def normalize_path(path: str) -> str:
    """Decode a path, and remove its dot segments and repeated slashes. Each character represents one byte."""
    return _remove_dot_segments(_decode(path)) if _IRREGULAR.search(path) else path


def list_path_interpretations(path: str) -> set[str]:
    """Return the paths that common servers resolve a request's path to.

    Servers differ in whether they remove dot segments, whether an encoded slash or a backslash separates segments, and
    whether they strip ``;parameters``. A request is safe to route only if all results belong to the same service.
    """
    if not _IRREGULAR.search(path):
        return {path}
    decoded = _decode(path)
    lenient = _PARAMETERS.sub("", decoded.replace("\\", "/"))
    without_parameters = _decode(_PARAMETERS.sub("", path))
    with_encoded_slashes = _decode(re.sub(r"(?i)%2f", "%252f", path))
    found = {_remove_dot_segments(each) for each in (decoded, lenient, without_parameters, with_encoded_slashes)}
    return found | {re.sub("//+", "/", decoded)}


def has_parent_segment(target: bytes) -> bool:
    """Return whether the path of a request target has a ``..`` segment in any spelling."""
    return _PARENT_SEGMENT.search(_decode(target.partition(b"?")[0].decode("latin-1"))) is not None


def is_path_unpredictable(target: bytes) -> bool:
    """Return whether servers resolve a target's path in more ways than ``list_path_interpretations`` returns.

    Some servers treat ``#`` as part of the path. What ``..`` removes depends on the order in which a server decodes,
    merges slashes, and strips parameters: Node.js resolves ``/x/../admin//../y`` to ``/admin/y``.
    """
    path = target.partition(b"?")[0].decode("latin-1")
    return "#" in path or (_DISPUTED_SYNTAX.search(path) is not None and has_parent_segment(target))


def _decode(path: str) -> str:
    return _ESCAPE.sub(lambda match: chr(int(match[1], 16)), path)


def _remove_dot_segments(path: str) -> str:
    segments: list[str] = []
    for segment in path.split("/"):
        if segment == "..":
            del segments[-1:]
        elif segment not in {"", "."}:
            segments.append(segment)
    has_trailing_slash = bool(segments) and path.endswith(("/", "/.", "/.."))
    return "/" + "/".join(segments) + "/" * has_trailing_slash


def _match_path_prefix[OwnerT](entries: PathEntries[OwnerT], path: str) -> tuple[str, OwnerT] | None:
    for entry in entries:
        prefix = entry[0]
        if path.startswith(prefix) and path[len(prefix) : len(prefix) + 1] in {"", "/"}:
            return entry
    return None


def host_and_path(host: bytes, target: bytes) -> tuple[str, str]:
    """Return the host and path of an HTTP request. A host in the target overrides the header (RFC 9112, 3.2.2)."""
    text = target.decode("latin-1")
    authority = host.decode("latin-1")
    if not text.startswith("/"):
        _, _, rest = text.partition("://")
        authority, slash, remainder = rest.partition("/")
        text = slash + remainder or "/"
        if target == b"*":
            authority, text = host.decode("latin-1"), "/"
    path = text.partition("?")[0].partition("#")[0]
    return _without_port(authority.rpartition("@")[2]), path or "/"


def _without_port(authority: str) -> str:
    if authority.startswith("["):
        return authority.partition("]")[0].lstrip("[")
    return authority.partition(":")[0]
