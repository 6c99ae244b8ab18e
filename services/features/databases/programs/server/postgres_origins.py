"""Fills an empty volume with a PostgreSQL data directory: a new one, a restored one, or an upgraded copy."""

from __future__ import annotations

import fcntl
import os
import shutil
import subprocess
from pathlib import Path
from typing import Final, assert_never

from swarmbus.features.databases.core.server_tuning import MIB
from swarmbus.features.databases.programs.environment import get_runtime, get_variable
from swarmbus.features.databases.programs.server.application_code import (
    remove_application_code,
    restore_application_code,
)
from swarmbus.features.databases.programs.server.configuration import read_configuration
from swarmbus.features.databases.programs.server.connection import Connection, SqlError, quote_text
from swarmbus.features.databases.programs.server.postgres_logins import prepare_roles_for_upgrade
from swarmbus.features.databases.programs.server.postgres_process import (
    PRIVATE,
    run_postgres,
    write_client_authentication,
)
from swarmbus.features.databases.programs.server.postgres_setup import create_database, create_extension, set_up_roles
from swarmbus.features.databases.programs.server.task import ServerTask, find_user_name, log, run_tool
from swarmbus.features.databases.programs.server.volume import (
    lock_volume,
    measure_directory,
    require_free_space,
    stage_data,
)
from swarmbus.features.databases.records import (
    APP_DATABASE,
    APP_ROLE,
    SUPERUSER,
    ArchiveOrigin,
    EmptyOrigin,
    Origin,
    UpgradeOrigin,
)
from swarmbus.features.databases.task_contract import PREVIOUS_RUNTIME, SOURCE_VARIABLE
from swarmbus.kit.errors import DataLoss, FailedPrecondition, InvalidArgument, Unavailable
from swarmbus.kit.runtime.files import read_text_or_empty

RESTORED_TO_FILE: Final = "swarmbus_restored_to"
"""The file in a restored data directory with the value of ``RESTORED_TO_FACT``."""
_NEW_DATABASE_BYTES: Final = 192 * MIB
"""The space for an empty data directory and its first WAL."""
_BUILTIN_LOCALE: Final = ("--locale-provider=builtin", "--builtin-locale=C.UTF-8")
_BUILTIN_LOCALE_SINCE: Final = 17
"""Before that, PostgreSQL uses the locale C, whose sort order is the same and never changes either."""
_PATRONI_FILES: Final = ("patroni.dynamic.json", "postgresql.base.conf", "*.conf.backup")
"""The files in a member's data directory from which Patroni would restore that member's settings."""
_UNSYNCED: Final = {**PRIVATE, "fsync": "off"}
"""The settings of a server in the staging directory, which is synced once at the end."""


def fill_volume(task: ServerTask, lock: int, origin: Origin) -> None:
    require_free_space(task, _NEW_DATABASE_BYTES, "create")
    with stage_data(task) as data:
        match origin:
            case EmptyOrigin():
                _create(task, lock, data)
            case ArchiveOrigin():
                _restore(task, data, origin)
            case UpgradeOrigin():
                _upgrade(task, lock, data, origin)
            case _:
                assert_never(origin)
        check_major_version(task, data, task.settings.major_version)
        control = run_tool(task.runtime / "bin/pg_controldata", data)
        if ["Database", "cluster", "state:", "shut", "down"] not in map(str.split, control.splitlines()):
            raise Unavailable(f"the new data of database {task.settings.name} wasn't shut down cleanly")


def check_major_version(task: ServerTask, data: Path, expected: int) -> None:
    found, name = read_text_or_empty(data / "PG_VERSION").strip(), task.settings.name
    if not found:
        raise DataLoss(
            f"the data of database {name} is incomplete or unreadable: cannot read {data / 'PG_VERSION'}; "
            f"run `swarmctl db restore {name} --as NEW_NAME`"
        )
    if found != str(expected):
        raise FailedPrecondition(
            f"the data of database {name} is from PostgreSQL {found}, not {expected}; keep version {found}, and use "
            "`swarmctl db upgrade` to change the major version"
        )


def _run_initdb(task: ServerTask, data: Path) -> None:
    find_user_name()  # The error of initdb has no remedy.
    # Text search and pg_trgm classify characters with libc. With the locale C, they would ignore all but ASCII.
    run_tool(
        task.runtime / "bin/initdb", "--pgdata", data, "--username", SUPERUSER, "--no-sync", "--data-checksums",
        "--encoding=UTF8", "--locale=C", "--lc-ctype=C.UTF-8",
        "--auth-local=trust", "--auth-host=reject",
        *(_BUILTIN_LOCALE if task.settings.major_version >= _BUILTIN_LOCALE_SINCE else ()),
    )  # fmt: skip  # related arguments share a line
    _reset_configuration(data)


def _reset_configuration(data: Path) -> None:
    """Remove the settings and the replication slots that belong to another server."""
    for name in ("recovery.signal", "standby.signal", "postmaster.opts", RESTORED_TO_FILE):
        (data / name).unlink(missing_ok=True)
    for pattern in _PATRONI_FILES:
        for path in data.glob(pattern):
            path.unlink()
    for name in ("postgresql.conf", "postgresql.auto.conf", "pg_ident.conf"):
        (data / name).write_text("")
    write_client_authentication(data)
    for slot in (data / "pg_replslot").iterdir():
        shutil.rmtree(slot)


def _create(task: ServerTask, lock: int, data: Path) -> None:
    log("creating an empty database")
    _run_initdb(task, data)
    with run_postgres(task, lock, _UNSYNCED, data=data):
        with Connection(task) as admin:
            set_up_roles(task, admin)
            _create_app_database(task, admin)
        with Connection(task, APP_DATABASE) as admin:
            for name in task.settings.extensions:
                create_extension(admin, name)


