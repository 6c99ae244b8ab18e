"""Named asyncio tasks. All concurrent work starts here, so that every task has an owner and a name."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Coroutine, Iterable
from typing import Any, Self

from swarmbus.kit.errors import Internal, SwarmError
from swarmbus.kit.runtime.log import Log

_EXPECTED = (SwarmError, OSError, EOFError)
"""Errors with external causes, which the task's owner handles. Any other exception is a bug."""


def contain_bug(error: Exception, noun: str, name: str) -> SwarmError:
    """Return the error to report for failed work. A bug is only logged, or it would stop every leader in turn."""
    if (task := asyncio.current_task()) and task.cancelling():  # A failed cleanup has hidden the cancellation.
        raise asyncio.CancelledError from error
    if isinstance(error, SwarmError):
        return error
    Log(f"{noun}s").crash("stored work crashed", error, record=name)
    return Internal(f"the {noun} crashed: see the leader's log")


async def finish_all[ResultT](steps: Iterable[Awaitable[ResultT]]) -> list[ResultT]:
    """Run steps concurrently. The first error is raised only after all have finished, so none outlives its caller."""
    results = []
    for outcome in await asyncio.gather(*steps, return_exceptions=True):
        if isinstance(outcome, BaseException):
            raise outcome
        results.append(outcome)
    return results


class TaskOwner:
    """Owns a group of asyncio tasks.

    When a task fails, ``failed`` returns its exception. Closing the owner cancels the remaining tasks and waits for
    them.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self._tasks: set[asyncio.Task[Any]] = set()
        self._failure: asyncio.Future[BaseException] | None = None
        self._closed = False

    def spawn[ResultT](self, name: str, work: Coroutine[Any, Any, ResultT]) -> asyncio.Task[ResultT]:
        """Run a coroutine as a task named ``owner/name``.

        If it raises an exception, ``failed`` returns that exception.
        """
        assert not self._closed, f"{self.name} is closed"
        task: asyncio.Task[ResultT] = asyncio.get_running_loop().create_task(work, name=f"{self.name}/{name}")
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)
        return task

    async def failed(self) -> BaseException:
        """Wait for the first failure of any task and return it."""
        if self._failure is None:
            self._failure = asyncio.get_running_loop().create_future()
        return await asyncio.shield(self._failure)

    async def wait(self, timeout_s: float) -> None:
        """Wait until the current tasks have finished, or until the timeout expires."""
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=timeout_s)

    async def close(self) -> None:
        """Cancel the remaining tasks and wait for them to finish. Idempotent."""
        self._closed = True
        tasks = sorted(self._tasks, key=lambda task: task.get_name())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def _on_task_done(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if task.cancelled():
            return
        error = task.exception()
        if error is None:
            return
        is_awaited = self._failure is not None and not self._failure.done()
        if not is_awaited and not isinstance(error, _EXPECTED):  # The owner might never learn of this bug.
            Log(self.name).crash("background task crashed", error, task=task.get_name())
        if self._failure is None:
            self._failure = task.get_loop().create_future()
        if not self._failure.done():
            self._failure.set_result(error)
