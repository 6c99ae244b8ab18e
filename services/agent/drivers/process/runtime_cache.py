"""Installs the runtimes of runtime images (``kit/model/workloads/runtime_images.py``), which tasks share read-only.

The cache is ``<state-dir>/worker/runtimes``. It has a directory for each runtime, named after the digests of its
packages, and a JSON file for each image that names those directories. A task whose runtimes are installed therefore
starts even if the image store is down or has evicted the image.

Invariants:

- A directory that has its final name is complete, even after a power failure, and never moves.
- A runtime from a stack's image is installed for that stack only.
- Packages are unpacked in a sandbox, by an unprivileged user, if the node can confine processes. A stack's packages are
  never unpacked in any other way.
- The agent's user owns every installed file, no file is setuid or special, and no link points outside the runtime.
"""

from __future__ import annotations

import hashlib
import os
import platform
import signal
import stat
import subprocess
import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryFile, mkdtemp
from typing import Final

import msgspec

from swarmbus.agent.drivers.api import NoSpace, Rejected
from swarmbus.agent.drivers.isolation.confinement import build_confined_helper_command, find_missing_requirement
from swarmbus.agent.drivers.isolation.sandbox import SYSTEM_PATH
from swarmbus.agent.drivers.process.app_cache import (
    FULL,
    MEGABYTE,
    PARALLEL_APPS,
    PARALLEL_LAYERS,
    ProgressCallback,
    RegistryRepository,
    check_free_space,
)
from swarmbus.agent.drivers.process.image_cache import PARTIAL_PREFIX, ImageCache
from swarmbus.agent.drivers.process.unpack_checks import Limits, UnpackLimitTracker, check_unpacked_directory
from swarmbus.agent.taskd.files import remove_tree
from swarmbus.kit.model.networking.engine_names import normalize_architecture
from swarmbus.kit.model.syntax.image_names import find_image_stack, split_image
from swarmbus.kit.model.workloads.runtime_images import Runtime, RuntimeImage, RuntimePackage
from swarmbus.kit.runtime.dynamic_users import derive_user_id
from swarmbus.kit.runtime.files import make_directory, sync_directory, sync_file_system, write_atomic
from swarmbus.kit.wire.codec import prepare_type

RUNTIME_LIMITS: Final = Limits(8 << 30, 200_000)
INSTALL_TIMEOUT_S: Final = 900.0
SPACE_FACTOR: Final = 5
"""An installation needs about this many times the size of its packages."""
PREFIX_BYTES_MAX: Final = 200
"""Compiled files of conda packages have 255 bytes of space for the path of the installation."""
ERROR_BYTES_MAX: Final = 500
_INSTALLER: Final = Path(__file__).with_name("runtime_installer.py")
_PACKAGE: Final = Path(__file__).parents[3]
_STACK_PREFIX: Final = "stack-"
_NAME_LENGTH: Final = 32


