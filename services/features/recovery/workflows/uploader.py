"""Keeps the destination's copy of the cluster state and images current, for one leader and one destination.

Invariants:

- Images are uploaded before the state that needs them, but their failure doesn't block the state. Their upload and
  their pruning delay it by at most ``IMAGE_WAIT_S``, because a recovery finds a new database only through the state.
- The status counts the first state only once the catalog lists the cluster, because a recovery starts there.
- The status decides what is due, so a new leader neither loses nor repeats an upload.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, Literal

from msgspec.structs import replace

from swarmbus.features.recovery.core.evidence import record_lost_state
from swarmbus.features.recovery.core.state_capture import REFRESH_S, CapturedState, has_elapsed, is_state_due
from swarmbus.features.recovery.core.store_service import Prune, SaveImages, StoreReply
from swarmbus.features.recovery.records import Settings, Status, UploadStatus
from swarmbus.features.recovery.workflows import state_store
from swarmbus.features.volume_backups.core.cluster_location import ClusterDestination
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.model.stored_operations import limit_text
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.operations.context import Context

RETRY_S: Final = 10.0
RETRY_MAX_S: Final = 120.0
SLOW_RETRY_MAX_S: Final = 3600.0
"""Replaces ``RETRY_MAX_S`` for work that is expensive, and unlikely to succeed without an admin."""
IMAGE_WAIT_S: Final = 30.0
RECHECK_S: Final = 10.0
"""How often the state is checked after ``IMAGE_WAIT_S``."""
IDLE_PRUNING_INTERVAL_S: Final = 7 * REFRESH_S
"""Replaces the daily pruning, which takes many requests, while the state is unchanged."""
MISSING_IMAGES_MAX: Final = 100
_Step = Literal["images", "state", "pruning"]
_TIMEOUTS_S: Final = {"images": 12 * 3600.0, "state": 1800.0, "pruning": 3600.0}


class Retries:
    """Delays the next attempt of each kind of work exponentially."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._attempts: dict[str, tuple[float, float]] = {}
        """The monotonic time of the next attempt, and the delay before that."""

    def is_due(self, work: str) -> bool:
        return work not in self._attempts or self._clock.monotonic() >= self._attempts[work][0]

    def postpone(self, work: str, delay_max_s: float) -> None:
        delay_s = min(2 * self._attempts[work][1], delay_max_s) if work in self._attempts else RETRY_S
        self._attempts[work] = self._clock.monotonic() + delay_s, delay_s

    def reset(self, work: str) -> None:
        self._attempts.pop(work, None)


