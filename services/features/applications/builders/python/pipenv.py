"""Converts a Pipfile or its lock file to requirements, without running Pipenv."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from packaging.markers import default_environment
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name

from swarmbus.features.applications.builders.python.poetry import format_git_url
from swarmbus.features.applications.builders.python.project_files import get_table, read_project_text, read_toml
from swarmbus.features.applications.builders.python.requirements_file import RequirementList, expand_variables
from swarmbus.kit.errors import InvalidArgument, Problem, reject

_PYPI: Final = re.compile(r"https?://(pypi\.org|pypi\.python\.org)/")


def read_pipenv_requirements(file: Path) -> list[RequirementList]:
    """Return the requirements in a Pipfile, or those in a Pipfile.lock with one list for each index.

    Raises InvalidArgument, also if the lock file doesn't satisfy the Pipfile.
    """
    if file.name == "Pipfile":
        pipfile = read_toml(file)
        found = RequirementList(options=list(filter(None, _read_indexes(pipfile.get("source", ()), file).values())))
        for name, entry in get_table(pipfile, "packages").items():
            found.add(_format_requirement(name, entry), file.parent, file.name)
        return [found]
    lock = _read_lock(file)
    _check_lock_is_current(get_table(lock, "default"), file)
    indexes = _read_indexes(get_table(lock, "_meta").get("sources", ()), file)
    by_index: dict[str, RequirementList] = {}
    for name, entry in get_table(lock, "default").items():
        # If the lock file names no index for the package, use all indexes. That is the case for an indirect dependency,
        # which can come from any of them.
        options = list(filter(None, [indexes[entry["index"]]] if entry.get("index") in indexes else indexes.values()))
        found = by_index.setdefault(" ".join(options), RequirementList(options=options, is_complete=True))
        hashes = "".join(f" --hash={each}" for each in entry.get("hashes", ()))
        found.add(_format_requirement(name, entry) + hashes, file.parent, file.name)
    return list(by_index.values())


def read_pipenv_python_version(file: Path) -> str:
    """Return the Python version that a Pipfile or its lock file requires, or an empty string."""
    requires = get_table(
        read_toml(file) if file.name == "Pipfile" else get_table(_read_lock(file), "_meta"), "requires"
    )
    return str(requires.get("python_full_version") or requires.get("python_version") or "")


def _read_lock(file: Path) -> dict[str, Any]:
    try:
        return get_table(json.loads(read_project_text(file)))
    except ValueError as error:
        raise InvalidArgument.at(file.name, f"is not valid JSON: {error}", hint="run `pipenv lock`") from None


def _read_indexes(sources: Any, file: Path) -> dict[str, str]:
    """Return the option that selects each index, by name. For PyPI it is empty, so that a configured mirror applies."""
    urls = {each.get("name", ""): re.sub(r"\$([A-Z0-9_]+)", r"${\1}", each["url"]) for each in sources}
    return {
        name: "" if _PYPI.match(url) else f"--extra-index-url {expand_variables(url, file.name)}"
        for name, url in urls.items()
    }


def _format_requirement(name: str, entry: Any) -> str:
    table = entry if isinstance(entry, dict) else {"version": entry}
    name += f"[{','.join(table['extras'])}]" if table.get("extras") else ""
    markers = [f"({table['markers']})"] if table.get("markers") else []
    markers += [f"{key} {table[key]}" for key in default_environment() if key in table]
    if "git" in table:
        url = expand_variables(table["git"], "Pipfile")
        line = f"{name} @ {format_git_url(url, table.get('ref'), table.get('subdirectory'))}"
    elif location := table.get("path") or table.get("file"):
        line = f"{name} @ {location if ':' in location or location.startswith(('.', '/')) else f'./{location}'}"
    else:
        line = f"{name}{_get_specifier(table)}"
    return f"{line} ; {' and '.join(markers)}" if markers else line


def _get_specifier(table: Mapping[str, Any]) -> str:
    version = str(table.get("version", "*")).strip()
    if version == "*":
        return ""
    if version[:1].isdigit():
        return f"=={version}"
    return version


def _check_lock_is_current(locked: Mapping[str, Any], file: Path) -> None:
    if not (pipfile := file.with_name("Pipfile")).exists():
        return
    versions = {canonicalize_name(name): _get_specifier(entry).lstrip("=") for name, entry in locked.items()}
    problems = []
    for name, entry in get_table(read_toml(pipfile), "packages").items():
        table = entry if isinstance(entry, dict) else {"version": entry}
        version, wanted = versions.get(canonicalize_name(name.partition("[")[0])), _get_specifier(table)
        # Report a package as missing from the lock file only if it is a plain requirement. Pipenv can omit a package
        # that has an environment marker, and can lock a path or URL under another name.
        is_missing = version is None and table.keys() <= {"version", "extras", "index"}
        if is_missing or (version and not SpecifierSet(wanted).contains(version, prereleases=True)):
            reason = f"is out of date: Pipfile requires {name}{wanted}, which is not locked"
            problems.append(Problem(path=file.name, reason=reason, hint="run `pipenv lock`"))
    reject(problems)