class RuntimeCache(ImageCache):
    """A node's installed runtimes. Its methods block, and are thread-safe."""

    def __init__(
        self,
        directory: Path,
        used: Callable[[], Iterable[str]],
        no_sandbox: str,
        machine: str = platform.machine(),
        limits: Limits = RUNTIME_LIMITS,
    ) -> None:
        """``used`` returns the names of the directories that tasks use. ``no_sandbox`` is why there is no sandbox."""
        super().__init__(directory, directory, used)
        self._directory = directory
        self._no_sandbox = no_sandbox
        self._architecture = normalize_architecture(machine)
        self._limits = limits
        self._staging: set[Path] = set()
        """The directories of the installations in progress."""
        self.threads = ThreadPoolExecutor(PARALLEL_APPS, "runtimes")

    def get_path(self, name: str) -> Path:
        return self._directory / name

    def name_directory(self, runtime: Runtime, stack: str) -> str:
        contents = " ".join(sorted(f"{each.file_name}@{each.digest}" for each in runtime.packages))
        appended = msgspec.json.encode(runtime.appended, order="sorted")
        key = self._compute_key(stack, f"{contents} {appended.decode()}")
        return f"{_STACK_PREFIX}{key}" if stack else key

    def find_installed(self, image: str) -> dict[str, str] | None:
        """Return the result of an earlier ``install`` if it is still valid."""
        record = self._read_record(image)
        return None if record is None else msgspec.json.decode(record, type=dict[str, str])

    def install(self, image: str, on_progress: ProgressCallback) -> dict[str, str]:
        """Install an image's missing runtimes, and return their directories' names. Raises Temporary or Rejected."""
        source = RegistryRepository(image)
        try:
            make_directory(self._directory, mode=0o711)
            runtimes = self._fetch_runtimes(source, split_image(image)[2])
            with self.hold(image):
                names = {name: self._ensure_installed(each, source, on_progress) for name, each in runtimes.items()}
                self._write_record(image, msgspec.json.encode(names))
        except OSError as error:
            kind = NoSpace if error.errno in FULL else Rejected
            reason = error.strerror or error
            raise kind(f"cannot install {source.display_name} in {self._directory}: {reason}") from error
        return names

    def clean_up(self) -> None:
        """Remove interrupted installations."""
        with self._guard:
            for path in set(self._directory.glob(".*")) - self._staging:
                remove_tree(str(path))

    def _parse_names(self, record: bytes) -> Collection[str]:
        return msgspec.json.decode(record, type=dict[str, str]).values()

    def _get_record_path(self, image: str) -> Path:
        return self._directory / f"{self._compute_key(find_image_stack(image), split_image(image)[2])}.json"

    def _compute_key(self, stack: str, contents: str) -> str:
        """Return a name in the cache. It depends on the cache's path, because a runtime that has moved is unusable."""
        return hashlib.sha256(os.fsencode(f"{self._directory}\0{stack}\0{contents}")).hexdigest()[:_NAME_LENGTH]

    def _fetch_runtimes(self, source: RegistryRepository, digest: str) -> Mapping[str, Runtime]:
        manifest = source.fetch_json("manifests", digest)
        try:
            source.sizes = {layer["digest"]: int(layer["size"]) for layer in manifest["layers"]}
            config = source.fetch_json("blobs", manifest["config"]["digest"])
            image = msgspec.convert(config, prepare_type(RuntimeImage))
        except (KeyError, TypeError, ValueError, msgspec.ValidationError) as error:
            raise Rejected(f"{source.display_name} is not a valid runtime image: {str(error)[:200]}") from None
        if self._architecture not in image.runtimes:
            available = " and ".join(sorted(image.runtimes))[:200]
            raise Rejected(f"{source.display_name} is built for {available}, and this node has {self._architecture}")
        runtimes = image.runtimes[self._architecture]
        for runtime in runtimes.values():
            _check_runtime(runtime, source)
        return runtimes

    def _ensure_installed(self, runtime: Runtime, source: RegistryRepository, on_progress: ProgressCallback) -> str:
        name = self.name_directory(runtime, source.stack)
        with self._claim(source.image, name):
            if self.get_path(name).exists():
                return name
            self.clean_up()
            self._check_node(runtime, source, self.get_path(name))
            with self._create_staging_directory() as staging:
                _download_packages(runtime, source, staging / "packages", on_progress)
                appended = msgspec.json.encode(runtime.appended, order="sorted")
                write_atomic(staging / "packages" / "appended.json", appended, mode=0o644)
                on_progress(f"installing {source.display_name}")
                self._run_installer(source, staging, self.get_path(name))
                _take_over_files(staging, self._limits, source.display_name)
                check_unpacked_directory(staging / "prefix", self._limits, source.display_name)
                remove_tree(str(staging / "packages"))  # This leaves less for the flush to write.
                sync_file_system(self._directory)
                (staging / "prefix").rename(self.get_path(name))
                sync_directory(self._directory)
        return name

    def _check_node(self, runtime: Runtime, source: RegistryRepository, prefix: Path) -> None:
        """Raise Rejected or NoSpace if this node can't install a runtime."""
        if source.stack and (reason := find_missing_requirement(self._no_sandbox)):
            raise Rejected(f"cannot install {source.display_name} without confinement: {reason}")
        if len(os.fsencode(prefix)) > PREFIX_BYTES_MAX:
            raise Rejected(
                f"cannot install {source.display_name}: the path {prefix} is longer than {PREFIX_BYTES_MAX} bytes; "
                "give the node a shorter --state-dir"
            )
        needed = SPACE_FACTOR * sum(each.size_bytes for each in runtime.packages)
        check_free_space(self._directory, needed, source.display_name, for_stack=bool(source.stack))

    @contextmanager
    def _create_staging_directory(self) -> Iterator[Path]:
        with self._guard:
            staging = Path(mkdtemp(prefix=PARTIAL_PREFIX, dir=self._directory))
            self._staging.add(staging)
        try:
            yield staging
        finally:
            remove_tree(str(staging))
            with self._guard:
                self._staging.remove(staging)

    def _run_installer(self, source: RegistryRepository, staging: Path, prefix: Path) -> None:
        command: tuple[str, ...] = (sys.executable, "-P", str(_INSTALLER), str(staging), str(prefix))
        if not find_missing_requirement(self._no_sandbox):
            uid = derive_user_id(f"installer of {prefix.name}")
            os.chown(staging, uid, uid)
            # An installed node loads this package from its state directory, which the sandbox lacks.
            command = (*build_confined_helper_command(uid, staging, visible=(_PACKAGE,)), *command)
        # With another HOME, Python wouldn't find the dependencies of a `pip install --user`.
        modules = os.pathsep.join((str(_PACKAGE.parent), *filter(os.path.isabs, sys.path)))
        env = {"PATH": SYSTEM_PATH, "PYTHONPATH": modules, "HOME": str(staging), "TMPDIR": str(staging)}
        env |= {name: os.environ[name] for name in ("LD_LIBRARY_PATH",) if name in os.environ}
        # The installer stops when its input closes, and a sandbox stops with its parent. Neither outlives the agent.
        with (
            TemporaryFile(dir=self._directory) as output,
            subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=output, stderr=output, env=env, cwd="/", start_new_session=True
            ) as installer,
        ):
            try:
                code = installer.wait(INSTALL_TIMEOUT_S)
            except subprocess.TimeoutExpired:
                os.killpg(installer.pid, signal.SIGKILL)
                raise Rejected(f"cannot install {source.display_name} within {INSTALL_TIMEOUT_S:.0f} seconds") from None
            output.seek(max(0, output.seek(0, os.SEEK_END) - ERROR_BYTES_MAX))
            reason = output.read(ERROR_BYTES_MAX).decode(errors="replace").strip().rpartition("\n")[2]
        if code:
            is_full = any(os.strerror(each) in reason for each in FULL)
            reason = "".join(filter(str.isprintable, reason)) or f"the installer exited with code {code}"
            raise (NoSpace if is_full else Rejected)(f"cannot install {source.display_name}: {reason}")


