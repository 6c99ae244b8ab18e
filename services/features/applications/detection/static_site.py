"""Finds the directory of a static site that needs no Node.js, and formats the command that serves a site."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from swarmbus.features.applications.detection.source_tree import StartCommand, read_json_object, read_optional_text

SERVE: Final = "swarmctl static"
_SERVE_COMMAND: Final = re.compile(rf"(?:cd [^&]+ && )?{SERVE} ")
MKDOCS: Final = "MkDocs"
PLAIN_SITE: Final = "a static site"
_ROOTS: Final = (".", "public", "public_html", "www", "html", "site", "_site", "dist", "build", "static", "docs")


def format_serve_command(root: str, *, is_single_page: bool = False, prefix: str = "") -> str:
    options = ["--spa"] * is_single_page + (["--prefix", prefix] if prefix.strip("/") else [])
    return f"{SERVE} {shlex.join((root, *options))}"


def detect_mkdocs_site(directory: Path) -> list[StartCommand]:
    config = read_optional_text(directory / "mkdocs.yml") or read_optional_text(directory / "mkdocs.yaml")
    output = re.search(r"""(?m)^site_dir:\s*["']?([^\s"']+)""", config)
    return [StartCommand(MKDOCS, format_serve_command(output[1] if output else "site"))] if config else []


def is_static_site(lines: Iterable[str]) -> bool:
    """Return whether these start commands only serve files."""
    return all(_SERVE_COMMAND.match(line) for line in lines)


def detect_static_site(directory: Path) -> list[StartCommand]:
    """Return a command for each directory that could be the root of a static site. Raises InvalidArgument."""
    if (directory / "static.json").is_file():
        settings = read_json_object(directory / "static.json")
        routes = settings.get("routes")
        is_single_page = routes == {"/**": "index.html"}
        ignored = sorted(settings.keys() - {"root", "clean_urls", *(["routes"] if is_single_page else [])})
        line = format_serve_command(str(settings.get("root") or "public_html"), is_single_page=is_single_page)
        warnings = (f"static.json: these settings are ignored: {', '.join(ignored)}",) if ignored else ()
        # Don't publish a site automatically if its configuration restricts access.
        return [StartCommand(PLAIN_SITE, line, warnings, is_certain="basic_auth" not in settings)]
    roots = [each for each in _ROOTS if (directory / each / "index.html").is_file()]
    return [
        StartCommand(
            PLAIN_SITE,
            format_serve_command(root),
            # An index.html that starts with front matter ("---") is a template for a site generator, not a finished
            # page.
            is_certain=not read_optional_text(directory / root / "index.html").startswith("---"),
        )
        for root in (["."] if "." in roots else roots)
    ]
