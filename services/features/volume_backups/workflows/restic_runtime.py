"""Provides restic as a runtime image, so that a node needs no restic of its own.

``tools/lock-runtimes`` writes its lock, ``restic.json``.
"""

from __future__ import annotations

from collections.abc import Mapping
from importlib.resources import files
from typing import Final

import msgspec

from swarmbus.features.volume_backups.records import RESTIC_RUNTIME
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.workloads.runtime_images import RUNTIME_NAMESPACE, RuntimeImage
from swarmbus.operations.context import Context
from swarmbus.operations.images.push import name_stored_image
from swarmbus.operations.images.runtime_upload import check_runtime_nodes, upload_locked_image
from swarmbus.operations.packages.locks import LockedRuntime

LOCK_FILE: Final = "restic.json"


def read_restic_lock() -> Mapping[str, LockedRuntime]:
    """Return the packages for each architecture."""
    content = files("swarmbus.features.volume_backups.workflows").joinpath(LOCK_FILE).read_bytes()
    return msgspec.json.decode(content, type=dict[str, LockedRuntime])


async def ensure_restic_image(context: Context, current: str = "") -> str:
    """Return the value of ``container.image`` for a task with restic and ssh. Needs an admin; raises a SwarmError.

    The packages that the cluster lacks are downloaded to the caller's package cache, which the leader doesn't have.
    If that fails, the result is ``current``. It is empty if a node can't run them: tasks then use their node's restic.
    """
    lock = read_restic_lock()
    image = RuntimeImage(runtimes={name: {RESTIC_RUNTIME: lock[name].to_runtime()} for name in sorted(lock)})
    title = f"{RESTIC_RUNTIME}:{next(iter(lock.values())).version}"
    nodes = [each for each in await context.list_nodes() if each.backed_up_at is None]
    fallback = ""
    try:
        for architecture in sorted({each.description.platform.architecture for each in nodes}):
            check_runtime_nodes((x for x in nodes if x.description.platform.architecture == architecture), image, title)
        fallback = current
        port = await upload_locked_image(context, image, lock.values(), title)
    except FailedPrecondition as error:
        own = "each node needs its own restic instead, which `apt install restic` installs"
        context.output.print_to_stderr(f"warning: {error}; {'keeping the current runtime' if fallback else own}")
        return fallback
    return await name_stored_image(context, f"127.0.0.1:{port}/{RUNTIME_NAMESPACE}/{title}@{image.compute_digest()}")
