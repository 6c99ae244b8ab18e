"""Gets a build task from the leader, and connects the client to the program in it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import Final

from swarmbus.client.client import call_method
from swarmbus.client.task_exec import ExecSession
from swarmbus.features.applications.cluster_builds import messages
from swarmbus.features.applications.cluster_builds.messages import BuildNeeds, BuildStatus
from swarmbus.kit.errors import FailedPrecondition, NotFound, SwarmError, Unavailable, Unimplemented
from swarmbus.kit.messages.exec import RunCommand
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.runtime.ids import SystemIds
from swarmbus.operations.context import Context

POLL_INTERVAL_S: Final = 0.5
FINISH_TIMEOUT_S: Final = 3.0


class NoBuildNode(FailedPrecondition):
    """No node can run this build, and waiting wouldn't help."""


class ClusterBuild:
    """A running build task. ``session`` is connected to its program."""

    def __init__(self, context: Context, ticket: str, status: BuildStatus, session: ExecSession) -> None:
        self._context = context
        self._ticket = ticket
        self.task_id = status.task_id or TaskId("")
        self.node_name = status.node_name
        self.architecture = status.architecture
        self.memory_bytes = status.memory_bytes
        self.session = session

    async def store_image(self, image_id: str) -> tuple[int, str]:
        """Store an image that the program has offered. Return the port at which nodes pull it, and its digest."""
        request = messages.StoreImageRequest(ticket=self._ticket, image_id=image_id)
        stored = await call_method(self._context.client, messages.STORE_BUILD_IMAGE, request)
        for note in stored.notes:
            self._context.output.print_to_stderr(note)
        return stored.port, stored.digest


@asynccontextmanager
async def open_build(context: Context, needs: BuildNeeds) -> AsyncIterator[ClusterBuild]:
    """Wait for a node, and yield a build whose task is removed when the context exits.

    Raises NoBuildNode, or Unavailable if the build was interrupted and can be repeated. Close one build before opening
    the next, which may otherwise wait for the same node.
    """
    client, ticket = context.client, SystemIds().new("build")
    try:
        status = await _wait_for_task(context, messages.StartBuildRequest(ticket=ticket, needs=needs))
        assert status.task_id is not None
        async with AsyncExitStack() as stack:
            command = RunCommand(argv=messages.PROGRAM_COMMAND, input=True)
            try:
                session = await stack.enter_async_context(client.exec.open(status.task_id, command))
            except (NotFound, FailedPrecondition) as error:
                raise Unavailable(f"the build on {status.node_name} was interrupted: {error}") from error
            yield ClusterBuild(context, ticket, status, session)
    finally:
        with suppress(SwarmError, TimeoutError):  # The leader also removes the task.
            async with asyncio.timeout(FINISH_TIMEOUT_S):
                await call_method(client, messages.FINISH_BUILD, messages.FinishBuildRequest(ticket=ticket))


async def _wait_for_task(context: Context, request: messages.StartBuildRequest) -> BuildStatus:
    reported = ""
    while True:
        try:
            status = await call_method(context.client, messages.START_BUILD, request)
        except Unimplemented:
            status = BuildStatus(unsupported="a manager runs an earlier version")
        if status.unsupported:
            raise NoBuildNode(f"no node can build: {status.unsupported}")
        if status.task_id is not None:
            return status
        if status.waits_for and status.waits_for != reported:
            context.output.print_to_stderr(f"waiting to build: {status.waits_for}")
        reported = status.waits_for
        await asyncio.sleep(POLL_INTERVAL_S)
