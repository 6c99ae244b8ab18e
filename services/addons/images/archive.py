"""Converts a ``docker save`` archive into the blobs and manifest that Docker Engine pulls.

There are two archive formats: an older one from before Docker Engine 25, and a newer one from version 25 on. Both list
an image's blobs in ``manifest.json``, which is the only metadata that this module reads.

When an archive is uploaded to another host, each file that the receiver already has is replaced with a symbolic link
whose target is the file's digest.
"""

from __future__ import annotations

import hashlib
import json
import os.path
import re
import sys
import tarfile
from collections.abc import Callable, Container, Iterator
from contextlib import suppress
from functools import partial
from itertools import chain, islice
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO, Final

from swarmbus.addons.images.store import DIGEST, BlobStore, StoreFull
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.workloads.image_manifests import BlobDescriptor, compute_digest, encode_manifest
from swarmbus.kit.runtime.files import read_chunks
from swarmbus.kit.runtime.untrusted_tar import LimitedTarInfo, iter_members

_COMPRESSION_SUFFIXES: Final = {b"\x1f\x8b": "+gzip", b"\x28\xb5": "+zstd"}
"""Media type suffixes, keyed by the first bytes of a compressed layer."""
_CONTENTS: Final = "manifest.json"
_CONTENTS_BYTES_MAX: Final = 4 << 20
UNPACKED_FACTOR: Final = 3
"""Estimates the space for an image's unpacked files and a task's copy of them, as a multiple of its size."""
MEMBERS_MAX: Final = 10_000
_MANIFEST_ESTIMATE_BYTES: Final = 128 << 10
_BLOCK_BYTES: Final = 4096
_CONFIG_FILE_NAME: Final = re.compile(r"([0-9a-f]{64})(?:\.json)?$")
_BLOB_PATH: Final = re.compile(r"blobs/sha256/([0-9a-f]{64})")
"""Matches a blob's path in archives from Docker Engine 25 and later, which name each file after its digest."""


def load_archive(store: BlobStore, stream: IO[bytes], warn: Callable[[str], None] | None = None) -> str:
    """Store and lease an image, and return the digest of its manifest.

    Raises InvalidArgument if the stream isn't a valid image archive, and StoreFull. After StoreFull, a second attempt
    can succeed, because older releases are deleted only once the size of the whole image is known.

    Without ``warn``, a warning is printed to the stream that carries neither the command's digest nor its error.
    """
    store = store.start_upload()
    deleted: list[str] = []
    try:
        config, layers = _store_members(store, stream, deleted)
        deleted += store.free_space_for_image(_MANIFEST_ESTIMATE_BYTES)
        digest = _store_manifest(store, config, layers, is_new=True)
        store.release_leases(image={digest, config, *layers})
        deleted += store.finish_upload(UNPACKED_FACTOR * sum(_describe_blob(store, x).size_bytes for x in set(layers)))
    except BaseException:
        warn = warn or print
        with suppress(OSError):
            store.release_leases()  # The remains of this upload must not block the next one.
        raise
    finally:
        if deleted:
            warn = warn or partial(print, file=sys.stderr)
            warn(f"warning: to free disk space, a node deleted its copy of these older releases: {', '.join(deleted)}")
    return digest


def _measure_rest(store: BlobStore, first: tarfile.TarInfo, others: Iterator[tarfile.TarInfo]) -> int:
    """Return the space that the rest of an archive needs. Reading stops once that can never fit."""
    size = _MANIFEST_ESTIMATE_BYTES
    for member in chain((first,), islice(others, MEMBERS_MAX)):
        named = _BLOB_PATH.fullmatch(member.name)
        if member.isfile() and member.name != _CONTENTS and not (named and store.find_blob_path(f"sha256:{named[1]}")):
            size += max(member.size + _BLOCK_BYTES, store.blob_bytes_min)
            if not store.can_ever_fit(size):
                break
    return size


def is_intact(blob: Path) -> bool:
    """Return whether a stored blob exists, and has the digest in its name."""
    with suppress(FileNotFoundError), blob.open("rb") as stored:
        return f"sha256:{hashlib.file_digest(stored, 'sha256').hexdigest()}" == blob.name
    return False


def _store_file(store: BlobStore, member: tarfile.TarInfo, file: IO[bytes]) -> str:
    """Store a file unless an intact blob has the digest in its name, so that an unchanged layer needs no space."""
    if (
        (named := _BLOB_PATH.fullmatch(member.name))
        and (path := store.lease_blob(f"sha256:{named[1]}"))
        and is_intact(path)
    ):
        return path.name
    return store.put(read_chunks(file), member.size)


def _store_members(store: BlobStore, stream: IO[bytes], deleted: list[str]) -> tuple[str, list[str]]:
    """Store an archive's files, and return the digests of the config and the layers."""
    contents = b""
    digests: dict[str, str] = {}
    try:
        with tarfile.open(fileobj=stream, mode="r|*", tarinfo=LimitedTarInfo) as archive:
            for count, member in enumerate(members := iter_members(archive)):
                if count >= MEMBERS_MAX:
                    raise _invalid_archive_error(f"the image archive has more than {MEMBERS_MAX} files")
                if member.issym() and DIGEST.fullmatch(member.linkname):
                    digests[member.name] = member.linkname if store.lease_blob(member.linkname) else ""
                elif member.issym():  # This link points to an identical layer that appeared earlier in the archive.
                    target = os.path.normpath(os.path.join(os.path.dirname(member.name), member.linkname))
                    digests[member.name] = digests.get(target, "")
                elif member.isfile():
                    file = archive.extractfile(member)
                    assert file is not None, "a regular file must have content"
                    if member.name == _CONTENTS:
                        contents = file.read(_CONTENTS_BYTES_MAX)
                        continue
                    try:
                        digests[member.name] = _store_file(store, member, file)
                    except StoreFull:
                        deleted += store.free_space_for_image(_measure_rest(store, member, members))
                        raise
    except tarfile.TarError as error:
        raise _invalid_archive_error(str(error)) from error
    try:
        images = json.loads(contents)
        parts = [(digests[image["Config"]], [digests[name] for name in image["Layers"]]) for image in images]
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        raise _invalid_archive_error(f"the {_CONTENTS} file does not describe an image in the archive") from error
    if len(parts) != 1:
        raise _invalid_archive_error(f"the archive has {len(parts)} images; save a single image by its tag")
    return parts[0]


