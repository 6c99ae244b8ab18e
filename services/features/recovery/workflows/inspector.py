"""Verifies that the destination still has the cluster's copies, for one leader and one destination.

A *poll* lists the states, so it detects an emptied or unreachable destination. A *verification* checks every copy.

Invariants:

- A lost copy is recorded in the status before it is uploaded again, so a new leader continues the repair.
- Only a verification removes that record, because an upload can rely on data that is gone.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

from swarmbus.features.recovery.core import evidence
from swarmbus.features.recovery.core import store_service as store
from swarmbus.features.recovery.core.catalog import CatalogEntry, StateStamp, sign_record, verify_record
from swarmbus.features.recovery.core.state_capture import REFRESH_S, has_elapsed
from swarmbus.features.recovery.core.store_service import IMAGES, STATES
from swarmbus.features.recovery.records import Settings, UploadStatus
from swarmbus.features.recovery.workflows import state_store
from swarmbus.features.recovery.workflows.uploader import (
    RECHECK_S,
    RETRY_MAX_S,
    SLOW_RETRY_MAX_S,
    Retries,
    Uploader,
    record_failure,
)
from swarmbus.features.volume_backups.core.cluster_location import ClusterDestination
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.model.previous_release.nodes import is_outdated
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.kit.state.view import StoreView
from swarmbus.operations.context import Context

POLL_INTERVAL_S: Final = 285.0
CATALOG_INTERVAL_S: Final = 850.0
"""Every third poll includes the catalog, which takes a second request."""
_POLL_TIMEOUT_S: Final = 240.0
_VERIFY_TIMEOUT_S: Final = 86400.0
"""After damage, a verification reads all data."""
_POLL, _VERIFICATION = "swarmbus:poll", "swarmbus:verification"


class Inspector:
    def __init__(
        self,
        context: Context,
        settings: Settings,
        destination: ClusterDestination,
        master_key: str,
        uploader: Uploader,
        get_view: Callable[[], StoreView],
        now: Callable[[], float],
    ) -> None:
        self._context, self._settings, self._destination, self._key = context, settings, destination, master_key
        self._uploader, self._get_view, self._now = uploader, get_view, now
        self._retries = Retries(context.clock)
        self._catalog_read_at = 0.0

    async def inspect(self, requested_at: float = 0.0) -> None:
        """Do the inspections that are due, or all of them if none has started since ``requested_at``."""
        started_at = self._now()
        is_requested = evidence.is_check_requested(self._uploader.status, requested_at, started_at)
        if is_requested:
            self._retries, self._catalog_read_at = Retries(self._context.clock), 0.0
        # Until it is on an upgraded manager, the state store may not know these requests.
        if self._destination.access or not any(map(is_outdated, self._get_view().nodes.values())):
            await self._poll_if_due()
            if not self._uploader.status.poll.error and self._retries.is_due(_VERIFICATION):
                await self._verify_if_due(is_requested=is_requested)
        if is_requested:
            await self._uploader.update(checked_at=started_at)

    async def _poll_if_due(self) -> None:
        status, now = self._uploader.status, self._now()
        has_catalog = bool(status.poll.error) or has_elapsed(self._catalog_read_at, CATALOG_INTERVAL_S, now)
        is_due = status.poll.error or not self._catalog_read_at or has_elapsed(status.poll.as_of, POLL_INTERVAL_S, now)
        if not (is_due and (status.state.as_of or status.losses) and self._retries.is_due(_POLL)):
            return
        try:
            async with asyncio.timeout(_POLL_TIMEOUT_S):
                reply = await self._run(store.Poll(to=self._destination.to, has_catalog=has_catalog))
                times = self._list_state_times(reply.records.values())
                if status.state.as_of and status.state.as_of > max(times, default=0.0):
                    await self._uploader.set_status(evidence.record_lost_state(self._uploader.status))
                elif times and status.state.as_of:
                    # The states can't all be newer than a verification, unless an upload replaced their repository.
                    if min(times) > status.verification.as_of:
                        await self._uploader.update(verification=UploadStatus())
                    if has_catalog:
                        await self._check_catalog(reply.records.values(), min(times))
        except (SwarmError, TimeoutError) as error:
            self._retries.postpone(_POLL, RETRY_MAX_S)
            await self._uploader.update(poll=record_failure(status.poll, error, now))
            return
        self._retries.reset(_POLL)
        self._catalog_read_at = now if has_catalog else self._catalog_read_at
        await self._uploader.update(poll=UploadStatus(as_of=now))

    async def _check_catalog(self, records: Iterable[bytes], started_at: float) -> None:
        """Add this cluster to the catalog if it is missing, and record any cluster that was recovered from it."""
        own_id, predecessors = self._settings.cluster_id, tuple(x.cluster_id for x in self._settings.predecessors)
        entries = [entry for each in records if (entry := verify_record(CatalogEntry, each, self._key)) is not None]
        if all(each.cluster_id != own_id for each in entries):
            entry = CatalogEntry(cluster_id=own_id, started_at=started_at, predecessors=predecessors)
            await self._run(store.AddToCatalog(to=self._destination.to, record=sign_record(entry, self._key)))
        successors = [(each.started_at, each.cluster_id) for each in entries if own_id in each.predecessors]
        await self._uploader.update(recovered_by=max(successors)[1] if successors else "")

    async def _verify_if_due(self, *, is_requested: bool) -> None:
        status, now = self._uploader.status, self._now()
        if not (status.state.as_of or status.losses):
            return
        is_full = (
            is_requested or bool(status.verification.error) or has_elapsed(status.verification.as_of, REFRESH_S, now)
        )
        selected = {}
        for name, copy in evidence.list_copies(self._get_view(), status).items():
            is_suspect = evidence.is_suspect(copy, status.losses.get(name))
            if is_full or (is_suspect and self._retries.is_due(name)):
                selected[name] = copy
                self._retries.postpone(name, SLOW_RETRY_MAX_S)  # An upload that never helps must not repeat quickly.
            elif not is_suspect and name not in status.losses:
                self._retries.reset(name)
        if (images := await self._uploader.list_saved_images() if IMAGES in selected else None) is None:
            selected.pop(IMAGES, None)
        if not selected:
            return
        try:
            async with asyncio.timeout(_VERIFY_TIMEOUT_S):
                problems = await self._verify(selected, images or ())
        except (SwarmError, TimeoutError) as error:
            self._retries.postpone(_VERIFICATION, 5 * RETRY_MAX_S)
            await self._uploader.update(verification=record_failure(self._uploader.status.verification, error, now))
            return
        self._retries.reset(_VERIFICATION)
        verified = evidence.record_verification(
            self._uploader.status, status, selected, problems, now if is_full else None
        )
        await self._uploader.set_status(verified)

    async def _verify(self, copies: dict[str, evidence.Copy], images: tuple[str, ...]) -> dict[str, str]:
        """Return the problem of each copy that has one. This can take long, so the polls continue in the meantime."""
        snapshots = {name: each.snapshot_id for name, each in copies.items()}
        request = store.Verify(to=self._destination.to, snapshots=snapshots, images=images)
        async with TaskOwner("cluster backups") as owner:
            task = owner.spawn("verification", self._run(request))
            await owner.wait(RECHECK_S)
            while not task.done():
                with suppress(SwarmError):  # A failed write of the status must not cancel the request.
                    await self._poll_if_due()
                await owner.wait(RECHECK_S)
            reply = task.result()
        if STATES in copies and copies[STATES].as_of > max(self._list_state_times(reply.records.values()), default=0.0):
            return {STATES: evidence.LOST_STATE, **reply.problems}
        return reply.problems

    def _list_state_times(self, records: Iterable[bytes]) -> list[float]:
        stamps = (verify_record(StateStamp, each, self._key) for each in records)
        return [each.at for each in stamps if each is not None and each.cluster_id == self._settings.cluster_id]

    async def _run(self, request: store.AnyStoreRequest) -> store.StoreReply:
        return await state_store.run_request(self._context, self._destination, request)
