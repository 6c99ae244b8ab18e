"""Reads a project's extras and dependency groups, and selects those to install."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

from packaging.utils import canonicalize_name

from swarmbus.features.applications.builders.python.project_files import PYPROJECT, get_table, read_pyproject_table
from swarmbus.features.applications.core.build_hints import format_env_hint
from swarmbus.kit.errors import FailedPrecondition

EXTRAS_VARIABLE: Final = "PYTHON_EXTRAS"
PRODUCTION_NAMES: Final = ("production", "prod", "deploy", "deployment")
_DEVELOPMENT_NAME: Final = re.compile(r"dev|test|lint|doc(?!ker)|typ|local|bench|debug|^(ci|all|full)$")
_NAME: Final = re.compile(r"[A-Za-z0-9][\w.-]{0,99}")
_LISTED_MAX: Final = 20


class Extra(NamedTuple):
    """An extra or a dependency group."""

    name: str
    is_group: bool
    entries: tuple[str | Mapping[str, Any], ...]
    """Requirement lines, or tables in the format of Poetry's dependencies."""

    @property
    def packages(self) -> set[str]:
        return list_package_names(self.entries)

    @property
    def uv_flag(self) -> str:
        return f"--{'group' if self.is_group else 'extra'}={self.name}"


def read_extras(project: Path, file: Path | None) -> list[Extra]:
    """Return the extras and groups that can be installed from a dependency file."""
    if file is None or file.name not in {"uv.lock", "poetry.lock", PYPROJECT}:
        return []
    document = read_pyproject_table(project)
    poetry = {} if file.name == "uv.lock" else get_table(document, "tool", "poetry")
    if file.name == PYPROJECT and "dependencies" in get_table(document, "project"):
        poetry = {}  # uv reads this project, and ignores Poetry's tables.
    groups = get_table(document, "dependency-groups")
    optional = get_table(document, "project", "optional-dependencies")
    found = [Extra(name, False, _list_lines(lines)) for name, lines in optional.items()]
    found += [Extra(name, True, _expand_group(groups, name)) for name in groups]
    declared = {str(canonicalize_name(name)): entry for name, entry in get_table(poetry, "dependencies").items()}
    for name, lines in get_table(poetry, "extras").items():
        table = {each: declared[each] for each in list_package_names(_list_lines(lines)) & declared.keys()}
        found.append(Extra(name, False, (dict(sorted(table.items())),)))
    for name, group in get_table(poetry, "group").items():
        if name != "main":
            found.append(Extra(name, True, (get_table(group, "dependencies"),)))
    return [each._replace(name=canonicalize_name(each.name)) for each in found if _NAME.fullmatch(each.name)]


def select_named_extras(extras: Sequence[Extra], text: str) -> list[Extra]:
    """Return the extras and groups in a value of ``EXTRAS_VARIABLE``. Raises FailedPrecondition for an unknown name."""
    names = {canonicalize_name(each) for each in re.split(r"[\s,]+", text) if each}
    known = list(dict.fromkeys(each.name for each in extras))
    if unknown := sorted(names.difference(known)):
        error = FailedPrecondition(
            f"{EXTRAS_VARIABLE} names {unknown[0][:100]!r}, which is not an extra or a dependency group of the project"
        )
        if known:
            error.add_note(f"{PYPROJECT} defines {', '.join(known[:_LISTED_MAX])}")
        error.add_note(f"to omit it, {format_extras_hint(each for each in known if each in names)}")
        raise error
    return [each for each in extras if each.name in names]


def select_needed_extras(project: Path, extras: Sequence[Extra], needs: Iterable[frozenset[str]]) -> list[Extra]:
    """Return the extras that complete the main dependencies. Any one package of a need satisfies that need."""
    poetry = read_pyproject_table(project, "tool", "poetry", "dependencies")
    required = {name: entry for name, entry in poetry.items() if not get_table(entry).get("optional")}
    listed = list_package_names((*_list_lines(read_pyproject_table(project, "project").get("dependencies")), required))
    usable = [each for each in extras if not _DEVELOPMENT_NAME.search(each.name)]
    usable.sort(key=lambda each: (each.name not in PRODUCTION_NAMES, len(each.packages)))
    selected = []
    for need in needs:
        if listed.isdisjoint(need) and (found := next((each for each in usable if each.packages & need), None)):
            selected.append(found)
            listed |= found.packages
    return selected


def format_extras_hint(names: Iterable[str], *, has_failed: bool = True) -> str:
    return format_env_hint(f"{EXTRAS_VARIABLE}={','.join(dict.fromkeys(names))}", has_failed=has_failed)


def list_package_names(entries: Iterable[str | Mapping[str, Any]]) -> set[str]:
    lines = (line for each in entries for line in ([each] if isinstance(each, str) else each))
    return {canonicalize_name(found[0]) for line in lines if (found := _NAME.match(line.strip()))}


def _list_lines(value: Any) -> tuple[str, ...]:
    return tuple(each for each in value if isinstance(each, str)) if isinstance(value, list) else ()


def _expand_group(groups: Mapping[str, Any], name: str) -> tuple[str, ...]:
    names = [name]
    for current in names:  # The loop appends the included groups.
        entries = groups[current] if isinstance(groups[current], list) else []
        included = [get_table(each).get("include-group") for each in entries]
        names += [each for each in groups if each in included and each not in names]
    return tuple(*_list_lines(groups[each]) for each in names)
