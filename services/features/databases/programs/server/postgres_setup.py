"""Sets up the roles, the archive slot, the extensions, and the collations of a running server.

Invariant: the superuser never plans or runs a query on an application's table or view. Even planning evaluates the
functions in index expressions. REINDEX and ANALYZE are safe, because they switch to the table's owner.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from swarmbus.features.databases.core.extensions import ALLOWED_EXTENSIONS, TRUSTED_EXTENSIONS
from swarmbus.features.databases.core.server_tuning import MEMBER_GROUP, READER_ROLE
from swarmbus.features.databases.core.settings import TIMEOUTS
from swarmbus.features.databases.programs.environment import read_password
from swarmbus.features.databases.programs.server.configuration import lock_configuration
from swarmbus.features.databases.programs.server.connection import Connection, SqlError, quote_name, quote_text
from swarmbus.features.databases.programs.server.postgres_logins import build_password_clause, set_up_logins
from swarmbus.features.databases.programs.server.task import ServerTask, log
from swarmbus.features.databases.records import APP_DATABASE, APP_ROLE, ARCHIVE_SLOT, ARCHIVER_ROLE, SUPERUSER
from swarmbus.features.databases.task_contract import ARCHIVER_PASSWORD_FILE
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.workloads.task_reports import StatusWarning

_UNPRIVILEGED: Final = "NOSUPERUSER NOCREATEDB NOCREATEROLE"
_ARCHIVER_GRANTS: Final = f"""
GRANT pg_read_all_settings, pg_read_all_stats, pg_checkpoint, pg_use_reserved_connections TO {ARCHIVER_ROLE};
GRANT EXECUTE ON FUNCTION pg_backup_start(text, boolean), pg_backup_stop(boolean), pg_switch_wal(),
    pg_create_restore_point(text), pg_ls_waldir() TO {ARCHIVER_ROLE}
"""
"""The privileges that Barman and the archiver need without the superuser, and a share of the reserved connections."""
_CHANGED_COLLATIONS: Final = """
SELECT oid FROM pg_collation
WHERE collprovider <> 'd' AND collencoding IN (-1, pg_char_to_encoding(getdatabaseencoding()))
    AND CASE WHEN collversion IS NOT NULL THEN collversion <> pg_collation_actual_version(oid) END
UNION ALL
SELECT 'default'::regcollation::oid FROM pg_database
WHERE datname = current_database() AND datcollversion <> pg_database_collation_actual_version(oid)
"""


def set_up_roles(task: ServerTask, admin: Connection) -> None:
    archiver_password = read_password(ARCHIVER_PASSWORD_FILE) if task.settings.has_archiver else ""
    roles = {
        APP_ROLE: "NOREPLICATION NOBYPASSRLS",
        ARCHIVER_ROLE: f"REPLICATION NOBYPASSRLS {build_password_clause(archiver_password)}",
        READER_ROLE: "NOREPLICATION BYPASSRLS PASSWORD NULL",
    }
    existing = admin.fetch_column("SELECT rolname FROM pg_roles")
    statements = (
        "SET LOCAL client_min_messages = warning",
        *(
            f"{'ALTER' if role in existing else 'CREATE'} ROLE {role} LOGIN {_UNPRIVILEGED} {options}"
            for role, options in roles.items()
        ),
        f"ALTER ROLE {SUPERUSER} PASSWORD NULL",
        f"GRANT {APP_ROLE}, pg_use_reserved_connections TO {READER_ROLE}",
        _ARCHIVER_GRANTS,
        *(f"ALTER DATABASE postgres SET {name} = 0" for name in TIMEOUTS),
    )
    with lock_configuration(task) as wanted:
        admin.execute(";".join(statements))
        set_up_logins(task, admin, wanted)


def drop_member_roles(admin: Connection) -> None:
    """Drop the roles that the data has from a highly available database, whose backup or primary it was."""
    if roles := ",".join(admin.fetch_column(f"SELECT rolname FROM pg_roles WHERE rolname ~ '^{MEMBER_GROUP}(_.)?$'")):
        admin.execute(f"DROP OWNED BY {roles}; DROP ROLE {roles}")


def set_up_archive_slot(task: ServerTask, admin: Connection) -> None:
    exists = admin.fetch_value(f"SELECT 1 FROM pg_replication_slots WHERE slot_name = '{ARCHIVE_SLOT}'")
    if task.settings.has_archiver and not exists:
        admin.execute(f"SELECT pg_create_physical_replication_slot('{ARCHIVE_SLOT}', immediately_reserve => true)")
    elif exists and not task.settings.has_archiver:
        admin.execute(f"SELECT pg_drop_replication_slot('{ARCHIVE_SLOT}')")


def create_database(admin: Connection, name: str, icu_locale: str = "", icu_rules: str = "") -> None:
    """Create a database that the application owns. Without a locale, it sorts text by code point."""
    locale = f" LOCALE_PROVIDER icu ICU_LOCALE {quote_text(icu_locale)}" if icu_locale else ""
    rules = f" ICU_RULES {quote_text(icu_rules)}" if icu_rules else ""
    admin.execute(f"CREATE DATABASE {name} OWNER {APP_ROLE} TEMPLATE template0{locale}{rules}")


def create_extension(admin: Connection, name: str, schema: str = "public") -> None:
    """Create an extension unless it exists. Raises InvalidArgument and SqlError."""
    if name not in ALLOWED_EXTENSIONS:
        allowed = ", ".join(sorted(ALLOWED_EXTENSIONS))
        raise InvalidArgument(f"extension {name!r} is not supported; the supported extensions are {allowed}")
    # The application owns the extensions that it could create itself, so that its migrations can update and drop them.
    is_trusted = name in TRUSTED_EXTENSIONS and admin.fetch_value(
        "SELECT 1 FROM pg_available_extension_versions v JOIN pg_available_extensions e USING (name) "
        f"WHERE name = {quote_text(name)} AND v.version = e.default_version AND v.trusted"
    )
    role = f"SET LOCAL ROLE {APP_ROLE}; " if is_trusted else ""
    admin.execute(f"{role}CREATE EXTENSION IF NOT EXISTS {quote_name(name)} SCHEMA {quote_name(schema)} CASCADE")


def set_up_app_database(task: ServerTask, *, is_local: bool = False) -> list[StatusWarning]:
    """Prepare the application's database. A failure is only a warning, because the user needs the server to fix it."""
    with Connection(task, APP_DATABASE, is_local=is_local) as admin:
        return [*refresh_collations(admin), *_create_extensions(admin, task.settings.extensions)]


