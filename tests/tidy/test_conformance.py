"""Checks that every behavior on the conformance page lists a test, and that each listed test exists."""

from __future__ import annotations

import ast
import re
from functools import cache
from pathlib import Path

ROOT = Path(__file__).parents[2]
PAGE = ROOT / "docs" / "internals" / "conformance.md"
NAMED = re.compile(r"`([\w/]+\.py|test_\w+)`")


@cache
def names_in(file: str) -> frozenset[str]:
    tree = ast.parse((ROOT / "tests" / file).read_text())
    return frozenset(node.name for node in ast.walk(tree) if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef))


def behaviors() -> list[str]:
    """Return the list items in the conformance document."""
    return [part.partition("\n\n")[0] for part in re.split(r"^- ", PAGE.read_text(), flags=re.MULTILINE)[1:]]


def named_by(behavior: str) -> list[tuple[str, str]]:
    """Return the tests that a behavior lists, each with its file. A file name applies to the tests that follow it."""
    named, file = [], ""
    for name in NAMED.findall(behavior):
        if name.endswith(".py"):
            file = name
        else:
            named.append((file, name))
    return named


def test_every_behavior_on_conformance_page_lists_at_least_one_test() -> None:
    assert len(behaviors()) > 100
    assert [behavior for behavior in behaviors() if not named_by(behavior)] == []


def test_tests_listed_on_conformance_page_exist() -> None:
    named = [each for behavior in behaviors() for each in named_by(behavior)]
    missing = [
        f"{file}::{name}" for file, name in named if not (ROOT / "tests" / file).is_file() or name not in names_in(file)
    ]
    assert missing == []
