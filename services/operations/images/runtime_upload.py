"""Uploads a runtime image (``kit/model/workloads/runtime_images.py``) from the files of its packages."""

from __future__ import annotations

import io
import json
import tarfile
from collections.abc import Awaitable, Callable, Container, Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO

from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.networking.engine_names import normalize_architecture
from swarmbus.kit.model.objects import Node
from swarmbus.kit.model.typed_data.node_reports import has_capability
from swarmbus.kit.model.typed_data.report_types import NodeCapability
from swarmbus.kit.model.workloads.image_manifests import get_blob_path
from swarmbus.kit.model.workloads.runtime_images import RuntimeImage
from swarmbus.operations.context import Context
from swarmbus.operations.images.push import ImageUploadSource, upload_image
from swarmbus.operations.packages.locks import LockedRuntime


def check_runtime_nodes(nodes: Iterable[Node], image: RuntimeImage, title: str, hint: str = "") -> None:
    """Raise FailedPrecondition if no node can install an image, so that the user doesn't wait for a pending task."""
    described = [node for node in nodes if node.description.platform.architecture]
    architectures = {normalize_architecture(each.description.platform.architecture) for each in described}
    matching = [
        each for each in described if normalize_architecture(each.description.platform.architecture) in image.runtimes
    ]
    if described and not matching:
        raise FailedPrecondition(
            f"cannot run {title}: it is available only for {' and '.join(sorted(image.runtimes))}, and the nodes have "
            f"{' and '.join(sorted(architectures))}",
            hint=hint or "add a node with that architecture, or run a container image as an ordinary service",
        )
    if matching and not any(has_capability(each, NodeCapability.RUNTIMES) for each in matching):
        raise FailedPrecondition(
            f"cannot run {title}: no node can install runtimes",
            hint="a node needs the process driver and glibc; see `swarmctl node ls`",
        )


async def upload_locked_image(
    context: Context,
    image: RuntimeImage,
    locks: Iterable[LockedRuntime],
    title: str,
    *,
    stack: str = "",
    offline_remedy: str = "",
) -> int:
    """Download and upload the packages that the cluster lacks, and return the store's port. Raises a SwarmError.

    With ``offline_remedy``, nothing is downloaded, and a missing package causes an error with that text.
    """
    locked = {package.digest: package for lock in locks for package in lock.packages}
    paths: dict[str, Path] = {}

    async def fetch_packages(held: Container[str]) -> None:
        missing = [locked[each.digest] for each in image.list_packages() if each.digest not in held]
        if not missing:  # The leader has no package cache, but can use the packages that the cluster has.
            return
        if offline_remedy:
            raise FailedPrecondition(f"the cluster lacks the runtime {title}: {offline_remedy}")
        from swarmbus.operations.packages.downloads import MEGABYTE, download_packages, get_package_path  # noqa: PLC0415 - the leader never downloads

        await download_packages(missing, title, context.output.print_to_stderr)
        paths.update((each.digest, get_package_path(each)) for each in missing)
        if (size_bytes := sum(each.size_bytes for each in missing)) >= MEGABYTE:
            context.output.print_to_stderr(f"uploading {title} to the cluster ({size_bytes / MEGABYTE:.0f} MB)")

    return await upload_runtime_image(context, image, paths, fetch_packages, stack=stack)


async def upload_runtime_image(
    context: Context,
    image: RuntimeImage,
    paths: Mapping[str, Path],
    fetch_packages: Callable[[Container[str]], Awaitable[None]],
    *,
    stack: str,
) -> int:
    """Upload an image unless a node has it, and return the port of the image store. Raises a SwarmError.

    ``paths`` has the file of each package by digest. Its entries are needed only after a call of ``fetch_packages``, which
    receives the digests that it can skip.
    """
    skipped: Container[str] = {each.digest for each in image.list_packages()}

    async def prepare(held: Container[str]) -> None:
        nonlocal skipped
        await fetch_packages(held)
        skipped = held

    source = ImageUploadSource(image.compute_id(), lambda: open_runtime_archive(image, paths, skipped), prepare)
    port, digest = await upload_image(context, source, stack=stack)
    if digest != image.compute_digest():
        raise FailedPrecondition(f"the image store returned the digest {digest} instead of {image.compute_digest()}")
    return port


@contextmanager
def open_runtime_archive(image: RuntimeImage, paths: Mapping[str, Path], held: Container[str]) -> Iterator[IO[bytes]]:
    """Provide the image in the ``docker save`` format. Each package in ``held`` is only a link to its digest."""
    config, layers = get_blob_path(image.compute_id()), []
    with TemporaryFile() as file:
        with tarfile.open(fileobj=file, mode="w") as archive:
            for package in image.list_packages():
                member = tarfile.TarInfo(get_blob_path(package.digest))
                layers.append(member.name)
                if package.digest in held:
                    member.type, member.linkname = tarfile.SYMTYPE, package.digest
                    archive.addfile(member)
                    continue
                member.size = package.size_bytes
                with paths[package.digest].open("rb") as content:
                    archive.addfile(member, content)
            contents = json.dumps([{"Config": config, "Layers": layers}]).encode()
            for name, data in ((config, image.encode_config()), ("manifest.json", contents)):
                member = tarfile.TarInfo(name)
                member.size = len(data)
                archive.addfile(member, io.BytesIO(data))
        file.seek(0)
        yield file
