"""Writes a task's secrets and configs to files, in a directory that only the task's user can enter.

The files are kept in memory if the host has a shared tmpfs (``/dev/shm``). Otherwise, configs are stored in the node's
state directory, and a task with secrets is rejected, because a secret must never be on disk. The driver's
``Fingerprint`` reports which location is used.

Environment variables that reference secrets or configs are stored in a file next to the task's directory. That file is
read when taskd starts the task and when an exec command starts. Only the agent's user can access it, because anyone who
can change it controls the environment of the next command.

A task with a lease also has a socket, in ``ID.lease/socket/``. The agent's user owns both directories, so a task can't
redirect the agent with a symbolic link. No other user can enter the outer one: a sandbox or container mounts the inner.

The directories of all tasks are in one base directory. Any user can create entries in ``/dev/shm``, so another user may
take the base directory's name first. In that case, the agent picks a random name and records it in the state directory.
"""

from __future__ import annotations

import os
import secrets
import shutil
import socket
import stat
import threading
import zlib
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

from msgspec import Struct, structs

from swarmbus.agent.core.ports import substitute_ports_in_bytes
from swarmbus.agent.core.task_bundle import Payload, PayloadKind, TaskBundle
from swarmbus.agent.drivers.api import Rejected
from swarmbus.kit.model.specs import FileTarget
from swarmbus.kit.model.workloads.leases import TASK_SOCKET_VARIABLE
from swarmbus.kit.model.workloads.task_input import encode_input
from swarmbus.kit.runtime.files import write_atomic

SHARED_MEMORY: Final = Path("/dev/shm")  # noqa: S108 - the directories below it are private to the agent
SECRETS_VARIABLE: Final = "SWARMBUS_SECRETS_DIR"
CONFIGS_VARIABLE: Final = "SWARMBUS_CONFIGS_DIR"
INPUT_FILE: Final = "input.json"
VARIABLE_BYTES_MAX: Final = (32 << 12) - 1
"""The kernel's limit on the size of one environment variable."""
CONTAINER_SOCKET_PATH: Final = Path("/run/swarmbus-task/task.sock")
SOCKET_PATH_BYTES_MAX: Final = 107
_DIRECTORY_NAME_FILE: Final = "files-in-memory"
"""A file in the state directory that stores the random name of the ``/dev/shm`` directory, if the default was taken."""
_USE_FILE_HINT: Final = f"make the application read the file in ${SECRETS_VARIABLE} or ${CONFIGS_VARIABLE} instead"
_USE_MOUNTED_FILE_HINT: Final = "make the application read the file of the secret or config instead"
_BASE_LOCK: Final = threading.Lock()
"""Serializes creating and deleting the base directory of all tasks' files, because tasks are prepared in threads."""


@dataclass(frozen=True, slots=True)
class TaskFile:
    name: str
    """The file's path, relative to the task's directory."""
    payload: Payload
    data: bytes = field(repr=False)

    def with_default_owner(self, owner: tuple[int, int]) -> TaskFile:
        """Return the file with this owner's user or group ID wherever none was specified."""
        target = self.payload.target
        uid, gid = (
            str(own) if specified == "0" else specified
            for own, specified in zip(owner, (target.uid, target.gid), strict=True)
        )
        return replace(self, payload=replace(self.payload, target=structs.replace(target, uid=uid, gid=gid)))


