"""Runs the cluster volume driver operations that ``core/allocator`` decides on.

These operations run on the leader, so the leader's host must have the driver. A failed operation is retried with
backoff. The operations are idempotent, so a new leader resumes from the stored state.
"""

from __future__ import annotations

import asyncio
import base64
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial

from swarmbus.dispatcher.core.allocator import volume_driver_steps as steps
from swarmbus.dispatcher.core.allocator.volumes import with_node_unpublished
from swarmbus.dispatcher.shell.linearizable_reads import ReadBarrier
from swarmbus.kit.errors import SwarmError, Unavailable
from swarmbus.kit.messages.input_limits import TEXT_MAX, truncate_to_size_limit
from swarmbus.kit.model.backoff import back_off_s
from swarmbus.kit.model.ids import NodeId, VolumeId
from swarmbus.kit.model.objects import Volume
from swarmbus.kit.model.paused_activities import may_have_original_data
from swarmbus.kit.model.storage.volumes import VolumeInfo
from swarmbus.kit.runtime.drivers.volume_driver import (
    RETRY_FIRST_S,
    RETRY_MAX_S,
    DriverInfo,
    VolumeDriver,
    VolumeDriverRegistry,
    VolumeDriverRequest,
)
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.tables import Table
from swarmbus.kit.state.transaction import Op, build_remove_op, build_update_op
from swarmbus.kit.state.view import StoreView
from swarmbus.kit.store.client import StoreClient

CONCURRENT_STEPS_MAX = 4
ATTEMPTS_MAX = 20


