"""Streams an image from a build task to the image store. The runner neither stores nor parses the archive."""

from __future__ import annotations

from collections.abc import AsyncGenerator

from swarmbus.client.task_exec import ExecFailed
from swarmbus.features.applications.cluster_builds.messages import EXPORT_COMMAND, ImageTransfer, StoredImage
from swarmbus.kit.errors import FailedPrecondition, NotFound, Unavailable
from swarmbus.kit.messages.exec import CHUNK_BYTES_MAX, RunCommand
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.states import LogStream
from swarmbus.operations.context import CallbackReporter, Context
from swarmbus.operations.images.push import StreamedImage, upload_image
from swarmbus.operations.stored.jobs import RunningJob


async def transfer_image(job: RunningJob) -> StoredImage:
    transfer = job.decode_arguments(ImageTransfer)
    return await pipe_image(job.context, transfer.task_id, transfer.image_id, transfer.stack)


async def pipe_image(context: Context, task_id: TaskId, image_id: str, stack: str) -> StoredImage:
    async def read_chunks(held: frozenset[str]) -> AsyncGenerator[bytes]:
        pending = b""
        async with context.client.exec.open(task_id, RunCommand(argv=EXPORT_COMMAND, input=True)) as session:
            await session.send_all("\n".join((image_id, *held)).encode())
            async for chunk in session.output():
                if chunk.stream is LogStream.STDOUT:
                    pending += chunk.data
                while len(pending) >= CHUNK_BYTES_MAX:  # Each chunk costs a round trip to the store.
                    yield pending[:CHUNK_BYTES_MAX]
                    pending = pending[CHUNK_BYTES_MAX:]
        if session.exit_code != 0:
            kind = FailedPrecondition if session.exit_code == 1 else ExecFailed
            raise kind(f"cannot read image {image_id} from the build: exit code {session.exit_code}")
        yield pending

    notes: list[str] = []
    quiet = Context(context.client, CallbackReporter(lambda event: notes.append(event.message)), context.clock)
    try:
        port, digest = await upload_image(quiet, StreamedImage(image_id, read_chunks), stack=stack)
    except (ExecFailed, NotFound, Unavailable) as error:
        return StoredImage(interruption=str(error))
    return StoredImage(port=port, digest=digest, notes=tuple(notes))