def find_image(store: BlobStore, image_id: str) -> str:
    """Lease an image and return the digest of its manifest, or an empty string if the store lacks one of its blobs.

    Docker Engine's image ID is the digest of the image configuration, which lists the layers. With the containerd image
    store, the ID is a different digest, so the lookup finds nothing.
    """
    path = store.find_blob_path(image_id) if DIGEST.fullmatch(image_id) else None
    if path is None or path.stat().st_size > _CONTENTS_BYTES_MAX:
        return ""
    try:
        return _store_manifest(store, image_id, json.loads(path.read_bytes())["rootfs"]["diff_ids"])
    except ValueError, KeyError, TypeError, RecursionError, InvalidArgument:
        return ""


def config_digest_from_manifest(manifest: bytes, digest: str) -> str:
    """Return the digest of a manifest's image configuration, which identifies the image's entire content.

    Returns an empty string if ``manifest`` is invalid or doesn't match ``digest``.
    """
    if compute_digest(manifest) != digest:
        return ""
    try:
        return str(json.loads(manifest)["config"]["digest"])
    except ValueError, KeyError, TypeError:
        return ""


def config_digest_from_archive(archive: IO[bytes]) -> str:
    """Return the digest of an archive's image configuration, taken from its file name, or an empty string."""
    with (
        suppress(tarfile.TarError, ValueError, LookupError, TypeError),
        tarfile.open(fileobj=archive, mode="r|*") as source,
    ):
        for member in source:
            file = source.extractfile(member) if member.name == _CONTENTS else None
            if file is not None:
                found = _CONFIG_FILE_NAME.search(json.loads(file.read(_CONTENTS_BYTES_MAX))[0]["Config"])
                return "" if found is None else f"sha256:{found[1]}"
    return ""


def stream_archive_without_blobs(archive: IO[bytes], held: Container[str]) -> Iterator[bytes]:
    """Yield the archive's bytes, replacing each blob whose digest is in ``held`` with a symbolic link to that digest.

    A corrupt archive doesn't raise an error here, because the receiver rejects it.
    """
    with suppress(tarfile.TarError), tarfile.open(fileobj=archive, mode="r|*") as source:
        for member in source:
            file = source.extractfile(member) if member.isfile() else None
            if file is None:
                yield member.tobuf()
                continue
            blob_match = _BLOB_PATH.fullmatch(member.name)
            if blob_match is not None and f"sha256:{blob_match[1]}" in held:
                yield encode_tar_symlink(member.name, f"sha256:{blob_match[1]}")
            elif blob_match is not None or member.name == _CONTENTS:
                yield from encode_tar_entry(member, file)
            else:
                yield from _entry_or_link(member, file, held)
    yield bytes(2 * tarfile.BLOCKSIZE)


def _entry_or_link(member: tarfile.TarInfo, file: IO[bytes], held: Container[str]) -> Iterator[bytes]:
    """Yield the tar entry for a file that isn't named after its digest, or a link if the receiver already has the file.

    Such files occur in archives from before Docker Engine 25. The whole file is read first to compute its digest.
    """
    content = hashlib.sha256()
    with TemporaryFile() as copy:
        for chunk in read_chunks(file):
            content.update(chunk)
            copy.write(chunk)
        if (digest := f"sha256:{content.hexdigest()}") in held:
            yield encode_tar_symlink(member.name, digest)
            return
        copy.seek(0)
        yield from encode_tar_entry(member, copy)


def encode_tar_entry(member: tarfile.TarInfo, file: IO[bytes]) -> Iterator[bytes]:
    yield member.tobuf()
    yield from read_chunks(file)
    yield bytes(-member.size % tarfile.BLOCKSIZE)


def encode_tar_symlink(name: str, target: str) -> bytes:
    link = tarfile.TarInfo(name)
    link.type, link.linkname = tarfile.SYMTYPE, target
    return link.tobuf()


def _store_manifest(store: BlobStore, config: str, layers: list[str], *, is_new: bool = False) -> str:
    """Store an image's manifest. If ``is_new`` is true, reserve space for it as for the image's other blobs."""
    if len(layers) > MEMBERS_MAX:
        raise _invalid_archive_error(f"the image has more than {MEMBERS_MAX} layers")
    encoded = encode_manifest(_describe_blob(store, config), (_describe_blob(store, layer) for layer in layers))
    return store.put([encoded], len(encoded) if is_new else None)


def _describe_blob(store: BlobStore, digest: str) -> BlobDescriptor:
    path = store.lease_blob(digest) if DIGEST.fullmatch(digest) else None
    if path is None:
        raise _invalid_archive_error("a layer or the image configuration is missing from the archive")
    with path.open("rb") as file:
        return BlobDescriptor(digest, path.stat().st_size, _COMPRESSION_SUFFIXES.get(file.read(2), ""))


def _invalid_archive_error(reason: str) -> InvalidArgument:
    return InvalidArgument.at("image", f"not a valid `docker save` archive: {reason}")
