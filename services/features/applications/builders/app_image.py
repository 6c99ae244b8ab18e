"""Packs a directory as an image of content-addressed chunks, in the ``docker save`` format.

Nodes then store and share applications in the same way as images. Chunk boundaries are chosen by hashing relative file
names, so they don't depend on the directory's location. A changed or new file therefore affects only one chunk, and the
other chunks aren't uploaded again.

The chunks of an unchanged runtime are deferred: their digests come from a cache, and they are packed only for a node
that lacks them. The application's own files are always read.
"""

from __future__ import annotations

import hashlib
import io
import json
import os
import stat
import tarfile
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import SpooledTemporaryFile, TemporaryFile
from typing import IO, Final, Self

from swarmbus.addons.images.archive import encode_tar_entry, encode_tar_symlink
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.specs import Platform
from swarmbus.kit.model.workloads.image_manifests import get_blob_path
from swarmbus.kit.runtime.files import READ_BYTES
from swarmbus.kit.runtime.host.executable_headers import read_binary_platform
from swarmbus.operations.packages.build_cache import compute_cache_key, walk_files

CHUNK_BYTES_MIN: Final = 1 << 18
RUNTIME_CHUNK_BYTES_MIN: Final = 4 << 20
"""Minimum chunk size for runtimes and their packages, which change less often than the application."""
CHUNK_BYTES_MAX: Final = 16 << 20
"""The maximum chunk size.

A chunk ends before a file that would exceed this size. Once it has the minimum size, it also ends after a file whose
name is a chunk boundary.
"""
BOUNDARY_INTERVAL: Final = 4
"""On average, one in this many file names is a chunk boundary, as determined by the name's hash."""
_FORMAT: Final = 1
"""Change this whenever a code change makes the same files produce other chunks."""
ChunkCache = Callable[[str, Callable[[Path], None]], Path]
"""Returns the cached directory with a key. If there is none, the second argument fills it first."""


class PackedApplication:
    """An application directory, packed into a temporary file."""

    def __init__(self, blobs: _BlobWriter, config: bytes, platforms: tuple[Platform, ...]) -> None:
        self._blobs = blobs
        self.layer_sizes = dict(blobs.sizes)
        self.deferred = frozenset(blobs.deferred)
        """The layers that are only links to their digests until ``pack_deferred`` adds them."""
        self.image_id = blobs.add(io.BytesIO(config))
        """The digest of the image config, which identifies all of its content."""
        self.platforms = platforms
        """The platforms that the application's binaries run on. Empty if it has no binaries."""
        self.pack_deferred(self.deferred)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        self._blobs.file.close()

    @property
    def tag(self) -> str:
        """A short content hash. Identical files produce the same tag."""
        return self.image_id.removeprefix("sha256:")[:12]

    def pack_deferred(self, held: Container[str]) -> None:
        """Complete the archive for a node that has the layers in ``held``. Raises FailedPrecondition."""
        contents = [{"Config": get_blob_path(self.image_id), "Layers": list(map(get_blob_path, self.layer_sizes))}]
        self._blobs.finish(held, json.dumps(contents).encode())

    @contextmanager
    def open_archive(self) -> Iterator[IO[bytes]]:
        """Yield the archive from its start."""
        self._blobs.file.seek(0)
        yield self._blobs.file


def pack_files(
    directory: Path,
    names: Sequence[str],
    runtimes: Mapping[str, Sequence[Path]],
    *,
    env: Mapping[str, str] | None,
    path: Sequence[str],
    cache: ChunkCache | None,
) -> PackedApplication:
    """Pack an application's files and its runtime directories, keyed by architecture.

    ``env`` has default variables for tasks, and ``path`` has directories of the application to put on their PATH.
    """
    blobs = _BlobWriter()
    app = [blobs.add(_pack_chunk(directory, chunk)) for chunk in _split_into_chunks(directory, names, CHUNK_BYTES_MIN)]
    parts: dict[str, Mapping[str, list[str]]] = {}
    for architecture, trees in runtimes.items():
        owners = {name: tree for tree in trees for name in sorted(walk_files(tree), key=os.fsencode)}
        chunks = [
            *_add_runtime(blobs, tree, [name for name, owner in owners.items() if owner is tree], cache)
            for tree in trees
        ]
        has_python = any(os.path.lexists(tree / "bin" / "python") for tree in trees)
        parts[architecture] = {"app": app} | ({"python" if has_python else "runtime": chunks} if chunks else {})
    # The config determines the image's ID, so another layout would replace the tasks of unchanged applications.
    per_architecture = [{"architecture": architecture, **part} for architecture, part in parts.items()]
    program = per_architecture if len(parts) > 1 else next(iter(parts.values()), {"app": app})
    description: dict[str, object] = {"program": program, "rootfs": {"type": "layers", "diff_ids": list(blobs.sizes)}}
    if env or path:
        description["task"] = {"env": dict(env or {}), "path": list(path)}
    config = json.dumps(description, sort_keys=True).encode()
    platforms = tuple(Platform(os="linux", architecture=each) for each in parts)
    return PackedApplication(blobs, config, platforms or detect_binary_platforms(directory, names))


