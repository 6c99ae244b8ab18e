"""Stores the ports, files, and isolation of a prepared native process or OCI container across agent restarts."""

from __future__ import annotations

from pathlib import Path

import msgspec

from swarmbus.agent.drivers.isolation.process import IsolationSettings
from swarmbus.agent.drivers.task_network import TaskNetworkNamespace
from swarmbus.agent.drivers.task_ports import ChosenPort
from swarmbus.kit.model.value import Value


class PreparedTaskRecord(Value):
    """The ports, files, and isolation that ``prepare`` chose for a task. Stored on disk in ``prepared.json``."""

    ports: tuple[ChosenPort, ...] = ()
    files: dict[str, str] = {}
    isolation: IsolationSettings | None = msgspec.field(default=None, name="apart")
    """The user and sandbox that the driver chose for the task by default, as opposed to those that the spec requests."""
    network: TaskNetworkNamespace | None = None
    """The task's network namespace if it is attached to overlay networks, and otherwise None."""
    program: str = ""
    """The name of the directory in the application cache that contains the application's files."""
    python: str = ""
    """The name of the directory in the application cache that contains the application's bundled Python."""
    app_env: tuple[tuple[str, str], ...] = ()
    """The default variables from the application's image."""
    app_path: tuple[str, ...] = ()
    """Directories of the application, as relative paths, to put on the task's PATH."""
    runtimes: dict[str, str] = {}
    """The name of each runtime's directory in the runtime cache, by the runtime's name."""
    has_tasks_group: bool = False
    """Always written as True. The migrations and 0.5.0 take a record without it for that of an older task."""
    private_directory: str = ""
    """The directory for which version 0.5.0 started the task as root, although it has the default isolation."""


def read_prepared_record(directory: Path) -> PreparedTaskRecord | None:
    try:
        return msgspec.json.decode((directory / "prepared.json").read_bytes(), type=PreparedTaskRecord)
    except FileNotFoundError:
        return None
