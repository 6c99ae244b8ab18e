"""Writes a dump of the application's database, with everything that an import needs to behave the same."""

from __future__ import annotations

import subprocess
import sys

from swarmbus.features.databases.core.dump_script import DumpScript, Kind, embed_statement
from swarmbus.features.databases.core.import_selection import format_names
from swarmbus.features.databases.core.server_tuning import READER_ROLE
from swarmbus.features.databases.programs.server.connection import Connection
from swarmbus.features.databases.programs.server.import_staging import IMPORTED_ROLE_COMMENT
from swarmbus.features.databases.programs.server.task import ServerTask, build_environment, log, summarize_output
from swarmbus.features.databases.records import APP_DATABASE, APP_ROLE
from swarmbus.features.databases.task_contract import DumpFormat
from swarmbus.kit.errors import Unavailable


def export_postgres(task: ServerTask, dump_format: DumpFormat) -> None:
    with Connection(task) as admin:
        has_roles = admin.fetch_value(f"SELECT 1 FROM pg_shdescription WHERE description = '{IMPORTED_ROLE_COMMENT}'")
        # Without imported roles, the dump names no role, so that any user can load it into any server.
        options = () if has_roles else ("--no-owner", "--no-privileges")
        role_settings = admin.fetch_column(
            "SELECT split_part(unnest(setconfig), '=', 1) FROM pg_db_role_setting "
            f"WHERE setdatabase = 0 AND setrole = '{APP_ROLE}'::regrole"
        )
    if role_settings:
        log(f"warning: a dump lacks the settings from ALTER ROLE: {format_names(role_settings)}")
    if dump_format is DumpFormat.PLAIN:
        # A script has the locale and the settings only with --create, with which psql would ignore its own database.
        script = _run_pg_dump(task, "--create", "--schema-only", "--exclude-schema=*", output=subprocess.PIPE)
        batches = iter([script.splitlines(keepends=True)])
        sys.stdout.buffer.write(b"--\n-- PostgreSQL database dump\n--\n")
        for each in DumpScript(lambda: next(batches, [])):
            if each.kind in {Kind.CREATE_DATABASE, Kind.DATABASE_SETTING}:
                sys.stdout.buffer.write(embed_statement(each.text))
        sys.stdout.buffer.flush()
    _run_pg_dump(task, f"--format={dump_format}", *options)


def _run_pg_dump(task: ServerTask, *options: str, output: int | None = None) -> bytes:
    result = subprocess.run(
        (
            task.runtime / "bin/pg_dump", *options,
            "--host", task.socket_directory, "--port", str(task.port), "--username", READER_ROLE, APP_DATABASE,
        ),
        stdin=subprocess.DEVNULL,
        stdout=output,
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
    return result.stdout or b""
