"""Copies images between a node's image stores and a repository.

Each snapshot is a *bundle*: the concatenated blobs of some images, without those that an earlier bundle has. So a
deployment reads only its new layers, and with restic 0.17 or later, no blob is staged on disk.

Invariants:

- A blob is verified against its digest on the way in and on the way out.
- A blob belongs to one stack, as in the stores, so a digest gives no access to another stack's content.
"""

from __future__ import annotations

import hashlib
import sys
from collections.abc import Collection, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import IO, Annotated, Final

import msgspec
from msgspec import Meta

from swarmbus.addons.images.peer_downloads import STALL_TIMEOUT_S
from swarmbus.addons.images.server import MANIFEST_BYTES_MAX
from swarmbus.addons.images.stack_store import StackBlobStore, locate_store
from swarmbus.addons.images.store import BlobStore, StoreFull, store_for_task
from swarmbus.features.recovery.core.store_service import READ_BLOBS
from swarmbus.features.recovery.programs.repositories import FILE_NAME, add_snapshot, list_snapshots, read_value
from swarmbus.features.volume_backups.core.branches import Snapshot
from swarmbus.features.volume_backups.programs.restic import ResticRepository
from swarmbus.kit.errors import DataLoss, NotFound, SwarmError
from swarmbus.kit.model.syntax.image_names import (
    encode_stack_name,
    find_image_stack,
    get_store_key,
    parse_registry_host,
    split_image,
)
from swarmbus.kit.model.value import Value
from swarmbus.kit.runtime.blocking_http import open_response
from swarmbus.kit.runtime.files import READ_BYTES, read_chunks

BUNDLE_BYTES: Final = 128 << 20
"""Small images share a bundle up to this size, because each start of restic takes about a second."""
BLOBS_MAX: Final = 4000
"""Limits the blobs of an image, and the index of a bundle, which must fit on restic's command line."""
_PARALLEL_MANIFESTS: Final = 8
_PARALLEL_BUNDLES: Final = 3
_Digest = Annotated[str, Meta(pattern=r"\Asha256:[0-9a-f]{64}\Z")]


class _Blob(Value):
    """A descriptor in a manifest or a bundle."""

    digest: _Digest
    size: Annotated[int, Meta(ge=0, le=1 << 50)]
    stack: str = ""


class _Manifest(Value):
    config: _Blob
    layers: Annotated[tuple[_Blob, ...], Meta(max_length=BLOBS_MAX)]


class _Bundle(Value):
    blobs: tuple[_Blob, ...]
    """The content, in order."""
    images: dict[str, tuple[_Blob, ...]]
    """All blobs of the images that the bundle completes, by ``get_store_key``."""


class ImageRepository:
    def __init__(self, repository: ResticRepository, snapshots: Iterable[Snapshot]) -> None:
        self._repository = repository
        self._bundles = {each: bundle for each in snapshots if (bundle := read_value(each, _Bundle)) is not None}
        self._blobs = {*each.blobs for each in self._bundles.values()}
        self._images = {**each.images for each in self._bundles.values()}

    def _get_blobs(self, image: str) -> tuple[_Blob, ...]:
        """Return an image's blobs, or nothing unless the repository has all of them."""
        blobs = self._images.get(get_store_key(image), ())
        return blobs if self._blobs.issuperset(blobs) else ()

    def measure(self, images: Iterable[str]) -> dict[str, int]:
        counted: set[_Blob] = set()
        sizes = {}
        for image in images:
            if blobs := self._get_blobs(image):
                sizes[image] = sum(each.size for each in set(blobs) - counted)
                counted.update(blobs)
        return sizes

    def list_unused_bundles(self, keys: Collection[str]) -> list[Snapshot]:
        """Return the bundles that the images with these store keys don't need."""
        used = {*self._images.get(key, ()) for key in keys}
        return [
            x
            for x, each in self._bundles.items()
            if used.isdisjoint(each.blobs) and each.images.keys().isdisjoint(keys)
        ]

    def save(self, images: Iterable[str], skipped: Collection[str]) -> dict[str, str]:
        """Upload the images that are missing, and return the problems of those that the nodes can't provide."""
        missing = [each for each in images if not self._get_blobs(each)]
        problems = {each: "no node has it" for each in missing if each in skipped}
        group: dict[str, tuple[_Blob, ...]] = {}
        with ThreadPoolExecutor(_PARALLEL_MANIFESTS) as pool:
            manifests = {each: pool.submit(_fetch_blob_list, each) for each in missing if each not in problems}
            for image, manifest in manifests.items():
                try:
                    blobs = manifest.result()
                except SwarmError as error:
                    problems[image] = error.message
                    continue
                listed = [*each for each in (*group.values(), blobs)]
                if len(listed) > BLOBS_MAX or sum(each.size for each in set(listed) - self._blobs) > BUNDLE_BYTES:
                    problems |= self._save_bundle(group)
                    group = {}
                group[image] = blobs
        return problems | self._save_bundle(group)

    def _save_bundle(self, images: dict[str, tuple[_Blob, ...]]) -> dict[str, str]:
        problems: dict[str, str] = {}
        while left := {image: blobs for image, blobs in images.items() if image not in problems}:
            sources = {blob: image for image, blobs in left.items() for blob in blobs if blob not in self._blobs}
            # restic rejects empty input, so a manifest is stored even if another bundle has it.
            sources |= {blobs[-1]: image for image, blobs in left.items()}
            bundle = _Bundle(blobs=tuple(sources), images={get_store_key(x): blobs for x, blobs in left.items()})
            with TemporaryDirectory() as name:
                Path(name, "sources").write_bytes(msgspec.msgpack.encode(list(sources.items())))
                try:
                    add_snapshot(self._repository, bundle, *READ_BLOBS, name)
                except SwarmError:
                    if not Path(name, "problem").exists():
                        raise
                    problems |= msgspec.msgpack.decode(Path(name, "problem").read_bytes(), type=dict[str, str])
                    continue
            self._blobs.update(sources)
            break
        return problems

    def restore(self, images: Sequence[str]) -> dict[str, str]:
        """Write and lease images in this node's stores, and return the problems of those that remain incomplete."""
        stores = {stack: _open_store(stack) for stack in set(map(find_image_stack, images))}
        blobs = {x for image in images for x in self._get_blobs(image) if x.stack == find_image_stack(image)}
        wanted = {each for each in blobs if stores[each.stack].lease_blob(each.digest) is None}
        failures: dict[_Blob, str] = {}

        def extract(snapshot: Snapshot) -> None:
            content = self._bundles[snapshot].blobs
            for _ in range(2):  # The first attempt may have failed in an outage that is over.
                if wanted.isdisjoint(content):
                    return
                try:
                    with self._repository.stream_restic_output("dump", "-q", snapshot.id, FILE_NAME) as stream:
                        for blob in content:
                            store = stores[blob.stack] if blob in wanted else None
                            failures[blob] = _extract_blob(stream, blob, store)
                            if not failures[blob]:
                                wanted.discard(blob)
                except SwarmError as error:
                    list_snapshots(self._repository)  # An outage isn't damage, and raises its own error here.
                    failures.update(dict.fromkeys(wanted.intersection(content), f"its backup is damaged: {error}"))

        with ThreadPoolExecutor(_PARALLEL_BUNDLES) as pool:
            list(pool.map(extract, self._bundles))
        _open_store("").finish_upload(0)  # The agent then reports its new copies.
        return {
            image: next(filter(None, map(failures.get, self._get_blobs(image))), "its backup is incomplete")
            for image in images
            if not _has_image(stores[find_image_stack(image)], image)
        }


