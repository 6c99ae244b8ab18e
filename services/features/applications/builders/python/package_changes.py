"""Reads the variable that adds, replaces, and omits Python packages, and builds the commands that extend it.

An entry is ``NAME`` to add a missing package, ``NAME>=1.0`` to replace the listed version, or ``-NAME`` to omit it.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from packaging.utils import canonicalize_name

from swarmbus.features.applications.builders.python.requirements_file import parse_requirement
from swarmbus.features.applications.builders.python.unusable_packages import UnusablePackage
from swarmbus.features.applications.core.build_hints import format_env_hint
from swarmbus.features.applications.detection.python_packages import KNOWN_PACKAGES
from swarmbus.features.applications.special_variables import PYTHON_PACKAGE_CHANGES
from swarmbus.kit.errors import InvalidArgument

_ENTRY: Final = re.compile(r"-[A-Za-z0-9][\w.-]*|[A-Za-z0-9][\w.-]*(?:\[[\w,.-]+\])?(?P<version>[<>=!~][\w<>=!~.,*]+)?")
_ARCHIVE: Final = re.compile(r"(?i)\.(?:whl|zip|tar|t?[gxl]z|t?bz2?|lzma|zst)\b")
"""Matches a name that uv would read as the path of a file."""
_SOURCE_ONLY: Final = frozenset(
    {"dbus-python", "mysql-python", "mysqlclient", "pyaudio", "pycairo", "pygobject", "python-apt", "python-ldap"}
)
"""Packages whose newer releases have no wheels for Linux either."""


class PackageChanges(NamedTuple):
    added: tuple[str, ...] = ()
    """Requirement lines that apply only if the package is missing."""
    replacing: tuple[str, ...] = ()
    """Requirement lines that take the place of the listed ones."""
    omitted: tuple[str, ...] = ()
    excluded: tuple[str, ...] = ()
    """The names of the replaced and the omitted packages."""


def read_package_changes(env: Mapping[str, str]) -> PackageChanges:
    """Return the changes in an application's variables. Raises InvalidArgument."""
    added, replacing, omitted = [], {}, []
    for name, entry in _index_entries(env.get(PYTHON_PACKAGE_CHANGES, "").split()).items():
        found = _ENTRY.fullmatch(entry)
        if found is None or _ARCHIVE.search(entry) or parse_requirement(entry.removeprefix("-")) is None:
            hint = "separate the packages with spaces, as in 'flask pillow>=10 -pywin32'"
            raise InvalidArgument.at(PYTHON_PACKAGE_CHANGES, "has an invalid entry", hint=hint)
        if entry.startswith("-"):
            omitted.append(name)
        elif found["version"]:
            replacing[name] = entry
        else:
            added.append(entry)
    return PackageChanges(tuple(added), tuple(replacing.values()), tuple(omitted), (*replacing, *omitted))


def names_only_known_packages(value: str) -> bool:
    """Return whether a value installs only well-known packages. Anyone can publish code under another name."""
    known = _index_entries(KNOWN_PACKAGES)
    entries = _index_entries(value.split()).items()
    return all(_ENTRY.fullmatch(entry) and (entry.startswith("-") or name in known) for name, entry in entries)


def format_changes_assignment(env: Mapping[str, str], entries: Iterable[str]) -> str:
    """Return the argument of ``swarmctl env set`` that adds these entries, or an empty string if none is new."""
    old = _index_entries(filter(_ENTRY.fullmatch, env.get(PYTHON_PACKAGE_CHANGES, "").split()))
    # A name alone doesn't replace an entry, which may have the user's version.
    new = old | {name: x for name, x in _index_entries(entries).items() if name not in old or x != name}
    return "" if new == old else f"{PYTHON_PACKAGE_CHANGES}={shlex.quote(' '.join(new.values()))}"


def suggest_package_changes(env: Mapping[str, str], unusable: Iterable[UnusablePackage]) -> str:
    """Return the remedy that takes newer releases of unusable packages, or omits those for which that can't help."""
    tried, entries = read_package_changes(env).excluded, {}
    for each in unusable:
        version = each.label.partition(" ")[2]
        if not each.name or not each.is_changeable or not _ENTRY.fullmatch(f"{each.name}>{version or 0}"):
            continue
        if version and each.name not in tried and each.name not in _SOURCE_ONLY:
            entries[each.name] = f"{each.name}>{version if each.needs_wheel else 0}"
        else:
            entries[each.name] = f"-{each.name}"
    if not (assignment := format_changes_assignment(env, entries.values())):
        return ""
    omitted = [name for name, entry in entries.items() if entry.startswith("-")]
    others = [name for name in entries if name not in omitted]
    conditions = [f"with another release of {', '.join(others)}"] if others else []
    conditions += [f"without {', '.join(omitted)}"] if omitted else []
    return f"if the application works {' and '.join(conditions)}, {format_env_hint(assignment)}"


def _index_entries(entries: Iterable[str]) -> dict[str, str]:
    """Return the last entry for each package."""
    return {canonicalize_name(re.split(r"[^\w.-]", each.removeprefix("-"))[0]): each for each in entries}
