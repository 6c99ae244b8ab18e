"""Finds the local database addresses in source code that no variable can replace."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from swarmbus.features.applications.detection.needs.source_text import read_server_files
from swarmbus.features.releases.interface.attachments import DatabaseKind, DatabaseNeed

_SUFFIXES: Final = (".js", ".mjs", ".cjs", ".ts", ".go", ".py")
_LOCAL_HOST: Final = r"""://(?:[^\s"'`@/]{0,200}@)?(?:localhost|127\.0\.0\.1)(?![\w.-])"""
_ADDRESSES: Final = (
    (DatabaseKind.POSTGRES, "DATABASE_URL", re.compile(rf"""["'`]postgres(?:ql)?(?:\+\w+)?{_LOCAL_HOST}""")),
    (DatabaseKind.REDIS, "REDIS_URL", re.compile(rf"""["'`]redis{_LOCAL_HOST}""")),
)
_FIXED_PORT: Final = re.compile(r"postgres\S{0,200}@\$?\{[\w.]{1,100}\}:5432/")
_CONTEXT_CHARACTERS: Final = 200
_ALTERNATIVE: Final = re.compile(r"(?i)env|default|\|\||\?|\bor\b|\belse\b|\bdev|\btest|\bflag\.")
"""Matches the text before an address that may be only a default, or only for development."""
_DEVELOPMENT_PATH: Final = re.compile(r"(?i)(?<![a-z])(?:dev|development|local|test|conftest)(?![a-z])")


def warn_about_fixed_addresses(directory: Path, databases: Sequence[DatabaseNeed]) -> Iterator[str]:
    """Yield a warning for each kind of database that has a literal local address, and no known variable."""
    done = {each.kind for each in databases if each.variables}
    for path, text in read_server_files(directory, _SUFFIXES):
        for kind, variable, pattern in () if _DEVELOPMENT_PATH.search(path) else _ADDRESSES:
            if kind not in done and (line := _find_fixed_line(text, pattern)):
                done.add(kind)
                yield (
                    f"{path}:{line} has a fixed database address on localhost, so that code can't use an attached "
                    f"database; replace the address with {_format_read(path, variable)}, and deploy again"
                )


def warn_about_fixed_port(directory: Path, databases: Sequence[DatabaseNeed]) -> Iterator[str]:
    """Yield a warning if code builds PostgreSQL's URL from variables, but with the default port."""
    templates = "".join(x for each in databases if each.kind is DatabaseKind.POSTGRES for x in each.variables.values())
    if "{host}" not in templates or "{url}" in templates:
        return
    for path, text in read_server_files(directory, _SUFFIXES):
        if _FIXED_PORT.search(text) and not _DEVELOPMENT_PATH.search(path):
            yield (
                f"{path} has the fixed database port 5432, but an attached database usually has another one; replace "
                f"the address with {_format_read(path, 'DATABASE_URL')}, and deploy again"
            )
            return


def _find_fixed_line(text: str, pattern: re.Pattern[str]) -> int:
    """Return the number of the first line that has an address without an alternative, or 0."""
    for found in pattern.finditer(text):
        lines = text[max(0, found.start() - _CONTEXT_CHARACTERS) : found.start()].split("\n")
        is_comment = re.search(r"(?:^|\s)(?://|#|/?\*)", lines[-1])
        if not is_comment and not _ALTERNATIVE.search("\n".join(lines[-2:])):
            return text.count("\n", 0, found.start()) + 1
    return 0


def _format_read(path: str, variable: str) -> str:
    if path.endswith(".py"):
        return f'os.environ["{variable}"]'
    return f'os.Getenv("{variable}")' if path.endswith(".go") else f"process.env.{variable}"
