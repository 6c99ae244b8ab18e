"""Runs the commands of the README on real nodes, and checks their documented output."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.process.cli.test_tutorial import _remaining_processes, _run_page, directory, needs_curl
from tests.support.paths import ROOT
from tests.support.waiting import wait_until

__all__ = ["directory"]
pytestmark = [pytest.mark.process, pytest.mark.timeout(300)]


@needs_curl
def test_readme_commands_start_and_remove_cluster(directory: Path) -> None:
    assert _run_page((ROOT / "README.md").read_text(), directory) > 9, "the document has too few commands"
    wait_until(lambda: not _remaining_processes(directory), "every node is gone", 20.0)
