"""Runs the uploader and the inspector in the runner process, on their own replica of the store."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final, NoReturn

from swarmbus.dispatcher.core.sessions.needed_images import NeededImageIndex
from swarmbus.features.recovery import messages
from swarmbus.features.recovery.core.settings import UploadTarget, get_status
from swarmbus.features.recovery.core.state_capture import CapturedState, capture_state
from swarmbus.features.recovery.records import Status
from swarmbus.features.recovery.workflows.inspector import Inspector
from swarmbus.features.recovery.workflows.uploader import Uploader
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.messages.method import Call
from swarmbus.kit.messages.runner import JobRequest
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.kit.store.replica import ChangeBatch, StoreReplica
from swarmbus.operations.stored.jobs import RunningJob

CHECK_INTERVAL_S: Final = 2.0
CHECK_INTERVAL_MAX_S: Final = 15.0
_CPU_SHARE: Final = 0.01
"""A large cluster is checked less often, so that the checks take about this share of the event loop's time."""
_REPLICA_TIMEOUT_S: Final = 120.0


async def upload_forever(job: RunningJob) -> NoReturn:
    replica = StoreReplica(job.dial_store)
    try:
        await _UploadJob(job, replica).run()
    finally:
        await replica.close()


class _UploadJob:
    def __init__(self, job: RunningJob, replica: StoreReplica) -> None:
        self._job = job
        self._clock = job.context.clock
        self._replica = replica
        self._images = NeededImageIndex(replica.state)
        self._pause_s = CHECK_INTERVAL_S
        replica.add_listener(self._on_store_changes)

    def _on_store_changes(self, batch: ChangeBatch) -> None:
        for event in batch.events:
            self._images.on_store_event(event)

    async def run(self) -> NoReturn:
        context, state, target = self._job.context, self._replica.state, self._job.decode_arguments(UploadTarget)
        arguments = context, target.settings, target.destination, target.master_key
        async with TaskOwner("cluster backups") as owner:
            owner.spawn("replica", self._replica.run())
            await self._wait_for_state()
            uploader = Uploader(*arguments, get_status(state, target.settings), self._store_status, self._capture)
            inspector = Inspector(*arguments, uploader, lambda: state, self._clock.wall)
            owner.spawn("uploads", self._repeat_uploads(uploader))
            owner.spawn("inspections", self._repeat_inspections(inspector))
            raise await owner.failed()

    async def _wait_for_state(self) -> None:
        while True:
            with suppress(SwarmError):  # A new leader can be too busy to respond.
                await self._wait_for_turn(messages.CONFIRM_LEADERSHIP)
                return
            await asyncio.sleep(CHECK_INTERVAL_S)

    async def _repeat_uploads(self, uploader: Uploader) -> None:
        while True:
            try:
                await uploader.upload_changes()
            except SwarmError as error:
                _log_failed_update(error)
            await asyncio.sleep(self._pause_s)

    async def _repeat_inspections(self, inspector: Inspector) -> None:
        while True:
            try:
                await inspector.inspect((await self._wait_for_turn(messages.WAIT_FOR_INSPECTION)).check_requested_at)
            except SwarmError as error:
                _log_failed_update(error)
                await asyncio.sleep(CHECK_INTERVAL_S)

    async def _wait_for_turn(self, method: Call[JobRequest, messages.UploadTurn]) -> messages.UploadTurn:
        turn = await self._job.call(method, JobRequest())
        async with asyncio.timeout(_REPLICA_TIMEOUT_S):
            await self._replica.wait_for_version(turn.version)
        return turn

    async def _capture(self) -> CapturedState:
        # A deposed leader must not upload an old state as the newest.
        await self._wait_for_turn(messages.CONFIRM_LEADERSHIP)
        started_at = self._clock.monotonic()
        captured = capture_state(self._replica.state, self._images, self._clock.wall())
        busy_s = self._clock.monotonic() - started_at
        self._pause_s = max(CHECK_INTERVAL_S, min(busy_s / _CPU_SHARE, CHECK_INTERVAL_MAX_S))
        return captured

    async def _store_status(self, status: Status) -> None:
        await self._job.call(messages.SAVE_STATUS, messages.SaveUploadStatusRequest(status=status))


def _log_failed_update(error: SwarmError) -> None:
    Log("recovery").warning("failed to update the status of cluster backups", error=str(error))
