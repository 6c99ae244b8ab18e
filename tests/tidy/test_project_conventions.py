"""Checks the project conventions that are visible in source files."""

from __future__ import annotations

import ast
import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
BANNED = re.compile(r"\b(TODO|FIXME|XXX|HACK)\b|assert True\b|pytest\.skip\(\)|NotImplementedError")
GRAB_BAGS = {"utils.py", "util.py", "helpers.py", "common.py", "misc.py"}
VAGUE = re.compile(r"^class \w*(Manager|Helper|Util|Utils|Data)\b\s*[(:]", re.MULTILINE)
UNEXPLAINED_SLEEP = re.compile(r"time\.sleep\((?!.*# sleep: \w)")
DISGUISED_SLEEP = re.compile(r"Event\(\)\.wait\((?!\))|select\(\[\], \[\], \[\],")
POSSIBLY_SPLIT_LITERAL = re.compile(r"\*[(\[]|\| \{")
WORKAROUND_REMEDY = "use the plain form, with `# fmt: skip` or `# noqa` and a reason if necessary"


def find_workarounds(text: str) -> list[str]:
    """Return the sleeps that the linter can't detect, and the literals that are split to avoid formatting."""
    found = DISGUISED_SLEEP.findall(text)
    for node in ast.walk(ast.parse(text)) if POSSIBLY_SPLIT_LITERAL.search(text) else ():
        match node:
            case ast.Starred(value=ast.Tuple() | ast.List(), ctx=ast.Load()) | ast.BinOp(
                ast.Set() | ast.BinOp(_, ast.BitOr(), ast.Set()), ast.BitOr(), ast.Set()
            ):
                found.append(ast.unparse(node))
    return found


def python_files(*folders: str) -> list[Path]:
    return sorted(
        path for folder in folders for path in (ROOT / folder).rglob("*.py") if "__pycache__" not in path.parts
    )


@pytest.mark.parametrize("path", python_files("services"), ids=lambda path: str(path.relative_to(ROOT)))
def test_source_file_has_specific_names_and_docstring(path: Path) -> None:
    text = path.read_text()
    assert path.name not in GRAB_BAGS, "give the file a specific noun as its name"
    assert not VAGUE.search(text), "give the class a specific noun as its name"
    assert not find_workarounds(text), WORKAROUND_REMEDY
    assert ast.get_docstring(ast.parse(text)), "the module needs a docstring with its purpose and callers"


@pytest.mark.parametrize("path", python_files("tests"), ids=lambda path: str(path.relative_to(ROOT)))
def test_test_file_has_no_sleep_calls(path: Path) -> None:
    text = path.read_text()
    is_load_program = path.parent.name in {"bench", "chaos", "comparison"} and not path.name.startswith("test_")
    assert is_load_program or not UNEXPLAINED_SLEEP.search(text), (
        "wait for a condition with a deadline, or explain a pause that simulates something with `# sleep: REASON`"
    )
    assert path == Path(__file__) or not find_workarounds(text), WORKAROUND_REMEDY


@pytest.mark.parametrize(
    ("code", "count"),
    [
        ('run(*("a", b), *["c"])', 2),
        ('names = base | {"a"} | {"b"}', 1),
        ("threading.Event().wait(1); select.select([], [], [], 1)", 2),
        ('run(*(("a",) if b else ()), *["c"] * 2, *(x for x in y)); Event().wait(); base | {"a"}', 0),
    ],
)
def test_formatter_and_linter_workarounds_are_detected(code: str, count: int) -> None:
    assert len(find_workarounds(code)) == count


def test_sources_have_no_unfinished_work_markers() -> None:
    found = [
        f"{path.relative_to(ROOT)}:{number}"
        for path in python_files("services", "tests")
        if path != Path(__file__)
        for number, line in enumerate(path.read_text().splitlines(), 1)
        if BANNED.search(line)
    ]
    assert not found


def test_files_contain_no_developer_paths() -> None:
    listed = subprocess.run(["git", "ls-files"], cwd=ROOT, capture_output=True, text=True, check=True).stdout.split()
    local_path = re.compile(r"(^|[\s\"'=(])/(work|home|root)/")
    found = []
    for name in listed:
        try:
            text = (ROOT / name).read_text()
        except UnicodeDecodeError, FileNotFoundError, IsADirectoryError:
            continue
        if local_path.search(text) and name != "tests/tidy/test_project_conventions.py":
            found.append(name)
    assert not found


def test_import_contracts_hold() -> None:
    script = Path(sys.executable).parent / "lint-imports"
    done = subprocess.run([script, "--no-cache"], cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout[-4000:] + done.stderr
