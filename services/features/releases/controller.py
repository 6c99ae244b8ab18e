"""Serves the release methods, and runs the active releases while this manager is the leader.

A release runs as a client of the control socket, in the name of its user. So the gateway and the leader judge each of
its requests with that user's current permissions. A new leader continues a release from its stored status.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict, deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

from msgspec.structs import replace

from swarmbus.dispatcher.core.base.results import RequestResult
from swarmbus.dispatcher.core.permissions.users import find_named_user, find_user
from swarmbus.dispatcher.shell.controller_part import Controller, ControllerDependencies, ControllerPart
from swarmbus.dispatcher.shell.requests import RequestProcessor, describe_caller
from swarmbus.features.releases import messages
from swarmbus.features.releases.core import control as rules
from swarmbus.features.releases.core.rollout.failures import encode_error
from swarmbus.features.releases.core.rollout.precedent import find_precedent
from swarmbus.features.releases.messages import ReleaseEvent
from swarmbus.features.releases.records import (
    ReleaseRecord,
    ReleaseState,
    ReleaseStatus,
    decode_releases,
    is_active_release,
)
from swarmbus.features.releases.workflows.rollout.observer import DeploymentObserver
from swarmbus.kit.bus.api import Context
from swarmbus.kit.errors import Internal, PermissionDenied, SwarmError, Unavailable, Unimplemented
from swarmbus.kit.messages.method import Empty
from swarmbus.kit.model.ids import ResourceId
from swarmbus.kit.model.objects import Resource, Service
from swarmbus.kit.model.status.progress import Progress
from swarmbus.kit.model.status.transient import is_transient
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.notifier import ChangeNotifier
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.kit.store.replica import ChangeBatch

RETRY_S: Final = 1.0
FOLLOW_S: Final = 2.0
EVENTS_MAX: Final = 5000
"""The number of events that a release retains for a slow client."""
EVENTS_PER_REPLY_MAX: Final = 50
SLOTS_MAX: Final = 200
EVENTS_RETAINED_S: Final = 60.0


class _EventLog(DeploymentObserver):
    """Collects a running release's output for the client that follows it."""

    on_interrupt = ""

    def __init__(self, run_id: str) -> None:
        self._run_id = run_id
        self._events: deque[tuple[int, ReleaseEvent]] = deque(maxlen=EVENTS_MAX)
        self._count = 0
        self.changed = ChangeNotifier()

    def _add(self, event: ReleaseEvent) -> None:
        if event.progress is not None and self._events and self._events[-1][1].progress is not None:
            self._events.pop()
        self._count += 1
        self._events.append((self._count, event))
        self.changed.notify_all()

    def read(self, cursor: str) -> messages.ReleaseProgress:
        run_id, _, seen = cursor.partition(":")
        last = int(seen) if run_id == self._run_id and seen.isdecimal() and len(seen) < 20 else 0
        found = [each for each in self._events if each[0] > last][:EVENTS_PER_REPLY_MAX]
        cursor = f"{self._run_id}:{found[-1][0] if found else last}"
        return messages.ReleaseProgress(cursor=cursor, events=tuple(event for _, event in found))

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


