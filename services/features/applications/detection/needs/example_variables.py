"""Lists the variables in files such as ``.env.example``. Their values are for development, so no setup applies them."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Final

from swarmbus.features.applications.detection.needs.model import VariableNeed, VariableRole
from swarmbus.features.applications.detection.needs.variable_names import (
    classify_variable,
    find_database_field,
    is_variable_name,
)
from swarmbus.features.applications.detection.source_tree import is_inside, read_source_text

VARIABLES_MAX: Final = 200
_DIRECTORIES: Final = ("", ".env", ".envs", "env", "docker", "config", "deploy")
_EXAMPLE_TERMS: Final = frozenset({"example", "sample", "template", "dist", "tpl", "tmpl", "default", "defaults"})
_ENV_TERMS: Final = frozenset({"env", "envs", "envrc", "dotenv", "flaskenv"})
_OTHER_TERMS: Final = frozenset({"test", "testing", "ci", "e2e", "js", "mjs", "ts", "py", "go", "json", "yml", "yaml"})
_ASSIGNMENT: Final = re.compile(r"(?m)^[ \t]*(?:export[ \t]+)?([A-Z][A-Z0-9_]+)[ \t]*=")
_MULTILINE_VALUE: Final = re.compile(r"""=[ \t]*(?:"[^"]*"|'[^']*')""")
_PLAIN_SETTING: Final = re.compile(r"""(?m)^([A-Z][A-Z0-9_]+)=["']?(?!localhost|127\.)([\w.@-]{1,30})["']?$""")
_UNSUITED: Final = re.compile(
    r"KEY|SECRET|PASS|PWD|SALT|TOKEN$|PORT$|DEBUG|ENV|DB_|DATABASE|^PG|^LD_|PYTHON|COMMAND|PATH"
)


def list_example_variables(directory: Path) -> tuple[VariableNeed, ...]:
    """Return the variables that an application's example files list, none of them as required."""
    found: dict[str, VariableNeed] = {}
    for path in _list_example_files(directory):
        # A line of a quoted value, such as the last one of a key in Base64, can look like an assignment.
        for name in _ASSIGNMENT.findall(_MULTILINE_VALUE.sub("=", read_source_text(directory / path))):
            if name not in found and len(found) < VARIABLES_MAX and is_variable_name(name):
                found[name] = classify_variable(name, path, is_required=False)
    return tuple(found.values())


def read_example_settings(directory: Path) -> dict[str, str]:
    """Return the short example values, except for credentials, ports, debug switches, and database settings."""
    found = (*_PLAIN_SETTING.findall(read_source_text(directory / path)) for path in _list_example_files(directory))
    names = {each.name for each in list_example_variables(directory) if each.role is VariableRole.OTHER}
    return {x: value for x, value in found if x in names and not _UNSUITED.search(x) and not find_database_field(x)}


def _list_example_files(directory: Path) -> list[str]:
    paths: list[str] = []
    for parent in _DIRECTORIES:
        try:
            paths += [os.path.join(parent, name) for name in sorted(os.listdir(directory / parent))]
        except OSError:
            continue
    return [path for path in paths if _is_example_file(path) and is_inside(directory, directory / path)]


def _is_example_file(path: str) -> bool:
    terms = set(re.split(r"[./_-]", path.lower()))
    return path.isprintable() and bool(terms & _EXAMPLE_TERMS and terms & _ENV_TERMS) and not terms & _OTHER_TERMS
