"""Copies an image from a build task to the image store, and verifies the digest. It runs in the runner."""

from __future__ import annotations

from swarmbus.client.task_exec import ExecFailed
from swarmbus.features.applications.cluster_builds.messages import EXPORT_COMMAND, ImageTransfer, StoredImage
from swarmbus.kit.errors import NotFound, Unavailable
from swarmbus.kit.messages.exec import OpenExec, RunCommand
from swarmbus.operations.context import CallbackReporter, Context
from swarmbus.operations.images.push import StreamedImage, upload_image
from swarmbus.operations.stored.jobs import RunningJob


async def transfer_image(job: RunningJob) -> StoredImage:
    return await pipe_image(job.context, job.decode_arguments(ImageTransfer))


async def pipe_image(context: Context, transfer: ImageTransfer) -> StoredImage:
    export = OpenExec(task_id=transfer.task_id, act=RunCommand(argv=EXPORT_COMMAND, input=True))
    image = StreamedImage(transfer.image_id, export, transfer.node_id)
    notes: list[str] = []
    quiet = Context(context.client, CallbackReporter(lambda event: notes.append(event.message)), context.clock)
    try:
        port, digest = await upload_image(quiet, image, stack=transfer.stack)
    except (ExecFailed, NotFound, Unavailable) as error:
        return StoredImage(interruption=str(error))
    return StoredImage(port=port, digest=digest, notes=tuple(notes))
