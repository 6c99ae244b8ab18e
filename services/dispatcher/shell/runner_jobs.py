"""Sends jobs to the runner process, serves their calls, and reports to the supervisor whether that process must run.

Invariant: a job exists only during its call of ``run``, which the end of the leadership term cancels. After that, none
of its calls is served or continues.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

from swarmbus.dispatcher.core.base.runner_crashes import CRASHES_MAX, PROBATION_S, CrashHistory
from swarmbus.dispatcher.shell.requests import RequestProcessor
from swarmbus.kit.bus.api import Context
from swarmbus.kit.bus.reconnect import send_on_change
from swarmbus.kit.errors import Internal, SwarmError, Unavailable
from swarmbus.kit.messages import runner as messages
from swarmbus.kit.messages.method import Call, Empty
from swarmbus.kit.messages.supervise import NodeReport
from swarmbus.kit.model.value import Value
from swarmbus.kit.runtime.notifier import ChangeNotifier, wait_at_most
from swarmbus.kit.runtime.tasks import TaskOwner, contain_bug
from swarmbus.kit.wire.codec import encode

LINGER_S: Final = 120.0
"""How long the runner outlives its last job, so that consecutive commands don't each wait for its startup."""
START_TIMEOUT_S: Final = 30.0
CLOCK_INTERVAL_S: Final = 1.0

type JobHandlers = Mapping[str, Callable[[Any], Coroutine[Any, Any, Value]]]


class RunnerStopped(Unavailable):
    """The runner process stopped during the job."""


class RunnerCrashes(Internal):
    """The work has crashed the runner process too often."""


@dataclass
class _Job:
    message: messages.RunnerJob
    on_event: Callable[[bytes], None]
    handlers: JobHandlers
    calls: TaskOwner = field(default_factory=lambda: TaskOwner("job"))
    started_at: float | None = None
    outcome: bytes | SwarmError | None = None


