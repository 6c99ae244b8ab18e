"""Runs one attempt of a release in the runner process."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from swarmbus.kit.errors import SwarmError
from swarmbus.kit.messages import releases as messages
from swarmbus.kit.messages.releases import ReleaseEvent
from swarmbus.kit.messages.runner import JobRequest
from swarmbus.kit.model.releases.records import ReleaseStatus
from swarmbus.kit.model.status.progress import Progress
from swarmbus.kit.model.status.transient import is_transient
from swarmbus.kit.runtime.tasks import TaskOwner, contain_bug
from swarmbus.operations.stored.jobs import RunningJob
from swarmbus.releases.core.rollout.attempt import ReleaseAttempt, ReleaseAttemptResult
from swarmbus.releases.core.rollout.failures import encode_error
from swarmbus.releases.workflows.rollout.observer import DeploymentObserver
from swarmbus.releases.workflows.rollout.rollout import OtherReleases, Rollout

SLOTS_MAX: Final = 200
RETRY_S: Final = 1.0


class _ReleaseOutput(DeploymentObserver):
    """Sends a running release's output to the dispatcher."""

    on_interrupt = ""

    def __init__(self, job: RunningJob) -> None:
        self._add = job.send_event

    def print_to_stderr(self, text: str, /) -> None:
        self._add(ReleaseEvent(note=text))

    def on_service_applied(self, service_id: str) -> None:
        self._add(ReleaseEvent(applied_id=service_id))

    def on_verifying(self) -> None:
        self._add(ReleaseEvent(is_verifying=True))

    def make_progress_callback(self, name: str) -> Callable[[Progress], None]:
        self._add(ReleaseEvent(waits_for=name))
        return lambda progress: self._add(ReleaseEvent(progress=replace(progress, slots=progress.slots[:SLOTS_MAX])))

    def on_service_failed(self, name: str, error: SwarmError) -> None:
        self._add(ReleaseEvent(error=encode_error(error, name)))


async def attempt_release(job: RunningJob) -> ReleaseAttemptResult:
    attempt = job.decode_arguments(ReleaseAttempt)
    record, superseded = attempt.record, set(attempt.superseded)
    output = job.context.output = _ReleaseOutput(job)

    async def save(status: ReleaseStatus) -> None:
        await job.call(messages.SAVE_STATUS, messages.SaveStatusRequest(status=status))

    async def find_verified() -> tuple[str, ...]:
        return (await job.call(messages.FIND_VERIFIED, JobRequest())).names

    try:
        async with TaskOwner("release") as owner:
            owner.spawn("superseded", _watch_superseded(job, superseded))
            others = OtherReleases(superseded, find_verified, attempt.precedent)
            await Rollout(job.context, record.unpack_plan(), output, record.status, save, others).run()
    except Exception as error:  # noqa: BLE001 - a bug in one release must not interrupt the others
        if not is_transient(known := contain_bug(error, "release", record.release.id)):
            return ReleaseAttemptResult(error=encode_error(known))
    return ReleaseAttemptResult()


async def _watch_superseded(job: RunningJob, superseded: set[str]) -> None:
    while True:
        try:
            reply = await job.call(messages.WAIT_FOR_SUPERSEDED, messages.ServiceNames(names=tuple(sorted(superseded))))
            superseded.update(reply.names)
        except SwarmError:
            await asyncio.sleep(RETRY_S)
