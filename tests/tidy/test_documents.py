"""Checks that the documentation matches the code."""

from __future__ import annotations

import ast
import re
from pathlib import Path

import pytest

from swarmbus import VERSION
from tests.support.manual import steps
from tests.tidy.pages import PAGES
from tests.tidy.reference_pages import WIDTH_MAX
from tests.tidy.test_document_references import CHANGELOG, DOCUMENTS, relative_name

ROOT = Path(__file__).parents[2]


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_generated_page_is_up_to_date(page: Path) -> None:
    written = page.read_text() if page.is_file() else ""
    assert written == PAGES[page](), f"{page.name} is stale: run `make docs`"


@pytest.mark.parametrize("path", [*DOCUMENTS, CHANGELOG], ids=relative_name)
def test_document_lines_fit_120_columns(path: Path) -> None:
    """Table rows are exempt, because they can't be wrapped."""
    lines = enumerate(path.read_text().splitlines(), 1)
    assert [number for number, line in lines if len(line) > WIDTH_MAX and not line.startswith("|")] == []


@pytest.mark.parametrize("path", DOCUMENTS, ids=relative_name)
def test_output_on_page_satisfies_its_hidden_assertions(path: Path) -> None:
    page = path.read_text()
    assert [missing for step in steps(page) if step.shown for missing in step.find_missing("\n".join(step.shown))] == []
    assert re.findall(r"^(?!```$|<!-- expect).+\n+<!-- expect.*", page, re.MULTILINE) == [], "must follow a block"
    assert "# →" not in page


def test_every_process_has_readme() -> None:
    processes = sorted(path.parent for path in (ROOT / "services").glob("*/__main__.py"))
    processes += (path.parent for path in (ROOT / "services" / "features").glob("*/__main__.py"))
    assert processes
    missing = [process.name for process in processes if not (process / "README.md").is_file()]
    assert not missing, f"no README.md in {missing}"


def test_changelog_starts_with_current_version_and_its_upgrade_notes() -> None:
    headings = [line for line in CHANGELOG.read_text().splitlines() if line.startswith(("## ", "### "))]
    assert headings[1] == "### Upgrade notes"
    assert headings[0] == ("## Unreleased" if ".dev" in VERSION else f"## {VERSION}")
    assert f"## {VERSION.partition('.dev')[0]}" not in headings[1:]
    sections = {line.removeprefix("### ") for line in headings if line.startswith("### ")}
    assert sections == {"Upgrade notes", "Security fixes", "Highlights"}


def test_troubleshooting_pages_quote_existing_messages() -> None:
    """Each part of a quoted message, between ellipses, must occur in a string literal."""
    trees = (ast.parse(path.read_text()) for path in (ROOT / "services").rglob("*.py"))
    constants = (node.value for tree in trees for node in ast.walk(tree) if isinstance(node, ast.Constant))
    source = "\n".join(value for value in constants if isinstance(value, str))
    pages = "\n".join(path.read_text() for path in (ROOT / "docs/troubleshooting").glob("*.md"))
    tables = "".join(re.findall(r"^\| Message \|.*\n((?:\|.*\n)+)", pages, re.MULTILINE))
    messages = [text for row in tables.splitlines() for text in re.findall(r"`([^`]+)`", row.split("|")[1])]
    assert len(messages) > 15
    assert [text for text in messages if not all(part.strip() in source for part in text.split("…"))] == []