def _add_runtime(blobs: _BlobWriter, tree: Path, names: Sequence[str], cache: ChunkCache | None) -> list[str]:
    """Add or defer the chunks of a runtime's files, and return their digests."""

    def pack() -> Iterator[tuple[str, int, list[str]]]:
        for chunk in _split_into_chunks(tree, names, RUNTIME_CHUNK_BYTES_MIN):
            digest = blobs.add(_pack_chunk(tree, chunk))
            yield digest, blobs.sizes[digest], chunk

    def record(entry: Path) -> None:
        (entry / "chunks.json").write_text(json.dumps(list(pack())))

    if cache is None:
        return [digest for digest, _, _ in pack()]
    # Runtimes aren't meant to change, but their files can be hard links. No program can restore a file's ctime.
    statuses = (os.lstat(f"{tree}/{name}") for name in names)
    versions = [(x.st_ino, x.st_mode, x.st_size, x.st_mtime_ns, x.st_ctime_ns) for x in statuses]
    chunks = json.loads((cache(compute_cache_key(_FORMAT, tree, names, versions), record) / "chunks.json").read_bytes())
    for digest, size, chunk in chunks:
        if digest not in blobs.sizes:
            blobs.sizes[digest], blobs.deferred[digest] = size, (tree, chunk)
    return [digest for digest, _, _ in chunks]


def detect_binary_platforms(directory: Path, names: Iterable[str]) -> tuple[Platform, ...]:
    """Return the platform that these files are compiled for. Empty if there are no binaries, or they target several."""
    found = {
        compiled.architecture
        for name in names
        if not (directory / name).is_symlink() and os.access(directory / name, os.X_OK)
        if (compiled := read_binary_platform(directory / name)) is not None and compiled.system == "Linux"
    }
    return tuple(Platform(os="linux", architecture=each) for each in found) if len(found) == 1 else ()


def _split_into_chunks(directory: Path, names: Sequence[str], bytes_min: int) -> Iterator[list[str]]:
    chunk: list[str] = []
    size = 0
    for name in names:
        length = (directory / name).lstat().st_size
        if chunk and size + length > CHUNK_BYTES_MAX:
            yield chunk
            chunk, size = [], 0
        chunk.append(name)
        size += length
        if size >= bytes_min and hashlib.sha256(os.fsencode(name)).digest()[0] % BOUNDARY_INTERVAL == 0:
            yield chunk
            chunk, size = [], 0
    if chunk:
        yield chunk


def _pack_chunk(directory: Path, chunk: Sequence[str]) -> IO[bytes]:
    """Return a chunk as a tar archive that depends only on names, modes, and content.

    It isn't compressed, because compression output can differ between hosts.
    """
    out = SpooledTemporaryFile(CHUNK_BYTES_MAX)  # noqa: SIM115 - the caller closes the file
    with tarfile.open(fileobj=out, mode="w", format=tarfile.PAX_FORMAT) as archive:
        for name in chunk:
            path = directory / name
            status = path.lstat()
            member = tarfile.TarInfo(name)
            if stat.S_ISLNK(status.st_mode):
                member.type, member.linkname = tarfile.SYMTYPE, os.readlink(path)
                archive.addfile(member)
                continue
            member.mode = 0o755 if status.st_mode & stat.S_IXUSR else 0o644
            with path.open("rb") as file:
                member.size = os.fstat(file.fileno()).st_size
                archive.addfile(member, file)
    return out


class _BlobWriter:
    """Writes blobs to an archive, each once, under its digest."""

    def __init__(self) -> None:
        self.file = TemporaryFile()  # noqa: SIM115 - the packed application closes the file
        self.sizes: dict[str, int] = {}
        self.deferred: dict[str, tuple[Path, Sequence[str]]] = {}
        """The directory and the files of each chunk that isn't written yet."""
        self._end = 0
        """The position after the last blob."""

    def add(self, content: IO[bytes]) -> str:
        """Add a blob and return its digest."""
        with content:
            content.seek(0)
            found = hashlib.sha256()
            while data := content.read(READ_BYTES):
                found.update(data)
            digest = f"sha256:{found.hexdigest()}"
            if self.deferred.pop(digest, None) or digest not in self.sizes:
                self.sizes[digest] = content.tell()
                self.file.seek(self._end)
                self._write_member(get_blob_path(digest), content)
                self._end = self.file.tell()
        return digest

    def finish(self, held: Container[str], manifest: bytes) -> None:
        """Write the deferred chunks that aren't in ``held``, links for the others, and the manifest."""
        for digest, (tree, chunk) in tuple(self.deferred.items()):
            with suppress(FileNotFoundError):
                if digest in held or self.add(_pack_chunk(tree, chunk)) == digest:
                    continue
            raise FailedPrecondition(f"the runtime in {tree} was changed during the deployment: deploy again")
        self.file.seek(self._end)
        self.file.writelines(encode_tar_symlink(get_blob_path(each), each) for each in self.deferred)
        self._write_member("manifest.json", io.BytesIO(manifest))
        self.file.write(bytes(2 * tarfile.BLOCKSIZE))
        self.file.truncate()

    def _write_member(self, name: str, content: IO[bytes]) -> None:
        member = tarfile.TarInfo(name)
        member.size = content.seek(0, os.SEEK_END)
        content.seek(0)
        self.file.writelines(encode_tar_entry(member, content))
