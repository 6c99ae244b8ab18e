"""Reads the input, the variables, and the secrets of the task that a program runs in."""

from __future__ import annotations

import os
from pathlib import Path

from swarmbus.kit.errors import FailedPrecondition, InvalidArgument
from swarmbus.kit.model.previous_release.database_variables import VARIABLES
from swarmbus.kit.model.syntax.json_decoding import decode_json
from swarmbus.kit.model.workloads.task_input import INPUT_VARIABLE, encode_input


def get_variable(name: str) -> str:
    if not (value := os.environ.get(name)):
        raise FailedPrecondition(f"${name} is not set; this program runs only in the task of a database's server")
    return value


def decode_variable[T](name: str, kind: type[T]) -> T:
    return decode_json(get_variable(name), kind, InvalidArgument, f"${name} is invalid")


def read_input[T](kind: type[T]) -> T:
    if path := os.environ.get(INPUT_VARIABLE):
        data = Path(path).read_bytes()
    else:  # The task has the template of 0.5.0, whose agent may also have started it.
        data = encode_input({option: os.environ.get(name, "") for option, name in VARIABLES.items()})
    return decode_json(data, kind, InvalidArgument, "the task's input is invalid")


def get_runtime(name: str) -> Path:
    return Path(get_variable(f"SWARMBUS_RUNTIME_{name.upper()}"))


def read_password(file_name: str) -> str:
    password = Path(get_variable("SWARMBUS_SECRETS_DIR"), file_name).read_bytes().rstrip(b"\r\n").decode("latin-1")
    # Clients normalize other characters in different ways.
    if not (password and password.isascii() and password.isprintable()):
        raise InvalidArgument(f"the secret in the file {file_name!r} must be one line of printable ASCII characters")
    return password
