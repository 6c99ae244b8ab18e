"""The data types that taskd (the task supervisor daemon) and its client exchange, and their JSON encoding.

They are named tuples because importing dataclasses would cost taskd a megabyte of memory.
"""

from __future__ import annotations

import json
import re
from typing import NamedTuple, cast

Json = dict[str, object]

LOG_BYTES_MAX = 10 << 20
LOG_FILES_MAX = 3
_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,127}")


class MalformedRecord(ValueError):
    """A malformed record."""


class User(NamedTuple):
    """The numeric IDs of the user that a task runs as."""

    uid: int
    gid: int
    groups: tuple[int, ...] = ()


class TaskSpec(NamedTuple):
    """A task to start. It is fully resolved: it has no templates or names to look up, and includes the whole
    environment.
    """

    id: str
    command: tuple[str, ...]
    env: tuple[str, ...] = ()
    """``NAME=value`` entries. taskd adds ``SWARMBUS_TASK_ID``, and nothing from its own environment."""
    directory: str = "/"
    """The working directory. For a sandboxed task, the sandbox changes to it."""
    user: User | None = None
    """If None, the task runs as taskd's own user."""
    memory_bytes: int = 0
    nano_cpus: int = 0
    pids: int = 0
    no_new_privileges: bool = False
    oom_score_adj: int = 0
    stop_signal: int = 15
    log_bytes_max: int = LOG_BYTES_MAX
    """A log file is rotated when it reaches this size."""
    log_files_max: int = LOG_FILES_MAX
    """The number of log files to keep."""
    scratch: tuple[str, ...] = ()
    """Directories that the driver created for the task, which taskd deletes when it removes the task."""
    ulimits: tuple[str, ...] = ()
    """Resource limits, as options for ``prlimit``."""
    sandbox: tuple[str, ...] = ()
    """Arguments that prefix the command to run it as PID 2 of a PID namespace. Signals are sent to that process."""
    low_ports: bool = False
    """Whether the task may listen on ports below 1024, regardless of its user."""
    network: tuple[str, ...] = ()
    """Arguments that prefix the command to enter the task's network and mount namespaces, before privileges are dropped."""
    environment: str = ""
    """Path of an in-memory file with additional environment variables whose values must not be written to disk.

    The file has the same format as ``/proc/<pid>/environ``.
    """
    background: bool = False
    """Whether the task gets the lowest CPU and I/O weights, and fails to start unless all of its limits are enforced."""


class Exit(NamedTuple):
    """A task's exit status. If both ``code`` and ``signal`` are None, the status is unknown."""

    code: int | None = None
    signal: int | None = None
    oom: bool = False
    at: float = 0.0
    """Wall-clock seconds."""
    message: str = ""


class TaskInfo(NamedTuple):
    """A task's state in taskd."""

    id: str
    pid: int
    started_at: float
    """Wall-clock seconds."""
    exit: Exit | None = None
    dropped_bytes: int = 0
    """Number of bytes of output that were dropped because the disk was full."""


class TaskResourceUsage(NamedTuple):
    """A task's current resource usage."""

    cpu_s: float
    memory_bytes: int
    pids: int


class TaskdVersionInfo(NamedTuple):
    """The version of a taskd and its capabilities on this node."""

    protocol: int
    build: int
    """The checksum of taskd's source files. It differs from the client's value if either side was upgraded."""
    pid: int
    tasks_dir: str
    kill_by: str
    """The mechanism that kills a whole task: ``cgroup``, ``freezer``, or ``process-group`` if no cgroup can be used."""
    unenforced: tuple[str, ...] = ()
    """Limits that are not enforced here: ``cpu``, ``memory``, ``pids``."""
    cgroup: str = ""
    """The directory in the v2 hierarchy that has the cgroups of ordinary tasks, if there is one."""


def spec_to_json(spec: TaskSpec) -> Json:
    """Return the JSON form of a spec, omitting default values."""
    fields = {name: value for name, value in spec._asdict().items() if value != TaskSpec._field_defaults.get(name)}
    if spec.user is not None:
        fields["user"] = spec.user._asdict()
    return fields


