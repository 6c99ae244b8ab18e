"""Converts Poetry's dependencies and lock file to requirements, without running Poetry."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import quote

from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name
from packaging.version import Version

from swarmbus.features.applications.builders.python.extras import Extra
from swarmbus.features.applications.builders.python.project_files import PYPROJECT, get_table, read_pyproject_table
from swarmbus.features.applications.builders.python.requirements_file import RequirementList, parse_requirement
from swarmbus.kit.errors import InvalidArgument, Problem, reject
from swarmbus.operations.packages.python_target import Target


class _Dependency(NamedTuple):
    name: str
    constraint: str
    extras: tuple[str, ...]
    table: Mapping[str, Any]
    """Poetry's other keys, such as ``markers``, ``python``, ``optional``, and ``git``."""


def parse_constraint(text: str) -> list[SpecifierSet]:
    """Return the alternatives of a Poetry version constraint, such as ``^1.2 || 3.*``. Raises ValueError."""
    return [
        SpecifierSet(",".join(_convert_clause(*each) for each in re.findall(r"([<>=!~^]*)\s*v?(\d[^\s,()]*)", part)))
        for part in re.split(r"\|\|?", text)
    ]


def read_poetry_project(directory: Path, target: Target, extras: Sequence[Extra]) -> RequirementList:
    """Return the requirements of a Poetry project that has no lock file."""
    found = RequirementList()
    for source in read_pyproject_table(directory, "tool", "poetry").get("source", ()):
        if "url" in source:
            found.options.append(_format_index_option(source["name"], source["url"]))
    for each in _list_direct_dependencies(directory, extras):
        if _is_required(each, target, ()):
            name, table = _format_name(each.name, each.extras), each.table
            revision = table.get("rev") or table.get("tag") or table.get("branch")
            location = table.get("path") or table.get("url")
            if "git" in table:
                location = format_git_url(table["git"], revision, table.get("subdirectory"))
            line = f"{name} @ {location}" if location else f"{name}{parse_constraint(each.constraint)[-1]}"
            found.add(line, directory, PYPROJECT)
    return found


def read_poetry_lock(
    lock: Mapping[str, Any], directory: Path, target: Target, extras: Sequence[Extra]
) -> list[RequirementList]:
    """Return the locked main dependencies and extras for a target, with one list for each index.

    Raises InvalidArgument if the lock file doesn't satisfy pyproject.toml.
    """
    by_index: dict[str, RequirementList] = {}
    legacy_files = {canonicalize_name(name): files for name, files in get_table(lock, "metadata", "files").items()}
    for name, package in _select_packages(lock, _list_direct_dependencies(directory, extras), target).items():
        source = get_table(package, "source")
        kind, url = source.get("type"), source.get("url", "")
        option = _format_index_option(source.get("reference", ""), url) if kind == "legacy" else ""
        found = by_index.setdefault(option, RequirementList(options=[option] if option else [], is_complete=True))
        if kind == "git":
            revision = source.get("resolved_reference") or source.get("reference")
            line = f"{name} @ {format_git_url(url, revision, source.get('subdirectory'))}"
        elif kind in {"directory", "file", "url"}:
            line = f"{name} @ {url if kind == 'url' else (directory / url).resolve()}"
        else:
            files = package.get("files") or legacy_files.get(canonicalize_name(name), ())
            line = f"{name}=={package['version']}" + "".join(f" --hash={each['hash']}" for each in files)
        found.add(line, directory, "poetry.lock")
    return list(by_index.values())


def format_git_url(url: str, revision: str | None, subdirectory: str | None) -> str:
    """Return a Git location in pip's format. ``url`` can have the form USER@HOST:PATH."""
    url = re.sub(r"^([\w.-]+@[\w.-]+):", r"ssh://\1/", url.removeprefix("git+"))
    return f"git+{url}{f'@{revision}' if revision else ''}{f'#subdirectory={subdirectory}' if subdirectory else ''}"


def _select_packages(
    lock: Mapping[str, Any], direct: Sequence[_Dependency], target: Target
) -> dict[str, Mapping[str, Any]]:
    """Follow the dependencies from pyproject.toml through the lock file, which also has development packages."""
    selected: dict[str, Mapping[str, Any]] = {}
    problems = []
    pending = [each for each in direct if _is_required(each, target, ())]
    direct_count = len(pending)
    visited: set[tuple[str, tuple[str, ...]]] = set()
    for index, dependency in enumerate(pending):  # The loop appends each package's own dependencies.
        if (dependency.name, dependency.extras) in visited:
            continue
        visited.add((dependency.name, dependency.extras))
        package = selected.get(dependency.name) or _find_locked_package(lock, dependency, target)
        if package is None:
            # Old versions of Poetry omit setuptools, pip, and wheel from the lock file.
            if index < direct_count and dependency.name not in {"setuptools", "pip", "wheel"}:
                wanted = f"{dependency.name} {dependency.constraint}".strip(" *")
                reason = f"is out of date: {PYPROJECT} requires {wanted}, which is not locked"
                problems.append(Problem(path="poetry.lock", reason=reason, hint="run `poetry lock`"))
            continue
        selected[dependency.name] = package
        extras = {canonicalize_name(name): lines for name, lines in get_table(package, "extras").items()}
        lines = [*extras.get(canonicalize_name(extra), ()) for extra in dependency.extras]
        enabled = {canonicalize_name(re.split(r"[^\w.-]", line)[0]) for line in lines}
        pending += [
            each
            for each in _parse_dependencies(get_table(package, "dependencies"))
            if _is_required(each, target, dependency.extras, is_enabled=each.name in enabled)
        ]
        # An extra can enable other extras of the same package.
        nested = (each for each in map(parse_requirement, lines) if each is not None)
        pending += [_convert_requirement(each) for each in nested if canonicalize_name(each.name) == dependency.name]
    reject(problems)
    return selected


