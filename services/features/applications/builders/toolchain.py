"""Defines what a language contributes to an application's image.

A language is a function that takes a ``BuildRequest`` and returns a ``Toolchain``, or None if the application doesn't
use that language. ``packaging.LANGUAGES`` lists them. A language never writes to the application's directory.

To suggest a variable in a message, use ``build_hints.format_env_hint``.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Final

from msgspec import Struct, field

from swarmbus.features.applications.builders.architectures import TargetArchitectures
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.operations.packages.runtime_request import RuntimeRequest

APP_DIR: Final = "SWARMBUS_APP_DIR"
"""The variable that names the directory with the application's files, in a build and in a task."""
PLACEHOLDER: Final = "unavailable-during-build"
"""Replaces each template in a variable, such as a reference to a secret, because only a node can expand it."""
RUNTIME_CHANGES: Final = ".swarmbus-runtime"
"""The directory in a build's output with the files that it added to the runtime, or changed there."""
CREDENTIAL_NAME: Final = re.compile(r"(?i)token|auth(?!or)|passw|secret|key\b|_pat\b")
"""Matches part of the name of a variable or setting that gives access to a package registry."""


class CachedOutput(Struct, frozen=True):
    """Directories that a command creates, and that later builds copy instead of running it. Paths are relative to it."""

    inputs: tuple[str, ...]
    """The only files of the application that determine the directories' contents."""
    directories: tuple[str, ...]
    replay: str = ""
    """A shell command that repeats the command's other effects after the directories are copied."""
    variables: tuple[str, ...] = ()
    """The only variables of the application that determine the directories' contents."""


class BuildCommand(Struct, frozen=True):
    """A shell command that runs on the deploying host, in a copy of the application's files."""

    line: str
    hint: str = ""
    """The remedy to print if the command fails."""
    ignored_errors: tuple[str, ...] = ()
    """If the command fails and its output contains one of these texts, it doesn't apply, and the build continues."""
    label: str = ""
    """The text that messages show instead of a long ``line``."""
    directory: str = ""
    """The relative path of the working directory."""
    is_needed: Callable[[Path], bool] | None = None
    """Called with the working directory just before the command would run. If it returns False, the command is skipped."""
    cached: CachedOutput | None = None
    diagnose: Callable[[str], Sequence[str]] | None = None
    """Called with the output of the failed command. Returns the remedies to print before ``hint``."""
    fallback: BuildCommand | None = None
    """A command to try if this one fails or doesn't apply. If both fail, the first failure is reported."""


class BuildRequest(RuntimeRequest):
    """An application to build."""

    directory: Path
    files: Sequence[str]
    """The sorted relative paths of the files to upload. Ignored and secret files aren't among them."""
    secret_files: frozenset[Path] = frozenset()
    """The stack's secret and env files, which can also be in a local dependency outside the directory."""
    build_only_files: Sequence[str] = ()
    """The relative paths of other files that build commands can read, such as a tracked ``.env.production``."""
    command: str = ""
    """The application's own build command, or empty if it has none."""
    packages: tuple[str, ...] = ()
    """The conda packages that the application lists, such as ``ruby=3.3``."""
    env: Mapping[str, str] = field(default_factory=dict)
    """The application's variables, which build commands receive."""
    start_commands: Sequence[str] = ()
    """The command line of each service that runs the application."""
    choose_architectures: Callable[[], TargetArchitectures]
    """Returns the architectures to build for. Raises FailedPrecondition if none of the nodes has a supported one."""
    pins: Mapping[str, str] = field(default_factory=dict)
    """The ``Toolchain.pins`` of the running image. They select only among the versions that the declaration allows."""
    no_cache: bool = False
    """Whether to run the commands again, even if their output is cached."""
    log: Callable[[str], None] = lambda _: None
    """Receives the output of build commands while they run, in whole lines."""

    def is_set(self, variable: str) -> bool:
        """Return whether a variable of the application, such as ``DISABLE_NODE``, is turned on."""
        return self.env.get(variable, "").lower() not in {"", "0", "false"}


class Toolchain(FrozenStruct):
    """The runtime, environment, and build commands that one language adds to an application."""

    summary: str
    """A description for the deployment's first line, such as ``12 packages from uv.lock, Python 3.12.4``."""
    version: str = ""
    """The runtime that the image contains, such as ``Python 3.12.4``. Empty if only the build uses one."""
    warnings: tuple[str, ...] = ()
    advice: tuple[str, ...] = ()
    """The warnings that later deployments don't repeat."""
    runtimes: Mapping[str, Sequence[Path]] = field(default_factory=dict)
    """Directories to ship alongside the application's files, by node architecture.

    A node merges the directories of all languages into one, whose ``bin`` is on the PATH of tasks. Later files
    replace earlier ones. If this is empty, the language doesn't restrict the architectures.
    """
    task_env: Mapping[str, str] = field(default_factory=dict)
    """Default variables for tasks, stored in the image. A service's own variables override them."""
    task_path: tuple[str, ...] = ()
    """Directories of the application, as relative paths, to put on the PATH of build commands and tasks."""
    build_path: tuple[Path, ...] = ()
    """Directories on this host to put on the PATH of build commands."""
    build_env: Mapping[str, str] = field(default_factory=dict)
    """Default variables for build commands. They are part of the cache key."""
    host_env: Mapping[str, str] = field(default_factory=dict)
    """Variables for build commands that don't affect the output, such as the location of a download cache."""
    secrets: tuple[str, ...] = ()
    """The variables in ``host_env`` that are credentials, whatever their names suggest."""
    activate: Callable[[Path], AbstractContextManager[Toolchain]] | None = None
    """Called with a build's directory. Provides a ``build_path`` and a ``host_env`` that last only for that build."""
    install_commands: tuple[BuildCommand, ...] = ()
    """Commands that run first."""
    build_commands: tuple[BuildCommand, ...] = ()
    """Commands that run next, unless the application has its own build command, which replaces them."""
    finish_commands: tuple[BuildCommand, ...] = ()
    """Commands that run last."""
    compiles_front_end: bool = False
    """Whether the commands can run a tool that compiles in variables such as ``VITE_*``."""
    discarded: tuple[str, ...] = ()
    """Relative paths to remove after the build."""
    cache_key: str = ""
    """Identifies every other input of the commands, such as the versions of the tools in ``build_path``."""
    pins: Mapping[str, str] = field(default_factory=dict)
    """The selected versions, which are stored with the release.

    A key is ``TITLE#DIGEST``, with a digest of the declaration. A value has a ``NAME=VERSION[=BUILD]`` for each
    package, separated by spaces.
    """


Language = Callable[[BuildRequest], Toolchain | None]