def _create_extensions(admin: Connection, names: Iterable[str]) -> Iterator[StatusWarning]:
    for name in names:
        try:
            create_extension(admin, name)
        except (SqlError, InvalidArgument) as error:
            yield StatusWarning(
                code="extension-failed",
                message=f"failed to create extension {name!r}: {error}",
                remedy="remove the cause and restart the database, or remove the extension from its definition",
            )


def refresh_collations(admin: Connection) -> list[StatusWarning]:
    """Rebuild the indexes whose sort order may have changed with ICU or libc, and then record the new versions.

    The versions are recorded last, so the next start repeats a rebuild that was interrupted or that failed.
    """
    changed = ",".join(admin.fetch_column(_CHANGED_COLLATIONS))
    if not changed:
        return []
    oids = f"'{{{changed}}}'::oid[]"
    # An expression or a predicate can compare text, and the catalog doesn't record each collation that it uses.
    indexes = admin.fetch_column(
        "SELECT indexrelid::regclass FROM pg_index JOIN pg_class c ON c.oid = indexrelid "
        "WHERE relkind = 'i' AND relpersistence <> 't' AND indisvalid "
        f"AND (indcollation::oid[] && {oids} OR indexprs IS NOT NULL OR indpred IS NOT NULL) ORDER BY indexrelid"
    )
    failures = []
    for index in indexes:
        log(f"rebuilding index {index}, because the version of a collation changed")
        try:
            admin.execute(f"REINDEX INDEX {index}")
        except SqlError as error:
            # The error's detail can quote a row, and more users can read a status than the data.
            failures.append(f"{index} (SQLSTATE {error.state})")
    if failures:
        return [
            StatusWarning(
                code="reindex-failed",
                message="the sort order of text changed, and queries can miss rows until these indexes are rebuilt: "
                + ", ".join(failures),
                remedy="run REINDEX INDEX in `swarmctl db connect`, fix the rows that it reports, and restart the database",
            )
        ]
    statements = admin.fetch_column(
        "SELECT CASE collprovider WHEN 'd' THEN format('ALTER DATABASE %I REFRESH COLLATION VERSION', "
        "current_database()) ELSE format('ALTER COLLATION %s REFRESH VERSION', oid::regcollation) END "
        f"FROM pg_collation WHERE oid = ANY ({oids})"
    )
    admin.execute(";".join(statements))
    return []
