"""Finds the paths of the SQLite files that JavaScript or Go source opens. A path that is computed otherwise is skipped."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from typing import Final

from swarmbus.features.applications.detection.needs.javascript_variables import read_expression
from swarmbus.features.applications.detection.needs.variable_reads import VariableRead

FILES_MAX: Final = 8
PATH_VARIABLE: Final = re.compile(
    r"(?:\w+_)?(?:(?:DB|DATABASE|SQLITE3?)_(?:FILE(?:_?NAME|_?PATH)?|PATH|STORAGE|LOCATION)|SQLITE3?_(?:DB|DATABASE|URL))"
)
_CONSTANT_DEPTH_MAX: Final = 3
_ARGUMENTS_MAX: Final = 6
_FILE_LITERAL: Final = re.compile(r"""["'`][^"'`\s]{1,200}\.(?:db|sqlite3?|db3)(?:\?[^"'`\s]{0,200})?["'`]""")
_JOIN: Final = r"(?:(?:file)?path\.)?(?:[jJ]oin|resolve)\("


def list_sqlite_files(
    sources: Mapping[str, str], reads: Mapping[str, VariableRead], env: Mapping[str, str]
) -> tuple[str, ...]:
    """Return the files that the source names, or that variables name instead."""
    replaced = {read.default: env[name] for name, read in reads.items() if name in env and read.default}
    paths = [replaced.get(each, each) for path, text in sources.items() for each in _find_paths(path, text)]
    paths += [env.get(name, read.default) for name, read in reads.items() if PATH_VARIABLE.fullmatch(name)]
    return normalize_sqlite_paths(paths)


def normalize_sqlite_paths(paths: Iterable[str]) -> tuple[str, ...]:
    """Return the paths or ``file:`` URLs that are inside the application's directory, as relative paths."""
    plain = (posixpath.normpath(re.sub(r"^(?:file:|sqlite3?:(?://)?)|\?.*", "", each)) for each in paths)
    valid = (each for each in plain if re.fullmatch(r"(?!\.\./|-)[\w.-]+(?:/[\w.-]+)*", each) and each.strip("."))
    return tuple(dict.fromkeys(each for each in valid if not re.search(r"(?i)(?<![a-z])test|backup", each)))[:FILES_MAX]


def find_path_argument(path: str, text: str, start: int) -> str:
    """Return the path that the expression at a position of a source file yields, or an empty string if it is unknown."""
    expression = read_expression(text, start)
    is_compiled = path.endswith(".ts") and "__dirname" in text
    return "" if is_compiled else _evaluate_path(expression, path, text, _CONSTANT_DEPTH_MAX) or ""


def _find_paths(path: str, text: str) -> Iterator[str]:
    for found in islice(_FILE_LITERAL.finditer(text), FILES_MAX):
        start = max(text.rfind("\n", 0, found.start()) + 1, found.start() - 200)
        before, expression = text[start : found.start()], found[0]
        if join := re.search(rf"{_JOIN}(?:[^()]|\(\))*\Z", before):
            expression = read_expression(text, start + join.start())
        elif prefix := re.search(r"(?:[\w.]+(?:\(\))?|\)) *\+ *\Z", before):
            expression = prefix[0] + expression
        elif re.search(r"\bdb: *\Z", before) and (parent := re.search(r"\bdir: *", text)):  # connect-sqlite3
            expression = f"join({read_expression(text, parent.end())}, {expression})"
        value = _evaluate_path(expression, path, text, _CONSTANT_DEPTH_MAX)
        # The compiled form of a TypeScript file is in another directory than its source.
        if value and not (
            path.endswith(".ts") and posixpath.normpath(value).startswith("src/") and "__dirname" in expression
        ):
            yield value


def _evaluate_path(expression: str, path: str, text: str, depth: int) -> str | None:
    expression = re.sub(r"^process\.env\.\w+ *(?:\|\||\?\?)", "", expression.strip()).strip()
    known = {"__dirname": posixpath.dirname(path) or ".", "process.cwd()": "."}
    known["import.meta.dirname"] = known["__dirname"]
    if expression in known:
        return known[expression]
    if literal := re.match(r"""["'`]([^"'`$%]*)["'`](?!\s*\+)""", expression):
        return literal[1]
    if depth == 0:
        return None
    parts: list[str] = []
    if join := re.match(_JOIN, expression):
        start = join.end()
        while expression[start - 1 : start] in {"(", ","} and len(parts) < _ARGUMENTS_MAX:
            parts.append(read_expression(expression, start))
            start += len(parts[-1]) + 1
    elif pair := re.fullmatch(r"""`\$\{([^}]+)\}/([^`]+)`|(.+?) *\+ *["']/([^"']+)["']""", expression):
        parts = [pair[1] or pair[3], f"'{pair[2] or pair[4]}'"]
    elif expression.isidentifier() and (constant := re.search(rf"\b{expression} :?= (.{{1,200}})", text)):
        parts = [read_expression(constant[1], 0)]
    values = [_evaluate_path(each, path, text, depth - 1) for each in parts]
    return "/".join(filter(None, values)) if values and None not in values else None
