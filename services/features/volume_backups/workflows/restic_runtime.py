"""Provides restic as a runtime image, so that a node needs no restic of its own.

``tools/lock-runtimes`` writes its lock, ``restic.json``.
"""

from __future__ import annotations

from collections.abc import Mapping
from importlib.resources import files
from typing import Final

import msgspec

from swarmbus.features.volume_backups.records import RESTIC_RUNTIME
from swarmbus.kit.model.workloads.runtime_images import RUNTIME_NAMESPACE, RuntimeImage
from swarmbus.operations.context import Context
from swarmbus.operations.images.runtime_upload import check_runtime_nodes, upload_locked_image
from swarmbus.operations.packages.locks import LockedRuntime

LOCK_FILE: Final = "restic.json"


def read_restic_lock() -> Mapping[str, LockedRuntime]:
    """Return the packages for each architecture."""
    content = files("swarmbus.features.volume_backups.workflows").joinpath(LOCK_FILE).read_bytes()
    return msgspec.json.decode(content, type=dict[str, LockedRuntime])


async def ensure_restic_image(context: Context) -> str:
    """Return the value of ``container.image`` for a task with restic and ssh. Needs an admin; raises a SwarmError.

    The packages that the cluster lacks are downloaded to the caller's package cache, which the leader doesn't have.
    """
    lock = read_restic_lock()
    image = RuntimeImage(runtimes={name: {RESTIC_RUNTIME: lock[name].to_runtime()} for name in sorted(lock)})
    title = f"{RESTIC_RUNTIME}:{next(iter(lock.values())).version}"
    check_runtime_nodes(await context.list_nodes(), image, title, "add a node with that architecture")
    port = await upload_locked_image(context, image, lock.values(), title)
    return f"127.0.0.1:{port}/{RUNTIME_NAMESPACE}/{title}@{image.compute_digest()}"