def _check_runtime(runtime: Runtime, source: RegistryRepository) -> None:
    """Raise Rejected if a runtime doesn't match its image's manifest or this node's C library."""
    if any(source.sizes.get(each.digest) != each.size_bytes for each in runtime.packages):
        raise Rejected(f"{source.display_name} references packages that are not in its manifest")
    if len({each.file_name for each in runtime.packages}) < len(runtime.packages):
        raise Rejected(f"{source.display_name} has several packages with the same file name")
    library, version = platform.libc_ver()
    if library != "glibc" or tuple(map(int, version.split(".")[:2])) < runtime.glibc:
        own = f"glibc {version}" if library == "glibc" else "another C library"
        needed = ".".join(map(str, runtime.glibc))
        raise Rejected(f"{source.display_name} needs glibc {needed} or newer, and this node has {own}")


def _download_packages(
    runtime: Runtime, source: RegistryRepository, directory: Path, on_progress: ProgressCallback
) -> None:
    def download(package: RuntimePackage) -> int:
        with (directory / package.file_name).open("xb") as file:
            os.fchmod(file.fileno(), 0o644)
            source.download_and_verify("blobs", package.digest, file, package.size_bytes)
        return package.size_bytes

    make_directory(directory, mode=0o755)
    total, received, reported = sum(each.size_bytes for each in runtime.packages), 0, 0
    on_progress(f"getting {source.display_name}")
    with ThreadPoolExecutor(PARALLEL_LAYERS, "packages") as threads:
        for size_bytes in threads.map(download, runtime.packages):
            received += size_bytes
            if received - reported > max(MEGABYTE, total / 5):
                on_progress(f"getting {source.display_name}: {received / MEGABYTE:.1f} of {total / MEGABYTE:.1f} MB")
                reported = received


def _take_over_files(staging: Path, limits: Limits, name: str) -> None:
    """Make the installed files the agent's, and readable but not writable by others. Raises Rejected.

    The installer's user chose these files, and one of its processes may still be exiting. A directory is therefore taken
    over before it is listed. After that, its entries can't be replaced with links that this function would follow.
    """

    def take_over(path: Path, mode: int) -> None:
        os.chown(path, os.geteuid(), os.getegid(), follow_symlinks=False)
        path.chmod(mode)

    take_over(staging, 0o700)
    top, budget = staging / "prefix", UnpackLimitTracker(limits, name)
    if not stat.S_ISDIR(top.lstat().st_mode):
        raise Rejected(f"cannot install {name}: the installation is not a directory")
    paths = [top]
    while paths:
        path = paths.pop()
        status = path.lstat()
        budget.add(str(path.relative_to(top)), status.st_size)
        if stat.S_ISDIR(status.st_mode):
            take_over(path, 0o755)
            paths += path.iterdir()
        elif stat.S_ISREG(status.st_mode):
            take_over(path, 0o755 if status.st_mode & stat.S_IXUSR else 0o644)
        elif stat.S_ISLNK(status.st_mode):
            os.chown(path, os.geteuid(), os.getegid(), follow_symlinks=False)
        else:
            raise Rejected(f"cannot install {name}: {str(path.relative_to(top))!r} is not a file, directory, or link")