class RunnerJobs:
    def __init__(self, requests: RequestProcessor) -> None:
        self._table = requests.table
        self._runtime = requests.runtime
        self._clock = requests.runtime.clock
        self._jobs: dict[str, _Job] = {}
        self._crashes = CrashHistory()
        self._changed = ChangeNotifier()
        self._probation = asyncio.Lock()
        self._stream_lock = asyncio.Lock()
        self._is_needed = False
        self._need_changed = asyncio.Event()
        self._table.on_feed(messages.WATCH_JOBS, self._stream_orders)
        self._table.on_cast(messages.REPORT_EVENT, self._receive_event)
        self._table.on_call(messages.FINISH_JOB, self._finish)

    def serve(self, *methods: Call[Any, Any]) -> None:
        """Register methods that each job handles with its own ``handlers``."""
        for method in methods:
            self._table.on_call(method, self._handle_call)

    async def report_need(self) -> None:
        self._need_changed.set()  # The previous dispatcher may have left a runner behind.
        await send_on_change(
            self._need_changed, lambda: self._runtime.node.report_node(NodeReport(needs_runner=self._is_needed))
        )

    async def run_as_leader(self) -> None:
        try:
            while True:
                if self._jobs:
                    self._set_needed(is_needed=True)
                lingers = self._is_needed and not self._jobs
                if not await wait_at_most(LINGER_S if lingers else None, self._changed):
                    self._set_needed(is_needed=False)
        finally:
            self._set_needed(is_needed=False)

    def _set_needed(self, *, is_needed: bool) -> None:
        if is_needed != self._is_needed:
            self._is_needed = is_needed
            self._need_changed.set()

    async def run(
        self,
        function: str,
        arguments: Value,
        *,
        key: str,
        user_key: bytes,
        on_event: Callable[[bytes], None] = lambda _: None,
        handlers: JobHandlers | None = None,
    ) -> bytes:
        """Run a job, and return its encoded result or raise its error. ``handlers`` serve its calls, by method name.

        Raises Unavailable if the runner stops or doesn't start, and RunnerCrashes if the work must not be retried.
        """
        job_id = self._runtime.ids.new("job")
        message = messages.RunnerJob(
            id=job_id, key=key, function=function, arguments=encode(arguments), user_key=user_key
        )
        job = _Job(message, on_event, handlers or {})
        try:
            if self._crashes.is_suspect(key):
                async with self._probation:
                    await self._start(job)
                    await self._wait_until(lambda: job.outcome is not None, PROBATION_S)
            else:
                await self._start(job)
            await self._wait_until(lambda: job.outcome is not None)
        finally:
            self._jobs.pop(job_id, None)
            self._changed.notify_all()
            await job.calls.close()
        if isinstance(job.outcome, SwarmError):
            raise job.outcome
        return job.outcome or b""

    async def _start(self, job: _Job) -> None:
        self._jobs[job.message.id] = job
        self._changed.notify_all()
        await self._wait_until(lambda: job.started_at is not None, START_TIMEOUT_S)
        if job.started_at is None:
            raise Unavailable(
                "the runner process has not started: check `supervisor status` on the leader, and restart that node if "
                "the process isn't listed"
            )

    async def _wait_until(self, condition: Callable[[], bool], timeout_s: float | None = None) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while not condition():
                    await self._changed.wait()

    async def _stream_orders(self, context: Context, request: Empty) -> AsyncIterator[messages.RunnerOrder]:
        sent: set[str] = set()
        async with self._stream_lock:  # A new runner gets no job until those of its predecessor have finished.
            try:
                while True:
                    offset_s = self._clock.wall() - self._clock.monotonic()
                    if canceled := sent - self._jobs.keys():
                        sent -= canceled
                        yield messages.RunnerOrder(canceled=tuple(sorted(canceled)), clock_offset_s=offset_s)
                    elif job := next((job for job in self._jobs.values() if job.started_at is None), None):
                        job.started_at = self._clock.monotonic()
                        sent.add(job.message.id)
                        self._changed.notify_all()
                        yield messages.RunnerOrder(job=job.message, clock_offset_s=offset_s)
                    elif not await wait_at_most(CLOCK_INTERVAL_S if sent else None, self._changed):
                        yield messages.RunnerOrder(clock_offset_s=self._clock.wall() - self._clock.monotonic())
            finally:
                self._interrupt_jobs()

    def _interrupt_jobs(self) -> None:
        running = [(job, job.started_at) for job in self._jobs.values() if job.started_at is not None]
        running = [(job, started_at) for job, started_at in running if job.outcome is None]
        self._crashes.add_crash({job.message.key: started_at for job, started_at in running}, self._clock.monotonic())
        for job, _ in running:
            if self._crashes.pop_failure(job.message.key):
                job.outcome = RunnerCrashes(f"the runner process crashed {CRASHES_MAX} times: see the leader's log")
            else:
                job.outcome = RunnerStopped("the runner process stopped")
        self._changed.notify_all()

    def _receive_event(self, context: Context, output: messages.JobOutput) -> None:
        if job := self._jobs.get(output.job_id):
            job.on_event(output.value)

    async def _finish(self, context: Context, output: messages.JobOutput) -> Empty:
        if job := self._jobs.get(output.job_id):
            job.outcome = output.value if output.error is None else output.error.to_error()
            self._changed.notify_all()
        return Empty()

    async def _handle_call(self, context: Context, request: messages.JobRequest) -> Value:
        if job := self._jobs.get(request.job_id):
            call = job.calls.spawn(context.method, _call_handler(job, context.method, request))
            try:
                await asyncio.wait((call,))
            finally:
                call.cancel()
            if not call.cancelled():
                return call.result()
        raise Unavailable("the job has finished")


async def _call_handler(job: _Job, method: str, request: messages.JobRequest) -> Value:
    try:
        return await job.handlers[method](request)
    except Exception as error:  # noqa: BLE001 - a failed assertion in a handler would exit the dispatcher
        raise contain_bug(error, "job", job.message.key) from None
