"""The programs of a server's task. Each takes its arguments, and returns its exit code or raises SwarmError."""

from __future__ import annotations

import fcntl
import os
import signal
import sys
from collections.abc import Sequence
from contextlib import suppress

import msgspec

from swarmbus.features.databases.core.logins import CONSOLE_LOGIN, find_role_problems
from swarmbus.features.databases.core.member_volumes import is_only_copy
from swarmbus.features.databases.core.settings import find_setting_problems
from swarmbus.features.databases.programs.member.marker import inspect_volume
from swarmbus.features.databases.programs.server import postgres_admin, valkey
from swarmbus.features.databases.programs.server.configuration import (
    CONSOLE_PASSWORD_FILE,
    derive_role_password,
    lock_configuration,
    read_configuration,
    reset_configuration,
    write_configuration,
)
from swarmbus.features.databases.programs.server.connection import Connection
from swarmbus.features.databases.programs.server.postgres import serve_postgres
from swarmbus.features.databases.programs.server.task import (
    ServerTask,
    build_environment,
)
from swarmbus.features.databases.programs.server.volume import lock_volume
from swarmbus.features.databases.programs.stop_signals import Stopped, raise_on_stop_signals
from swarmbus.features.databases.records import APP_DATABASE, APP_ROLE, Engine
from swarmbus.features.databases.task_contract import ConfigurationChange, DumpFormat, ImportOptions
from swarmbus.kit.errors import Cancelled, InvalidArgument, NotFound, SwarmError, Unavailable, reject
from swarmbus.kit.model.syntax.json_decoding import decode_json
from swarmbus.kit.runtime.files import read_text_or_empty


def run_serve(arguments: Sequence[str]) -> int:
    _check_argument_count(arguments, 0)
    with suppress(Stopped):
        raise_on_stop_signals()
        task = ServerTask()
        lock = lock_volume(task.volume)
        task.set_ready(is_ready=False)
        reset_configuration(task)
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
    task = _open_ready_task()
    password = read_configuration(task).password
    if task.settings.engine is Engine.POSTGRES:
        # A just-promoted standby has no password for this login yet.
        # On the Unix socket, \connect could select the superuser.
        console_password = read_text_or_empty(task.run_directory / CONSOLE_PASSWORD_FILE)
        # A script must fail with its first error. In a terminal, an error only ends the statement.
        command = [f"{task.runtime}/bin/psql", "--no-psqlrc", *(() if os.isatty(0) else ("--set=ON_ERROR_STOP=1",))]
        variables = {
            "PGHOST": "127.0.0.1",
            "PGPORT": str(task.port),
            "PGUSER": CONSOLE_LOGIN if console_password else APP_ROLE,
            "PGDATABASE": APP_DATABASE,
            "PGPASSWORD": console_password or password,
            "PGSSLMODE": "disable",
            "PSQL_HISTORY": os.devnull,
        }
    else:
        command = [f"{task.runtime}/bin/valkey-cli", "-e", "-h", "127.0.0.1", "-p", str(task.port)]
        variables = {"REDISCLI_AUTH": password, "REDISCLI_HISTFILE": os.devnull}
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    os.execve(command[0], [*command, *arguments], build_environment(variables))  # noqa: S606 - no shell is needed


def run_configure(arguments: Sequence[str]) -> int:
    _check_argument_count(arguments, 0)
    task = ServerTask()
    task.require_ready()
    change = decode_json(sys.stdin.buffer.read(), ConfigurationChange, InvalidArgument, "the configuration is invalid")
    engine, wanted = task.settings.engine, change.configuration
    reject((*find_setting_problems(engine, wanted.settings), *find_role_problems(engine, wanted.roles)))
    configure = postgres_admin.configure if engine is Engine.POSTGRES else valkey.configure
    with lock_configuration(task) as old:
        new = old.with_change(change)
        try:
            configure(task, old, new)
            write_configuration(task, new)
        except SwarmError, OSError:
            with suppress(SwarmError, OSError):
                configure(task, old, old)
            raise
    return 0


def run_password(arguments: Sequence[str]) -> int:
    _check_argument_count(arguments, 1)
    task, name = _open_ready_task(Engine.POSTGRES), "".join(arguments)
    with lock_configuration(task) as current:
        if (role := current.configuration.roles.get(name)) is None:
            raise NotFound(f"the server has no role {name!r}: run `swarmctl db update {task.settings.name}`")
    print(derive_role_password(task, name, role))
    return 0


def run_sessions(arguments: Sequence[str]) -> int:
    _check_argument_count(arguments, 0)
    task = _open_ready_task()
    print((postgres_admin.list_sessions if task.settings.engine is Engine.POSTGRES else valkey.list_sessions)(task))
    return 0


def run_slow_queries(arguments: Sequence[str]) -> int:
    _check_argument_count(arguments, int("reset" in arguments))
    task = _open_ready_task()
    fetch = postgres_admin.list_slow_queries if task.settings.engine is Engine.POSTGRES else valkey.list_slow_queries
    print(fetch(task, resets=bool(arguments)))
    return 0


def run_end_session(arguments: Sequence[str]) -> int:
    _check_argument_count(arguments, 1)
    task, text = _open_ready_task(), "".join(arguments)
    end = postgres_admin.end_session if task.settings.engine is Engine.POSTGRES else valkey.end_session
    if not (text.isdecimal() and len(text) < 19 and int(text) and end(task, int(text))):
        raise NotFound(f"session {text!r} not found: run `swarmctl db sessions {task.settings.name}`")
    return 0


def run_position(arguments: Sequence[str]) -> int:
    _check_argument_count(arguments, 0)
    with Connection(_open_ready_task(Engine.POSTGRES)) as admin:
        # The commit follows the message in the WAL, and flushes every earlier commit, including asynchronous ones.
        print(admin.fetch_value("SELECT pg_logical_emit_message(true, 'swarmbus', 'position')"))
    return 0


def run_export(arguments: Sequence[str]) -> int:
    from swarmbus.features.databases.programs.server.exporting import export_postgres  # noqa: PLC0415 - the server doesn't need it

    task = _open_ready_task()
    _check_argument_count(arguments, 1 if task.settings.engine is Engine.POSTGRES else 0)
    if task.settings.engine is Engine.VALKEY:
        valkey.export_valkey(task)
        return 0
    dump_format = arguments[0] if arguments else DumpFormat.CUSTOM
    if dump_format not in tuple(DumpFormat):
        raise InvalidArgument(f"the format must be {' or '.join(DumpFormat)}, not {dump_format!r}")
    export_postgres(task, DumpFormat(dump_format))
    return 0


def run_import(arguments: Sequence[str]) -> int:
    from swarmbus.features.databases.programs.server.importing import import_database  # noqa: PLC0415 - the server doesn't need it

    _check_argument_count(arguments, 2)
    task = _open_ready_task(Engine.POSTGRES)
    options = decode_json(
        "".join(arguments[1:]) or "{}", ImportOptions, InvalidArgument, "the options of the import are invalid"
    )
    try:
        raise_on_stop_signals()
        result = import_database(task, arguments[0] if arguments else "", options)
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
