"""Checks a change to an application. An error never includes the value of a variable."""

from __future__ import annotations

import re
from typing import Final

from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.apps.app import App, AppChange, Domain, Variable
from swarmbus.kit.model.problems import format_variable_name
from swarmbus.kit.model.validation.list_limits import LONG_LISTS

VARIABLE_BYTES_MAX: Final = (128 << 10) - 1
"""The size limit of ``NAME=value``. Linux can't start a process with a larger variable."""
_NAME: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_.:-]*")
_HOST: Final = re.compile(r"[a-z0-9*.-]+")


def check_entries(change: AppChange) -> None:
    """Raise InvalidArgument if a process can't receive one of the new entries."""
    for entry in change.put:
        if isinstance(entry, Domain) and not _HOST.fullmatch(entry.host):
            raise InvalidArgument.at("domain", "is not a valid host name", repr(entry.host))
        if isinstance(entry, Variable):
            check_variable_name(entry.name)
            if "\0" in entry.value or any("\ud800" <= character <= "\udfff" for character in entry.value):
                hint = "encode it with base64"
                raise InvalidArgument.at(entry.name, "must be UTF-8 text without null bytes", hint=hint)
            if len(f"{entry.name}={entry.value}".encode()) > VARIABLE_BYTES_MAX:
                hint = "use a secret instead"
                raise InvalidArgument.at(entry.name, f"must be at most {VARIABLE_BYTES_MAX} bytes", hint=hint)


def check_variable_name(name: str) -> None:
    if not _NAME.fullmatch(name):
        hint = "use letters, digits, and _, and start with a letter or _"
        raise InvalidArgument.at("NAME", "is not a valid variable name", repr(format_variable_name(name)), hint)


def check_count(old: App, new: App) -> None:
    """Raise InvalidArgument for variables that every later deployment would be rejected for."""
    if len(new.variables) > max(LONG_LISTS["env"], len(old.variables)):
        raise InvalidArgument.at("variables", f"must have at most {LONG_LISTS['env']} values", str(len(new.variables)))