class Uploader:
    def __init__(
        self,
        context: Context,
        settings: Settings,
        destination: ClusterDestination,
        master_key: str,
        status: Status,
        store_status: Callable[[Status], Awaitable[None]],
        capture: Callable[[], Awaitable[CapturedState]],
    ) -> None:
        self._context = context
        self._capture = capture
        self._settings = settings
        self._destination = destination
        self._key = master_key
        self.status = status
        self._store_status = store_status
        self._digest = (-1, "")
        """The version of the store that was last examined, and its digest."""
        self._status_lock = asyncio.Lock()
        self._retries = Retries(context.clock)
        self._unreadable: frozenset[str] = frozenset()

    async def set_status(self, status: Status) -> None:
        self.status = status
        async with self._status_lock:  # The inspector writes concurrently.
            await self._store_status(self.status)

    async def update(self, **changes: object) -> None:
        await self.set_status(replace(self.status, **changes))

    async def list_saved_images(self) -> tuple[str, ...] | None:
        """Return the images that the destination must have, or None if their upload is due."""
        captured, status = await self._capture(), self.status
        if status.images.pending_since or status.images.digest != _digest_images(captured):
            return None
        absent = {*captured.optional_images, *status.missing_images, *self._unreadable}
        return tuple(each for each in captured.details.images if each not in absent)

    async def _record_changes(self) -> CapturedState:
        """Capture the state, and record the uploads that it needs."""
        captured = await self._capture()
        if self._digest[0] != captured.version:
            self._digest = captured.version, await asyncio.to_thread(captured.compute_digest, self._key)
        now, status = captured.details.at, self.status
        images = _mark_pending(status.images, _digest_images(captured), now)
        await self.update(state=_mark_pending(status.state, self._digest[1], now), images=images)
        return captured

    async def upload_changes(self) -> None:
        """Do the work that is due for the cluster's current state, and record its outcome in the status."""
        captured = await self._record_changes()
        now, status, images = captured.details.at, self.status, self.status.images
        if (
            images.pending_since
            or images.error
            or has_elapsed(images.as_of, REFRESH_S, now)
            or (status.missing_images and self._retries.is_due("missing images"))
        ):
            await self._attempt("images", self._save_images, captured)
            captured = await self._record_changes()
            has_newer_images = self.status.images.pending_since and not self.status.images.error
            if has_newer_images and not has_elapsed(self.status.state.pending_since, IMAGE_WAIT_S, captured.details.at):
                return
        if is_state_due(self.status, captured.details):
            await self._attempt("state", self._save_state, captured)
            return
        state, pruning = self.status.state, self.status.pruning
        interval_s = IDLE_PRUNING_INTERVAL_S if pruning.digest == state.digest else REFRESH_S
        if not state.pending_since and has_elapsed(pruning.as_of, interval_s, now):
            await self._attempt("pruning", self._prune, captured)

    async def _attempt(
        self, step: _Step, work: Callable[[CapturedState], Awaitable[None]], captured: CapturedState
    ) -> None:
        if not self._retries.is_due(step):
            return
        try:
            async with asyncio.timeout(_TIMEOUTS_S[step]):
                await work(captured)
        except (SwarmError, TimeoutError) as error:
            self._retries.postpone(step, SLOW_RETRY_MAX_S if step == "pruning" else RETRY_MAX_S)
            await self.update(**{str(step): record_failure(getattr(self.status, step), error, captured.details.at)})
        else:
            self._retries.reset(step)

    async def _run_slow_request(self, request: SaveImages | Prune) -> StoreReply:
        """Run a request that can take hours, and keep the state's copy current in the meantime."""
        async with TaskOwner("cluster backups") as owner:
            task = owner.spawn("images", state_store.run_request(self._context, self._destination, request))
            await owner.wait(IMAGE_WAIT_S)
            while not task.done():
                with suppress(SwarmError):  # A failed write of the status must not cancel the request.
                    captured = await self._record_changes()
                    if is_state_due(self.status, captured.details):
                        await self._attempt("state", self._save_state, captured)
                await owner.wait(RECHECK_S)
            return task.result()

    async def _save_images(self, captured: CapturedState) -> None:
        details, is_retry = captured.details, self._retries.is_due("missing images")
        # The search for a lost image takes many seconds, which must not delay every state.
        skipped = self._unreadable & captured.optional_images if is_retry else self._unreadable
        request = SaveImages(to=self._destination.to, images=details.images, skipped=tuple(sorted(skipped)))
        problems = (await self._run_slow_request(request)).problems
        missing = tuple(each for each in details.images if each in problems and each not in captured.optional_images)
        if not missing or not self._unreadable.issuperset(missing):
            self._retries.reset("missing images")
        if missing and self._retries.is_due("missing images"):
            self._retries.postpone("missing images", 5 * RETRY_MAX_S)
        self._unreadable = frozenset(problems)
        saved = UploadStatus(as_of=details.at, digest=_digest_images(captured))
        await self.update(images=saved, missing_images=missing[:MISSING_IMAGES_MAX])

    async def _save_state(self, captured: CapturedState) -> None:
        details, status = captured.details, self.status
        parts = await asyncio.to_thread(captured.build_parts)
        is_first = await state_store.save_state(self._context, self._destination, parts, details, self._key)
        if is_first and status.state.as_of:  # The next poll can no longer see that the destination was emptied.
            await self.set_status(record_lost_state(self.status))
        if is_first or status.state.error or not status.state.as_of:
            predecessors = [each.cluster_id for each in self._settings.predecessors]
            await state_store.register_cluster(
                self._context, self._destination, details.cluster_id, predecessors, self._key
            )
        if not status.pruning.as_of:  # The destination is new, so there is nothing to delete or verify yet.
            await self.update(pruning=UploadStatus(as_of=details.at), verification=UploadStatus(as_of=details.at))
        await self.update(state=UploadStatus(as_of=details.at, digest=self._digest[1]), unavailable=details.unavailable)

    async def _prune(self, captured: CapturedState) -> None:
        if self.status.pruning.error:  # An admin may have removed a damaged repository since.
            await self._save_state(captured)  # This comes first, because the next step can save a newer state.
            await self._save_images(captured)
        request = Prune(to=self._destination.to, images=captured.details.images)
        await self._run_slow_request(request)
        await self.update(pruning=UploadStatus(as_of=captured.details.at, digest=self.status.state.digest))


def record_failure(last: UploadStatus, error: Exception, now: float) -> UploadStatus:
    return replace(
        last,
        error=limit_text(str(error)) or "timed out",
        failing_since=last.failing_since or now,
        is_unreachable=isinstance(error, state_store.DestinationUnreachable | state_store.CredentialsRejected),
    )


def _digest_images(captured: CapturedState) -> str:
    images = sorted((each, each in captured.optional_images) for each in captured.details.images)
    return hashlib.sha256(repr(images).encode()).hexdigest()


def _mark_pending(last: UploadStatus, digest: str, now: float) -> UploadStatus:
    """Record that an upload is needed.

    That remains so if the change is undone, because a previous leader may have uploaded the change without recording it.
    """
    return last if last.pending_since or last.digest == digest else replace(last, pending_since=now)
