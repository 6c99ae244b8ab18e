"""The driver contract: the interface through which the agent runs tasks.

The agent finds a driver by name (in ``drivers/__init__.py`` or the entry point group ``swarmbus.drivers``), loads it
once, and requests one controller per task. It calls the controller's operations in this order: prepare, start, wait,
shutdown or terminate, remove, close. At most one operation runs at a time, except that ``shutdown`` and ``terminate``
may be called while ``wait`` is pending.

Invariants of every driver, which ``tests/conformance`` checks:

- Every operation is idempotent, even across an agent restart. Anything created for a task ID can be found by that ID.
- Every operation can be canceled. Calling it again resumes the work.
- Tasks keep running when the agent exits. ``close`` and ``unload`` release local resources and don't affect tasks.
- When a reader closes a stream (``aclose``), the stream releases all of its resources immediately.
- ``remove`` succeeds in every state, including after a crash and when nothing exists.
- ``prepare`` raises ``Unsupported`` for a field that the driver doesn't support. No field is silently ignored.

The input and output types of drivers, here and in ``core``, must remain dataclasses, because third-party drivers copy
them as dataclasses.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import ClassVar, Protocol, runtime_checkable

from msgspec.structs import replace

from swarmbus.agent.core.cleanup import Retention, StorageUsage
from swarmbus.agent.core.driver_results import Exit, Handle, Observed
from swarmbus.agent.core.firewall_rules import TaskEndpoint, TaskSource
from swarmbus.agent.core.task_bundle import NodeFacts, TaskBundle
from swarmbus.agent.core.volume_locks import EngineMounts
from swarmbus.agent.drivers.task_ports import PortRange
from swarmbus.kit.errors import NO_DETAILS, Code, Details, SwarmError
from swarmbus.kit.messages.logs import LogOptions
from swarmbus.kit.messages.session import PortAccess
from swarmbus.kit.model.ids import ClusterId, NodeId, TaskId
from swarmbus.kit.model.objects import EngineDescription
from swarmbus.kit.model.specs import Resources
from swarmbus.kit.model.states import LogStream, MountType
from swarmbus.kit.model.status.reasons import Reason
from swarmbus.kit.model.status.status_text import BEFORE_HEALTHY, format_reason
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.tasks import TaskOwner

__all__ = [
    "API_VERSION",
    "AlreadyPrepared",
    "AlreadyStarted",
    "Capabilities",
    "Command",
    "Controller",
    "Driver",
    "DriverContext",
    "DriverError",
    "EngineVolume",
    "EngineVolumes",
    "ExecSession",
    "Exit",
    "ExitedBeforeHealthy",
    "Failed",
    "Filesystem",
    "Fingerprint",
    "Handle",
    "Line",
    "NodeFacts",
    "Observed",
    "Option",
    "OptionKind",
    "Recovered",
    "Rejected",
    "Retention",
    "Stats",
    "StorageUsage",
    "SupportsAppDirectory",
    "SupportsAttach",
    "SupportsCleanup",
    "SupportsExec",
    "SupportsFirewall",
    "SupportsForeignMounts",
    "SupportsHealth",
    "SupportsHealthWatch",
    "SupportsHostVolumes",
    "SupportsLogs",
    "SupportsPortAccess",
    "SupportsProgress",
    "SupportsSignal",
    "SupportsStats",
    "SupportsTaskSource",
    "SupportsUsageSource",
    "SupportsVolumes",
    "TaskBundle",
    "TaskEndpoint",
    "TaskGone",
    "TaskSource",
    "Temporary",
    "Unsupported",
    "UsageSource",
]

API_VERSION = 1

# -- driver inputs


async def _free_nothing() -> None:
    pass


@dataclass(frozen=True, slots=True, kw_only=True)
class DriverContext:
    """The resources available to a driver. It is passed to ``load``, and is valid until ``unload`` returns."""

    node_id: NodeId
    cluster_id: ClusterId
    hostname: str
    addr: str
    """The host's advertised address, on which ports are opened for other nodes. Empty means all addresses."""
    is_addr_known: bool = True
    """False if ``addr`` is loopback only because the advertised name didn't resolve, or the host had no route."""
    state_dir: Path
    """The node's state directory. A driver stores its files in the subdirectory ``worker/<driver>``."""
    run_dir: Path
    """The node's socket directory (mode 0700)."""
    docker_socket: str = "/var/run/docker.sock"
    """Path of the Docker Engine socket, which may not exist."""
    allow_unsandboxed: bool = False
    """Whether a root node that can't create sandboxes runs native processes anyway."""
    ports: PortRange | None = None
    """The port range for tasks on the node's network, shared by all drivers. If None, the driver uses its own range."""
    find_task_logins: Callable[[TaskId], tuple[str, ...] | None] = lambda _: ()
    """Returns the current logins of a task's stack and cluster for its image, or None until they have arrived."""
    checks_task_registry: Callable[[TaskId], bool] = lambda _: False
    """Returns whether an operator may have chosen a task's registry, which then must not be loopback or link-local."""
    is_task_finished: Callable[[TaskId], bool] = lambda _: False
    """Returns whether the agent has recorded a task's final state. Such a task must never run again."""
    was_paused_since: Callable[[float], bool] = lambda _: False
    """Returns whether a backup has paused tasks since a wall-clock time. A probe that failed meanwhile doesn't count."""
    free_space: Callable[[], Awaitable[None]] = _free_nothing
    """Runs an urgent cleanup of the whole node, including this driver. Call it and retry before raising NoSpace."""
    clock: Clock
    log: Log
    tasks: TaskOwner
    """Owns the driver's background tasks. If one of them fails, the driver is reloaded."""


