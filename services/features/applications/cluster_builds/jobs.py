"""Defines the messages between a client and the program in a build task.

The client sends a job, followed by its source archive. The program sends events, and exits when its input closes.
The application's code can forge any event.
"""

from __future__ import annotations

from typing import Annotated, Final

import msgspec
from msgspec import Struct

from swarmbus.kit.errors import Problem
from swarmbus.kit.messages.exec import TaskCall
from swarmbus.kit.model.specs import Platform
from swarmbus.kit.model.value import FrozenStruct

VERSION: Final = 1
"""Increase this if a program that ignores a new field would build the wrong image."""


class Job(FrozenStruct, tag=True):
    version: int = VERSION
    source_bytes: int = 0
    memory_bytes: int = 0
    secrets: tuple[str, ...] = ()
    no_cache: bool = False


class SourceJob(Job):
    """Builds a source directory. Most fields are those of ``BuildRequest`` and ``TargetArchitectures``."""

    app: str
    deploy_command: str = ""
    retry_command: str = ""
    build_only_files: tuple[str, ...] = ()
    command: str = ""
    packages: tuple[str, ...] = ()
    env: dict[str, str] = {}
    start_commands: tuple[str, ...] = ()
    updates_runtimes: bool = False
    pins: dict[str, str] = {}
    nodes: dict[str, tuple[str, ...]] = {}
    services: tuple[str, ...] = ()
    glibc: dict[str, int] = {}
    executables: tuple[str, ...] = ()
    """The relative paths that the services run, which the result describes."""
    probe: tuple[str, ...] = ()
    """Python's arguments for loading Django's settings.

    If set, nothing is built. Each further request has variables, and gets a ``ProbeOutput``.
    """


class DockerfileJob(Job):
    """Builds a Dockerfile. The source is its context, without the ignored files."""

    dockerfile: str
    """The file's text."""
    target: str = ""
    args: dict[str, str] = {}
    labels: dict[str, str] = {}
    pull: bool = False


class LogLine(Struct, frozen=True, tag=True):
    text: str
    is_output: bool = False
    """Whether a build command printed it."""


class BuildResult(FrozenStruct, tag=True):
    """Describes an image. Most fields are those of ``PackagedApp``."""

    image_id: Annotated[str, msgspec.Meta(pattern=r"\Asha256:[0-9a-f]{64}\Z")]
    platforms: tuple[Platform, ...] = ()
    summaries: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    advice: tuple[str, ...] = ()
    runtimes: str = ""
    pins: dict[str, str] = {}
    executables: dict[str, tuple[str, str] | None] = {}
    """The system and architecture of each of the job's executables that the image has, or None for a script."""
    written_variables: tuple[str, ...] | None = None
    """The result of ``scan_output``, or None if the program is too old to report it."""
    has_front_end: bool = False


class ProbeOutput(Struct, frozen=True, tag=True):
    output: bytes | None
    """None if the application has no settings to load."""


class BuildFailure(Struct, frozen=True, tag=True):
    code: int
    message: str
    notes: tuple[str, ...] = ()
    problems: tuple[Problem, ...] = ()
    is_temporary: bool = False


BuildEvent = LogLine | BuildResult | ProbeOutput | BuildFailure
BuildInput = Job | dict[str, str]
BUILD: Final = TaskCall[BuildInput, BuildEvent](
    command=("python3", "-P", "-m", f"{__package__}.program"), event=BuildEvent, has_input=True, event_bytes_max=1 << 20
)
