"""Tests how ``db import --replace`` protects the data that it drops."""

from __future__ import annotations

import asyncio
import io
from contextlib import suppress
from typing import Any
from unittest.mock import AsyncMock

import pytest

from swarmbus.cli.formatting.output import CommandOutput
from swarmbus.kit.errors import Unavailable
from tests.shell.releases.test_releases import Blog, run
from tests.shell.releases.test_retained_objects import run_command

__all__ = ["run"]


@pytest.mark.parametrize(
    ("typed", "error"), [("y", None), ("db", Unavailable("gone")), ("db", asyncio.CancelledError())]
)
def test_replacing_import_requires_name_and_prints_restore_when_interrupted(
    run: Any, monkeypatch: pytest.MonkeyPatch, typed: str, error: BaseException | None
) -> None:
    terminal, load, printed = io.StringIO(f"{typed}\n"), AsyncMock(side_effect=error), list[str]()
    monkeypatch.setattr(terminal, "isatty", lambda: True)
    monkeypatch.setattr("sys.stdin", terminal)
    monkeypatch.setattr("swarmbus.features.databases.workflows.transfer.import_database", load)
    monkeypatch.setattr(CommandOutput, "print_to_stderr", lambda _, text: printed.append(text))

    async def test(blog: Blog) -> None:
        with suppress(asyncio.CancelledError):
            code, output = await run_command(blog, "db", "import", "db", "--replace", "--from-file", "dump")
            assert code
            assert "This drops the current data of db. Type its name to confirm" in output

    run(test)
    assert load.called == any("`swarmctl db restore db --at " in line for line in printed) == (typed == "db")
