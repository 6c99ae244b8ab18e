"""Serves the methods of cluster builds on the leader.

A build's service is its only stored state, and the lock on its node. The loop for one-off tasks removes the service if
the client disappears.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from swarmbus.dispatcher.core.base.results import RequestResult
from swarmbus.dispatcher.core.control.networks import create_network
from swarmbus.dispatcher.core.control.services import create_service
from swarmbus.dispatcher.core.permissions.users import find_named_user, find_user
from swarmbus.dispatcher.shell.controller_part import Controller, ControllerDependencies
from swarmbus.dispatcher.shell.runner_jobs import RunnerStopped
from swarmbus.features.applications.cluster_builds import admission, build_spec, messages, task_status
from swarmbus.features.applications.cluster_builds.build_spec import BuildClaim, list_builds
from swarmbus.features.applications.cluster_builds.messages import BuildNeeds, BuildStatus, StoredImage
from swarmbus.features.applications.cluster_builds.node_choice import (
    MEMORY_AMPLE,
    Assignment,
    BuildKey,
    BuildQueue,
    Candidate,
)
from swarmbus.kit.bus.api import Context
from swarmbus.kit.errors import SwarmError, Unavailable
from swarmbus.kit.messages.control import CreateServiceRequest
from swarmbus.kit.messages.host_usage import HostUsage
from swarmbus.kit.messages.networks import CreateNetworkRequest
from swarmbus.kit.model.ids import NetworkId, NodeId, ServiceId
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.previous_release.nodes import is_outdated
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.kit.state.transaction import build_remove_op
from swarmbus.kit.wire.codec import decode

CHECK_INTERVAL_S: Final = 1.0
STATUS_DELAY_S: Final = 2.0
"""How long a task's final status can arrive after its program has died."""
_STATUS_POLL_S: Final = 0.1


