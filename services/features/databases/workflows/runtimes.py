"""Puts the runtime image of a database into the cluster's image store, from which nodes install it."""

from __future__ import annotations

from collections.abc import Container

from swarmbus.features.databases.runtimes.catalog import ENGINE_VERSIONS as ENGINE_VERSIONS
from swarmbus.features.databases.runtimes.catalog import (
    RuntimeChoices,
    build_runtime_image,
    name_runtime_image,
    read_lock,
)
from swarmbus.features.databases.runtimes.catalog import resolve_runtime_image as resolve_runtime_image
from swarmbus.operations.context import Context
from swarmbus.operations.images.runtime_upload import check_runtime_nodes, upload_runtime_image
from swarmbus.operations.packages.downloads import MEGABYTE, download_packages, get_package_path


async def ensure_runtime_image(context: Context, runtimes: RuntimeChoices, stack: str = "") -> str:
    """Return the value of ``container.image`` for a task with these runtimes. Raises a SwarmError.

    Only the packages that the cluster lacks are downloaded and uploaded. ``stack`` selects that stack's part of the
    image store, whose images run only confined. If it is empty, the cluster's own store is used, which needs an admin.
    """
    image = build_runtime_image(runtimes)
    title = name_runtime_image(runtimes).rpartition("/")[2]
    locks = (lock for choice in runtimes.values() for lock in read_lock(*choice).values())
    locked = {package.digest: package for lock in locks for package in lock.packages}
    check_runtime_nodes(await context.list_nodes(), image, title)

    async def fetch_packages(held: Container[str]) -> None:
        missing = [locked[each.digest] for each in image.list_packages() if each.digest not in held]
        await download_packages(missing, title, context.output.print_to_stderr)
        if (size_bytes := sum(each.size_bytes for each in missing)) >= MEGABYTE:
            context.output.print_to_stderr(f"uploading {title} to the cluster ({size_bytes / MEGABYTE:.0f} MB)")

    paths = {digest: get_package_path(package) for digest, package in locked.items()}
    port = await upload_runtime_image(context, image, paths, fetch_packages, stack=stack)
    return resolve_runtime_image(runtimes, stack, port=port)
