"""Names a database's logins, validates its roles, and derives their passwords.

A PostgreSQL role has one password, so rotations alternate between two logins that both act as ``APP_ROLE``. The length
of a password selects its login. One write of the secret therefore changes both, and no rollback can separate them.

Invariant: outside a rotation, ``APP_ROLE`` accepts the current password, and no login accepts an earlier one.
"""

from __future__ import annotations

import hashlib
import hmac
import re
from collections.abc import Iterator, Mapping
from typing import Final

from msgspec.structs import replace

from swarmbus.features.databases.records import APP_ROLE, ARCHIVER_ROLE, SUPERUSER, Access, Engine, Role
from swarmbus.kit.errors import InvalidArgument, Problem

SECOND_LOGIN: Final = "app_2"
CONSOLE_LOGIN: Final = "swarmbus_console"
"""The login of ``db connect``, which acts as ``APP_ROLE`` and can use the reserved connections."""
LOGIN_GROUP: Final = "swarmbus_login"
"""Its members can connect to the application's database. It has no privileges."""
READ_GROUP: Final = "swarmbus_read"
"""Unlike ``pg_read_all_data``, this group can't read the hashes of passwords."""
WRITE_GROUP: Final = "swarmbus_write"
PUBLIC_GROUP: Final = "swarmbus_public"
"""Has every role but the readers, and replaces PUBLIC in the grants that would let a reader write."""
PUBLIC_DDL_GROUP: Final = "swarmbus_public_ddl"
"""Also omits the writers, and replaces PUBLIC in the grants of more than they may have, such as CREATE and TRUNCATE."""
PASSWORD_LENGTHS: Final = {APP_ROLE: 48, SECOND_LOGIN: 51}
"""Stored services contain the second length."""
ROLES_MAX: Final = 20
_NAME: Final = re.compile(r"[a-z][a-z0-9_]{0,39}")
_RESERVED: Final = frozenset({APP_ROLE, SECOND_LOGIN, ARCHIVER_ROLE, SUPERUSER, "public", "none"})


def choose_login(password: str) -> str:
    return SECOND_LOGIN if len(password) == PASSWORD_LENGTHS[SECOND_LOGIN] else APP_ROLE


def format_login_template(secret: str) -> str:
    """Return ``choose_login`` as a template of a service's variable."""
    condition = f'eq (len (secret "{secret}")) {PASSWORD_LENGTHS[SECOND_LOGIN]}'
    return f"{{{{if {condition}}}}}{SECOND_LOGIN}{{{{else}}}}{APP_ROLE}{{{{end}}}}"


def hash_password(password: str) -> str:
    return hashlib.sha256(password.encode()).hexdigest()


def derive_password(key: str, name: str, role: Role) -> str:
    return hmac.digest(key.encode(), f"{name}:{role.salt}".encode(), "sha256").hex()[: PASSWORD_LENGTHS[APP_ROLE]]


def parse_access(text: str, path: str) -> Access:
    if text not in tuple(Access):
        raise InvalidArgument.at(path, "must have the access read, write, or owner", text or "nothing")
    return Access(text)


def build_roles(wanted: Mapping[str, Access], existing: Mapping[str, Role]) -> dict[str, Role]:
    """Return the wanted roles. Those that exist keep their passwords."""
    return {name: replace(existing.get(name, Role(access=each)), access=each) for name, each in wanted.items()}


def is_role_name(name: str) -> bool:
    return bool(_NAME.fullmatch(name)) and name not in _RESERVED and not name.startswith(("pg_", "swarmbus"))


def find_role_problems(engine: Engine, roles: Mapping[str, Role]) -> Iterator[Problem]:
    if roles and engine is not Engine.POSTGRES:
        yield Problem(path="roles", reason="apply only to PostgreSQL")
    if len(roles) > ROLES_MAX:
        yield Problem(path="roles", reason=f"must be at most {ROLES_MAX}", value=str(len(roles)))
    for name in roles:
        if not _NAME.fullmatch(name):
            reason = "must be 1 to 40 lowercase letters, digits, or underscores, starting with a letter"
            yield Problem(path="roles", reason=reason, value=name[:80])
        elif not is_role_name(name):
            yield Problem(path="roles", reason="is a reserved name", value=name, hint="choose another name")