# -- driver metadata


class Filesystem(StrEnum):
    """The kind of root file system that a task sees."""

    NONE = "none"
    """The node's own root file system."""
    ROOTFS = "rootfs"
    IMAGE = "image"


@dataclass(frozen=True, slots=True, kw_only=True)
class Capabilities:
    """The features that a driver supports. They don't change while it is loaded."""

    filesystem: Filesystem = Filesystem.NONE
    networks: bool = False
    mounts: frozenset[MountType] = frozenset()
    limits: frozenset[str] = frozenset()
    """The resource limits that the driver can enforce, such as ``nano_cpus``, ``memory_bytes``, and ``pids_limit``.

    ``Fingerprint.unenforced`` lists the limits that can't be enforced on this particular node.
    """
    live_update: frozenset[str] = frozenset()
    """Fields of the task's spec that ``update`` applies without a restart."""
    task_socket: bool = False
    """Whether tasks can reach ``TaskBundle.task_socket`` at ``$SWARMBUS_TASK_SOCKET``. If not, leases are rejected."""


class OptionKind(StrEnum):
    """The type of a driver option's value."""

    TEXT = "text"
    INTEGER = "integer"
    SECONDS = "seconds"
    FLAG = "flag"
    """``true`` or ``false``."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Option:
    """A key of ``TaskSpec.driver_options`` that a driver supports."""

    name: str
    kind: OptionKind
    default: str
    meaning: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Fingerprint:
    """Whether a driver can currently run tasks, and details of its runtime."""

    healthy: bool
    reason: str = ""
    """A human-readable reason why the driver is unhealthy."""
    version: str = ""
    attributes: dict[str, str] = field(default_factory=dict)
    resources: Resources = field(default_factory=Resources)
    """Generic resources, such as GPUs, that the driver detected. The CPU and memory fields of this value are zero."""
    unenforced: tuple[str, ...] = ()
    """Resource limits that this node cannot enforce (``memory``, ``cpu``, ``pids``), without a driver name prefix."""
    engine: EngineDescription | None = None
    """The container engine that the driver uses, if any."""
    directories: tuple[str, ...] = ()
    """Host directories where the driver stores task data, such as images.

    The cluster reports when their disks fill up.
    """


# -- task information


@dataclass(frozen=True, slots=True, kw_only=True)
class Recovered:
    """An existing task that a driver found on this node when the agent started."""

    task_id: TaskId
    handle: Handle
    running: bool


@dataclass(frozen=True, slots=True)
class Line:
    """One line of a task's output, without its newline."""

    timestamp: float
    stream: LogStream
    data: bytes
    unfinished: bool = False
    """Whether this is a partial line, which continues in the next Line with the same stream and timestamp."""


# -- protocols


class Controller(Protocol):
    """Controls one task on behalf of a driver."""

    async def update(self, bundle: TaskBundle) -> None:
        """Apply an updated bundle of the same task. Fields outside ``Capabilities.live_update`` don't change."""

    async def prepare(self) -> None:
        """Validate the spec and create everything except the running process.

        May raise AlreadyPrepared, which counts as success.
        """

    async def start(self) -> Handle:
        """Start the process. AlreadyStarted counts as success, even if the process has since exited."""

    async def inspect(self) -> Observed:
        """Return the task's runtime details. Valid after ``start``, even once the task has exited. Raises TaskGone."""

    async def wait(self) -> Exit:
        """Wait for the task to exit and return its status. May be called repeatedly.

        Raises TaskGone if the task was never started or no trace of it remains.
        """

    async def shutdown(self, grace_s: float) -> None:
        """Stop the task gracefully, kill it after ``grace_s``, and return once it has exited.

        Succeeds if it doesn't exist.
        """

    async def terminate(self) -> None:
        """Kill the task immediately and return once it has exited.

        Succeeds if it doesn't exist or has already exited.
        """

    async def remove(self) -> None:
        """Stop the task if necessary, and remove all of its data, including logs. Succeeds if it doesn't exist."""

    async def close(self) -> None:
        """Release local resources without affecting the task or its data."""


