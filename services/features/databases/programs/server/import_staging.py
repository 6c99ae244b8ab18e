"""Manages the staging database that an import fills, and that then replaces the application's database.

Invariants:

- The application's database changes in one transaction, which renames both databases.
- Unless the user chose to drop its data, that database is replaced only if it is empty while no client can connect to it.
- Only the holder of the staging lock touches the staging database, so whatever the lock's next holder finds is garbage.
"""

from __future__ import annotations

import fcntl
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Final

from swarmbus.features.databases.programs.server.connection import Connection, SqlError, quote_name
from swarmbus.features.databases.programs.server.task import ServerTask
from swarmbus.features.databases.records import APP_DATABASE
from swarmbus.kit.errors import Conflict, FailedPrecondition

STAGING_DATABASE: Final = "swarmbus_import"
IMPORTED_ROLE_COMMENT: Final = "swarmbus: imported"
IMPORTED_ROLES: Final = (
    "SELECT rolname FROM pg_roles "
    f"WHERE NOT rolcanlogin AND shobj_description(oid, 'pg_authid') = '{IMPORTED_ROLE_COMMENT}'"
)
_REPLACED_DATABASE: Final = "swarmbus_replaced"
_LEFTOVERS: Final = f"SELECT datname FROM pg_database WHERE datname IN ('{STAGING_DATABASE}', '{_REPLACED_DATABASE}')"
_FIRST_USER_OID: Final = 16384
_USER_OBJECT: Final = f"""
SELECT pg_describe_object(class, id, 0) FROM (
    SELECT tableoid, oid FROM pg_class WHERE relkind IN ('r', 'p', 'v', 'm', 'S', 'f', 'c') AND relpersistence <> 't'
    UNION ALL SELECT tableoid, oid FROM pg_proc
    UNION ALL SELECT tableoid, oid FROM pg_type WHERE typtype IN ('d', 'e', 'r')
) AS objects (class, id)
WHERE id >= {_FIRST_USER_OID}
    AND NOT EXISTS (SELECT FROM pg_depend WHERE classid = class AND objid = id AND deptype IN ('e', 'i'))
UNION ALL SELECT 'large object ' || oid FROM pg_largeobject_metadata
LIMIT 1
"""


@contextmanager
def lock_imports(task: ServerTask) -> Iterator[None]:
    """Take the staging database for an import. Raises Conflict if another import runs, but waits for a cleanup."""
    with ExitStack() as stack:
        try:
            stack.enter_context(_lock(task, "import", fcntl.LOCK_NB))
        except BlockingIOError:
            raise Conflict(f"another import into database {task.settings.name} is in progress") from None
        with _lock(task, "staging"):
            yield


@contextmanager
def _lock(task: ServerTask, name: str, flags: int = 0) -> Iterator[None]:
    with (task.run_directory / f"{name}.lock").open("w") as file:
        fcntl.flock(file, fcntl.LOCK_EX | flags)
        yield


def discard_staging(admin: Connection) -> None:
    for name in admin.fetch_column(_LEFTOVERS):
        if name == STAGING_DATABASE:
            admin.execute(f"ALTER DATABASE {APP_DATABASE} CONNECTION LIMIT -1")
        admin.execute(f"DROP DATABASE {name} WITH (FORCE)")
        if name == STAGING_DATABASE:
            drop_imported_roles(admin)


def drop_imported_roles(admin: Connection) -> None:
    """Drop the roles of earlier imports, unless an object still refers to them."""
    for role in admin.fetch_column(IMPORTED_ROLES):
        with suppress(SqlError):
            admin.execute(f"DROP ROLE {quote_name(role)}")


def discard_abandoned_import(task: ServerTask, admin: Connection) -> None:
    """Free the disk space of an import that was killed."""
    if admin.fetch_column(_LEFTOVERS):
        with suppress(BlockingIOError), _lock(task, "staging", fcntl.LOCK_NB):
            discard_staging(admin)


def require_empty_database(task: ServerTask) -> None:
    """Raise FailedPrecondition unless the database has only extensions."""
    with Connection(task, APP_DATABASE) as admin:
        if found := admin.fetch_value(_USER_OBJECT):
            raise FailedPrecondition(
                f"database {task.settings.name} is not empty (it has {found}); to drop its data, add --replace"
            )


def list_extensions(task: ServerTask) -> list[list[str]]:
    """Return the name and the schema of each extension in the application's database."""
    with Connection(task, APP_DATABASE) as admin:
        query = "SELECT extname, nspname FROM pg_extension JOIN pg_namespace n ON n.oid = extnamespace ORDER BY 1"
        return admin.execute(query).rows


def replace_app_database(task: ServerTask, admin: Connection, *, drops_data: bool) -> None:
    # The limit doesn't apply to the superuser. Without it, a client could write between the check and the rename.
    admin.execute(f"ALTER DATABASE {APP_DATABASE} CONNECTION LIMIT 0")
    admin.execute(
        "SELECT pg_terminate_backend(pid, 30000) FROM pg_stat_activity "
        f"WHERE datname IN ('{APP_DATABASE}', '{STAGING_DATABASE}')"
    )
    if not drops_data:
        require_empty_database(task)
    # A rename fails if a session remains, and this commit also flushes the import's asynchronous commits.
    admin.execute(
        f"ALTER DATABASE {APP_DATABASE} RENAME TO {_REPLACED_DATABASE}; "
        f"ALTER DATABASE {STAGING_DATABASE} RENAME TO {APP_DATABASE}"
    )
