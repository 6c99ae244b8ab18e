"""An asyncio loop in virtual time: when all tasks are waiting, the clock jumps to the next timer.

The simulator runs the real shell of every process on one such loop, over the in-memory bus. Invariant: nothing in a run
depends on real time, so the same seed gives the same run. Executor work runs inline.

Code that runs in the context of a ``Party`` (a simulated process) can be halted as if by SIGSTOP. Its callbacks are
queued until it resumes.
"""

from __future__ import annotations

import asyncio
import contextvars
import io
import selectors
import shutil
from collections import deque
from collections.abc import Callable, Coroutine
from concurrent.futures import Executor, Future
from typing import Any


class Party:
    """A group of tasks, timers, and callbacks that can be halted together."""

    def __init__(self) -> None:
        self.tasks: dict[asyncio.Task[Any], None] = {}
        """The unfinished tasks, in start order."""
        self.halted = False
        self.waiting: deque[asyncio.Handle] = deque()

    def own(self, task: asyncio.Task[Any]) -> None:
        """Register a task that was started in this party's context."""
        self.tasks[task] = None
        task.add_done_callback(lambda finished: self.tasks.pop(finished, None))


PARTY: contextvars.ContextVar[Party | None] = contextvars.ContextVar("party", default=None)
"""The party whose code is running."""


class Stalled(AssertionError):
    """All tasks are waiting and no timer is pending, so the run can't progress."""


class _JumpingSelector(selectors.SelectSelector):
    """A selector that advances the loop's clock instead of waiting."""

    def __init__(self, creep_s: float) -> None:
        super().__init__()
        self.now = 0.0
        self.horizon = float("inf")
        self.rounds = 0
        self._creep_s = creep_s

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        """Advance time by the timeout. Nothing is ever readable, because the simulation has no real sockets."""
        self.rounds += 1
        self.now += self._creep_s
        if timeout is None:
            raise Stalled("deadlock: nothing is scheduled and all tasks are waiting")
        if timeout > 0:
            self.now += timeout
        if self.now > self.horizon:
            raise Stalled(f"the run exceeded its limit of {self.horizon} virtual seconds")
        return []


class InlineExecutor(Executor):
    """Runs work immediately, in the loop's thread."""

    def submit[ResultT](self, fn: Callable[..., ResultT], /, *args: Any, **kwargs: Any) -> Future[ResultT]:
        """Run the function. As with a thread, its result follows the callbacks that it has scheduled."""
        future: Future[ResultT] = Future()
        future.set_running_or_notify_cancel()
        loop = asyncio.get_running_loop()
        try:
            loop.call_soon(future.set_result, fn(*args, **kwargs))
        except Exception as error:  # noqa: BLE001 - the future passes it to the awaiting task
            loop.call_soon(future.set_exception, error)
        return future


class _ExitedProcess:
    """The transport of a subprocess that has already exited."""

    def __init__(self, code: int) -> None:
        self._code = code

    def get_pid(self) -> int:
        return 0

    def get_pipe_transport(self, _: int) -> io.BytesIO:
        return io.BytesIO()

    def get_returncode(self) -> int:
        return self._code

    async def _wait(self) -> int:
        return self._code


class _HaltAwareQueue(deque[asyncio.Handle]):
    """The loop's ready queue while a party is halted. It diverts that party's callbacks to the party's own queue."""

    def append(self, handle: asyncio.Handle, /) -> None:
        """Queue a callback."""
        party = handle._context.get(PARTY)  # type: ignore[attr-defined]
        if party is not None and party.halted:
            party.waiting.append(handle)
        else:
            super().append(handle)


