"""Runs the three services that move a volume to another node. Volumes that move together each have their own.

- The receiver runs on the destination node.
- The first sender copies the volume while the volume's tasks keep running.
- The second sender makes the final copy, after those tasks have stopped.

The client command manages the receiver and the first sender, and removes them when it exits. Once the second sender
exists, the leader manages the move (``core/move_loop.py``). Even if the command is killed
after that, the volume's tasks continue with all of their data on one of the two nodes.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Final

from msgspec.structs import replace

from swarmbus.client.build import service_spec
from swarmbus.features.volume_moves.system_tasks import (
    MOVE_ID_BYTES,
    MOVE_SECRET,
    RECEIVE,
    SEND,
    MoveReceive,
    MoveSend,
    build_move_secret_name,
)
from swarmbus.kit.errors import AlreadyExists, DeadlineExceeded, FailedPrecondition, NotFound, SwarmError, Unavailable
from swarmbus.kit.model import specs
from swarmbus.kit.model.liveness import is_node_up
from swarmbus.kit.model.objects import Node, Secret, Service, Task
from swarmbus.kit.model.security.system_secrets import build_secret_reference
from swarmbus.kit.model.spec_edits import replace_task
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.storage.local_volumes import VolumeKey
from swarmbus.kit.model.task_declarations import declare_system_task
from swarmbus.kit.runtime.host.local_address import LOOPBACK
from swarmbus.operations.context import Context
from swarmbus.operations.local_volumes import find_pinned_copy
from swarmbus.operations.system_services import (
    ONCE,
    build_service_name,
    cancel_moves_and_restores,
    remove_service_if_exists,
    with_secrets,
)

PORT: Final = specs.PortConfig(name="move", target_port=4270, ingress=specs.IngressConfig(addresses=(LOOPBACK,)))
READY_TIMEOUT_S: Final = 60.0
CHECK_INTERVAL_S: Final = 0.2
REPORT_INTERVAL_S: Final = 30.0
"""The interval between progress messages when there is nothing else to report."""
MANAGER_TIMEOUT_S: Final = 300.0
"""How long to keep polling a move while no manager responds."""


async def _await_despite_cancel[T](request: Awaitable[T]) -> T:
    """Wait for a request to finish even if the caller is canceled.

    Otherwise, the request could create an object that the cleanup doesn't know about.
    """
    task = asyncio.ensure_future(request)  # noqa: TID251 - awaited below in every case
    try:
        return await asyncio.shield(task)
    except asyncio.CancelledError:
        with suppress(SwarmError):
            await task
        raise


class VolumeMover:
    def __init__(self, context: Context, key: VolumeKey, source: Node, target: Node, *, replaces: bool) -> None:
        """With ``replaces``, the moved volume replaces the target's volume of the same name once the transfer is
        complete.
        """
        self._context = context
        self.key = key
        self._source, self._target = source, target
        self._name = build_service_name("move", key.name)
        self._suffix = secrets.token_hex(MOVE_ID_BYTES)
        self._secret: Secret | None = None
        """The secret shared by this move's senders and receiver.

        Each move has its own, so that a sender can't connect to another move's receiver.
        """
        self._services: list[Service] = []
        """The services that this move has created, starting with the receiver."""
        self._receive = (*RECEIVE, *(("--over",) if replaces else ()), f'{{{{.Task.Port "{PORT.name}"}}}}')
        self._port = 0

    @asynccontextmanager
    async def run_receiver(self) -> AsyncIterator[None]:
        """Run the receiver on the target node, and remove the move's remaining objects on exit."""
        await cancel_moves_and_restores(self._context, self.key)
        services = self._context.client.services
        try:
            await _await_despite_cancel(self._create_secret())
            copied = specs.VolumeCopy(name=self.key.name, engine=self.key.engine, is_new=True)
            spec = self._build_service_spec(
                "-to", self._receive, copied, ports=(PORT,), constraints=(f"node.id=={self._target.id}",)
            )
            service = await _await_despite_cancel(self._create_service(spec))
            await services.wait(service.id, timeout_s=READY_TIMEOUT_S, stable_s=0.2)
            endpoint = (await services.get(service.id)).endpoint
            assert endpoint is not None, "a running service has an endpoint"
            self._port = endpoint.ports[0].published_port
            yield
        finally:
            if self._secret is not None:
                await self._clean_up(self._secret)

    async def _create_secret(self) -> None:
        name, data = specs.Annotations(name=build_move_secret_name(self._suffix)), secrets.token_urlsafe(32).encode()
        self._secret = await self._context.client.secrets.create(specs.SecretSpec(annotations=name, data=data))

    async def _clean_up(self, secret: Secret) -> None:
        """Remove what this move has created, and print commands for whatever can't be removed now."""
        client = self._context.client
        created = [("service", each.name, each.id, client.services.remove) for each in self._services]
        commands = []
        for noun, name, object_id, remove in (*created, ("secret", secret.name, secret.id, client.secrets.remove)):
            try:
                await remove(object_id)
            except NotFound:
                continue
            except SwarmError:
                commands.append(f"`swarmctl {noun} rm {name}`")
        if commands:
            self._context.output.print_to_stderr(f"to remove what is left of the move, run {', '.join(commands)}")

    def _build_service_spec(
        self, role: str, command: Iterable[str], copied: specs.VolumeCopy, **fields: object
    ) -> specs.ServiceSpec:
        assert self._secret is not None, "receiving() comes first"
        spec = service_spec(self._name + role, command=tuple(command), restart=ONCE, **fields)  # type: ignore[arg-type]
        spec = with_secrets(spec, [build_secret_reference(self._secret, MOVE_SECRET)])
        spec = replace_task(spec, copies=copied)
        if copied.is_new:
            return declare_system_task(spec, MoveReceive(volume=self.key))
        return declare_system_task(spec, MoveSend(volume=self.key, target=self._target.id, is_final=copied.stop))

    async def _create_service(self, spec: specs.ServiceSpec) -> Service:
        """Create a service, under a unique name if another service has the usual one."""
        services = self._context.client.services
        try:
            service = await services.create(spec)
        except AlreadyExists:
            name = f"move-{self._suffix}{spec.annotations.name.removeprefix(self._name)}"
            service = await services.create(replace(spec, annotations=replace(spec.annotations, name=name)))
        self._services.append(service)
        return service

    async def copy_while_running(self, before: str) -> str:
        """Copy the volume while its tasks run, and return a summary. Raises FailedPrecondition if the copy fails."""
        copied = specs.VolumeCopy(name=self.key.name, engine=self.key.engine, before=before, moves_to=self._target.id)
        spec = self._build_service_spec("-copy", (*SEND, str(self._port)), copied)
        service = await _await_despite_cancel(self._create_service(replace(spec, mode=specs.ReplicatedJob())))
        output = ""

        async def is_copied() -> bool:
            nonlocal output
            try:
                done = await self._find_completed_task(service, "the copy failed")
            except NotFound:
                raise FailedPrecondition("another client canceled this volume move or started a new one") from None
            if done is None:
                await self._require_nodes_up()
                return False
            output = "".join((await self._context.client.last_log_lines(done.id))[-1:])
            return True

        await self._poll_until(is_copied)
        await remove_service_if_exists(self._context.client, service)
        self._services.remove(service)
        return output or "copied"

    async def start_final_copy(self) -> None:
        """Create the job that copies the remaining data. The leader stops the tasks when each volume has such a job."""
        copied = specs.VolumeCopy(name=self.key.name, engine=self.key.engine, stop=True, moves_to=self._target.id)
        spec = self._build_service_spec("", (*SEND, "--last", str(self._port)), copied)
        receiver = specs.Dependency(service=self._services[0].name)
        await _await_despite_cancel(
            self._create_service(replace(spec, mode=specs.ReplicatedJob(), depends_on=(receiver,)))
        )

    async def finish_move(self, group: Sequence[VolumeMover], check_plan: Callable[[], Awaitable[object]]) -> None:
        """Wait until the leader has moved the volume together with the others in ``group``.

        Raises FailedPrecondition if the tasks continue on the source instead. ``check_plan`` raises the reason that the
        leader rejects the move, if there is one.
        """
        clock = self._context.clock
        started_at = clock.monotonic()

        async def is_move_finished() -> bool:
            is_removed = False
            for mover in group:
                try:
                    await mover._find_completed_task(mover._services[-1], "the final copy failed")
                # The job was removed, either because the move just completed or because the leader aborted it.
                except NotFound:
                    is_removed = True
            pinned = await find_pinned_copy(self._context, self.key)
            if pinned is not None and pinned.node_id == self._target.id:
                return True
            if pinned is not None and pinned.move is not None:
                return False
            await self._require_nodes_up()
            if is_removed:
                await check_plan()
                raise FailedPrecondition("the volume move was aborted")
            if clock.monotonic() > started_at + READY_TIMEOUT_S:  # The leader hasn't started the move.
                await check_plan()
                raise FailedPrecondition(
                    f"cannot move {self.key.name}: run `swarmctl volume ls` to see what else uses it"
                )
            return False

        await self._poll_until(is_move_finished)

    async def _find_completed_task(self, service: Service, failure_prefix: str) -> Task | None:
        """Return a job's task if it has completed.

        Raises FailedPrecondition with the last log line if the task failed, or NotFound if the job was removed.
        """
        client = self._context.client
        tasks = await client.services.tasks(service.id)
        failed = next((each for each in tasks if each.status.state > TaskState.COMPLETE), None)
        if failed is not None:
            # Check the nodes first, because a node that is down explains the failure better than the task's error does.
            await self._require_nodes_up()
            output = await client.last_log_lines(failed.id)
            hint = await self._suggest_pin() if failed.status.state is TaskState.REJECTED else ""
            reasons = dict.fromkeys(filter(None, (*output[-1:], failed.status.error, hint)))
            raise FailedPrecondition(f"{failure_prefix}: {'; '.join(reasons)}")
        return next((each for each in tasks if each.status.state is TaskState.COMPLETE), None)

    async def _suggest_pin(self) -> str:
        """Return the remedy for a pinned volume that its node has not reported, or an empty string."""
        pinned = await find_pinned_copy(self._context, self.key)
        if pinned is None or pinned.held.made_at:
            return ""
        return f"if it was never created on {self._source.name}, choose its node with `swarmctl volume pin` instead"

    async def _require_nodes_up(self) -> None:
        """Raise FailedPrecondition if the source or target node is down or was removed."""
        for endpoint_node, role in ((self._source, "source"), (self._target, "destination")):
            with suppress(NotFound):
                node = await self._context.client.nodes.get(endpoint_node.id)
                if is_node_up(node):
                    continue
            raise FailedPrecondition(f"{role} node {endpoint_node.name} is down or was removed")

    async def _poll_until(self, condition: Callable[[], Awaitable[bool]]) -> None:
        """Poll until a condition is true, and report progress periodically.

        If no manager responds, for example during a slow leader election, keep polling for up to ``MANAGER_TIMEOUT_S``.
        """
        clock = self._context.clock
        started_at = responded_at = reported_at = clock.monotonic()
        while True:
            try:
                if await condition():
                    return
                responded_at = clock.monotonic()
            except (Unavailable, DeadlineExceeded) as error:
                if clock.monotonic() > responded_at + MANAGER_TIMEOUT_S:
                    raise
                if reported_at <= responded_at or clock.monotonic() > reported_at + REPORT_INTERVAL_S:
                    reported_at = clock.monotonic()
                    self._context.output.print_to_stderr(
                        f"{self.key.name}: no manager is responding, waiting for one: {error}"
                    )
            if clock.monotonic() > reported_at + REPORT_INTERVAL_S:
                reported_at = clock.monotonic()
                self._context.output.print_to_stderr(
                    f"{self.key.name}: still moving after {reported_at - started_at:.0f} s"
                )
            await asyncio.sleep(CHECK_INTERVAL_S)