class VolumeOperationRunner:
    """Runs volume driver operations while this manager is the leader."""

    def __init__(
        self,
        state: StoreView,
        store: StoreClient,
        reads: ReadBarrier,
        drivers: VolumeDriverRegistry,
        *,
        on_lost: Callable[[SwarmError], None],
    ) -> None:
        """``on_lost`` is called when this manager loses leadership."""
        self._state = state
        self._store = store
        self._reads = reads
        self._on_lost = on_lost
        self._drivers = drivers
        self._owner = TaskOwner("volumes")
        self._log = Log("volumes")
        self._semaphore = asyncio.Semaphore(CONCURRENT_STEPS_MAX)
        self._busy: dict[VolumeId, asyncio.Event] = {}
        """The volumes that are being processed. Each event is set if its volume changes in the meantime."""

    async def run(self) -> None:
        """Resume the pending operations, and raise the first unexpected exception of any operation."""
        self._start_or_wake_operations(list(self._state.volumes))
        raise await self._owner.failed()

    def on_store_events(self, events: Iterable[ObjectChangeEvent]) -> None:
        self._start_or_wake_operations([VolumeId(each.object.id) for each in events if each.table is Table.VOLUME])

    async def close(self) -> None:
        """Cancel all operations in progress and kill running drivers."""
        await self._owner.close()

    async def record_unpublished(self, node: NodeId, volumes: Iterable[VolumeId]) -> None:
        """Record that an agent has unpublished volumes, and return when that is stored."""
        for volume_id in volumes:
            await self._update_stored_volume(volume_id, lambda volume: with_node_unpublished(volume, node))

    def _start_or_wake_operations(self, volumes: Iterable[VolumeId]) -> None:
        for volume_id in volumes:
            changed = self._busy.get(volume_id)
            if changed is not None:
                changed.set()
            elif (volume := self._state.volumes.get(volume_id)) is not None and steps.next_driver_operation(volume):
                self._busy[volume_id] = asyncio.Event()
                self._owner.spawn(volume_id, self._run_volume_steps(volume_id))

    async def _run_volume_steps(self, volume_id: VolumeId) -> None:
        """Run a volume's steps in sequence until none are left."""
        changed, failures = self._busy[volume_id], 0
        try:
            while (volume := self._state.volumes.get(volume_id)) and (step := steps.next_driver_operation(volume)):
                changed.clear()
                try:
                    async with self._semaphore:
                        await self._run_step(volume, step)
                    failures = 0
                    continue
                except Unavailable as error:
                    self._on_lost(error)
                    return
                except SwarmError as error:
                    reason = str(error)[:TEXT_MAX]
                    self._log.warning(
                        "volume driver operation failed", volume=volume_id, step=type(step).__name__, cause=reason
                    )
                    # Ignore a failure to record the error. The next attempt gets another chance to record it.
                    with suppress(SwarmError):
                        await self._update_stored_volume(
                            volume_id, partial(steps.record_operation_failure, step=step, reason=reason)
                        )
                # Recording the error changed the volume, which set ``changed``. Clear it, so that only a change by a
                # user triggers an immediate retry.
                changed.clear()
                try:
                    delay_s = back_off_s(failures + 1, first_s=RETRY_FIRST_S, max_s=RETRY_MAX_S)
                    async with asyncio.timeout(delay_s):
                        await changed.wait()
                except TimeoutError:
                    failures += 1
        finally:
            del self._busy[volume_id]

    async def _run_step(self, volume: Volume, step: steps.VolumeStep) -> None:
        """Run one step through the driver, and store the result."""
        driver = self._drivers.find(volume.spec.driver.name)
        info = await driver.info()
        match step:
            case steps.Create():
                found = await self._create_volume(driver, info, volume)
                await self._update_stored_volume(volume.id, lambda each: steps.mark_volume_created(each, found))
            case steps.Attach(node):
                context = (
                    truncate_to_size_limit(
                        await driver.run_operation("attach", self._build_driver_request(volume, node))
                    ).context
                    if info.attaches
                    else {}
                )
                await self._update_stored_volume(volume.id, lambda v: steps.mark_volume_attached(v, node, context))
            case steps.Detach(node):
                if info.attaches:
                    await driver.run_operation("detach", self._build_driver_request(volume, node))
                await self._update_stored_volume(volume.id, lambda v: steps.mark_volume_detached(v, node))
            case steps.Delete():
                is_own = not may_have_original_data(self._state.cluster, volume)
                if info.controller and volume.info is not None and is_own:
                    await driver.run_operation("delete", self._build_driver_request(volume))
                await self._propose(volume.id, lambda each: build_remove_op(each) if each.pending_delete else None)

    async def _create_volume(self, driver: VolumeDriver, info: DriverInfo, volume: Volume) -> VolumeInfo:
        if not info.controller:
            return VolumeInfo(volume_id=volume.name)
        result = truncate_to_size_limit(await driver.run_operation("create", self._build_driver_request(volume)))
        return VolumeInfo(
            volume_id=result.volume_id or volume.name,
            capacity_bytes=result.capacity_bytes,
            context=result.context,
            accessible_topology=result.accessible_topology,
        )

    def _build_driver_request(self, volume: Volume, node: NodeId | None = None) -> VolumeDriverRequest:
        spec, info = volume.spec, volume.info
        publication = next((each for each in volume.publications if each.node_id == node), None)
        return VolumeDriverRequest(
            name=spec.annotations.name,
            volume_id="" if info is None else info.volume_id,
            options=spec.driver.options,
            access_mode=spec.access_mode,
            capacity=spec.capacity,
            accessibility=spec.accessibility,
            secrets=self._encode_volume_secrets(volume),
            node_id="" if publication is None else publication.driver_node_id or publication.node_id,
            volume_context={} if info is None else info.context,
            publish_context={} if publication is None else publication.context,
        )

    def _encode_volume_secrets(self, volume: Volume) -> dict[str, str]:
        found = self._state.secrets
        return {
            each.key: base64.b64encode(found[each.secret_id].spec.data).decode()
            for each in volume.spec.secrets
            if each.secret_id in found
        }

    # -- cluster store access

    async def _update_stored_volume(self, volume_id: VolumeId, change: Callable[[Volume], Volume | None]) -> None:
        def build_op_if_changed(volume: Volume) -> Op | None:
            fresh = change(volume)
            return None if fresh is None or fresh == volume else build_update_op(fresh)

        await self._propose(volume_id, build_op_if_changed)

    async def _propose(self, volume_id: VolumeId, build_op: Callable[[Volume], Op | None]) -> None:
        """Write a change to the current version of a volume, and rebuild it after a conflict."""
        for _ in range(ATTEMPTS_MAX):
            volume = self._state.volumes.get(volume_id)
            op = None if volume is None else build_op(volume)
            if op is None:
                return
            result = await self._store.propose((op,), raise_conflict=False, cause="volumes")
            await self._reads.reached(result.version)
            if result.conflict is None:
                return