def _open_store(stack: str) -> BlobStore:
    # The images were within the stack's limit when they were uploaded, and this node's disk may imply a lower one.
    store = StackBlobStore(locate_store(), stack, limit_bytes=sys.maxsize) if stack else store_for_task(Path.cwd())
    store.open()
    return store


def _extract_blob(stream: IO[bytes], blob: _Blob, store: BlobStore | None) -> str:
    """Read a bundle's next blob, write it to a store if there is one, and return the problem, if any."""
    chunks, problem = read_chunks(stream, blob.size), ""
    try:
        if store is not None:
            store.put(_verify_chunks(chunks, blob), blob.size)
    except (StoreFull, DataLoss) as error:
        problem = error.message
    for _ in chunks:
        pass
    return problem


def _has_image(store: BlobStore, image: str) -> bool:
    path = store.find_blob_path(split_image(image)[2])
    try:
        return path is not None and all(store.lease_blob(x.digest) for x in _parse_manifest(image, path.read_bytes()))
    except DataLoss:
        return False


def write_blobs(directory: Path, output: IO[bytes]) -> None:
    """Write a bundle's content for restic. A failure is also recorded in the directory, with the image that caused it."""
    for blob, image in msgspec.msgpack.decode((directory / "sources").read_bytes(), type=list[tuple[_Blob, str]]):
        try:
            output.writelines(_verify_chunks(_download(image, blob.digest, blob.size), blob))
        except SwarmError as error:
            (directory / "problem").write_bytes(msgspec.msgpack.encode({image: error.message}))
            raise
    output.flush()


def _fetch_blob_list(image: str) -> tuple[_Blob, ...]:
    return _parse_manifest(image, b"".join(_download(image, split_image(image)[2], MANIFEST_BYTES_MAX)))


def _parse_manifest(image: str, content: bytes) -> tuple[_Blob, ...]:
    """Return an image's blobs, with its manifest last. Raises DataLoss."""
    own = _Blob(digest=split_image(image)[2], size=len(content))
    try:
        manifest = msgspec.json.decode(b"".join(_verify_chunks([content], own)), type=_Manifest)
    except msgspec.DecodeError, UnicodeError, RecursionError:
        raise DataLoss(f"{own.digest} is not an image manifest") from None
    stack = find_image_stack(image)
    return tuple(_Blob(digest=x.digest, size=x.size, stack=stack) for x in (manifest.config, *manifest.layers, own))


def _verify_chunks(chunks: Iterable[bytes], blob: _Blob) -> Iterator[bytes]:
    digest, size = hashlib.sha256(), 0
    for chunk in chunks:
        digest.update(chunk)
        size += len(chunk)
        yield chunk
    if (f"sha256:{digest.hexdigest()}", size) != (blob.digest, blob.size):
        raise DataLoss(f"the content of blob {blob.digest} does not match its digest")


def _download(image: str, digest: str, bytes_max: int) -> Iterator[bytes]:
    """Yield a blob from the node's registry, which gets it from other nodes if necessary. Raises NotFound."""
    path = f"/v2/{encode_stack_name(find_image_stack(image) or 'cluster')}/backup/blobs/{digest}"
    try:
        with open_response(HTTPConnection(parse_registry_host(image), timeout=STALL_TIMEOUT_S), path) as response:
            if response.status != HTTPStatus.OK:
                raise NotFound(f"the image store responded with status {response.status} for blob {digest}")
            while bytes_max and (chunk := response.read(min(READ_BYTES, bytes_max))):
                bytes_max -= len(chunk)
                yield chunk
    except (OSError, HTTPException) as error:
        raise NotFound(f"cannot read from the image store: {error}") from None