class VirtualLoop(asyncio.SelectorEventLoop):
    """An event loop whose time is the number of virtual seconds since it started.

    Each iteration advances time by ``creep_s``, so code that never waits can't stop the clock.
    """

    def __init__(self, *, creep_s: float = 0.0) -> None:
        self._jumping = _JumpingSelector(creep_s)
        super().__init__(self._jumping)
        # The setter accepts only thread pools, and a thread would reintroduce real time.
        self._default_executor = InlineExecutor()
        self._ready: deque[asyncio.Handle] = deque()
        self._halted = 0
        self.set_task_factory(_make_task)

    @property
    def rounds(self) -> int:
        """The number of loop iterations so far."""
        return self._jumping.rounds

    def halt(self, party: Party) -> None:
        """Suspend all of a party's callbacks until ``resume``."""
        if party.halted:
            return
        party.halted = True
        self._halted += 1
        ready, self._ready = self._ready, _HaltAwareQueue()
        for handle in ready:
            self._ready.append(handle)
        # The current iteration still runs as many callbacks as were queued when it started.
        for _ in range(len(ready) - len(self._ready)):
            nothing = asyncio.Handle(lambda: None, (), self, contextvars.Context())
            self._ready.append(nothing)

    def resume(self, party: Party) -> None:
        """Resume a halted party, starting with the callbacks that were queued in the meantime."""
        if not party.halted:
            return
        party.halted = False
        self._halted -= 1
        if not self._halted:
            self._ready = deque(self._ready)
        waiting, party.waiting = party.waiting, deque()
        self._ready.extend(waiting)

    async def subprocess_exec(self, protocol_factory: Any, program: Any, *args: Any, **_: Any) -> Any:  # type: ignore[override]
        """Run the agent's ``rm -rf`` inline. Its ``cp --reflink`` fails, as on a file system without clones."""
        assert program in {"rm", "cp"}, f"the simulator cannot run {program}"
        if program == "rm":
            shutil.rmtree(args[-1], ignore_errors=True)
        protocol = protocol_factory()
        protocol.stdout = protocol.stderr = asyncio.StreamReader()
        protocol.stdout.feed_eof()
        return _ExitedProcess(0 if program == "rm" else 1), protocol

    async def shutdown_default_executor(self, timeout: float | None = None) -> None:
        """Do nothing. The base class waits for a real thread, with a timeout that virtual time can jump past."""

    def time(self) -> float:
        """Return virtual seconds."""
        return self._jumping.now

    def set_horizon(self, seconds: float) -> None:
        """Raise ``Stalled`` when virtual time passes this point."""
        self._jumping.horizon = seconds


def _make_task(
    loop: asyncio.AbstractEventLoop, work: Any, *, context: contextvars.Context | None = None, **more: Any
) -> asyncio.Task[Any]:
    """Create a task. Since Python 3.14, the loop passes all keyword arguments to the factory, including the name."""
    task: asyncio.Task[Any] = asyncio.Task(work, loop=loop, context=context, **more)
    party = PARTY.get() if context is None else context.get(PARTY)
    if party is not None:
        party.own(task)
    return task


class VirtualClock:
    """The Clock of one simulated node: the loop's time, with the node's own drift and offset."""

    def __init__(self, loop: VirtualLoop, *, rate: float = 1.0, wall_offset: float = 0.0) -> None:
        self._loop = loop
        self._rate = rate
        self.wall_offset = wall_offset

    def drift(self, parts: float) -> None:
        """Speed the clock up by this fraction, or slow it down if the fraction is negative."""
        self._rate = 1.0 + parts

    def monotonic(self) -> float:
        """Return the node's monotonic seconds."""
        return self._loop.time() * self._rate

    def wall(self) -> float:
        """Return the node's wall-clock time. Tests can step it with ``wall_offset``."""
        return 1_700_000_000.0 + self.monotonic() + self.wall_offset


def run_virtual[ResultT](
    work: Callable[[VirtualLoop], Coroutine[Any, Any, ResultT]], *, horizon_s: float = 86_400.0
) -> ResultT:
    """Run a coroutine to completion in virtual time."""
    loop = VirtualLoop()
    loop.set_horizon(horizon_s)
    try:
        return loop.run_until_complete(work(loop))
    finally:
        try:
            pending = asyncio.all_tasks(loop)
            for task in sorted(pending, key=lambda task: task.get_name()):
                task.cancel()
            if pending:
                loop.run_until_complete(asyncio.gather(*pending, return_exceptions=True))
        finally:
            loop.close()