class ReleaseRunner(Controller):
    def __init__(self, requests: RequestProcessor, control_socket: str) -> None:
        self._requests = requests
        self._state = requests.state
        self._control_socket = control_socket
        self._log = Log("releases")
        self._changed = asyncio.Event()
        self._logs: dict[ResourceId, _EventLog] = {}
        self._superseded: dict[ResourceId, set[str]] = defaultdict(set)
        requests.table.on_call(messages.START_RELEASE, self._start)
        requests.table.on_call(messages.REPORT_REJECTION, self._record_rejection)
        requests.table.on_call(messages.FOLLOW_RELEASE, self._follow)
        requests.table.on_call(messages.GET_RELEASE, self._get)
        requests.read(messages.LIST_RELEASES, self._list)

    async def _start(self, context: Context, request: messages.StartReleaseRequest) -> messages.ReleaseReply:
        requests, state = self._requests, self._state
        await requests.readable(stale=False, remaining_s=context.remaining_s)
        if requests.leader.raft is not None and any(each.is_outdated for each in requests.leader.raft.members):
            raise Unimplemented("a manager runs an earlier version, which could not continue a release")
        if requests.leader.safe_mode() is not None:
            raise Unimplemented("the leader is in safe mode, and runs no releases")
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
        log = self._get_log(record.release.id) if record.release.state.is_active else self._logs.get(record.release.id)
        if log is not None and record.release.state.is_active and not log.read(request.cursor).events:
            with suppress(TimeoutError):
                async with asyncio.timeout(min(FOLLOW_S, (context.remaining_s or FOLLOW_S) / 2)):
                    await log.changed.wait()
            record = rules.find_record(self._state, request.stack, request.number)
        reply = messages.ReleaseProgress() if log is None else log.read(request.cursor)
        return reply if len(reply.events) == EVENTS_PER_REPLY_MAX else replace(reply, status=record.status)

    def _get_log(self, release_id: ResourceId) -> _EventLog:
        if release_id not in self._logs:
            self._logs[release_id] = _EventLog(self._requests.runtime.ids.new("run"))
        return self._logs[release_id]

    def on_store_changes(self, batch: ChangeBatch) -> None:
        for event in batch.events:
            if isinstance(event.object, Resource) or (event.new is None and isinstance(event.object, Service)):
                self._changed.set()

    async def run_as_leader(self) -> None:
        """Run the active releases and remove unused history, until canceled."""
        running: dict[ResourceId, asyncio.Task[None]] = {}
        try:
            async with TaskOwner("releases") as owner:
                while True:
                    self._changed.clear()
                    has_more = True
                    with suppress(SwarmError):
                        await self._reconcile(running, owner)
                        ops, has_unused = rules.remove_unused_records(self._state, self._requests.now())
                        has_more = not await self._requests.commit(ops, "releases") or has_unused
                    with suppress(TimeoutError):
                        async with asyncio.timeout(RETRY_S if has_more else None):
                            await self._changed.wait()
        finally:
            self._logs.clear()
            self._superseded.clear()

    async def _reconcile(self, running: dict[ResourceId, asyncio.Task[None]], owner: TaskOwner) -> None:
        active = {each.id: each for each in self._state.resources.values() if is_active_release(each)}
        for release_id in sorted(running.keys() - active.keys()):
            running.pop(release_id).cancel()
            self._superseded.pop(release_id, None)
            self._get_log(release_id).changed.notify_all()
            asyncio.get_running_loop().call_later(EVENTS_RETAINED_S, self._logs.pop, release_id, None)
        for record in decode_releases(each for each in active.values() if each.id not in running):
            for old_id, names, end in rules.find_superseded(rules.list_records(self._state, record.release.stack)):
                if end is None:
                    self._superseded[old_id].update(names)
                else:
                    await self._save(old_id, end)
            resource = self._state.resources.get(record.release.id)
            if resource is not None and is_active_release(resource):
                running[resource.id] = owner.spawn(resource.id, self._run(record))

    async def _run(self, record: ReleaseRecord) -> None:
        # Most managers never run a release, so they don't load the client and the state machine.
        from swarmbus.client.client import Client  # noqa: PLC0415
        from swarmbus.client.connection import IN_NAME_OF  # noqa: PLC0415
        from swarmbus.features.releases.workflows.rollout.rollout import OtherReleases, Rollout  # noqa: PLC0415
        from swarmbus.operations.context import Context as WorkflowContext  # noqa: PLC0415

        release, status, runtime = record.release, record.status, self._requests.runtime
        plan, log = record.unpack_plan(), self._get_log(release.id)
        find_verified = partial(rules.find_verified, self._state, record)
        earlier = [each for each in rules.list_records(self._state, plan.stack) if each.release.number < release.number]
        others = OtherReleases(self._superseded[release.id], find_verified, find_precedent(plan, earlier))
        IN_NAME_OF.set(record.user_key)

        async def save(new: ReleaseStatus) -> None:
            nonlocal status
            await self._save(release.id, new)
            status = new
            log.changed.notify_all()

        while status.state.is_active:
            try:
                async with Client(
                    self._control_socket, bus=runtime.bus, clock=runtime.clock, ids=runtime.ids
                ) as client:
                    context = WorkflowContext(client, log, runtime.clock)
                    await Rollout(context, plan, log, status, save, others).run()
            except Exception as error:  # noqa: BLE001 - a bug in one release must not stop the leader again and again
                if not isinstance(error, SwarmError):
                    self._log.crash("release crashed", error, stack=release.stack, number=release.number)
                known = (
                    error if isinstance(error, SwarmError) else Internal("the release crashed: see the leader's log")
                )
                if not is_transient(known):
                    errors = (*status.errors, encode_error(known))
                    with suppress(SwarmError):
                        await save(replace(status, state=ReleaseState.FAILED, errors=errors, addresses=()))
                await asyncio.sleep(RETRY_S)
        self._log.info("release ended", stack=release.stack, number=release.number, state=status.state.value)

    async def _save(self, release_id: ResourceId, status: ReleaseStatus) -> None:
        await self._requests.readable(stale=False)
        ops = rules.update_status(self._state, release_id, status, self._requests.now())
        if not await self._requests.commit(ops, "releases"):
            raise Unavailable("the release was changed concurrently")


def _start_runner(dependencies: ControllerDependencies) -> ReleaseRunner:
    runner = ReleaseRunner(dependencies.requests, dependencies.settings.control_socket)
    dependencies.replica.add_listener(runner.on_store_changes)
    return runner


PART = ControllerPart(start=_start_runner)
