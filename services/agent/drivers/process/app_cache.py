"""Downloads deployed applications from this node's image registry, caches them, and provides their files to tasks.

An application is an image whose layers are parts of a source directory (``swarmctl stack deploy`` builds it). An
application that bundles Python for several architectures lists the layers for each, and a node downloads only those for
its own architecture.

The cache is in ``<state-dir>/worker/programs`` and has three subdirectories:

- ``images/`` holds a record of each image's trees.
- ``pieces/<digest>/`` holds the files of one layer, which versions of an application share.
- ``trees/<name>/`` holds a complete application, assembled from hard links to the layers' files. This module calls such
  a directory a tree.

Each directory is built under a temporary name and then renamed.

Invariants:

- A directory that has its final name is complete, even if a process crashed while creating it.
- No path or link in a layer points outside the layer's directory.
- A layer from a stack's image is cached for that stack only, so its digest gives no other stack access to it.
- A task's writes change neither the cached files nor another task's files.
"""

from __future__ import annotations

import errno
import hashlib
import io
import json
import os
import platform
import re
import shutil
import stat
import threading
from collections.abc import Callable, Collection, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path, PurePosixPath
from tempfile import TemporaryFile
from typing import IO, TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from swarmbus.agent.drivers.api import NoSpace, Rejected, Temporary
from swarmbus.agent.drivers.process.image_cache import PARTIAL_PREFIX, ImageCache
from swarmbus.agent.drivers.process.unpack_checks import (
    APP_LIMITS,
    PYTHON_LIMITS,
    Limits,
    UnpackLimitTracker,
    check_unpacked_directory,
)
from swarmbus.agent.drivers.space_meter import BLOCK_BYTES
from swarmbus.agent.taskd.records import User
from swarmbus.kit.model.networking.engine_names import normalize_architecture
from swarmbus.kit.model.syntax.image_names import find_image_stack, split_image
from swarmbus.kit.runtime.files import make_directory, remove_atomically, sync_directory, sync_file_system
from swarmbus.kit.runtime.host.executable_headers import read_binary_platform
from swarmbus.kit.runtime.package_prefix import PLACEHOLDER, PREFIX_DIRECTORY, PREFIX_VARIABLE, relocate_directory
from swarmbus.kit.wire.codec import prepare_type

if TYPE_CHECKING:
    import tarfile

RESERVED_SHARE: Final = 0.05
"""An application from a stack's part of the image store isn't unpacked into this last fraction of the disk."""
HEADROOM_SHARE, HEADROOM_BYTES = 0.02, 16 << 20
"""Other files leave the lesser of these free, because Raft exits if the disk is full even for a moment."""
_STACK_TREE_PREFIX: Final = "stack-"
DOWNLOAD_TIMEOUT_S: Final = 330.0
"""Timeout for a download from the node's registry, which can spend up to five minutes finding a blob on other nodes."""
DESCRIPTION_BYTES_MAX: Final = 4 << 20
TASK_DEFAULTS_BYTES_MAX: Final = 64 << 10
PARALLEL_APPS: Final = 2
PARALLEL_LAYERS: Final = 4
"""Number of layers to download concurrently.

Locating a small layer on other nodes takes longer than transferring it.
"""
LINKED_BYTES_MIN: Final = 16 << 20
"""The size from which tasks share a read-only file instead of getting a copy."""
_SQLITE: Final = b"SQLite format 3\0"
MEGABYTE: Final = 1_000_000
_READ_BYTES: Final = 1 << 20
FULL: Final = frozenset({errno.ENOSPC, errno.EDQUOT})
_DIGEST: Final = re.compile(r"sha256:[0-9a-f]{64}")
_INTERPRETERS: Final = ("python", "node")
ProgressCallback = Callable[[str], None]


class _TaskDefaults(msgspec.Struct, frozen=True):
    """The ``task`` section of an image's config."""

    env: dict[str, str] = {}
    path: tuple[str, ...] = ()


