"""Reads a new user's first commands from the README, and from the guide that restores a deleted row."""

from __future__ import annotations

import re

from tests.support.hosts.ports import free_remote_api
from tests.support.manual import Shell, run_page, steps
from tests.support.paths import ROOT

IS_POLLED = re.compile("swarmctl (why|db ls)").match
# These commands prompt in a terminal.
WITHOUT_TERMINAL = {
    r"(\$ swarmctl db promote .*)": r"\1 --force",
    r"(?m)^(swarmctl db rm (\S+))": r"\1 --confirm \2",
}


def read_first_run() -> tuple[str, str, str, str]:
    """Return the sections that start a node, deploy the example, restore a row, and stop the node."""
    section = _read_section("README.md", "## Try it", "## Figures")
    start, transcript, stop = re.split("An application goes live|Undo the typo", section)
    guide = _read_section("docs/guides/databases.md", "## Deploy an application", "## Survive the loss")
    deployment, restore = guide.split("## Restore a deleted row")
    assert [step.command for step in steps(deployment)] == [step.command for step in steps(transcript)][:3]
    # The reader passes the time that `date` has printed.
    restore = re.sub(r"\$ (date .*)", r"$ BEFORE=$(\1); sleep 1", restore)
    return start, transcript, re.sub(r"--at '[\d :-]+'", '--at "$BEFORE"', restore), stop


def follow(shell: Shell, text: str) -> int:
    """Run a section's commands, and return their number."""
    return len(run_page(shell, text, is_polled=IS_POLLED))


def _read_section(page: str, start: str, end: str) -> str:
    """Return a part of a page, for a node on loopback and a shell without a terminal."""
    text = (ROOT / page).read_text().replace("10.0.0.5", "127.0.0.1")
    text = text.replace("127.0.0.1:4242", free_remote_api())
    for pattern, replacement in WITHOUT_TERMINAL.items():
        text = re.sub(pattern, replacement, text)
    return text[text.index(start) : text.index(end)]
