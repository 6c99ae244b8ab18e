"""Gets a build task from the leader, sends its program a job, and reads the program's events."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from tempfile import TemporaryFile
from typing import Final

from msgspec.structs import replace

from swarmbus.client.client import call_method
from swarmbus.client.task_exec import ExecFailed
from swarmbus.features.applications.cluster_builds import messages
from swarmbus.features.applications.cluster_builds.jobs import (
    BUILD,
    BuildEvent,
    BuildFailure,
    BuildInput,
    BuildResult,
    Job,
    LogLine,
    ProbeOutput,
)
from swarmbus.features.applications.cluster_builds.messages import DURATION_S_MAX, BuildNeeds, BuildStatus
from swarmbus.features.applications.cluster_builds.source_archive import pack_source
from swarmbus.kit.errors import (
    Details,
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    SwarmError,
    Unavailable,
    get_hints,
)
from swarmbus.kit.messages.exec import CHUNK_BYTES_MAX
from swarmbus.kit.model.status.transient import is_transient
from swarmbus.kit.model.syntax.value_parsing import format_transfer_size
from swarmbus.kit.runtime.ids import SystemIds
from swarmbus.operations.context import Context
from swarmbus.operations.task_calls import OpenCall, ProgramFailed, open_call

POLL_INTERVAL_S: Final = 0.5
RETRY_MS: Final = 30_000
FINISH_TIMEOUT_S: Final = 5.0
_LOCAL_HINT: Final = "to build on this computer instead, deploy with --build local"
_ERRORS: Final[dict[int, type[SwarmError]]] = {each.code: each for each in (InvalidArgument, Unavailable)}
"""The errors that builders raise besides FailedPrecondition. A build can't cause any other one in the client."""


class NoBuildNode(FailedPrecondition):
    """No node can run this build. The error is transient if nodes are down or short of memory."""


class ClusterBuild:
    """A running build task. ``program`` is the call to its program."""

    def __init__(
        self,
        context: Context,
        ticket: str,
        status: BuildStatus,
        program: OpenCall[BuildInput, BuildEvent],
        report: Callable[[str], None],
    ) -> None:
        self._context = context
        self._ticket = ticket
        self._report = report
        self.node_name = status.node_name
        self.memory_bytes = status.memory_bytes
        self.program = program

    async def read[Reply: (BuildResult, ProbeOutput)](self, kind: type[Reply]) -> Reply:
        """Report the log until the program replies. Raises the build's error."""
        while isinstance(event := await self.program.receive(), LogLine):
            self._report(f"    {event.text}" if event.is_output else self._name_node(event.text))
        if isinstance(event, BuildFailure):
            error = _ERRORS.get(event.code, FailedPrecondition)(
                self._name_node(event.message), Details(problems=event.problems, retry_ms=1000 * event.is_temporary)
            )
            for note in event.notes:
                error.add_note(self._name_node(note))
            raise error
        if not isinstance(event, kind):
            raise FailedPrecondition(f"the build on {self.node_name} sent an invalid message")
        return event

    def _name_node(self, text: str) -> str:
        """Adapt a builder's message, which is written for a local build."""
        return text.replace("this computer", f"node {self.node_name}")

    async def store_image(self, image_id: str) -> tuple[int, str]:
        """Store an image that the program has offered. Return the port at which nodes pull it, and its digest."""
        request = messages.StoreImageRequest(ticket=self._ticket, image_id=image_id)
        self._context.output.print_to_stderr(f"copying the image from the build on {self.node_name} to the image store")
        stored = messages.StoredImage()
        while not stored.digest:
            stored = await call_method(self._context.client, messages.STORE_BUILD_IMAGE, request)
            if stored.interruption:
                raise Unavailable(stored.interruption)
        for note in stored.notes:
            self._context.output.print_to_stderr(note)
        return stored.port, stored.digest


