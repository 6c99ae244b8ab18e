"""The synchronous client. It has the same methods as the async client, and runs them on an event loop in a separate
thread.

Its classes are generated from the async classes on first use, with the same signatures and docstrings. Type checkers
read ``blocking.pyi``, which ``make docs`` generates from the same source.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager
from functools import cache, wraps
from inspect import isfunction
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from swarmbus.client.client import TIMEOUT_S, Client
from swarmbus.client.loop_thread import LoopThread as LoopThread
from swarmbus.kit.bus.api import Bus


class _BlockingProxy:
    def __init__(self, thread: LoopThread, part: object) -> None:
        self._thread = thread
        self._part = part

    def __getattr__(self, name: str) -> object:
        return getattr(self._part, name)


@cache
def _make_blocking_class(kind: type) -> type[_BlockingProxy]:
    """Return a class with blocking versions of an async class's methods."""
    calls = {
        name: _make_blocking_method(call)
        for name, call in vars(kind).items()
        if not name.startswith("_") and isfunction(call)
    }
    return type(f"Blocking{kind.__name__}", (_BlockingProxy,), {"__doc__": kind.__doc__, **calls})


def _make_blocking_method(call: Callable[..., object]) -> Callable[..., object]:
    @wraps(call)
    def blocking_call(self: _BlockingProxy, *arguments: Any, **options: Any) -> object:
        return _resolve_async_result(self._thread, call(self._part, *arguments, **options))

    return blocking_call


def _resolve_async_result(thread: LoopThread, work: object) -> object:
    if isinstance(work, Coroutine):
        return thread.run(work)
    if isinstance(work, AsyncIterator):
        return thread.iterate(work)
    if isinstance(work, AbstractAsyncContextManager):
        return _enter_async_context(thread, work)
    return work


@contextmanager
def _enter_async_context(thread: LoopThread, context: AbstractAsyncContextManager[object]) -> Iterator[object]:
    part = thread.call(context.__aenter__)
    try:
        yield _make_blocking_class(type(part))(thread, part)
    except BaseException as error:
        if not thread.call(context.__aexit__, type(error), error, error.__traceback__):
            raise
    else:
        thread.call(context.__aexit__, None, None, None)


async def _create_async_client(socket: str | Path | None, timeout_s: float, bus: Callable[[], Bus] | None) -> Client:
    return Client(socket, timeout_s=timeout_s, bus=None if bus is None else bus())


class BlockingClient(_make_blocking_class(Client)):
    """A blocking version of ``Client``. Any thread can call it, but each iterator must be read by a single thread.

    >>> with BlockingClient() as swarm:  # doctest: +SKIP
    ...     for service in swarm.services.list():
    ...         print(service.spec.annotations.name)
    """

    def __init__(
        self, socket: str | Path | None = None, *, timeout_s: float = TIMEOUT_S, bus: Callable[[], Bus] | None = None
    ) -> None:
        thread = LoopThread()
        try:
            super().__init__(thread, thread.run(_create_async_client(socket, timeout_s, bus)))
        except BaseException:
            thread.close()
            raise

    def __getattr__(self, name: str) -> object:
        if name not in Client.__annotations__:
            return super().__getattr__(name)
        api = getattr(self._part, name)
        blocking = _make_blocking_class(type(api))(self._thread, api)
        setattr(self, name, blocking)
        return blocking

    def __enter__(self) -> Self:
        try:
            self._thread.run(self._part.__aenter__())
        except BaseException:
            self._thread.close()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Close the connection and stop the thread. Idempotent."""
        if self._thread.alive:
            self._thread.run(self._part.close())
            self._thread.close()
