"""Checks that the stack file parser can access its host only through ``FileReader``.

The check is an allowlist, so a new import fails until someone confirms that it performs no I/O.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path

import pytest

import swarmbus

SOURCE = Path(swarmbus.__file__).parent
PURE = (
    "__future__", "base64", "binascii", "collections", "contextlib", "csv", "datetime", "difflib", "enum",
    "functools", "hashlib", "hmac", "io.StringIO", "ipaddress", "json", "msgspec", "re", "shlex", "typing", "yaml",
    "swarmbus.kit.runtime.text_files.decode_text",
    # The registry imports only the features' parts, which this check covers too.
    "swarmbus.kit.features",
    # The import contract "Cores perform no I/O" covers these packages.
    "swarmbus.kit.errors", "swarmbus.kit.model",
)  # fmt: skip  # several items per line
BUILTINS_WITH_IO = {"open", "input", "eval", "exec", "__import__"}


def walk_runtime_nodes(node: ast.AST) -> Iterator[ast.AST]:
    yield node
    if not (isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING"):
        for child in ast.iter_child_nodes(node):
            yield from walk_runtime_nodes(child)


def list_dependencies(source: str) -> Iterator[str]:
    """Yield the imported names that aren't known to be pure, and the built-in functions that perform I/O."""
    for node in walk_runtime_nodes(ast.parse(source)):
        match node:
            case ast.Import():
                names = [each.name for each in node.names]
            case ast.ImportFrom():
                names = [f"{node.module}.{each.name}" for each in node.names]
            case ast.Name() if node.id in BUILTINS_WITH_IO:
                names = [node.id]
            case _:
                names = []
        yield from (name for name in names if not any(f"{name}.".startswith(f"{each}.") for each in PURE))


def find_source_file(name: str) -> Path | None:
    package, *parts = name.split(".")
    candidates = (SOURCE.joinpath(*each).with_suffix(".py") for each in (parts, parts[:-1]) if each)
    return next(filter(Path.exists, candidates), None) if package == "swarmbus" else None


def test_stack_parser_imports_nothing_that_performs_io() -> None:
    pending, seen, found = [SOURCE / "spec/stack/file.py", *SOURCE.glob("features/*/stack_keys.py")], set(), []
    while pending:
        if (file := pending.pop()) in seen:
            continue
        seen.add(file)
        for name in list_dependencies(file.read_text()):
            if imported := find_source_file(name):
                pending.append(imported)
            else:
                found.append(f"{file.relative_to(SOURCE)}: {name}")
    assert SOURCE / "spec/stack/secrets_configs.py" in seen
    assert found == []


@pytest.mark.parametrize("source", ["import os", "from pathlib import Path", "def f():\n import socket", "open('x')"])
def test_stack_parser_import_check_detects_io(source: str) -> None:
    assert list(list_dependencies(source))
