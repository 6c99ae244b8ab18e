"""Defines what a platform manifest declares, whatever its format."""

from __future__ import annotations

import base64
from collections.abc import Mapping
from enum import StrEnum
from typing import Final, NamedTuple

from swarmbus.features.applications.detection.needs.model import VariableNeed
from swarmbus.releases.core.database_needs import DatabaseNeed

APP_NAME: Final = "<application>"
"""Stands for the application's name in a warning, because the readers don't know it."""

SECRET_BYTES: Final = 32


class SecretFormat(StrEnum):
    """The encoding of a generated secret. The value is the option of ``openssl rand``."""

    HEX = "hex"
    BASE64 = "base64"

    def format_key(self, key: bytes) -> str:
        return key.hex() if self is SecretFormat.HEX else base64.b64encode(key).decode()


class DeclaredVariable(NamedTuple):
    name: str
    value: str = ""
    """The default, or an empty string if there is none."""
    is_generated: bool = False
    """Whether the value is a random secret."""
    is_required: bool = True


class DeclaredProcess(NamedTuple):
    line: str
    """The command, as it would appear in a Procfile."""
    schedule: str = ""
    """For a cron job, its schedule in UTC."""
    environment: Mapping[str, str] = frozendict()
    """The variables that only this process has."""


class AppManifest(NamedTuple):
    variables: tuple[DeclaredVariable, ...] = ()
    warnings: tuple[str, ...] = ()
    read_error: str = ""
    """The error that hides all of the file's variables, if any."""
    databases: tuple[DatabaseNeed, ...] = ()
    """The databases that the first deployment creates and attaches."""
    needs: tuple[VariableNeed, ...] = ()
    """The required variables that have no value, and those that contain the host name."""
    persistent_paths: tuple[str, ...] = ()
    """The paths whose files must outlive a task: relative to the application's directory, or absolute."""
    file: str = ""
    """The manifest's file name, or an empty string if the directory has none."""
    processes: Mapping[str, DeclaredProcess] = frozendict()
    """The native processes by name, without the release process."""
    release: str = ""
    """The release line."""
    build: str = ""
    """The build line. If it is empty, the application gets the default build of its language."""
    root: str = "."
    """The subdirectory that ``processes`` are built from and run in."""
    replicas: Mapping[str, int] = frozendict()
    """The number of tasks with which each process is created."""
    is_for_image: bool = False
    """Whether the manifest describes the image of a Dockerfile, whose paths a native process doesn't have."""
    secret_format: SecretFormat = SecretFormat.HEX
    """The form in which the platform generates secrets. An application may decode one as a key."""

    @property
    def has_settings(self) -> bool:
        """Whether the manifest affects a deployment."""
        return any((self.variables, self.databases, self.needs, self.persistent_paths, self.processes, self.release))