class CachedAppDirectories(NamedTuple):
    """The names of the cached directory trees that contain an application's files and its bundled Python."""

    app: str
    python: str = ""
    """The tree with the Python interpreter and its packages, or empty if the application uses the node's Python.

    The tree also has the runtimes of the application's other languages.
    """
    env: tuple[tuple[str, str], ...] = ()
    """The image's default variables for tasks."""
    path: tuple[str, ...] = ()
    """Directories of the application, as relative paths, to put on the PATH of tasks."""


class AppCache(ImageCache):
    """A node's application cache."""

    def __init__(
        self,
        directory: Path,
        used: Callable[[], Iterable[str]],
        machine: str = platform.machine(),
        limits: tuple[Limits, Limits] = (APP_LIMITS, PYTHON_LIMITS),
    ) -> None:
        """Create the cache.

        ``used`` returns the names of the trees that tasks use, and ``machine`` is the node's architecture. ``limits``
        apply to an application's own files and to its Python, respectively.
        """
        super().__init__(directory / "trees", directory / "images", used)
        self._limits = limits
        self._layers_dir = directory / "pieces"
        self._architecture = normalize_architecture(machine)
        self._builds: dict[str, list[Path]] = {}
        """The layers of each tree that is being built."""
        self.threads = ThreadPoolExecutor(PARALLEL_APPS, "programs")
        """A dedicated thread pool for downloads, which can take minutes and must not block other tasks."""

    def get(self, image: str, on_progress: ProgressCallback) -> CachedAppDirectories:
        """Download an application unless it is cached, and return its directory trees. Raises Temporary or Rejected.

        If the application is already being downloaded, wait for that download.
        """
        with self.hold(image):
            return self.find_unpacked(image) or self._download(image, on_progress)

    def find_unpacked(self, image: str) -> CachedAppDirectories | None:
        record = self._read_record(image)
        return None if record is None else _decode_record(record)

    def _get_record_path(self, image: str) -> Path:
        key = f"{self._architecture} {find_image_stack(image)} {split_image(image)[2]}"
        return self._records / f"{hashlib.sha256(key.encode()).hexdigest()}.json"

    def _parse_names(self, record: bytes) -> Collection[str]:
        trees = _decode_record(record)
        return (trees.app, trees.python) if trees.python else (trees.app,)

    def _download(self, image: str, on_progress: ProgressCallback) -> CachedAppDirectories:
        source, digest = RegistryRepository(image), split_image(image)[2]
        parts, defaults = source.fetch_description(digest, self._architecture)
        has_packages = len(parts) > 1 and defaults.env.get(PREFIX_VARIABLE) == PLACEHOLDER
        packages = parts[1] if has_packages else []
        app, *runtime = (
            self._ensure_layers_extracted(layers, source, on_progress, limits, packages)
            for layers, limits in zip(parts, self._limits, strict=False)
        )
        trees = CachedAppDirectories(app, "".join(runtime), tuple(defaults.env.items()), defaults.path)
        if trees.python:
            for interpreter in _INTERPRETERS:
                if (executable := self._entries / trees.python / "bin" / interpreter).is_file():
                    self._check_executable(executable, source)
        self._write_record(image, msgspec.json.encode(trees))
        return trees

    def _check_executable(self, program: Path, source: RegistryRepository) -> None:
        """Raise Rejected if an executable was built for a different architecture or C library than this node's.

        Without this check, the kernel would report only a misleading "file not found" error.
        """
        compiled = read_binary_platform(program)
        if compiled is None:
            return
        if (architecture := normalize_architecture(compiled.architecture)) != self._architecture:
            raise source.architecture_error(architecture, self._architecture)
        if compiled.loader and not os.path.exists(compiled.loader):
            libc, own = ("musl" if "musl" in compiled.loader else "glibc"), _detect_host_libc()
            why = f"this node has {own}" if libc != own else f"{compiled.loader} is not on this node"
            raise Rejected(f"{source.display_name} is built for {libc}, and {why}")

    def cached_directory_path(self, tree: str) -> Path:
        """Return a tree's path, for read-only use."""
        return self._entries / tree

    def _compute_tree_name(self, layers: list[str], source: RegistryRepository, packages: list[str]) -> str:
        inputs = (*layers, str(self._entries), *packages) if packages else layers
        tree = hashlib.sha256(" ".join(map(source.get_cache_key, inputs)).encode()).hexdigest()
        return f"{_STACK_TREE_PREFIX}{tree}" if source.stack else tree

    def _ensure_layers_extracted(
        self,
        layers: list[str],
        source: RegistryRepository,
        on_progress: ProgressCallback,
        limits: Limits,
        packages: list[str],
    ) -> str:
        """``packages`` has the layers of the image's runtime if that has conda packages, whose path the tree contains."""
        tree = self._compute_tree_name(layers, source, packages)
        runtime = self._entries / self._compute_tree_name(packages, source, packages) if packages else None
        with self._claim(source.image, tree):
            if not (self._entries / tree).exists():
                self.clean_up()
                with self._guard:
                    self._builds[tree] = [self._layer_path(each, source) for each in layers]
                try:
                    self._build_directory_from_layers(tree, layers, source, on_progress, limits, runtime)
                finally:
                    with self._guard:
                        del self._builds[tree]
                    if not (self._entries / tree).exists():
                        self.clean_up()  # The build failed. Remove its partial download, because the disk may be full.
        return tree

    def copy_app_to_task_directory(self, directory: Path, tree: str, user: User | None) -> None:
        """Copy an application's files into a task's directory.

        The files get the current time, so that a web server never reports those of an earlier version as unmodified
        after a rollback.

        If the agent runs as root and the task doesn't, files that are slow to copy are hard links instead, which the
        task can replace but not modify. That is safe because only root can modify the cached files.
        """
        can_link = os.geteuid() == 0 and user is not None and user.uid != 0
        top = self._entries / tree
        if shutil.disk_usage(directory).free < self._limits[0].size_bytes:
            paths = (Path(folder, each) for folder, _, files in os.walk(top) for each in files)
            size = sum(
                each.lstat().st_blocks * BLOCK_BYTES
                for each in paths
                if not (can_link and _is_worth_linking(top, each))
            )
            if size > MEGABYTE:  # A small application must start even on an almost full disk.
                check_free_space(directory, size, "the task's copy of its application")
        for folder, folders, files in os.walk(top):
            target_dir = directory / Path(folder).relative_to(top)
            for each in folders:
                if not os.path.islink(os.path.join(folder, each)):
                    (target_dir / each).mkdir(exist_ok=True)
                    if user is not None:
                        os.chown(target_dir / each, user.uid, user.gid)
            for each in (*files, *(each for each in folders if os.path.islink(os.path.join(folder, each)))):
                source, target = Path(folder, each), target_dir / each
                target.unlink(missing_ok=True)  # Remove any file that an interrupted earlier attempt left here.
                if can_link and _is_worth_linking(top, source):
                    os.link(source, target)
                    os.utime(target)
                else:
                    shutil.copy(source, target, follow_symlinks=False)
                    if user is not None:
                        os.chown(target, user.uid, user.gid, follow_symlinks=False)

    def list_paths(self, names: Iterable[str]) -> list[Path]:
        paths = super().list_paths(names)
        for tree in tuple(paths):
            paths.append(listing := tree.with_suffix(".json"))
            with suppress(FileNotFoundError, ValueError):  # A tree has its own links, so it works without its layers.
                paths += (self._layers_dir / each.removeprefix("sha256:") for each in json.loads(listing.read_bytes()))
        return paths

    def clean_up(self) -> None:
        """Remove incomplete directories, and the layers that no tree has."""
        with self._guard:
            if not self._builds:
                for leftover in list(self._entries.parent.glob(f"*/{PARTIAL_PREFIX}*")):
                    shutil.rmtree(leftover, ignore_errors=True)
            used = set(self.list_paths(self.list_names() | self._builds.keys())).union(*self._builds.values())
            for listing in set(self._entries.glob("*.json")) - used:
                listing.unlink()
            for layer in set(self._layers_dir.glob("[!.]*")) - used:
                remove_atomically(layer)

    def _build_directory_from_layers(
        self,
        tree: str,
        layers: list[str],
        source: RegistryRepository,
        on_progress: ProgressCallback,
        limits: Limits,
        runtime: Path | None,
    ) -> None:
        try:
            make_directory(self._layers_dir)
            # Let other users traverse this directory, because their tasks run the Python interpreter that is stored in
            # it.
            make_directory(self._entries, mode=0o711)
            missing = [each for each in dict.fromkeys(layers) if not self._layer_path(each, source).exists()]
            total = sum(source.sizes[each] for each in missing)
            temp_bytes = sum(sorted((source.sizes[each] for each in missing), reverse=True)[:PARALLEL_LAYERS])
            check_free_space(
                self._entries.parent, total, source.display_name, temp_bytes=temp_bytes, for_stack=bool(source.stack)
            )
            downloaded_bytes = 0
            with ThreadPoolExecutor(PARALLEL_LAYERS, "pieces") as several:
                unpacked = several.map(
                    partial(
                        self._download_and_unpack_layer,
                        source=source,
                        budget=UnpackLimitTracker(limits, source.display_name),
                    ),
                    missing,
                )
                for digest in missing:
                    amount = (
                        f": {downloaded_bytes / MEGABYTE:.1f} of {total / MEGABYTE:.1f} MB" if total >= MEGABYTE else ""
                    )
                    on_progress(f"getting {source.display_name}{amount}")
                    next(unpacked)
                    downloaded_bytes += source.sizes[digest]
            partial_dir = self._create_partial_dir(self._entries)
            for digest in layers:
                _reject_symlinked_directories(self._layer_path(digest, source), partial_dir, source.display_name)
                shutil.copytree(
                    self._layer_path(digest, source),
                    partial_dir,
                    symlinks=True,
                    dirs_exist_ok=True,
                    copy_function=partial(os.link, follow_symlinks=False),
                )
            check_unpacked_directory(partial_dir, limits, source.display_name)
            if runtime is not None:
                reserve = partial(check_free_space, partial_dir, name=source.display_name, for_stack=bool(source.stack))
                relocate_directory(partial_dir, PLACEHOLDER, str(runtime / PREFIX_DIRECTORY), reserve)
            (self._entries / tree).with_suffix(".json").write_text(json.dumps(list(map(source.get_cache_key, layers))))
            # Flush before the rename, so that an unpacked directory that has its final name is complete even after a
            # power failure.
            sync_file_system(self._entries)
            partial_dir.rename(self._entries / tree)
            sync_directory(self._entries)
        except OSError as error:
            kind = NoSpace if error.errno in FULL else Rejected
            raise kind(
                f"cannot store {source.display_name} in {self._entries.parent}: {error.strerror or error}"
            ) from error

    def _download_and_unpack_layer(self, digest: str, source: RegistryRepository, budget: UnpackLimitTracker) -> None:
        import tarfile  # noqa: PLC0415 - only nodes that run deployed applications need it

        from swarmbus.kit.runtime.untrusted_tar import LimitedTarInfo, extract_member, iter_members  # noqa: PLC0415

        partial_dir, checked = self._create_partial_dir(self._layers_dir), set[PurePosixPath]()
        with TemporaryFile(dir=self._layers_dir) as packed:
            source.download_and_verify("blobs", digest, packed, source.sizes[digest] if source.stack else None)
            packed.seek(0)
            try:
                # Accept only an uncompressed layer from a stack's image store, so that the store's size limit also
                # limits the unpacked size.
                with tarfile.open(
                    fileobj=packed, mode="r|" if source.stack else "r|*", tarinfo=LimitedTarInfo
                ) as archive:
                    for member in iter_members(archive):
                        budget.add(member.name, member.size)
                        _check_member(member)
                        mode = 0o755 if member.mode & stat.S_IXUSR else 0o644
                        extract_member(archive, member, partial_dir, mode, checked, budget.add_directory)
            except tarfile.TarError as error:
                raise Rejected(f"{source.display_name} is not a valid application: {error}") from error
        try:
            # The layer's files aren't flushed before this rename. That is safe because, at node startup, a layer that
            # no cached application uses is treated as incomplete.
            partial_dir.rename(self._layer_path(digest, source))
        except OSError:
            if not self._layer_path(digest, source).exists():
                raise
            # Discard this copy, because another application's download stored the same layer in the meantime.
            shutil.rmtree(partial_dir, ignore_errors=True)

    def _layer_path(self, digest: str, source: RegistryRepository) -> Path:
        return self._layers_dir / source.get_cache_key(digest).removeprefix("sha256:")

    def _create_partial_dir(self, folder: Path) -> Path:
        partial_dir = folder / f"{PARTIAL_PREFIX}{os.getpid()}-{threading.get_ident()}"
        shutil.rmtree(partial_dir, ignore_errors=True)
        partial_dir.mkdir(mode=0o755)
        return partial_dir


