"""Reads the parts of issues and findings that a 0.5.0 leader sends only within their text."""

from __future__ import annotations

import re
from typing import Final

FINAL_PREFIX: Final = "nothing: "
"""The start of a final finding's ``waits_for``, which earlier clients print after "waits for"."""


def parse_finding_task_name(about: str) -> str:
    """Return the name of the first task in a finding's subject, or an empty string."""
    found = re.match(r"(?:\d+ tasks, )?task (\S+)", about)
    return "" if found is None else found[1]


def parse_outcome(waits_for: str) -> str:
    return waits_for.removeprefix(FINAL_PREFIX)


def is_task_group(about: str) -> bool:
    return about.endswith(" and others")


def shorten_finding_subject(about: str) -> str:
    """Return a finding's subject without task IDs and object types."""
    return re.sub(r"\.[a-z0-9]{25}\b|(?:^|(?<=, ))(?:task|service) ", "", about)


def without_subject(text: str, name: str) -> str:
    """Return an issue's text without the service or node that it starts with."""
    prefixes = (f"{noun} {name}{colon} " for noun in ("service", "node") for colon in ("", ":"))
    return text.removeprefix(next(filter(text.startswith, prefixes), ""))