@asynccontextmanager
async def start_job(
    context: Context, needs: BuildNeeds, job: Job, directory: Path, files: Iterable[str], report: Callable[[str], None]
) -> AsyncIterator[ClusterBuild]:
    """Run a job on a node, which is occupied until the context exits. Raises as ``open_build`` does."""
    with TemporaryFile() as source:
        await asyncio.to_thread(pack_source, directory, files, source)
        size = source.tell()
        source.seek(0)
        async with open_build(context, needs, report) as build:
            amount = format_transfer_size(size)
            report(f"sending {amount} of source to {build.node_name} (memory limit: {build.memory_bytes >> 20} MiB)")
            job = replace(job, source_bytes=size, memory_bytes=build.memory_bytes, secrets=needs.secrets)
            await build.program.send(job)
            while data := await asyncio.to_thread(source.read, CHUNK_BYTES_MAX):
                await build.program.send(data)
            yield build


@asynccontextmanager
async def open_build(context: Context, needs: BuildNeeds, report: Callable[[str], None]) -> AsyncIterator[ClusterBuild]:
    """Wait for a node, and yield a build whose task is removed when the context exits.

    Raises NoBuildNode, or Unavailable if the build was interrupted and can be repeated. Close one build before opening
    the next, which may otherwise wait for the same node.
    """
    ticket, clock = SystemIds().new("build"), context.clock
    try:
        status = await _wait_for_task(context, messages.StartBuildRequest(ticket=ticket, needs=needs))
        assert status.task_id is not None, "the wait ends when the task runs"
        program = None
        started_at = clock.wall()
        try:
            async with open_call(context, status.task_id, BUILD, lambda text: report(f"    {text}")) as program:
                yield ClusterBuild(context, ticket, status, program, report)
        except SwarmError as error:
            is_lost = isinstance(error, ExecFailed | ProgramFailed) or is_transient(error)
            if program is None:
                is_lost = is_lost or isinstance(error, NotFound | FailedPrecondition)
            if not is_lost:
                raise
            last = await _finish(context, ticket, has_died=True)
            if clock.wall() - started_at > DURATION_S_MAX - messages.START_TIMEOUT_S:
                last = BuildStatus(failure=f"it exceeded the limit of {DURATION_S_MAX / 60:g} minutes")
            elif not last.failure:
                last = BuildStatus(failure=_describe_loss(error), is_temporary=True)
            failure = _convert_failure(last, status.node_name)
            failure.__notes__[:0] = get_hints(error)
            raise failure from error
    finally:
        await _finish(context, ticket)


async def _finish(context: Context, ticket: str, *, has_died: bool = False) -> BuildStatus:
    request = messages.FinishBuildRequest(ticket=ticket, has_died=has_died)
    with suppress(SwarmError, TimeoutError):  # The leader also removes the task without this request.
        async with asyncio.timeout(FINISH_TIMEOUT_S):
            return await call_method(context.client, messages.FINISH_BUILD, request)
    return BuildStatus()


def _describe_loss(error: SwarmError) -> str:
    return f"the build program exited with code {error.exit_code}" if isinstance(error, ProgramFailed) else str(error)


def _convert_failure(status: BuildStatus, node: str) -> SwarmError:
    subject = f"the build on {node}" if node else "the build"
    if status.is_temporary:
        return Unavailable(f"{subject} was interrupted: {status.failure}", hint="deploy again")
    return FailedPrecondition(f"{subject} failed: {status.failure}", hint=_LOCAL_HINT)


async def _wait_for_task(context: Context, request: messages.StartBuildRequest) -> BuildStatus:
    reported = ""
    while True:
        try:
            status = await call_method(context.client, messages.START_BUILD, request)
        except FailedPrecondition as error:  # For example, the stack's quota has no capacity for the task.
            error.add_note(_LOCAL_HINT)
            raise
        if status.unsupported:
            details = Details(retry_ms=RETRY_MS if status.is_temporary else 0)
            raise NoBuildNode(f"no node can build: {status.unsupported}", details, hint=_LOCAL_HINT)
        if status.failure:
            raise _convert_failure(status, status.node_name)
        if status.task_id is not None:
            return status
        if status.waits_for and status.waits_for != reported:
            context.output.print_to_stderr(f"waiting to build: {status.waits_for}")
        reported = status.waits_for
        await asyncio.sleep(POLL_INTERVAL_S)
