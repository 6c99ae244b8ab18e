"""The programs of an archiver's task. Each returns an exit code, or raises a SwarmError or OSError."""

from __future__ import annotations

import signal
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from swarmbus.features.databases.core.archive_manifest import parse_lsn
from swarmbus.features.databases.programs.archive.files import describe_archive
from swarmbus.features.databases.programs.archive.requests import Request, send_request
from swarmbus.features.databases.programs.archive.server_session import build_client_variables
from swarmbus.features.databases.programs.archive.tools import Tools
from swarmbus.features.databases.programs.environment import get_runtime, get_variable, read_input, read_password
from swarmbus.features.databases.programs.stop_signals import Stopped, raise_on_stop_signals
from swarmbus.features.databases.task_contract import (
    ARCHIVE_VARIABLE,
    ARCHIVER_PASSWORD_FILE,
    RUNTIME,
    ArchiverInput,
    Program,
)
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.runtime import log


def run_archive(arguments: Sequence[str]) -> int:
    from swarmbus.features.databases.programs.archive.archiver import Archiver  # noqa: PLC0415 - requests don't need it

    _reject_arguments(arguments)
    settings = read_input(ArchiverInput).settings
    if settings.history_days < 0:
        raise InvalidArgument.at("history_days", "must not be negative", str(settings.history_days))
    tools = Tools(get_runtime(RUNTIME), build_client_variables(settings, read_password(ARCHIVER_PASSWORD_FILE)))
    tempfile.tempdir = str(Path.cwd())  # The node deletes it with the task, even after a kill.
    log.set_up("archiver", "info")
    log.set_log_sink(log.write_text_line)
    with suppress(Stopped):
        raise_on_stop_signals((signal.SIGTERM,))
        Archiver(settings, tools, Path(get_variable(ARCHIVE_VARIABLE)), Path.cwd()).run()
    return 0


def run_describe_archive(arguments: Sequence[str]) -> int:
    _reject_arguments(arguments)
    print(msgspec.json.encode(describe_archive(get_runtime(RUNTIME), Path(get_variable(ARCHIVE_VARIABLE)))).decode())
    return 0


def run_wait_for_archive(arguments: Sequence[str]) -> int:
    if len(arguments) != 1:
        raise InvalidArgument(f"{Program.WAIT_FOR_ARCHIVE} takes one WAL position, such as 0/3000060")
    print(send_request(Request(program=Program.WAIT_FOR_ARCHIVE, lsn=parse_lsn(arguments[0]))))
    return 0


def run_back_up(arguments: Sequence[str]) -> int:
    _reject_arguments(arguments)
    print(send_request(Request(program=Program.BACK_UP)))
    return 0


def run_test_restore(arguments: Sequence[str]) -> int:
    _reject_arguments(arguments)
    print(send_request(Request(program=Program.TEST_RESTORE)))
    return 0


def _reject_arguments(arguments: Sequence[str]) -> None:
    if arguments:
        raise InvalidArgument(f"unexpected argument {arguments[0]!r}")
