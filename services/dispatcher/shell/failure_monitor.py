"""Records the dispatcher's failures in a file, which the next dispatcher process on this manager reads.

Repeated failures start safe mode (see ``core/safe_mode.py``).

A process that is killed can't record anything. The monitor therefore writes a provisional failure in advance: when this
manager becomes the leader, and when a stall starts. It withdraws the failure if the process recovers.

A timer signal interrupts stalled code, even a regular expression match, to inspect its stack. A stall is measured in
CPU time and in the number of timer signals that the process handled, not in elapsed time. As a result, a process
doesn't count as stalled only because it was suspended or got little CPU time.
"""

from __future__ import annotations

import asyncio
import os
import signal
import time
import traceback
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from types import FrameType

import msgspec
from msgspec.structs import replace

from swarmbus.dispatcher.core.safe_mode import (
    CrashSuspectObject,
    DispatcherFailure,
    DispatcherFailureCause,
    filter_recent_failures,
    find_crash_suspect_objects,
)
from swarmbus.kit.bus.api import Context
from swarmbus.kit.lifecycle.exit_codes import ExitCode
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.store.replica import StoreReplica

TICK_S = 0.5
STALL_CPU_S = 1.0
"""A stall is recorded after this much CPU time without progress.

The limit is low because a stalled process can run out of memory quickly, and then can't record anything.
"""
STALL_TICKS = 16
"""After this many timer signals, a blocked event loop is recorded as a stall even if it uses no CPU."""
UNRESPONSIVE_TICKS = 6
"""After this many timer signals, a blocked event loop can cause a loss of leadership (see ``raft/shell/watchdog.py``)."""
BLOCKED_CPU_MAX_S = 20.0
"""The process exits if its event loop is blocked for this much CPU time. By then it has lost its supervisor connection."""
PASS_CPU_MAX_S = 60.0
PASS_CPU_PER_TASK_S = 0.001
"""The process exits if one run of the control loops takes ``PASS_CPU_MAX_S`` of CPU time, plus this much per task.

The supervisor can't detect such a stall, because the event loop keeps running between the time slices.
"""
PROBATION_S = 5.0
"""How long the process must run normally before a provisional failure is withdrawn from the file."""
STABLE_S = 60.0
"""After the dispatcher has been the leader for this long without failing, all recorded failures are cleared."""
_SOURCE_ROOT = f"{Path(__file__).parents[2]}{os.sep}"

Frames = Iterable[tuple[FrameType, int]]
"""Stack frames with their line numbers, innermost first."""


