"""Generates docs/index.md from the navigation in mkdocs.yml and the titles of the pages."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import yaml

from tests.tidy.reference_pages import page

ROOT = Path(__file__).parents[2]
PAGE = ROOT / "docs" / "index.md"


def render() -> str:
    """Return the page that links to every other page in the navigation."""
    _overview, *sections = yaml.safe_load((ROOT / "mkdocs.yml").read_text())["nav"]
    introduction = [
        "# swarmbus",
        "swarmbus is a cluster orchestrator for Linux and a successor to Docker Swarm. It deploys, load balances, and "
        "updates services on one host or many, in containers or as native processes.",
        "There are two commands: `supervisor` runs a node, and `swarmctl` manages the cluster.",
    ]
    return "\n".join([page(introduction), *_format_entries(sections, level=2)])


def _format_entries(entries: list[Any], *, level: int) -> Iterator[str]:
    """Yield a list of links for pages, or a heading and the entries of each section."""
    if isinstance(entries[0], str):
        yield "".join(f"- [{_read_title(path)}]({path})\n" for path in entries)
        return
    for section in entries:
        ((name, children),) = section.items()
        yield f"{'#' * level} {name}\n"
        yield from _format_entries(children, level=level + 1)


def _read_title(path: str) -> str:
    return (PAGE.parent / path).read_text().partition("\n")[0].removeprefix("# ")
