"""Finishes the metrics history's points on the leader, and streams them to the other managers."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable

from swarmbus.dispatcher.core.metrics.history import MetricsHistory
from swarmbus.dispatcher.core.metrics.recorder import CLOSE_DELAY_S, HistoryRecorder, get_next_finish_time
from swarmbus.dispatcher.core.metrics.series import STEP_S
from swarmbus.dispatcher.core.planning.time_slicing import Slices
from swarmbus.dispatcher.shell.stream_signals import StreamSignalGroup
from swarmbus.kit.bus.api import Context
from swarmbus.kit.messages.metrics_history import HistoryCopy, WatchHistory
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.state.view import StoreView

SLEEP_MIN_S = 0.01


class HistoryStreams:
    def __init__(self, state: StoreView, clock: Clock, history: MetricsHistory, recorder: HistoryRecorder) -> None:
        self._state = state
        self._clock = clock
        self._history = history
        self._recorder = recorder
        self._finished_until = 0.0
        """The time up to which every series has its points."""
        self.wake_ups = StreamSignalGroup()

    async def record(self, run: Callable[[Slices[None]], Awaitable[None]]) -> None:
        """Finish each step when it is due, until canceled. ``run`` runs work in time slices."""
        clock = self._clock
        self._history.drop_removed_series(self._state)
        self._recorder.start(clock.wall(), clock.monotonic())
        self._finished_until = clock.wall() - CLOSE_DELAY_S - STEP_S
        while True:
            now = clock.wall()
            due = get_next_finish_time(now)
            await asyncio.sleep(max(due - now, SLEEP_MIN_S))
            if (now := clock.wall()) < due:
                continue  # The cluster's clock is running slow.
            await run(self._recorder.finish_steps(now, clock.monotonic()))
            self._finished_until = now - CLOSE_DELAY_S
            if self._history.services:
                self.wake_ups.notify()

    async def watch(self, context: Context, request: WatchHistory) -> AsyncGenerator[HistoryCopy]:
        """Stream the points since ``request.since``, and then the new points after each step."""
        wake_up, since = self.wake_ups.add(), request.since
        try:
            while True:
                until, version = self._finished_until, self._state.version
                for series in self._history.iter_copy_batches(min(since, until)):
                    yield HistoryCopy(series=series, until=until, more_follows=True)
                    await asyncio.sleep(0)
                yield HistoryCopy(until=until, version=version)
                since = until
                await wake_up.wait()
        finally:
            self.wake_ups.remove(wake_up)