class TaskFileStore(Struct, frozen=True, kw_only=True):
    """Stores the secret and config files of a node's tasks."""

    state_dir: Path
    in_memory: bool

    @classmethod
    def of(cls, state_dir: Path) -> TaskFileStore:
        """Return the store for a node, in memory if possible."""
        in_memory = os.path.ismount(SHARED_MEMORY) and os.access(SHARED_MEMORY, os.W_OK)
        return cls(state_dir=state_dir, in_memory=in_memory)

    @property
    def base_directory(self) -> Path:
        if not self.in_memory:
            return self.state_dir / "worker" / "files"
        try:
            name = (self.state_dir / "worker" / _DIRECTORY_NAME_FILE).read_text(encoding="ascii")
        except FileNotFoundError:
            name = f"swarmbus-{os.geteuid()}-{zlib.crc32(str(self.state_dir.resolve()).encode()):08x}"
        return SHARED_MEMORY / name

    def get_task_directory(self, task_id: str) -> Path:
        return self.base_directory / task_id

    def get_env_file_path(self, task_id: str) -> Path:
        """Return the path of the file with a task's secret and config variables, formatted like
        ``/proc/<pid>/environ``.
        """
        return self.base_directory / f"{task_id}.environ"

    def write(
        self, task_id: str, files: Iterable[TaskFile], owner: tuple[int, int] | None, environment: bytes = b""
    ) -> None:
        """Write a task's files, replacing any existing ones. Raises Rejected or OSError."""
        wanted = tuple(files)
        self.remove(task_id)
        if not wanted and not environment:
            return
        if not self.in_memory and any(file.payload.sensitive for file in wanted):
            raise Rejected(f"this node has no in-memory file system ({SHARED_MEMORY}) for secrets")
        with _BASE_LOCK:
            self._create_base_directory()
            top = self.get_task_directory(task_id)
            _create_private_directory(top, 0o700, owner)
        for file in wanted:
            _write_task_file(top / file.name, file.payload.target, file.data)
        if environment:
            descriptor = os.open(self.get_env_file_path(task_id), os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
            with os.fdopen(descriptor, "wb") as written:
                written.write(environment)

    def remove(self, task_id: str) -> None:
        """Delete a task's files if they exist, and the base directory if it becomes empty."""
        shutil.rmtree(self.get_task_directory(task_id), ignore_errors=True)
        with suppress(FileNotFoundError, NotADirectoryError):
            self.get_env_file_path(task_id).unlink()
        self.remove_base_if_empty()

    def get_socket_directory(self, task_id: str) -> Path:
        """Return the outer directory of a task's socket."""
        return self.base_directory / f"{task_id}.lease"

    def get_socket_path(self, task_id: str) -> Path:
        return self.get_socket_directory(task_id) / "socket" / CONTAINER_SOCKET_PATH.name

    def listen_on_socket(self, task_id: str) -> socket.socket:
        """Create a task's socket, or replace an earlier agent's and retain its permissions. Raises Rejected or OSError."""
        with _BASE_LOCK:
            self._create_base_directory()
            path = self.get_socket_path(task_id)
            old = path.stat() if path.exists() else None
            if old is None:
                _create_private_directory(self.get_socket_directory(task_id), 0o700, None)
                _create_private_directory(path.parent, 0o755, None)
        if len(bytes(path)) > SOCKET_PATH_BYTES_MAX:
            raise Rejected(
                f"the path of the task's socket, {path}, has more than {SOCKET_PATH_BYTES_MAX} bytes: "
                f"mount a tmpfs at {SHARED_MEMORY}, or use a shorter state directory"
            )
        fresh, listener = path.with_name("new"), socket.socket(socket.AF_UNIX)
        try:
            fresh.unlink(missing_ok=True)
            listener.bind(str(fresh))
            fresh.chmod(0o666 if old is None else stat.S_IMODE(old.st_mode))
            if old is not None and old.st_uid != os.geteuid():
                os.chown(fresh, old.st_uid, -1)
            listener.listen()
            listener.setblocking(False)
            fresh.replace(path)
        except OSError:
            listener.close()
            raise
        return listener

    def grant_socket_to_user(self, task_id: str, uid: int) -> None:
        """Let one user reach a task's socket at its host path, for a task without a sandbox. Raises OSError."""
        path = self.get_socket_path(task_id)
        path.chmod(0o600)
        os.chown(path, uid, -1)
        self.get_socket_directory(task_id).chmod(0o711)

    def remove_socket(self, task_id: str) -> None:
        shutil.rmtree(self.get_socket_directory(task_id), ignore_errors=True)
        self.remove_base_if_empty()

    def _create_base_directory(self) -> None:
        """The caller must hold ``_BASE_LOCK``."""
        if self.in_memory and _is_untrusted_path(self.base_directory):
            name = f"swarmbus-{os.geteuid()}-{secrets.token_hex(8)}"
            write_atomic(self.state_dir / "worker" / _DIRECTORY_NAME_FILE, name.encode())
        _create_private_directory(self.base_directory, 0o711, None)

    def remove_base_if_empty(self) -> None:
        """Delete the base directory, unless it contains other tasks' files or doesn't exist."""
        with suppress(OSError), _BASE_LOCK:
            self.base_directory.rmdir()


def _is_untrusted_path(path: Path) -> bool:
    """Return whether the path exists but isn't a directory owned by the agent's user."""
    try:
        seen = path.stat(follow_symlinks=False)
    except FileNotFoundError:
        return False
    return seen.st_uid != os.geteuid() or not stat.S_ISDIR(seen.st_mode)


def _create_private_directory(path: Path, mode: int, owner: tuple[int, int] | None) -> None:
    path.mkdir(exist_ok=True, mode=0o700)
    if _is_untrusted_path(path):
        raise Rejected(f"cannot store the task's secrets and configs: {path} belongs to another user")
    if owner is not None:
        os.chown(path, *owner)
    path.chmod(mode)


def _write_task_file(path: Path, target: FileTarget, data: bytes) -> None:
    path.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
    if not (target.uid.isdecimal() and target.gid.isdecimal()):
        raise Rejected(f"file {target.name!r}: its owner must be numeric, not {target.uid}:{target.gid}")
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    with os.fdopen(descriptor, "wb") as file:
        file.write(data)
        if os.geteuid() == 0:
            os.fchown(file.fileno(), int(target.uid), int(target.gid))
        os.fchmod(file.fileno(), target.mode)


def files_by_name(bundle: TaskBundle, numbers: Mapping[str, int]) -> Iterator[TaskFile]:
    """Yield the files as a process sees them: ``secrets/<name>``, ``configs/<name>``, and its input.

    Raises Rejected for a name that points outside those directories.
    """
    for payload in bundle.payloads:
        name = payload.target.name
        if Path(name).is_absolute() or ".." in Path(name).parts:
            raise Rejected(f"file name {name!r}: a process's secrets and configs must be inside their own directory")
        yield TaskFile(f"{payload.kind}s/{name}", payload, substitute_ports_in_bytes(payload.data, numbers))
    if (data := encode_input(bundle.spec.task.driver_options)) != b"{}":
        target = FileTarget(name=INPUT_FILE)
        yield TaskFile(INPUT_FILE, Payload(kind=PayloadKind.CONFIG, target=target, data=data, sensitive=False), data)


def files_by_index(bundle: TaskBundle, numbers: Mapping[str, int]) -> Iterator[TaskFile]:
    """Yield the files named by their index in the bundle, for drivers that mount each file at its target."""
    for index, payload in enumerate(bundle.payloads):
        yield TaskFile(str(index), payload, substitute_ports_in_bytes(payload.data, numbers))


def decode_secret_env_vars(bundle: TaskBundle, numbers: Mapping[str, int]) -> list[str]:
    """Return the variables that reference secrets or configs as text, for a container's JSON. Raises Rejected."""
    entries = []
    for entry in encode_secret_env_vars(bundle, numbers, _USE_MOUNTED_FILE_HINT).split(b"\0")[:-1]:
        try:
            entries.append(entry.decode())
        except UnicodeDecodeError:
            name = entry.partition(b"=")[0].decode()
            raise Rejected(
                f"variable {name}: its value is not UTF-8 text, which a container requires; {_USE_MOUNTED_FILE_HINT}"
            ) from None
    return entries


def encode_secret_env_vars(bundle: TaskBundle, numbers: Mapping[str, int], hint: str = _USE_FILE_HINT) -> bytes:
    """Return the variables that reference secrets or configs, in the format of ``TaskFileStore.write``. Raises Rejected."""
    entries = [substitute_ports_in_bytes(entry, numbers) for entry in bundle.secret_env]
    for entry in entries:
        name = entry.partition(b"=")[0].decode()
        if b"\0" in entry:
            raise Rejected(f"variable {name}: its value has a NUL byte, which a variable cannot contain; {hint}")
        if len(entry) > VARIABLE_BYTES_MAX:
            raise Rejected(
                f"variable {name}: its entry in the environment has {len(entry)} bytes, "
                f"and the limit is {VARIABLE_BYTES_MAX}; {hint}"
            )
    return b"".join(entry + b"\0" for entry in entries)


def build_container_socket_mounts(bundle: TaskBundle) -> dict[str, Path]:
    """Return the host directory of a container's task socket, if it has one, by its path in the container."""
    return {str(CONTAINER_SOCKET_PATH.parent): Path(bundle.task_socket).parent} if bundle.task_socket else {}


def build_container_socket_env_vars(bundle: TaskBundle) -> dict[str, str]:
    return {TASK_SOCKET_VARIABLE: str(CONTAINER_SOCKET_PATH)} if bundle.task_socket else {}


def get_container_path(payload: Payload) -> str:
    """Return the path at which a container mounts a secret or config."""
    name = payload.target.name
    if name.startswith("/"):
        return name
    return f"/run/secrets/{name}" if payload.kind is PayloadKind.SECRET else f"/{name}"
