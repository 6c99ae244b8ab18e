"""Tests that a bug in a background task is reported, whether or not its result is awaited."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from swarmbus.client.watch import Watcher
from swarmbus.kit.errors import Unavailable
from swarmbus.kit.messages import control
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.tasks import TaskOwner


async def fail(error: Exception) -> None:
    raise error


@pytest.mark.crashes("a bug")
@pytest.mark.parametrize(("error", "is_logged"), [(KeyError("a bug"), True), (Unavailable("away"), False)])
def test_bug_in_unawaited_task_is_logged(error: Exception, is_logged: bool, capsys: pytest.CaptureFixture[str]) -> None:
    async def main() -> None:
        async with TaskOwner("beside") as owner:
            await asyncio.wait([owner.spawn("work", fail(error))])
            assert await owner.failed() is error

    asyncio.run(main())
    assert ("KeyError" in capsys.readouterr().err) is is_logged


@pytest.mark.crashes("a bug")
def test_bug_is_logged_after_another_task_has_failed(capsys: pytest.CaptureFixture[str]) -> None:
    async def main() -> None:
        async with TaskOwner("beside") as owner:
            for error in Unavailable("away"), KeyError("a bug"):
                await asyncio.wait([owner.spawn("work", fail(error))])

    asyncio.run(main())
    assert "KeyError" in capsys.readouterr().err


def test_watcher_reraises_unexpected_exception() -> None:
    class Connection:
        clock, timeout_s, remote = SystemClock(), 1.0, None

        @asynccontextmanager
        async def stream(self, *_: object) -> AsyncIterator[None]:
            raise KeyError("a bug")
            yield

    async def main() -> None:
        async with Watcher(Connection(), control.WatchObjects()) as watcher:  # type: ignore[arg-type]
            with pytest.raises(KeyError):
                await watcher.next(timeout_s=20)

    asyncio.run(main())
