"""Stores the configuration and the passwords of a running task, which can be newer than its input.

They are files in the task's private directory, so no backup has them, and a new task starts from its service's spec.
"""

from __future__ import annotations

import fcntl
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, NamedTuple

import msgspec

from swarmbus.features.databases.core.logins import derive_password, hash_password
from swarmbus.features.databases.previous_release import describe_outdated_server
from swarmbus.features.databases.programs.environment import read_password
from swarmbus.features.databases.programs.server.task import ServerTask
from swarmbus.features.databases.records import Configuration, Role
from swarmbus.features.databases.task_contract import (
    APP_PASSWORD_FILE,
    ARCHIVER_PASSWORD_FILE,
    ConfigurationChange,
)
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument
from swarmbus.kit.model.syntax.json_decoding import decode_json
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.files import read_text_or_empty, write_atomic

CONSOLE_PASSWORD_FILE: Final = "console-password"
_CONFIGURATION_FILE: Final = "configuration.json"
_NEXT_PASSWORD_FILE: Final = "next-password"
_LOCK_FILE: Final = "configuration.lock"


class TaskConfiguration(NamedTuple):
    configuration: Configuration
    password: str
    """The application's password."""
    next_password: str
    """Empty outside a rotation, and in a task that has started during one."""

    def with_change(self, change: ConfigurationChange) -> TaskConfiguration:
        known = {
            hash_password(each): each for each in (self.password, self.next_password, change.next_password) if each
        }
        if change.adopted_hash and change.adopted_hash not in known:
            raise FailedPrecondition("the server has restarted during the rotation, and lacks the new password")
        password = known.get(change.adopted_hash, self.password)
        return TaskConfiguration(change.configuration, password, known.get(change.configuration.next_password_hash, ""))


def read_configuration(task: ServerTask) -> TaskConfiguration:
    configuration = task.input.configuration
    if text := read_text_or_empty(task.run_directory / _CONFIGURATION_FILE):
        configuration = decode_json(text, Configuration, InvalidArgument, f"{_CONFIGURATION_FILE} is invalid")
    password = read_text_or_empty(task.run_directory / APP_PASSWORD_FILE) or read_password(APP_PASSWORD_FILE)
    return TaskConfiguration(configuration, password, read_text_or_empty(task.run_directory / _NEXT_PASSWORD_FILE))


def write_configuration(task: ServerTask, wanted: TaskConfiguration) -> None:
    files = {
        APP_PASSWORD_FILE: wanted.password,
        _NEXT_PASSWORD_FILE: wanted.next_password,
        _CONFIGURATION_FILE: msgspec.json.encode(wanted.configuration).decode(),
    }
    for name, text in files.items():
        if read_text_or_empty(task.run_directory / name) != text:
            write_atomic(task.run_directory / name, text.encode())


def measure_rotation_s(task: ServerTask) -> int:
    """Return the age above which a session must have used the old password."""
    return max(int(SystemClock().wall() - (task.run_directory / _NEXT_PASSWORD_FILE).stat().st_mtime), 0) + 2


def reset_configuration(task: ServerTask) -> None:
    """Start from the input, and mark the task as one whose main process reads these files."""
    for name in (APP_PASSWORD_FILE, CONSOLE_PASSWORD_FILE, _NEXT_PASSWORD_FILE, _CONFIGURATION_FILE):
        (task.run_directory / name).unlink(missing_ok=True)
    (task.run_directory / _LOCK_FILE).touch()


@contextmanager
def lock_configuration(task: ServerTask) -> Iterator[TaskConfiguration]:
    if not (path := task.run_directory / _LOCK_FILE).exists():  # A task from before 0.5.0 can run this program.
        raise FailedPrecondition(describe_outdated_server(task.settings.name))
    with path.open() as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield read_configuration(task)


def derive_role_password(task: ServerTask, name: str, role: Role) -> str:
    """A new secret would restart the server, so the key is one that it has, and that applications don't, if possible."""
    key = read_password(ARCHIVER_PASSWORD_FILE if task.settings.has_archiver else APP_PASSWORD_FILE)
    return derive_password(key, name, role)
