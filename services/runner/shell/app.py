"""The runner process: runs the jobs that the dispatcher sends, for as long as that stream is open."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from weakref import WeakValueDictionary

from swarmbus.client.api_part import import_attribute
from swarmbus.kit.bus.connection import Connection
from swarmbus.kit.bus.reconnect import BackOff, SharedConnection, make_local_dialer
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.lifecycle.app import AppDependencies
from swarmbus.kit.messages.method import Empty
from swarmbus.kit.messages.runner import FINISH_JOB, WATCH_JOBS, JobOutput, RunnerJob
from swarmbus.kit.model.stored_operations import StoredError
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.tasks import TaskOwner, contain_bug
from swarmbus.kit.wire.codec import encode
from swarmbus.operations.stored.jobs import RunningJob, connect_on_leader
from swarmbus.runner.config import RunnerSettings


class _LeaderClock:
    """The cluster's time, which can differ from the host's. Jobs compare it with stored timestamps."""

    def __init__(self, host: Clock) -> None:
        self._host = host
        self.offset_s = 0.0

    def monotonic(self) -> float:
        return self._host.monotonic()

    def wall(self) -> float:
        return self._host.monotonic() + self.offset_s


class RunnerApp:
    def __init__(self, settings: RunnerSettings, runtime: AppDependencies) -> None:
        self._control_socket = settings.control_socket
        self._runtime = runtime
        self._clock = _LeaderClock(runtime.clock)
        self._dispatcher = SharedConnection(make_local_dialer(runtime.bus, settings.socket("dispatcher")))
        self._dial_store = make_local_dialer(runtime.bus, settings.socket("raft"))
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    async def start(self) -> None:
        """Do nothing, because the runner has no listener."""

    async def serve(self) -> None:
        back_off = BackOff()
        while True:
            with suppress(SwarmError):
                dispatcher = await self._dispatcher.get_connection()
                back_off.reset()
                await self._follow_orders(dispatcher)
            await back_off.wait()

    async def stop(self) -> None:
        await self._dispatcher.close()

    async def _follow_orders(self, dispatcher: Connection) -> None:
        tasks: dict[str, asyncio.Task[None]] = {}
        async with dispatcher.open(WATCH_JOBS, Empty()) as orders, TaskOwner("jobs") as owner:
            async for order in orders:
                self._clock.offset_s = order.clock_offset_s
                for job_id in order.canceled:
                    tasks.pop(job_id).cancel()
                if (job := order.job) is not None:
                    tasks[job.id] = owner.spawn(job.key, self._run(job, dispatcher))

    async def _run(self, job: RunnerJob, dispatcher: Connection) -> None:
        runtime = self._runtime
        try:
            async with (
                self._locks.setdefault(job.key, asyncio.Lock()),  # A canceled attempt may still be cleaning up.
                connect_on_leader(self._control_socket, job.user_key, runtime.bus, self._clock, runtime.ids) as context,
            ):
                result = await import_attribute(job.function)(RunningJob(context, self._dial_store, job, dispatcher))
            output = JobOutput(job_id=job.id, value=encode(result))
        except Exception as error:  # noqa: BLE001 - a bug in one job must not interrupt the others
            output = JobOutput(job_id=job.id, error=StoredError.from_error(contain_bug(error, "job", job.key)))
        back_off = BackOff()
        while True:  # The dispatcher cancels the job when it has the result.
            with suppress(SwarmError):
                await dispatcher.call(FINISH_JOB, output)
                return
            await back_off.wait()