class Driver(Protocol):
    """Runs tasks of one kind."""

    name: ClassVar[str]
    api: ClassVar[int]
    """The API_VERSION that the driver was written for."""

    async def load(self, context: DriverContext) -> None:
        """Initialize the driver. A missing engine isn't an error; the fingerprint reports it."""

    async def unload(self) -> None:
        """Shut down the driver. Its tasks keep running."""

    def capabilities(self) -> Capabilities:
        """Return the features that the driver supports."""

    def options(self) -> tuple[Option, ...]:
        """Return the supported driver options. Any other key is Unsupported."""

    def fingerprint(self) -> AsyncGenerator[Fingerprint]:
        """Yield the driver's state immediately (within 5 seconds), and again on each change. The stream never ends."""

    def recover(self) -> AsyncGenerator[Recovered]:
        """Yield each of this node's tasks that the driver still has, whether running or exited, and then stop."""

    async def controller(self, bundle: TaskBundle, handle: Handle | None = None) -> Controller:
        """Return a task's controller, without side effects. The agent passes the task's handle if it has one."""

    async def discard(self, orphan: Recovered) -> None:
        """Stop and remove a recovered task that the agent doesn't recognize. Idempotent."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EngineVolume:
    """A named volume that a container engine manages on this node."""

    name: str
    made_at: float
    """Wall-clock seconds."""
    path: str = ""
    """The path of the volume's data on the node, or empty if it has none."""
    is_mounted_on_demand: bool = False
    """Whether the engine mounts the data from elsewhere, so that it is at ``path`` only while a task uses the volume."""
    device: str = ""
    """The location that the engine mounts on demand, such as a directory of the host."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EngineVolumes:
    """All of an engine's volumes."""

    run: str
    """An ID that changes when the engine restarts.

    A volume that disappears while this ID is unchanged has been removed.
    """
    volumes: tuple[EngineVolume, ...]


@runtime_checkable
class SupportsVolumes(Protocol):
    """A driver whose engine manages named volumes. For all other drivers, volumes are directories on the node."""

    async def volumes(self) -> EngineVolumes:
        """Return the volumes whose data is on this node, except those that are removed with their task.

        Raises Temporary.
        """

    async def make_volume(self, name: str) -> str:
        """Create a volume if it doesn't exist, and return its path. Raises Temporary."""

    async def remove_volume(self, name: str) -> None:
        """Remove a volume and its data.

        Succeeds if it doesn't exist. Raises Temporary, or Failed if the volume is in use.
        """


@runtime_checkable
class SupportsHostVolumes(Protocol):
    """A driver with ``SupportsVolumes`` whose volumes can have their data elsewhere on the host or its network."""

    async def list_host_volumes(self) -> tuple[str, ...]:
        """Return the names of those volumes. Raises Temporary."""

    async def is_host_volume(self, name: str) -> bool:
        """Return whether a volume exists and is one of those. Raises Temporary."""


@runtime_checkable
class SupportsForeignMounts(Protocol):
    """A driver with ``SupportsVolumes`` whose engine also runs containers that aren't this node's tasks."""

    def has_responded(self) -> bool:
        """Return whether the engine has responded at any time since the driver was loaded."""

    async def list_foreign_mounts(self) -> EngineMounts:
        """Return those containers in any state, with their mounts. Raises Temporary."""


@runtime_checkable
class SupportsCleanup(Protocol):
    """A driver that caches images, or files from images."""

    async def measure_storage(self, retention: Retention) -> tuple[StorageUsage, ...]:
        """Return the space in use, and how much of it ``free_storage`` would free. Raises Temporary or OSError."""

    async def free_storage(self, retention: Retention) -> None:
        """Delete the cached data that is neither retained nor in use. Tasks may be starting at the same time.

        Raises Temporary or OSError.
        """


@runtime_checkable
class SupportsHealth(Protocol):
    """A controller that can detect when its task is ready."""

    async def ready(self) -> None:
        """Return once the task first responds. Called after ``start``.

        Raises ExitedBeforeHealthy if the task exits first, and Failed if it never will respond for another reason.
        """