class FailureMonitor:
    """The recent failures of this manager's dispatchers. Without a path, it records nothing."""

    def __init__(self, path: Path | None, replica: StoreReplica, clock: Clock) -> None:
        self._path = path
        self._replica = replica
        self._clock = clock
        self._log = Log("monitor")
        self.failures = filter_recent_failures(self._load_failures(), clock.wall())
        self._pending: DispatcherFailure | None = None
        """The provisional failure that is written to the file, in case the process is killed now."""
        self._pending_until = 0.0
        self._was_unresponsive = False
        self._stable_at: float | None = None
        self._samples: Counter[tuple[CrashSuspectObject, ...]] = Counter()
        """How often each set of suspected objects was on the stack during the current stall."""
        self._blocked_ticks = 0
        self._loop_cpu_s = self._progress_cpu_s = time.thread_time()
        self._is_sampling = False

    async def run(self) -> None:
        """Watch for stalls until canceled."""
        if self._path is None:
            return
        signal.signal(signal.SIGALRM, self._on_stall_timer)
        try:
            await asyncio.gather(self._watch_event_loop(), self._watch_progress())
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)

    def on_leader_term_started(self) -> None:
        now = self._clock.monotonic()
        self._stable_at, self._pending_until = now + STABLE_S, now + PROBATION_S
        self._was_unresponsive = False
        self._save_failures(self.failures, DispatcherFailure(cause=DispatcherFailureCause.KILL, at=self._clock.wall()))

    def on_leader_term_closed(self) -> None:
        """Record that the leadership term or the process ended in an orderly way.

        This still counts as a failure if it follows a long stall.
        """
        self._stable_at = None
        if self._pending is not None and self._pending.cause is DispatcherFailureCause.STALL and self._was_unresponsive:
            self._record_failure(replace(self._pending, at=self._clock.wall()))
        else:
            self._save_failures(self.failures, None)

    def record_crash(self, error: BaseException) -> None:
        """Record the exception that terminates the process."""
        failure = self._build_failure_from_stack(
            DispatcherFailureCause.CRASH, reversed(list(traceback.walk_tb(error.__traceback__)))
        )
        self._stable_at = None
        self._record_failure(failure)
        self._log_failure("dispatcher crashed", failure)

    async def _watch_event_loop(self) -> None:
        while True:
            self._loop_cpu_s, self._blocked_ticks = time.thread_time(), 0
            await asyncio.sleep(TICK_S)

    async def _watch_progress(self) -> None:
        """Keep postponing the stall timer for as long as the event loop runs and the control loops finish their passes."""
        while True:
            self._progress_cpu_s = time.thread_time()
            signal.setitimer(signal.ITIMER_REAL, 2 * TICK_S, TICK_S)
            self._record_progress(self._clock.monotonic())
            await asyncio.sleep(TICK_S)
            # Wait for the current pass of the control loops, which holds this lock.
            await self._replica.state_lock.acquire()
            self._replica.state_lock.release()

    def _record_progress(self, now: float) -> None:
        if self._samples:
            self._samples.clear()
            if self._was_unresponsive:
                self._pending_until = now + PROBATION_S
        if self._pending is not None and now >= self._pending_until:
            self._was_unresponsive = False
            self._save_failures(
                tuple(each for each in self.failures if each.cause is not DispatcherFailureCause.KILL), None
            )
        if self._pending is None and self._stable_at is not None and now >= self._stable_at:
            self._save_failures((), None)

    def _on_stall_timer(self, number: int, frame: FrameType | None) -> None:
        """Handle the timer signal. This runs between two instructions of any other code, and must not raise."""
        self._blocked_ticks += 1
        cpu_s = time.thread_time()
        is_stalled = cpu_s - self._progress_cpu_s >= STALL_CPU_S or self._blocked_ticks >= STALL_TICKS
        if not is_stalled or frame is None or self._is_sampling:
            return
        self._is_sampling = True
        # Ignore errors, which can occur if the interrupted code was logging or changing the state.
        with suppress(Exception):
            self._sample_stalled_stack(frame)
        self._is_sampling = False
        pass_cpu_max_s = PASS_CPU_MAX_S + PASS_CPU_PER_TASK_S * len(self._replica.state.tasks)
        if cpu_s - self._loop_cpu_s >= BLOCKED_CPU_MAX_S or cpu_s - self._progress_cpu_s >= pass_cpu_max_s:
            with suppress(Exception):
                self._log_failure("dispatcher exits after a stall", self._pending)
            os._exit(ExitCode.CRASH)

    def _sample_stalled_stack(self, frame: FrameType) -> None:
        failure = self._build_failure_from_stack(DispatcherFailureCause.STALL, traceback.walk_stack(frame))
        self._samples[failure.suspects] += 1
        # Report the objects that were on the stack most often, because they are the likeliest cause.
        suspects = next((each for each, _ in self._samples.most_common() if each), ())
        self._save_failures(self.failures, replace(failure, suspects=suspects))
        if self._blocked_ticks >= UNRESPONSIVE_TICKS and not self._was_unresponsive:
            self._was_unresponsive = True
            self._log_failure("dispatcher stalled", self._pending)

    def _build_failure_from_stack(self, cause: DispatcherFailureCause, frames: Frames) -> DispatcherFailure:
        own = [(frame, line) for frame, line in frames if frame.f_code.co_filename.startswith(_SOURCE_ROOT)]
        variables = [list(frame.f_locals.values()) for frame, _ in own]
        methods = (value.method for values in variables for value in values if isinstance(value, Context))
        locations = (f"{frame.f_code.co_filename.removeprefix(_SOURCE_ROOT)}:{line}" for frame, line in own)
        return DispatcherFailure(
            cause=cause,
            at=self._clock.wall(),
            suspects=find_crash_suspect_objects(self._replica.state, variables),
            method=next(methods, ""),
            location=next(locations, ""),
        )

    def _log_failure(self, event: str, failure: DispatcherFailure | None) -> None:
        if failure is not None:
            suspects = ", ".join(map(str, failure.suspects))
            self._log.error(event, suspects=suspects, method=failure.method, location=failure.location)

    def _record_failure(self, failure: DispatcherFailure) -> None:
        self._was_unresponsive = False
        self._save_failures((*filter_recent_failures(self.failures, failure.at), failure), None)

    def _save_failures(self, failures: tuple[DispatcherFailure, ...], pending: DispatcherFailure | None) -> None:
        """Write the failures to the file.

        There is no fsync, because the file only needs to survive a process crash, not a host crash. Write errors are
        ignored, so that a full disk doesn't stop the leader.
        """
        if self._path is None or (failures, pending) == (self.failures, self._pending):
            return
        self.failures, self._pending = failures, pending
        stored = failures if pending is None else (*filter_recent_failures(failures, pending.at), pending)
        with suppress(OSError):
            if stored:
                temporary = self._path.with_suffix(".new")
                temporary.write_bytes(msgspec.json.encode(stored))
                temporary.replace(self._path)
            else:
                self._path.unlink(missing_ok=True)

    def _load_failures(self) -> tuple[DispatcherFailure, ...]:
        with suppress(OSError, msgspec.DecodeError):
            if self._path is not None:
                return msgspec.json.decode(self._path.read_bytes(), type=tuple[DispatcherFailure, ...])
        return ()
