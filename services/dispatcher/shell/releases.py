"""Serves the release methods. While this manager is the leader, schedules releases and checks canaries."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Collection
from contextlib import suppress
from functools import partial
from typing import Final

from msgspec.structs import replace

from swarmbus.dispatcher.core.base.results import RequestResult
from swarmbus.dispatcher.core.base.stack_history import find_check_plan
from swarmbus.dispatcher.core.permissions.users import find_named_user, find_user
from swarmbus.dispatcher.core.releases import control as rules
from swarmbus.dispatcher.core.releases import stored_builds
from swarmbus.dispatcher.core.releases.stored_holds import save_status
from swarmbus.dispatcher.shell.controller_part import ControllerDependencies
from swarmbus.dispatcher.shell.migration import prepare_app_change
from swarmbus.dispatcher.shell.requests import describe_caller
from swarmbus.dispatcher.shell.stored_work import (
    EVENTS_PER_REPLY_MAX,
    RETRY_S,
    StoredWorkController,
    connect_as_client,
)
from swarmbus.kit.bus.api import Context
from swarmbus.kit.errors import UNKNOWN_FIELD, InvalidArgument, PermissionDenied, SwarmError
from swarmbus.kit.messages import releases as messages
from swarmbus.kit.messages.apps import UpdateAppRequest
from swarmbus.kit.messages.method import Empty
from swarmbus.kit.messages.releases import ReleaseEvent
from swarmbus.kit.messages.runner import JobRequest
from swarmbus.kit.model.ids import ResourceId
from swarmbus.kit.model.objects import Resource, Service
from swarmbus.kit.model.releases.canary_results import CanaryCheck, CheckOutcome, CheckResult
from swarmbus.kit.model.releases.records import (
    Release,
    ReleaseError,
    ReleaseRecord,
    ReleaseState,
    ReleaseStatus,
    decode_releases,
    is_active_release,
)
from swarmbus.kit.model.status.transient import is_transient
from swarmbus.kit.model.workloads.scaling import get_canary_status
from swarmbus.kit.runtime.notifier import ChangeNotifier, wait_at_most
from swarmbus.kit.runtime.tasks import TaskOwner, contain_bug
from swarmbus.kit.store.replica import ChangeBatch
from swarmbus.kit.wire.codec import decode
from swarmbus.releases.core.rollout.attempt import ReleaseAttempt, ReleaseAttemptResult
from swarmbus.releases.core.rollout.failures import encode_error
from swarmbus.releases.core.rollout.precedent import find_precedent

CANARY_POLL_S: Final = 1.0
SUPERSEDED_WAIT_S: Final = 5.0


class ReleaseController(StoredWorkController[ReleaseEvent]):
    def __init__(self, dependencies: ControllerDependencies) -> None:
        requests = dependencies.requests
        super().__init__("release", requests, dependencies.runner)
        dependencies.replica.add_listener(self.on_store_changes)
        self._runner.serve(messages.SAVE_STATUS, messages.WAIT_FOR_SUPERSEDED, messages.FIND_VERIFIED)
        self._control_socket = dependencies.settings.control_socket
        self._superseded_changed = ChangeNotifier()
        self._superseded: dict[ResourceId, set[str]] = defaultdict(set)
        self._canary_changed = asyncio.Event()
        requests.table.on_call(messages.START_RELEASE, self._start)
        requests.table.on_call(messages.REPORT_REJECTION, self._record_rejection)
        requests.table.on_call(messages.FOLLOW_RELEASE, self._follow)
        requests.table.on_call(messages.GET_RELEASE, self._get)
        requests.read(messages.LIST_RELEASES, self._list)
        requests.table.on_call(messages.SAVE_BUILD, self._save_build)
        requests.table.on_call(messages.LIST_BUILDS, self._list_builds)

    def on_store_changes(self, batch: ChangeBatch) -> None:
        super().on_store_changes(batch)
        if any(isinstance(event.new, Service) and get_canary_status(event.new) for event in batch.events):
            self._canary_changed.set()

    async def run_as_leader(self) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(self._run_canary_checks(), name="canary-checks")
            await super().run_as_leader()

    async def _run_canary_checks(self) -> None:
        """Perform the checks that the canary loop requests, whichever client started the update."""
        async with TaskOwner("canary-checks") as owner:
            while True:
                self._canary_changed.clear()
                while any(map(get_canary_status, self._state.services.values())):
                    loop = self._requests.leader.build_issue_context().canaries
                    for check in () if loop is None else loop.take_checks():
                        owner.spawn(check.service.id, self._check_canary(check))
                    await asyncio.sleep(CANARY_POLL_S)
                await self._canary_changed.wait()

    async def _check_canary(self, check: CanaryCheck) -> None:
        from swarmbus.releases.core.canary_checks import list_canary_ports  # noqa: PLC0415
        from swarmbus.releases.workflows.rollout.canary_check import check_canary  # noqa: PLC0415

        try:
            plan = find_check_plan(self._state, check.service)
            ports = list_canary_ports(self._state, check.service, plan)
            async with connect_as_client(self._requests, self._control_socket) as context:
                check.result = await check_canary(context, check, plan, ports)
        except Exception as error:  # noqa: BLE001 - a bug in one check must not stop the leader again and again
            known = contain_bug(error, "release", check.service.name)
            check.result = CheckResult(CheckOutcome.UNCLEAR, f"its check could not be sent: {known.message}")

    async def _start(self, context: Context, request: messages.StartReleaseRequest) -> messages.ReleaseReply:
        requests, state = self._requests, self._state
        await requests.readable(stale=False, remaining_s=context.remaining_s)
        self._check_can_run()
        if request.plan.change:
            await prepare_app_change(
                requests, context, UpdateAppRequest(stack=request.plan.stack, change=request.plan.change)
            )
        if request.plan.rotations and requests.has_outdated_manager:
            raise InvalidArgument.at(messages.ROTATIONS_FIELD, UNKNOWN_FIELD)  # As the next leader, it would skip them.
        start = partial(rules.start_release, state, request, requests.runtime.ids.new("release"))
        by = describe_caller(context.caller)

        def evaluate() -> RequestResult:
            result = start(find_named_user(state, context.caller.addr), by, requests.now())
            if request.plan.is_rollback and result.ops and (copies := requests.leader.get_image_copies()):
                for spec in filter(None, (step.spec for step in request.plan.steps)):
                    copies.check_rollback(spec, requests.now())
            return result

        stored = await requests.change(context, evaluate)
        assert isinstance(stored, Resource), "a release is stored as a resource"
        return messages.ReleaseReply(release=decode_releases([stored])[0].release)

    async def _record_rejection(self, context: Context, request: messages.ReportRejectionRequest) -> Empty:
        requests, state = self._requests, self._state
        record = partial(rules.record_rejection, state, request)
        await requests.change(context, lambda: record(find_named_user(state, context.caller.addr), requests.now()))
        return Empty()

    async def _save_build(self, context: Context, request: messages.SaveBuildRequest) -> Empty:
        save = partial(stored_builds.save_build, self._state, request)
        await self._requests.change(context, lambda: save(find_named_user(self._state, context.caller.addr)))
        return Empty()

    async def _list_builds(self, context: Context, request: messages.ListBuildsRequest) -> messages.BuildList:
        await self._requests.readable(stale=False, remaining_s=context.remaining_s)
        records, digests = stored_builds.list_builds(self._state, request.stack), set(request.digests)
        return messages.BuildList(records=tuple(each for each in records if each.digest in digests))

    def _list(self, request: messages.ListReleasesRequest) -> messages.ReleaseList:
        return messages.ReleaseList(
            releases=tuple(each.release for each in rules.list_records(self._state, request.stack))
        )

    async def _get(self, context: Context, request: messages.ReleaseRequest) -> messages.ReleaseReply:
        await self._requests.readable(stale=False, remaining_s=context.remaining_s)
        record = rules.find_record(self._state, request.stack, request.number)
        return rules.describe_release(self._state, record, find_user(self._state, context.caller.addr))

    async def _follow(self, context: Context, request: messages.FollowReleaseRequest) -> messages.ReleaseProgress:
        await self._requests.readable(stale=False, remaining_s=context.remaining_s)
        record = rules.find_record(self._state, request.stack, request.number)
        operator = find_user(self._state, context.caller.addr)
        if operator is not None and not rules.is_own_release(record, operator):
            raise PermissionDenied(f"release {request.number} of stack {request.stack} belongs to another user")
        cursor, events = await self._read_events(
            record.release.id, request.cursor, context.remaining_s, is_active=record.release.state.is_active
        )
        status = rules.find_record(self._state, request.stack, request.number).status
        return messages.ReleaseProgress(
            cursor=cursor, events=events, status=None if len(events) == EVENTS_PER_REPLY_MAX else status
        )

    async def _remove_unused(self) -> bool:
        ops, has_unused = rules.remove_unused_records(self._state, self._requests.now())
        has_more = not await self._requests.commit(ops, "releases") or has_unused
        return not await self._requests.commit(stored_builds.remove_unused_builds(self._state), "releases") or has_more

    async def _select_active(self, running: Collection[ResourceId]) -> list[ResourceId]:
        """Return the active releases, after each new one has superseded the earlier ones."""
        resources = self._state.resources
        for release_id in self._superseded.keys() - running:
            del self._superseded[release_id]
        new = decode_releases(each for each in resources.values() if is_active_release(each) and each.id not in running)
        for record in new:
            for old_id, names, end in rules.find_superseded(rules.list_records(self._state, record.release.stack)):
                if end is None:
                    self._superseded[old_id].update(names)
                    self._superseded_changed.notify_all()
                else:
                    await self._commit(partial(save_status, self._state, old_id, end, self._requests.now()))
        current = map(self._state.resources.get, (*running, *(each.release.id for each in new)))
        return [each.id for each in current if each is not None and is_active_release(each)]

    async def _run(self, resource: Resource) -> None:
        while True:
            with suppress(SwarmError):
                await self._requests.readable(stale=False)  # The outcome of the last write can be unknown.
                if (record := self._find_active(resource.id)) is None:
                    return
                error = await self._attempt(record)
                if error is not None and (record := self._find_active(resource.id)):
                    errors = (*record.status.errors, error)
                    failed = replace(record.status, state=ReleaseState.FAILED, errors=errors, addresses=())
                    await self._save(record.release, failed)
            await asyncio.sleep(RETRY_S)

    def _find_active(self, release_id: ResourceId) -> ReleaseRecord | None:
        resource = self._state.resources.get(release_id)
        return decode_releases((resource,))[0] if resource is not None and is_active_release(resource) else None

    async def _attempt(self, record: ReleaseRecord) -> ReleaseError | None:
        """Run a release from its stored status, and return the error that must end it, if any."""
        release, log = record.release, self._get_log(record.release.id)
        superseded = self._superseded[release.id]

        def add_event(encoded: bytes) -> None:
            event = decode(ReleaseEvent, encoded)
            log.add(event, replaces=lambda last: event.progress is not None and last.progress is not None)

        async def save(request: messages.SaveStatusRequest) -> Empty:
            await self._save(release, request.status)
            log.changed.notify_all()
            return Empty()

        async def wait_for_superseded(known: messages.ServiceNames) -> messages.ServiceNames:
            if superseded.issubset(known.names):
                await wait_at_most(SUPERSEDED_WAIT_S, self._superseded_changed)
            return messages.ServiceNames(names=tuple(sorted(superseded)))

        async def find_verified(_: JobRequest) -> messages.ServiceNames:
            return messages.ServiceNames(names=tuple(sorted(rules.find_verified(self._state, record))))

        try:
            earlier = [x for x in rules.list_records(self._state, release.stack) if x.release.number < release.number]
            precedent = find_precedent(record.unpack_plan(), earlier)
            result = await self._runner.run(
                "swarmbus.releases.workflows.rollout.job:attempt_release",
                ReleaseAttempt(record=record, precedent=precedent, superseded=tuple(sorted(superseded))),
                key=release.id,
                user_key=record.user_key,
                on_event=add_event,
                handlers={
                    messages.SAVE_STATUS.name: save,
                    messages.WAIT_FOR_SUPERSEDED.name: wait_for_superseded,
                    messages.FIND_VERIFIED.name: find_verified,
                },
            )
        except Exception as error:  # noqa: BLE001 - a bug in one release must not stop the leader again and again
            if not is_transient(known := contain_bug(error, "release", release.id)):
                return encode_error(known)
            log.add(ReleaseEvent(note=f"retrying after an error: {known}"))
            return None
        return decode(ReleaseAttemptResult, result).error

    async def _save(self, release: Release, status: ReleaseStatus) -> None:
        await self._commit(lambda: save_status(self._state, release.id, status, self._requests.now()))
        if not status.state.is_active:
            self._log.info("release ended", stack=release.stack, number=release.number, state=status.state.value)