@runtime_checkable
class SupportsHealthWatch(Protocol):
    """A controller that can take over running a task's health check from the agent, after the check has passed once."""

    async def watch_health(self) -> bool:
        """From now on, make ``wait`` stop the task if it becomes unhealthy.

        Return whether the controller will do so.
        """


@runtime_checkable
class SupportsLogs(Protocol):
    """A controller that provides its task's output."""

    def logs(self, options: LogOptions) -> AsyncGenerator[tuple[Line, ...]]:
        """Yield batches of lines in the order they were written. A batch is never empty, and has at most about 64 KiB.

        Without ``follow``, the stream stops at the current end of the log. With ``follow``, it continues until the task
        has exited and all output has been read.
        """


@runtime_checkable
class SupportsSignal(Protocol):
    """A controller that can send signals."""

    async def signal(self, number: int) -> None:
        """Send a signal to the task's main process."""


@runtime_checkable
class SupportsStats(Protocol):
    """A controller that can measure resource usage."""

    async def stats(self) -> Stats:
        """Return the task's current resource usage."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Stats:
    """A task's resource usage."""

    cpu_s: float = 0.0
    """CPU seconds used since the task started."""
    memory_bytes: int = 0
    """Memory in use, without the file cache that the kernel can reclaim."""
    pids: int = 0
    memory_kills: int = 0
    """A counter of the task's processes that were killed for lack of memory."""


@dataclass(frozen=True, slots=True, kw_only=True)
class UsageSource:
    """Where the kernel of this host accounts for a task's CPU and memory usage."""

    cgroups: tuple[str, ...] = ()
    """The directories of the task's own cgroups, in any hierarchies."""
    pid: int = 0
    """The task's main process. If the cgroups don't account for CPU or memory, its process tree is measured."""


@runtime_checkable
class SupportsUsageSource(Protocol):
    """A controller whose task the agent can measure directly, which is cheaper than calling ``stats`` repeatedly.

    A backup also pauses the task through its cgroups, or else through the session of its main process.
    """

    async def locate_usage(self) -> UsageSource | None:
        """Return the source of a started task's usage figures, or None if the agent must call ``stats``."""


@runtime_checkable
class SupportsAppDirectory(Protocol):
    """A controller whose task can work in the checkout at ``TaskBundle.checkout``.

    Its *own files* are those that the task wrote elsewhere, and that would be deleted with it. ``is_data`` selects them
    by their path, which ends with a slash for a directory.
    """

    async def fetch_app(self, image: str) -> None:
        """Download an image, so that ``export_app`` is quick."""

    async def export_app(self, image: str, checkout: Path, roots: Mapping[str, str]) -> None:
        """Write an image's files to an empty checkout. A container's checkout also keeps the earlier ``roots``."""

    def get_file_owner(self) -> tuple[int, int] | None:
        """Return the user and group of a prepared task, or None if its files keep the owners from the image."""

    async def list_own_files(self, is_data: Callable[[str], bool]) -> list[str]:
        """Return some of a started task's own files, if it has any."""

    async def export_own_files(self, is_data: Callable[[str], bool], directory: Path) -> None:
        """Copy an exited task's own files to an empty directory."""

    async def import_own_files(self, directory: Path) -> bool:
        """Give such a copy to a prepared task, as if it had written the files. Return False if it can't take them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Command:
    """A command to run inside a task."""

    argv: tuple[str, ...]
    env: tuple[str, ...] = ()
    """``NAME=value`` entries that override the task's environment."""
    dir: str = ""
    """The working directory. If empty, the task's is used."""
    user: str = ""
    """The user to run as. If empty, the task's is used."""
    terminal: bool = False
    """Whether to allocate a terminal. All output then goes to STDOUT."""
    input: bool = False
    """Whether the caller will write to standard input. Otherwise, standard input is empty."""


class ExecSession(Protocol):
    """An exec or attach session with a process inside a task."""

    def output(self) -> AsyncGenerator[tuple[LogStream, bytes]]:
        """Yield the process's output in chunks of at most 64 KiB until EOF.

        The agent calls this only once. The session buffers only a limited amount of unread output.
        """

    async def write(self, data: bytes) -> None:
        """Write to the process's standard input, and block while the process isn't reading it.

        If the process can't read any more input, the data is discarded.
        """

    async def close_input(self) -> None:
        """Close the process's standard input."""

    async def resize(self, rows: int, columns: int) -> None:
        """Set the terminal size. Has no effect without a terminal."""

    async def wait(self) -> int | None:
        """Return the exit code as a shell reports it, or None if it is unknown. Called after the output reaches EOF."""

    async def close(self) -> None:
        """Close the session. An exec command is killed, but a task's main process keeps running. Idempotent."""