class RegistryRepository:
    """The registry repository that an application or a runtime image is downloaded from."""

    def __init__(self, image: str) -> None:
        self.image = image
        self._host, _, self._repository = split_image(image)[0].partition("/")
        self.display_name = image.partition("@")[0].partition("/")[2] or image
        self.sizes: dict[str, int] = {}
        self.stack = find_image_stack(image)
        if self.stack:
            self.display_name = self.display_name.partition("/")[2]

    def get_cache_key(self, digest: str) -> str:
        """Return the name under which a node caches a blob. It has the form of a digest, and differs between stacks."""
        return f"sha256:{hashlib.sha256(f'{self.stack} {digest}'.encode()).hexdigest()}" if self.stack else digest

    def architecture_error(self, architectures: str, own: str) -> Rejected:
        """Return the error for a node with a different architecture."""
        return Rejected(f"{self.display_name} is built for {architectures}, and this node has {own}: deploy it again")

    def fetch_description(self, digest: str, architecture: str) -> tuple[list[list[str]], _TaskDefaults]:
        """Return an application's layer digests for an architecture, and its defaults for tasks.

        The first list has the layers of the application's own files. If the application bundles a runtime, a second
        list has the runtime's layers.
        """
        manifest = self.fetch_json("manifests", digest)
        try:
            self.sizes = {layer["digest"]: int(layer["size"]) for layer in manifest["layers"]}
            config = self.fetch_json("blobs", manifest["config"]["digest"])
            program = config["program"]
            if isinstance(program, list):
                several = {str(each["architecture"]): each for each in program}
                if architecture not in several:
                    raise self.architecture_error(" and ".join(several), architecture)
                program = several[architecture]
            found = [[str(each) for each in program[name]] for name in ("app", "python", "runtime") if name in program]
            defaults = msgspec.convert(config.get("task", {}), prepare_type(_TaskDefaults))
            found[0][0]
        except IndexError, KeyError, TypeError, ValueError, msgspec.ValidationError:
            hint = "deploy an application with `build` in a stack file, or use the docker driver"
            raise Rejected(f"{self.display_name} is a container image, not an application: {hint}") from None
        if not all(each in self.sizes and _DIGEST.fullmatch(each) for part in found for each in part):
            raise Rejected(f"{self.display_name} references layers that are not in its manifest")
        if len(json.dumps((defaults.env, defaults.path))) > TASK_DEFAULTS_BYTES_MAX:
            raise Rejected(f"the default variables of {self.display_name} exceed {TASK_DEFAULTS_BYTES_MAX} bytes")
        return found, defaults

    def download_and_verify(self, kind: str, digest: str, target: IO[bytes], max_bytes: int | None) -> None:
        """Download a manifest or blob in full, and verify its digest."""
        from http.client import HTTPConnection, HTTPException  # noqa: PLC0415 - as for tarfile

        connection = HTTPConnection(self._host, timeout=DOWNLOAD_TIMEOUT_S)
        content, size = hashlib.sha256(), 0
        try:
            connection.request("GET", f"/v2/{self._repository}/{kind}/{digest}")
            response = connection.getresponse()
            if response.status == 404:
                raise Rejected(f"no node has {self.display_name} anymore: deploy it again")
            if response.status == 507:
                raise NoSpace(
                    f"not enough disk space on this node for {self.display_name}: "
                    f"{_parse_registry_error(response.read(DESCRIPTION_BYTES_MAX))}"
                )
            if response.status != 200:
                raise Temporary(f"waiting for {self.display_name}: the nodes that have it are busy or unavailable")
            while data := response.read(_READ_BYTES):
                size += len(data)
                if max_bytes is not None and size > max_bytes:
                    raise Rejected(
                        f"{self.display_name} is not a valid application: {'a layer' if digest in self.sizes else 'its metadata'} exceeds {max_bytes} bytes"
                    )
                content.update(data)
                target.write(data)
        except (ConnectionError, TimeoutError, HTTPException) as error:
            raise Temporary(
                f"waiting for {self.display_name}: the images service is not responding on this node"
            ) from error
        finally:
            connection.close()
        if f"sha256:{content.hexdigest()}" != digest:
            raise Temporary(f"waiting for {self.display_name}: a downloaded blob was corrupt")

    def fetch_json(self, kind: str, digest: str) -> Any:
        with io.BytesIO() as file:
            self.download_and_verify(kind, digest, file, DESCRIPTION_BYTES_MAX)
            file.seek(0)
            try:
                return json.load(file)
            except ValueError, RecursionError:
                return None