def _find_locked_package(lock: Mapping[str, Any], wanted: _Dependency, target: Target) -> Mapping[str, Any] | None:
    def is_for_target(package: Mapping[str, Any]) -> bool:
        markers = package.get("markers", "")
        marker = markers.get("main", "") if isinstance(markers, dict) else markers
        return target.satisfies(marker) and _allows(package.get("python-versions", "*"), target.full_version)

    versions = [
        each
        for each in lock.get("package", ())
        if canonicalize_name(each["name"]) == wanted.name and _allows(wanted.constraint, each["version"])
    ]
    return max(versions, key=lambda each: (is_for_target(each), Version(each["version"])), default=None)


def _list_direct_dependencies(directory: Path, extras: Sequence[Extra]) -> list[_Dependency]:
    found = _list_main_dependencies(directory)
    for entry in (*each.entries for each in extras):
        added = [_convert_requirement(Requirement(entry))] if isinstance(entry, str) else _parse_dependencies(entry)
        found += [each._replace(table={**each.table, "optional": False}) for each in added]
    return found


def _list_main_dependencies(directory: Path) -> list[_Dependency]:
    if not (directory / PYPROJECT).exists():
        raise InvalidArgument.at("poetry.lock", f"requires the project's {PYPROJECT}, which does not exist")
    if lines := read_pyproject_table(directory, "project").get("dependencies"):
        return [_convert_requirement(Requirement(line)) for line in lines]
    poetry = read_pyproject_table(directory, "tool", "poetry")
    table = get_table(poetry, "dependencies") | get_table(poetry, "group", "main", "dependencies")
    return [each for each in _parse_dependencies(table) if each.name != "python"]


def _convert_requirement(parsed: Requirement) -> _Dependency:
    table = {"markers": str(parsed.marker or "")}
    return _Dependency(canonicalize_name(parsed.name), str(parsed.specifier), tuple(sorted(parsed.extras)), table)


def _parse_dependencies(table: Mapping[str, Any]) -> Iterator[_Dependency]:
    for name, value in table.items():
        for each in value if isinstance(value, list) else [value]:
            keys = each if isinstance(each, dict) else {"version": each}
            yield _Dependency(canonicalize_name(name), keys.get("version", "*"), tuple(keys.get("extras", ())), keys)


def _is_required(dependency: _Dependency, target: Target, extras: tuple[str, ...], *, is_enabled: bool = False) -> bool:
    table = dependency.table
    return (
        (is_enabled or not table.get("optional"))
        and _allows(table.get("python", "*"), target.full_version)
        and target.satisfies(f"sys_platform == {table['platform']!r}" if "platform" in table else "")
        and any(target.satisfies(table.get("markers", ""), extra) for extra in ("", *extras))
    )


def _allows(constraint: str, version: str) -> bool:
    return any(each.contains(version, prereleases=True) for each in parse_constraint(constraint))


def _convert_clause(operator: str, version: str) -> str:
    if operator in {"^", "~"}:
        release = Version(version := version.removesuffix(".*")).release
        significant = next((index for index, part in enumerate(release) if part), len(release) - 1)
        last = significant if operator == "^" else min(1, len(release) - 1)
        return f">={version},<{'.'.join(map(str, (*release[:last], release[last] + 1)))}"
    if operator in {"", "=", "==", "!="}:
        return f"{operator if operator == '!=' else '=='}{version}"
    return f"{operator}{version.removesuffix('.*')}"


def _format_name(name: str, extras: tuple[str, ...]) -> str:
    return f"{name}[{','.join(extras)}]" if extras else name


def _format_index_option(name: str, url: str) -> str:
    """Return the option for a private index, with the credentials from Poetry's environment variables."""
    prefix = f"POETRY_HTTP_BASIC_{re.sub(r'[^A-Z0-9]', '_', name.upper())}"
    user, password = (quote(os.environ.get(f"{prefix}_{part}", ""), safe="") for part in ("USERNAME", "PASSWORD"))
    return f"--extra-index-url {url.replace('://', f'://{user}:{password}@', 1) if user or password else url}"