def spec_from_json(value: object) -> TaskSpec:
    """Parse a spec. Raises MalformedRecord if no task could run with it."""
    fields = _require_json_object(value)
    unknown = fields.keys() - set(TaskSpec._fields)
    if unknown:
        raise MalformedRecord(f"the process spec has unknown fields: {', '.join(sorted(unknown))}")
    for name in ("command", "env", "scratch", "ulimits", "sandbox", "network"):
        fields[name] = _require_string_list(fields.get(name, []), name)
    for name in ("memory_bytes", "nano_cpus", "pids", "oom_score_adj", "stop_signal", "log_bytes_max", "log_files_max"):
        if not isinstance(fields.get(name, 0), int):
            raise MalformedRecord(f"the field {name} is not a number")
    if fields.get("user") is not None:
        user = _require_json_object(fields["user"])
        groups = cast("list[int]", user.get("groups", []))
        fields["user"] = User(cast("int", user["uid"]), cast("int", user["gid"]), tuple(groups))
    spec = TaskSpec(**fields)  # type: ignore[arg-type]
    validate_task_id(spec.id)
    if not spec.command:
        raise MalformedRecord("the task's command is empty")
    if not spec.directory.startswith("/"):
        raise MalformedRecord("the task's working directory is not an absolute path")
    if any(
        "\0" in text for text in (*spec.command, *spec.env, *spec.ulimits, *spec.sandbox, *spec.network, spec.directory)
    ):
        raise MalformedRecord("a string in the process spec contains a NUL byte")
    if spec.log_files_max < 2 or spec.log_bytes_max < 1024:
        raise MalformedRecord("the task's logs need at least two files of 1024 bytes")
    return spec


def validate_task_id(task_id: object) -> str:
    """Return the ID if it is a valid directory name, and otherwise raise MalformedRecord."""
    if not isinstance(task_id, str) or not _ID.fullmatch(task_id):
        raise MalformedRecord(f"{task_id!r} is not a task id")
    return task_id


def filter_known_fields(record: type[NamedTuple], value: object) -> Json:
    """Return a JSON object without the fields that ``record`` doesn't define.

    The next release may have written such fields before its upgrade failed, and the node returned to this one.
    """
    return {name: each for name, each in _require_json_object(value).items() if name in record._fields}


def exit_from_json(value: object) -> Exit:
    return Exit(**filter_known_fields(Exit, value))  # type: ignore[arg-type]


def info_to_json(info: TaskInfo) -> Json:
    return {**info._asdict(), "exit": None if info.exit is None else info.exit._asdict()}


def info_from_json(value: object) -> TaskInfo:
    fields = filter_known_fields(TaskInfo, value)
    if fields.get("exit") is not None:
        fields["exit"] = exit_from_json(fields["exit"])
    return TaskInfo(**fields)  # type: ignore[arg-type]


def version_from_json(value: object) -> TaskdVersionInfo:
    fields = filter_known_fields(TaskdVersionInfo, value)
    fields["unenforced"] = _require_string_list(fields["unenforced"], "unenforced")
    return TaskdVersionInfo(**fields)  # type: ignore[arg-type]


def usage_from_json(value: object) -> TaskResourceUsage:
    return TaskResourceUsage(**filter_known_fields(TaskResourceUsage, value))  # type: ignore[arg-type]


def parse_json_object(text: str | bytes) -> Json:
    """Parse one JSON object. Raises MalformedRecord."""
    try:
        return _require_json_object(json.loads(text))
    except ValueError as error:
        raise MalformedRecord(f"the task record is not JSON: {error}") from None


def _require_json_object(value: object) -> Json:
    if not isinstance(value, dict):
        raise MalformedRecord("a value in the task record is not a JSON object")
    return dict(cast("Json", value))


def _require_string_list(value: object, name: str) -> tuple[str, ...]:
    if not isinstance(value, list | tuple) or not all(isinstance(text, str) for text in value):
        raise MalformedRecord(f"the field {name} is not a list of strings")
    return tuple(cast("list[str]", value))
