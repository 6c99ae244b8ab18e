"""Serves the requests of cluster backups. On the leader, it uploads the state and images, and inspects all copies."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec.structs import replace

from swarmbus.dispatcher.shell.controller_part import Controller, ControllerDependencies, ControllerPart
from swarmbus.dispatcher.shell.stored_work import connect_as_client
from swarmbus.features.recovery.core.evidence import is_check_requested
from swarmbus.features.recovery.core.settings import (
    find_resource,
    find_settings,
    get_status,
    read_destination,
    read_master_key,
)
from swarmbus.features.recovery.core.state_capture import CapturedState, capture_state
from swarmbus.features.recovery.grant_sender import GrantSender
from swarmbus.features.recovery.handlers import register_handlers
from swarmbus.features.recovery.records import SETTINGS_NAME, STATUS_NAME, Mode, Settings, Status, encode_record
from swarmbus.features.volume_backups.core.cluster_jobs import ClusterDestination
from swarmbus.kit.errors import FailedPrecondition, SwarmError
from swarmbus.kit.model.ids import ResourceId
from swarmbus.kit.model.objects import Resource, Secret
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.notifier import wait_at_most
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.kit.state.transaction import build_update_op, create
from swarmbus.kit.store.replica import ChangeBatch

if TYPE_CHECKING:
    from swarmbus.features.recovery.workflows.inspector import Inspector
    from swarmbus.features.recovery.workflows.uploader import Uploader

CHECK_INTERVAL_S: Final = 2.0
CHECK_INTERVAL_MAX_S: Final = 15.0
_CPU_SHARE: Final = 0.01
"""A large cluster is checked less often, so that the checks take about this share of the event loop's time."""
_INSPECTION_PAUSE_S: Final = 5.0
_CRASH_PAUSE_S: Final = 60.0
_log = Log("recovery")


class _Target(NamedTuple):
    settings: Settings
    destination: ClusterDestination
    master_key: str


class StateUploadController(Controller):
    def __init__(self, dependencies: ControllerDependencies) -> None:
        self._requests = dependencies.requests
        self._control_socket = dependencies.settings.control_socket
        self._target_changed = asyncio.Event()
        self._check_requested = asyncio.Event()
        self._check_requested_at = 0.0
        self._pause_s = CHECK_INTERVAL_S
        dependencies.replica.add_listener(self._on_store_changes)
        self._grants = GrantSender(dependencies)
        register_handlers(dependencies.requests, self._request_check)

    def _request_check(self, since: float) -> bool:
        target, now = self._find_target(), self._requests.now()
        if target is None or not is_check_requested(get_status(self._requests.state, target.settings), since, now):
            return False
        if self._requests.leader.safe_mode() is not None:
            raise FailedPrecondition("cannot check the backups, which stop in safe mode: run `swarmctl why`")
        if not since < self._check_requested_at <= now:
            self._check_requested_at = since
        self._check_requested.set()
        return True

    def _on_store_changes(self, batch: ChangeBatch) -> None:
        changed = (event.object for event in batch.events)
        if batch.reset or any(
            isinstance(x, Secret) or (isinstance(x, Resource) and x.name == SETTINGS_NAME) for x in changed
        ):
            self._target_changed.set()

    def _find_target(self) -> _Target | None:
        state = self._requests.state
        settings = find_settings(state)
        if settings is not None and settings.mode is Mode.ENABLED:
            with suppress(FailedPrecondition):  # The status reports a missing secret.
                return _Target(settings, read_destination(state, settings), read_master_key(state, settings))
        return None

    async def run_as_leader(self) -> None:
        async with TaskOwner("state store") as owner:
            owner.spawn("grants", self._grants.run())
            await self._follow_target()

    async def _follow_target(self) -> None:
        while True:
            async with TaskOwner("cluster backups") as owner:  # Its exit cancels an upload to the previous target.
                if (target := self._find_target()) is not None:
                    owner.spawn("uploads", self._supervise_uploads(target))
                while self._find_target() == target:
                    await self._target_changed.wait()
                    self._target_changed.clear()

    async def _supervise_uploads(self, target: _Target) -> None:
        while True:
            try:
                await self._upload_forever(target)
            except Exception as error:
                if (
                    task := asyncio.current_task()
                ) and task.cancelling():  # A failed cleanup has hidden the cancellation.
                    raise asyncio.CancelledError from error
                # A bug must not stop every leader in turn, and the last copy must not pass for a current one.
                _log.crash("state upload crashed", error)
                status = get_status(self._requests.state, target.settings)
                since = status.state.failing_since or self._requests.now()
                failed = replace(status.state, error="the upload crashed: see the leader's log", failing_since=since)
                with suppress(SwarmError):
                    await self._store_status(replace(status, state=failed, checked_at=self._requests.now()))
            await asyncio.sleep(_CRASH_PAUSE_S)

    async def _upload_forever(self, target: _Target) -> None:
        uploader_type, inspector_type = await asyncio.to_thread(_load_workflows)
        async with (
            connect_as_client(self._requests, self._control_socket) as context,
            TaskOwner("cluster backups") as owner,
        ):
            status = get_status(self._requests.state, target.settings)
            uploader = uploader_type(context, *target, status, self._store_status, self._capture_state)
            inspector = inspector_type(context, *target, uploader, lambda: self._requests.state, self._requests.now)
            owner.spawn("uploads", self._repeat_uploads(uploader))
            owner.spawn("inspections", self._repeat_inspections(inspector))
            raise await owner.failed()

    async def _repeat_uploads(self, uploader: Uploader) -> None:
        while True:
            with _log_failed_update():
                await uploader.upload_changes()
            await asyncio.sleep(self._pause_s)

    async def _repeat_inspections(self, inspector: Inspector) -> None:
        while True:
            self._check_requested.clear()
            with _log_failed_update():
                await inspector.inspect(self._check_requested_at)
            await wait_at_most(_INSPECTION_PAUSE_S, self._check_requested)

    async def _capture_state(self) -> CapturedState | None:
        requests, clock = self._requests, self._requests.runtime.clock
        await requests.readable(stale=False)  # A deposed leader must not upload an old state as the newest.
        if (copies := requests.leader.get_image_copies()) is None:
            return None
        started_at = clock.monotonic()
        captured = capture_state(requests.state, copies.index, requests.now())
        self._pause_s = max(CHECK_INTERVAL_S, min((clock.monotonic() - started_at) / _CPU_SHARE, CHECK_INTERVAL_MAX_S))
        return captured

    async def _store_status(self, status: Status) -> None:
        """Write the status if it has changed. After a conflict, the uploader's next check writes it again."""
        requests, spec = self._requests, encode_record(status)
        old = find_resource(requests.state, STATUS_NAME)
        if old is None:
            new = Resource(id=ResourceId(requests.runtime.ids.new("resource")), spec=spec)
            await requests.commit((create(new),), "cluster backups")
        elif old.spec != spec:
            await requests.commit((build_update_op(replace(old, spec=spec), base=old.meta.version),), "cluster backups")


@contextmanager
def _log_failed_update() -> Iterator[None]:
    try:
        yield
    except SwarmError as error:
        _log.warning("failed to update the status of cluster backups", error=str(error))


def _load_workflows() -> tuple[type[Uploader], type[Inspector]]:
    # Only a leader with backups needs the client, whose import takes long enough to delay heartbeats.
    from swarmbus.features.recovery.workflows import inspector, uploader  # noqa: PLC0415

    return uploader.Uploader, inspector.Inspector


PART: Final = ControllerPart(start=StateUploadController)