def check_free_space(
    directory: Path, size_bytes: int, name: str, *, temp_bytes: int = 0, for_stack: bool = False
) -> None:
    """Raise NoSpace unless files of this size fit, along with temporary ones."""
    disk = shutil.disk_usage(directory)
    free = disk.free - (disk.total * RESERVED_SHARE if for_stack else min(disk.total * HEADROOM_SHARE, HEADROOM_BYTES))
    if max(0, free) < size_bytes + temp_bytes:
        needed = size_bytes if free < size_bytes else size_bytes + temp_bytes
        space = f"{needed / MEGABYTE:.0f} MB in {directory}, but only {max(0, free) / MEGABYTE:.0f} MB are free"
        error = NoSpace(f"not enough disk space on this node for {name}: it needs {space}")
        raise error.with_missing_bytes(size_bytes + temp_bytes - free + 1)


def _decode_record(record: bytes) -> CachedAppDirectories:
    return msgspec.json.decode(record, type=CachedAppDirectories)


def _parse_registry_error(response: bytes) -> str:
    """Extract the message from a registry's error response."""
    try:
        return str(json.loads(response)["errors"][0]["message"])
    except IndexError, KeyError, TypeError, ValueError:
        return "its disk is full"


def _detect_host_libc() -> str:
    try:
        return "glibc" if os.confstr("CS_GNU_LIBC_VERSION") else "musl"
    except ValueError:
        return "musl"


