"""The programs of a server's task. Each takes its arguments, and returns its exit code or raises SwarmError."""

from __future__ import annotations

import fcntl
import os
import signal
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress

import msgspec

from swarmbus.features.databases.core.member_volumes import is_only_copy
from swarmbus.features.databases.core.server_tuning import READER_ROLE
from swarmbus.features.databases.programs.member.marker import inspect_volume
from swarmbus.features.databases.programs.server import valkey
from swarmbus.features.databases.programs.server.connection import Connection
from swarmbus.features.databases.programs.server.postgres import serve_postgres
from swarmbus.features.databases.programs.server.process import Stopped, raise_on_stop_signals
from swarmbus.features.databases.programs.server.task import (
    ServerTask,
    build_environment,
    read_password,
    summarize_output,
)
from swarmbus.features.databases.programs.server.volume import lock_volume
from swarmbus.features.databases.records import APP_DATABASE, APP_ROLE, Engine
from swarmbus.features.databases.task_contract import APP_PASSWORD_FILE, DumpFormat
from swarmbus.kit.errors import Cancelled, InvalidArgument, Unavailable


def run_serve(arguments: Sequence[str]) -> int:
    _check_argument_count(arguments, 0)
    with suppress(Stopped):
        raise_on_stop_signals()
        task = ServerTask()
        lock = lock_volume(task.volume)
        task.set_ready(is_ready=False)
        serve = serve_postgres if task.settings.engine is Engine.POSTGRES else valkey.serve_valkey
        try:
            if task.settings.generation:
                from swarmbus.features.databases.programs.member.supervisor import serve_member  # noqa: PLC0415 - most servers aren't members

                serve_member(lock)
            serve(task, lock)
        finally:
            task.set_ready(is_ready=False)
    return 0


def run_sql(arguments: Sequence[str]) -> int:
    task, password = _open_ready_task(), read_password(APP_PASSWORD_FILE)
    if task.settings.engine is Engine.POSTGRES:
        # A script must fail with its first error. In a terminal, an error only ends the statement.
        command = [f"{task.runtime}/bin/psql", "--no-psqlrc", *(() if os.isatty(0) else ("--set=ON_ERROR_STOP=1",))]
        variables = {
            "PGHOST": "127.0.0.1",
            "PGPORT": str(task.port),
            "PGUSER": APP_ROLE,
            "PGDATABASE": APP_DATABASE,
            "PGPASSWORD": password,
            "PGSSLMODE": "disable",
            "PSQL_HISTORY": os.devnull,
        }
    else:
        command = [f"{task.runtime}/bin/valkey-cli", "-e", "-h", "127.0.0.1", "-p", str(task.port)]
        variables = {"REDISCLI_AUTH": password, "REDISCLI_HISTFILE": os.devnull}
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    os.execve(command[0], [*command, *arguments], build_environment(variables))  # noqa: S606 - no shell is needed


def run_position(arguments: Sequence[str]) -> int:
    _check_argument_count(arguments, 0)
    with Connection(_open_ready_task(Engine.POSTGRES)) as admin:
        # The commit follows the message in the WAL, and flushes every earlier commit, including asynchronous ones.
        print(admin.fetch_value("SELECT pg_logical_emit_message(true, 'swarmbus', 'position')"))
    return 0


def run_export(arguments: Sequence[str]) -> int:
    task = _open_ready_task()
    _check_argument_count(arguments, 1 if task.settings.engine is Engine.POSTGRES else 0)
    if task.settings.engine is Engine.VALKEY:
        valkey.export_valkey(task)
        return 0
    dump_format = arguments[0] if arguments else DumpFormat.CUSTOM
    if dump_format not in tuple(DumpFormat):
        raise InvalidArgument(f"the format must be {' or '.join(DumpFormat)}, not {dump_format!r}")
    result = subprocess.run(
        (
            task.runtime / "bin/pg_dump", f"--format={dump_format}", "--no-owner", "--no-privileges",
            "--host", task.socket_directory, "--port", str(task.port), "--username", READER_ROLE, APP_DATABASE,
        ),
        stdin=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        env=build_environment({"PGOPTIONS": "-c role=none -c idle_session_timeout=0"}),
        pass_fds=(task.run_descriptor,),
        check=False,
    )  # fmt: skip  # related arguments share a line
    errors = result.stderr.decode(errors="replace")
    if result.returncode:
        reason = summarize_output(errors, result.returncode)
        raise Unavailable(f"the export of database {task.settings.name} is incomplete: pg_dump failed: {reason}")
    sys.stderr.write(errors)
    return 0


def run_import(arguments: Sequence[str]) -> int:
    from swarmbus.features.databases.programs.server.importing import import_database  # noqa: PLC0415 - the server doesn't need it

    _check_argument_count(arguments, 1)
    task = _open_ready_task(Engine.POSTGRES)
    try:
        raise_on_stop_signals()
        result = import_database(task, arguments[0] if arguments else None)
    except Stopped:
        raise Cancelled(f"the import into database {task.settings.name} was interrupted") from None
    print(msgspec.json.encode(result).decode())
    return 0


def run_switch_over(arguments: Sequence[str]) -> int:
    from swarmbus.features.databases.programs.member.switchover import switch_over  # noqa: PLC0415 - the server doesn't need it

    _check_argument_count(arguments, 1)
    task = _open_ready_task(Engine.POSTGRES)
    if not task.settings.generation:
        raise InvalidArgument(f"database {task.settings.name} is not highly available, so it has no standby")
    print(switch_over(arguments[0] if arguments else None))
    return 0


def run_describe_seed(arguments: Sequence[str]) -> int:
    _check_argument_count(arguments, 0)
    task = ServerTask()
    # The lock proves that no member runs, which could let another clone it after this check.
    lock_volume(task.volume, fcntl.LOCK_SH)
    print("true" if is_only_copy(task.settings, inspect_volume(task)) else "false")
    return 0


def run_describe_generation(arguments: Sequence[str]) -> int:
    _check_argument_count(arguments, 0)
    marker = inspect_volume(ServerTask()).marker
    print("" if marker is None else marker.generation)
    return 0


def run_write_copy(arguments: Sequence[str]) -> int:
    _check_argument_count(arguments, 0)
    valkey.write_consistent_copy(_open_ready_task(Engine.VALKEY))
    return 0


def run_remove_copy(arguments: Sequence[str]) -> int:
    _check_argument_count(arguments, 0)
    valkey.remove_consistent_copy(_open_ready_task(Engine.VALKEY))
    return 0


def _open_ready_task(engine: Engine | None = None) -> ServerTask:
    task = ServerTask()
    if engine not in {None, task.settings.engine}:
        raise InvalidArgument(
            f"database {task.settings.name} uses {task.settings.engine}, but this operation supports only {engine}"
        )
    if task.settings.generation and (task.data / "standby.signal").exists():
        raise Unavailable(f"this member of database {task.settings.name} is not the primary; try again on the primary")
    task.require_ready()
    return task


def _check_argument_count(arguments: Sequence[str], most: int) -> None:
    if len(arguments) > most:
        raise InvalidArgument(f"unexpected argument {arguments[most]!r}")
