"""Serves the requests of cluster backups. On the leader, it keeps the job that uploads the state running."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from swarmbus.dispatcher.shell.controller_part import Controller, ControllerDependencies, ControllerPart
from swarmbus.dispatcher.shell.runner_jobs import JobHandlers, RunnerStopped
from swarmbus.features.recovery.core.evidence import is_check_requested
from swarmbus.features.recovery.core.settings import (
    UploadTarget,
    find_resource,
    find_settings,
    get_status,
    read_destination,
    read_master_key,
)
from swarmbus.features.recovery.grant_sender import GrantSender
from swarmbus.features.recovery.handlers import register_handlers
from swarmbus.features.recovery.messages import CONFIRM_LEADERSHIP, SAVE_STATUS, WAIT_FOR_INSPECTION, UploadTurn
from swarmbus.features.recovery.records import STATUS_NAME, Mode, Status, encode_record
from swarmbus.features.volume_backups.core.cluster_location import SETTINGS_NAME
from swarmbus.kit.errors import FailedPrecondition, SwarmError
from swarmbus.kit.messages.method import Empty
from swarmbus.kit.messages.runner import JobRequest
from swarmbus.kit.model.ids import ResourceId
from swarmbus.kit.model.objects import Resource, Secret
from swarmbus.kit.runtime.notifier import wait_at_most
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.kit.state.transaction import build_update_op, create
from swarmbus.kit.store.replica import ChangeBatch

_INSPECTION_PAUSE_S: Final = 5.0
_CRASH_PAUSE_S: Final = 60.0


class StateUploadController(Controller):
    def __init__(self, dependencies: ControllerDependencies) -> None:
        self._requests = dependencies.requests
        self._runner = dependencies.runner
        self._runner.serve(CONFIRM_LEADERSHIP, WAIT_FOR_INSPECTION, SAVE_STATUS)
        self._target_changed = asyncio.Event()
        self._check_requested = asyncio.Event()
        self._check_requested_at = 0.0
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

    def _find_target(self) -> UploadTarget | None:
        state = self._requests.state
        settings = find_settings(state)
        if settings is not None and settings.mode is Mode.ENABLED:
            with suppress(FailedPrecondition):  # The status reports a missing secret.
                destination, master_key = read_destination(state, settings), read_master_key(state, settings)
                return UploadTarget(settings=settings, destination=destination, master_key=master_key)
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

    async def _supervise_uploads(self, target: UploadTarget) -> None:
        handlers: JobHandlers = {
            CONFIRM_LEADERSHIP.name: self._confirm_leadership,
            WAIT_FOR_INSPECTION.name: self._wait_for_inspection,
            SAVE_STATUS.name: lambda request: self._store_status(request.status),
        }
        while True:
            self._check_requested.set()  # The first inspection doesn't wait.
            try:
                function = f"{__package__}.workflows.upload_job:upload_forever"
                await self._runner.run(function, target, key="state uploads", user_key=b"", handlers=handlers)
            except RunnerStopped:
                continue
            except SwarmError as error:  # The last copy must not pass for a current one.
                status, now = get_status(self._requests.state, target.settings), self._requests.now()
                failed = replace(status.state, error=str(error), failing_since=status.state.failing_since or now)
                with suppress(SwarmError):
                    await self._store_status(replace(status, state=failed, checked_at=now))
            await asyncio.sleep(_CRASH_PAUSE_S)

    async def _confirm_leadership(self, _: JobRequest) -> UploadTurn:
        await self._requests.readable(stale=False)
        return UploadTurn(version=self._requests.state.version)

    async def _wait_for_inspection(self, _: JobRequest) -> UploadTurn:
        await wait_at_most(_INSPECTION_PAUSE_S, self._check_requested)
        self._check_requested.clear()
        return UploadTurn(version=self._requests.state.version, check_requested_at=self._check_requested_at)

    async def _store_status(self, status: Status) -> Empty:
        """Write the status if it has changed. After a conflict, the uploader's next check writes it again."""
        requests, spec = self._requests, encode_record(status)
        old = find_resource(requests.state, STATUS_NAME)
        if old is None:
            new = Resource(id=ResourceId(requests.runtime.ids.new("resource")), spec=spec)
            await requests.commit((create(new),), "cluster backups")
        elif old.spec != spec:
            await requests.commit((build_update_op(replace(old, spec=spec), base=old.meta.version),), "cluster backups")
        return Empty()


PART: Final = ControllerPart(start=StateUploadController)