@runtime_checkable
class SupportsExec(Protocol):
    """A controller that can run a command inside its task."""

    async def open_exec(self, command: Command) -> ExecSession:
        """Start a command; raises Failed and TaskGone."""


@runtime_checkable
class SupportsAttach(Protocol):
    """A controller that can attach to its task's main process."""

    async def attach(self) -> ExecSession:
        """Attach to the main process. Earlier output isn't replayed. Raises TaskGone."""


@runtime_checkable
class SupportsProgress(Protocol):
    """A controller that reports the progress of slow operations, such as downloads."""

    def on_progress(self, report: Callable[[str], None], /) -> None:
        """Register a callback for progress messages, to be called at most about once per second."""


@runtime_checkable
class SupportsPortAccess(Protocol):
    """A controller that chooses the addresses of its task's ports, on a node without a firewall for them."""

    def set_port_access(self, access: Mapping[str, PortAccess]) -> None:
        """Apply ``AssignedTask.port_access``. If a running task's ports contradict it, ``wait`` stops the task."""
        ...


@runtime_checkable
class SupportsFirewall(Protocol):
    """A controller whose task has ports that the node's firewall must close to clients other than the gateway."""

    async def list_endpoints(self) -> tuple[TaskEndpoint, ...]:
        """Return the endpoints behind the task's ingress ports. Called before the task starts, and again afterward."""
        ...


@runtime_checkable
class SupportsTaskSource(Protocol):
    """A controller whose task's connections the node's firewall can block. Only such a task starts in a rehearsal."""

    async def describe_source(self) -> TaskSource:
        """Identify the task's packets, before it starts and again afterward. Raises Rejected if that is impossible."""
        ...


# -- errors -----------------------------------------------------------------------------------------------------------


class DriverError(SwarmError):
    """Base class of the errors that driver operations raise.

    Unless a subclass specifies otherwise, the error is permanent. The task becomes REJECTED if it hasn't reached the
    STARTING state yet, and FAILED if it has. If the message is a ``Reason``, the task's status gets it with its text.
    """

    code = Code.FAILED_PRECONDITION

    def __init__(self, message: str | Reason, details: Details = NO_DETAILS) -> None:
        super().__init__(message if isinstance(message, str) else format_reason(message), details)
        self.typed_reason = None if isinstance(message, str) else message


class Rejected(DriverError):
    """This node can't run the task. Don't retry on this node."""


class NoSpace(Rejected):
    """This node lacks disk space for the task's files.

    The replacement task is scheduled on another node, and a rolling update in progress continues.
    """

    missing_bytes = 0
    """How much more space the task needs, if that is known."""

    def with_missing_bytes(self, size_bytes: float) -> NoSpace:
        self.missing_bytes = int(size_bytes)
        return self


class Failed(DriverError):
    """The task exited or never became ready."""

    def __init__(self, message: str | Reason, end: Exit | None = None) -> None:
        super().__init__(message)
        self.end = end


class ExitedBeforeHealthy(Failed):
    """The task exited before it first passed its health check."""

    def __init__(self, end: Exit) -> None:
        reason = end.typed_reason
        super().__init__(BEFORE_HEALTHY + end.reason if reason is None else replace(reason, before_healthy=True), end)


class Temporary(DriverError):
    """A transient failure. The agent retries the same operation."""

    code = Code.UNAVAILABLE

    def __init__(self, message: str | Reason, *, retry_after_s: float = 1.0) -> None:
        super().__init__(message)
        self.retry_after_s = retry_after_s


class Unsupported(Rejected):
    """The spec uses a feature that the driver doesn't support."""

    code = Code.UNIMPLEMENTED

    def __init__(self, driver: str, fields: tuple[str, ...]) -> None:
        assert fields, "Unsupported requires at least one field"
        super().__init__(f"the {driver} driver does not support {', '.join(fields)}")
        self.fields = fields


class AlreadyPrepared(DriverError):
    """``prepare`` has already completed. This counts as success."""

    code = Code.ALREADY_EXISTS


class AlreadyStarted(DriverError):
    """``start`` has already completed. This counts as success."""

    code = Code.ALREADY_EXISTS

    def __init__(self, handle: Handle) -> None:
        super().__init__("already started")
        self.handle = handle


class TaskGone(DriverError):
    """The task was started earlier, but no trace of it remains."""

    code = Code.NOT_FOUND
