"""Sends a job and its source to a build task, and reads the events of the program there."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import aclosing, asynccontextmanager, suppress
from pathlib import Path
from tempfile import TemporaryFile
from typing import Final

import msgspec
from msgspec.structs import replace

from swarmbus.client.task_exec import ExecFailed
from swarmbus.features.applications.cluster_builds.jobs import (
    EVENT_BYTES_MAX,
    BuildEvent,
    BuildFailure,
    BuildResult,
    Job,
    LogLine,
    ProbeOutput,
    encode_line,
)
from swarmbus.features.applications.cluster_builds.messages import BuildNeeds
from swarmbus.features.applications.cluster_builds.session import ClusterBuild, open_build
from swarmbus.features.applications.cluster_builds.source_archive import pack_source
from swarmbus.kit.errors import Details, FailedPrecondition, InvalidArgument, SwarmError, Unavailable
from swarmbus.kit.messages.exec import CHUNK_BYTES_MAX
from swarmbus.kit.model.states import LogStream
from swarmbus.kit.model.syntax.value_parsing import format_transfer_size
from swarmbus.operations.context import Context

_ERRORS: Final[dict[int, type[SwarmError]]] = {each.code: each for each in (InvalidArgument, Unavailable)}
"""The errors that builders raise besides FailedPrecondition. A build can't cause any other one in the client."""


class RunningJob:
    def __init__(self, build: ClusterBuild, report: Callable[[str], None]) -> None:
        self.build = build
        self._report = report
        self._chunks = build.session.output()
        self._pending = bytearray()

    async def send(self, data: bytes) -> None:
        with suppress(SwarmError):  # The output has the reason.
            await self.build.session.write(data)

    async def read[Reply: (BuildResult, ProbeOutput)](self, kind: type[Reply]) -> Reply:
        """Report the log until the program replies. Raises the build's error."""
        while isinstance(event := await self._read_event(), LogLine):
            self._report(f"    {event.text}" if event.is_output else self._name_node(event.text))
        if isinstance(event, BuildFailure):
            error = _ERRORS.get(event.code, FailedPrecondition)(
                self._name_node(event.message), Details(problems=event.problems, retry_ms=1000 * event.is_temporary)
            )
            for note in event.notes:
                error.add_note(self._name_node(note))
            raise error
        if not isinstance(event, kind):
            raise FailedPrecondition(f"the build on {self.build.node_name} sent an invalid message")
        return event

    async def aclose(self) -> None:
        await self._chunks.aclose()

    async def _read_event(self) -> BuildEvent | None:
        while (end := self._pending.find(b"\n")) < 0:
            if len(self._pending) > EVENT_BYTES_MAX:
                return None
            if (chunk := await anext(self._chunks, None)) is None:
                raise ExecFailed(f"the build program exited with code {self.build.session.exit_code}")
            if chunk.stream is LogStream.STDERR:
                return LogLine(chunk.data.decode(errors="replace").rstrip(), is_output=True)
            self._pending += chunk.data
        line = self._pending[:end]
        del self._pending[: end + 1]
        try:
            event: BuildEvent = msgspec.json.decode(line, type=BuildEvent)
        except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
            return None
        return event

    def _name_node(self, text: str) -> str:
        """Adapt a builder's message, which is written for a local build."""
        return text.replace("this computer", f"node {self.build.node_name}")


@asynccontextmanager
async def start_job(
    context: Context, needs: BuildNeeds, job: Job, directory: Path, files: Iterable[str], report: Callable[[str], None]
) -> AsyncIterator[RunningJob]:
    """Run a job on a node, which is occupied until the context exits. Raises as ``open_build`` does."""
    with TemporaryFile() as source:
        await asyncio.to_thread(pack_source, directory, files, source)
        size = source.tell()
        source.seek(0)
        async with open_build(context, needs) as build, aclosing(RunningJob(build, report)) as running:
            amount = format_transfer_size(size)
            report(f"sending {amount} of source to {build.node_name} (memory limit: {build.memory_bytes >> 20} MiB)")
            job = replace(job, source_bytes=size, memory_bytes=build.memory_bytes, secrets=needs.secrets)
            await running.send(encode_line(job))
            while data := await asyncio.to_thread(source.read, CHUNK_BYTES_MAX):
                await running.send(data)
            yield running