def _check_member(member: tarfile.TarInfo) -> None:
    """Raise Rejected unless a member is a file, or a link that points inside the application's directory."""
    if member.issym():
        link = PurePosixPath(member.name).parent / member.linkname
        if link.is_absolute() or os.path.normpath(link).startswith(".."):
            raise Rejected(f"an application link points outside the application's directory: {member.name}")
    elif not member.isfile():
        raise Rejected(f"an application can contain only files and links: {member.name}")


def _reject_symlinked_directories(layer: Path, tree: Path, program: str) -> None:
    """Reject a layer whose files would be written through another layer's symbolic link, which could point anywhere."""
    for folder, _, _ in os.walk(layer):
        if (path := tree / Path(folder).relative_to(layer)).is_symlink():
            raise Rejected(f"{program} has a directory below a symbolic link: {path.relative_to(tree)}")


def _is_worth_linking(top: Path, path: Path) -> bool:
    """Return whether a file is an installed dependency, or is large and not a SQLite database."""
    status = path.lstat()
    if not stat.S_ISREG(status.st_mode):
        return False
    if "node_modules" in path.relative_to(top).parts:
        return True
    if status.st_size < LINKED_BYTES_MIN:
        return False
    with path.open("rb") as file:
        return file.read(len(_SQLITE)) != _SQLITE