class BuildCoordinator(Controller):
    def __init__(self, dependencies: ControllerDependencies) -> None:
        self._requests = requests = dependencies.requests
        self._state = requests.state
        self._runner = dependencies.runner
        self._queue = BuildQueue()
        self._starting = asyncio.Lock()
        self._has_builds = asyncio.Event()
        self._tasks: TaskOwner | None = None
        self._uploads: dict[ServiceId, tuple[str, asyncio.Task[StoredImage]]] = {}
        self._usage_during_build: dict[NodeId, HostUsage] = {}
        requests.table.on_call(messages.START_BUILD, self._start)
        requests.table.on_call(messages.FINISH_BUILD, self._finish)
        requests.table.on_call(messages.STORE_BUILD_IMAGE, self._store_image)

    async def run_as_leader(self) -> None:
        state = self._state
        # Exec sessions don't survive a leader change.
        orphans = {service.id for service, _ in list_builds(state)}
        try:
            async with TaskOwner("builds") as self._tasks:
                while True:
                    builds, now = list(list_builds(state)), self._requests.now()
                    ended = (
                        x for x, claim in builds if x.id in orphans or task_status.must_remove(state, x, claim, now)
                    )
                    with suppress(SwarmError):
                        await self._requests.commit(tuple(map(build_remove_op, ended)), "builds")
                    for service_id in [each for each in self._uploads if each not in state.services]:
                        self._uploads.pop(service_id)[1].cancel()
                    if not self._observe_busy_nodes():
                        await self._has_builds.wait()
                    self._has_builds.clear()
                    await asyncio.sleep(CHECK_INTERVAL_S)
        finally:
            self._tasks = None
            self._uploads.clear()

    async def _identify(self, context: Context, ticket: str) -> BuildKey:
        await self._requests.readable(stale=False, remaining_s=context.remaining_s)
        user = find_named_user(self._state, context.caller.addr)
        return BuildKey("" if user is None else user.name, ticket)

    def _find(self, key: BuildKey) -> tuple[Service, BuildClaim] | None:
        return next((each for each in list_builds(self._state) if (each[1].owner, each[1].ticket) == key), None)

    def _describe(self, key: BuildKey) -> BuildStatus:
        if (found := self._find(key)) is None:
            return BuildStatus(failure="its task was removed", is_temporary=True)
        return task_status.describe_build(self._state, *found, self._requests.now())

    async def _start(self, context: Context, request: messages.StartBuildRequest) -> BuildStatus:
        key, leader = await self._identify(context, request.ticket), self._requests.leader
        if leader.safe_mode() is not None:
            return BuildStatus(unsupported="the leader is in safe mode", is_temporary=True)
        try:
            async with self._starting:
                if self._find(key) is None:
                    user, needs = find_user(self._state, context.caller.addr), request.needs
                    admission.authorize_build(self._state, user, needs)
                    admission.resolve_secrets(self._state, user, needs)
                    now = self._requests.runtime.clock.monotonic()
                    choice = self._queue.poll(key, needs, self._list_candidates(needs), now)
                    if not isinstance(choice, Assignment):
                        return choice
                    claim = BuildClaim(
                        owner=key.owner,
                        ticket=key.ticket,
                        node_id=choice.node.id,
                        is_trusted=needs.is_trusted,
                        image_stack="" if needs.is_trusted and not needs.is_confined else needs.stack,
                    )
                    await self._create(context, replace(needs, memory=choice.memory_bytes), claim)
        finally:
            self._has_builds.set()
        return self._describe(key)

    def _observe_busy_nodes(self) -> set[NodeId]:
        """Return the busy nodes, and record their measurements, which include the memory of their builds."""
        if busy := task_status.list_busy_nodes(self._state):
            usage = self._requests.leader.list_node_usage()
            self._usage_during_build |= {each.node_id: each.host for each in usage if each.node_id in busy}
        return busy

    def _list_candidates(self, needs: BuildNeeds) -> list[Candidate]:
        busy, usage = self._observe_busy_nodes(), self._requests.leader.list_node_usage()
        available = {
            each.node_id: each.host.available_memory_bytes
            for each in usage
            if each.host is not self._usage_during_build.get(each.node_id)
            or each.host.available_memory_bytes >= 2 * max(MEMORY_AMPLE, needs.memory)
        }
        low = {each.node_id for each in usage if any(disk.is_low for disk in each.disks)}
        nodes = (each for each in self._state.nodes.values() if not each.status.archived)
        return [Candidate(each, available.get(each.id), each.id in busy, each.id in low) for each in nodes]

    async def _create(self, context: Context, needs: BuildNeeds, claim: BuildClaim) -> None:
        requests, state = self._requests, self._state

        def ensure_network() -> RequestResult:
            if existing := build_spec.find_build_network(state):
                return RequestResult(obj=existing)
            fresh = NetworkId(requests.runtime.ids.new("network"))
            return create_network(state, CreateNetworkRequest(spec=build_spec.create_network_spec(state, fresh)), fresh)

        def create() -> RequestResult:
            if claim.node_id in task_status.list_busy_nodes(state):  # The write of a canceled request arrived late.
                raise Unavailable("another build has taken the node")
            fresh = ServiceId(requests.runtime.ids.new("service"))
            secrets = admission.resolve_secrets(state, find_user(state, context.caller.addr), needs)
            spec = build_spec.create_build_spec(state, needs, claim, secrets, NetworkId(network.id), fresh)
            return create_service(state, CreateServiceRequest(spec=spec), fresh, requests.now(), requests.leader.raft)

        network = await requests.change(context, ensure_network)
        await requests.change(context, create)

    async def _finish(self, context: Context, request: messages.FinishBuildRequest) -> BuildStatus:
        key = await self._identify(context, request.ticket)
        self._queue.remove(key)
        with suppress(TimeoutError):
            async with asyncio.timeout(STATUS_DELAY_S):
                while request.has_died and not self._describe(key).failure:  # noqa: ASYNC110 - a rare, short wait
                    await asyncio.sleep(_STATUS_POLL_S)
        status = self._describe(key)
        if (found := self._find(key)) and not await self._requests.commit((build_remove_op(found[0]),), "builds"):
            raise Unavailable("the build was changed concurrently")
        return status

    async def _store_image(self, context: Context, request: messages.StoreImageRequest) -> StoredImage:
        key = await self._identify(context, request.ticket)
        found, task_id = self._find(key), self._describe(key).task_id
        if found is None or task_id is None or self._tasks is None:
            return StoredImage(interruption="its task is not running")
        service, claim = found
        if service.id not in self._uploads:
            user = find_named_user(self._state, context.caller.addr)
            transfer = messages.ImageTransfer(
                task_id=task_id,
                image_id=request.image_id,
                stack=claim.image_stack,
                node_id=None if is_outdated(self._state.nodes[claim.node_id]) else claim.node_id,
            )
            work = self._upload(b"" if user is None else user.public_key, transfer)
            self._uploads[service.id] = request.image_id, self._tasks.spawn(service.id, work)
        image_id, upload = self._uploads[service.id]
        await asyncio.wait((upload,), timeout=CHECK_INTERVAL_S)
        if not upload.done():
            return StoredImage()
        if self._uploads.get(service.id) == (image_id, upload):
            del self._uploads[service.id]
        return upload.result() if image_id == request.image_id and not upload.cancelled() else StoredImage()

    async def _upload(self, user_key: bytes, transfer: messages.ImageTransfer) -> StoredImage:
        try:
            stored = await self._runner.run(
                f"{__package__}.image_pipe:transfer_image", transfer, key=transfer.task_id, user_key=user_key
            )
        except RunnerStopped:
            return StoredImage()  # The client's next request starts the transfer again.
        except Unavailable as error:
            return StoredImage(interruption=str(error))
        return decode(StoredImage, stored)