def _create_app_database(task: ServerTask, admin: Connection) -> None:
    locale = read_configuration(task).configuration.locale
    admin.execute("SET icu_validation_level = error")
    try:
        create_database(admin, APP_DATABASE, locale)
    except SqlError as error:
        if not locale or error.state.startswith("5"):  # These classes are failures of the server, such as a full disk.
            raise
        raise InvalidArgument(f"cannot use the locale {locale}: {error}; create the database with another") from None


def _restore(task: ServerTask, data: Path, origin: ArchiveOrigin) -> None:
    from swarmbus.features.databases.programs.archive.restore import restore_archive  # noqa: PLC0415 - most servers never need it

    log("restoring from the archive")
    position = restore_archive(task.runtime, Path(get_variable(SOURCE_VARIABLE)), data, origin, data.parent / "work")
    _reset_configuration(data)
    (data / RESTORED_TO_FILE).write_text(str(position.committed_at))


def _upgrade(task: ServerTask, lock: int, data: Path, origin: UpgradeOrigin) -> None:
    """Upgrade a copy of the source. pg_upgrade starts the old server, which writes to its directory."""
    old_data, old_runtime = data.with_name("old"), get_runtime(PREVIOUS_RUNTIME)
    log(f"copying the data of PostgreSQL {origin.major_version}")
    _copy_stopped_data(task, old_data, origin)
    # This start also recovers a source that was killed, which pg_upgrade would reject.
    with (
        run_postgres(task, lock, _UNSYNCED, data=old_data, runtime=old_runtime),
        Connection(task, APP_DATABASE, major_version=origin.major_version) as admin,
    ):
        prepare_roles_for_upgrade(admin)
        code = remove_application_code(admin)
        collation_versions = admin.fetch_value(
            "SELECT coalesce(json_object_agg(collname, collversion), '{}') FROM pg_collation "
            "WHERE collnamespace = 'pg_catalog'::regnamespace AND collversion IS NOT NULL"
        )
    _run_initdb(task, data)
    log(f"upgrading the copy to PostgreSQL {task.settings.major_version}")
    _run_pg_upgrade(task, lock, old_runtime, old_data, data)
    with run_postgres(task, lock, _UNSYNCED, data=data), Connection(task, APP_DATABASE) as admin:
        try:
            with Connection(task, APP_DATABASE, APP_ROLE) as app:
                restore_application_code(code, admin, app)
        except SqlError as error:
            raise FailedPrecondition(
                f"cannot upgrade database {task.settings.name}, whose data is unchanged: the new version rejects one "
                f"of its functions or domains: {error}"
            ) from None
        # The indexes were built with the old runtime's ICU, but initdb recorded the versions of the new one. With the
        # old versions, the first start rebuilds the affected indexes.
        admin.execute(
            f"UPDATE pg_collation SET collversion = value FROM json_each_text({quote_text(collation_versions)}) "
            "WHERE collnamespace = 'pg_catalog'::regnamespace AND collname = key AND collversion <> value"
        )
        admin.execute("ANALYZE")


def _copy_stopped_data(task: ServerTask, target: Path, origin: UpgradeOrigin) -> None:
    volume = Path(get_variable(SOURCE_VARIABLE))
    source = volume / task.data.name
    # The lock proves that the old server has stopped, and keeps it from starting during the copy.
    source_lock = lock_volume(volume, fcntl.LOCK_SH)
    try:
        check_major_version(task, source, origin.major_version)
        require_free_space(task, measure_directory(source) + _NEW_DATABASE_BYTES, "upgrade")
        shutil.copytree(source, target)
    finally:
        os.close(source_lock)
    _reset_configuration(target)


def _run_pg_upgrade(task: ServerTask, lock: int, old_runtime: Path, old_data: Path, data: Path) -> None:
    command = (
        task.runtime / "bin/pg_upgrade", "--link", "--no-sync", "--username", SUPERUSER,
        "--old-bindir", old_runtime / "bin", "--old-datadir", old_data, "--old-port", str(task.port),
        "--new-bindir", task.runtime / "bin", "--new-datadir", data, "--new-port", str(task.port),
        "--socketdir", task.socket_directory,
    )  # fmt: skip  # related arguments share a line
    # The application's ALTER DATABASE settings must not apply to the superuser's sessions.
    overrides = ("role=none", "search_path=pg_catalog", "default_transaction_read_only=off", "statement_timeout=0")
    variables = {"PGOPTIONS": " ".join(f"-c {each}" for each in overrides)}
    try:
        for flags in (("--check",), ()):
            run_tool(*command, *flags, variables=variables, descriptors=(lock, task.run_descriptor), cwd=data.parent)
    except Unavailable as error:
        # The reports that the output refers to are deleted with the staging directory.
        reports = [read_text_or_empty(each) for each in sorted(data.glob("pg_upgrade_output.d/*/*.txt"))]
        for each in sorted(data.glob("pg_upgrade_output.d/*/log/pg_upgrade_dump_*.log")):
            reports += read_text_or_empty(each).split(" error: ", 1)[1:]
        raise FailedPrecondition(
            f"cannot upgrade database {task.settings.name}, whose data is unchanged: {error} {' '.join(reports)[:800]}"
        ) from None
    finally:
        # The servers that pg_upgrade starts outlive it if it is interrupted.
        for each in (old_data, data):
            if (each / "postmaster.pid").exists():
                stop = (task.runtime / "bin/pg_ctl", "stop", "--silent", "--mode=immediate", "--pgdata", each)
                subprocess.run(stop, check=False)
