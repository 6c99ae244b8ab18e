"""Infers the purpose of an environment variable from its name, in any language."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final, NamedTuple

from swarmbus.features.applications.detection.needs.model import VariableNeed, VariableRole
from swarmbus.releases.core.database_needs import DatabaseKind

_NAME: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_]{0,127}")
_PLATFORM_VARIABLE: Final = re.compile(
    r"PORT|HOST|HOSTNAME|HOME|PATH|PWD|USER|LANG|TZ|TMPDIR|CI|NODE_ENV|NEXT_RUNTIME|(?:npm|SWARMBUS)_.*"
)
_OWN_SECRET_TERMS: Final = frozenset({
    "APP", "APPLICATION", "SERVER", "SITE", "ADMIN", "USER", "MY", "PROD", "PRODUCTION",
    "DJANGO", "FLASK", "WTF", "EXPRESS", "NEXTAUTH", "NEXT", "NUXT", "BETTER", "PAYLOAD", "PASSPORT", "IRON",
    "SESSION", "SESSIONS", "COOKIE", "COOKIES", "JWT", "AUTH", "CSRF", "HONEYPOT", "SECURITY", "SECURE", "HASH",
    "ACCESS", "REFRESH", "RESET", "FORGOT", "CONFIRM", "VERIFICATION", "PASSWORD", "TOKEN", "SIGNING", "AT", "RT",
    "SECRET", "SECRETS", "SECRETKEY", "KEY", "BASE", "SALT",
})  # fmt: skip  # several items per line
"""The terms in the names of an application's own secrets. Any other term may name a third party."""
_SECRET_NOUN: Final = re.compile(r"SECRET|(?:^|_)SALT$|(?:JWT|SESSION|COOKIE|CSRF|SIGNING)_KEY$|SESSION_PASSWORD$")
_CREDENTIAL: Final = re.compile(r"ACCESS_KEY|^(?:ACCESS|USER|ADMIN)_SECRET|^(?:PASSWORD_)?SALT$")
"""Matches names of only generic terms that still need a specific value, such as S3's key or a bcrypt cost."""
_PREFIXED_SECRET: Final = re.compile(r"\w+_(?:(?:SESSION|COOKIE|CSRF)_SECRET(?:_KEY)?|DJANGO_SECRET_KEY)")
_PUBLIC_PREFIX: Final = r"(?:(?:NEXT_|NUXT_)?PUBLIC_|VITE_|DJANGO_)?"
_SITE: Final = r"(?:APP|APPLICATION|SITE|WEBSITE|WEB|WEBAPP|BASE|ROOT|PUBLIC|EXTERNAL|CANONICAL|SERVER|HOST|DOMAIN)"
_URL_VARIABLE: Final = re.compile(
    rf"{_PUBLIC_PREFIX}(?:(?:{_SITE}_){{1,2}}(?:URL|ORIGIN)|BASEURL|ORIGIN|(?:NEXTAUTH|BETTER_AUTH|RENDER_EXTERNAL)_URL"
    r"|SITE_ROOT|(?:CSRF_)?TRUSTED_ORIGINS)"
)
_HOST_VARIABLE: Final = re.compile(
    rf"{_PUBLIC_PREFIX}(?:(?:{_SITE}_|DEFAULT_|MAIN_)?DOMAIN(?:_NAME)?|ALLOWED_HOSTS?"
    r"|(?:SITE|PUBLIC|EXTERNAL|CANONICAL|RENDER_EXTERNAL)_HOST(?:NAME)?)"
)
_DATABASE_PREFIXES: Final = (
    (DatabaseKind.POSTGRES, r"(?:POSTGRES(?:QL)?|PGSQL|PSQL|PG)"),
    (DatabaseKind.REDIS, r"(?:REDIS(?:CLOUD|TOGO)?|VALKEY)"),
    (DatabaseKind.MYSQL, r"(?:MYSQL|MARIADB|JAWSDB)"),
    (DatabaseKind.MONGODB, r"(?:MONGO(?:DB|LAB)?)"),
    (None, r"(?:DATABASE|DB|SQL|RDS|TYPEORM|SQLALCHEMY)"),
)
_DATABASE_FIELDS: Final = (
    (
        "{url}",
        r"(?:PRISMA_|DIRECT_)?(?:URL|URI|DSN)(?:_NON_POOLING|_UNPOOLED)?|CONN(?:ECTION)?_?(?:STRING|STR|URL|URI)",
    ),
    ("{host}", r"HOST(?:_?NAME)?|SERVER|SERVICE_HOST"),
    ("{host}:{port}", r"ADDR"),
    ("{port}", r"(?:SERVICE_)?PORT"),
    ("{user}", r"USER(?:_?NAME)?"),
    ("{password}", r"PASS(?:WORD|WD)?|PWD"),
    ("{name}", r"NAME|DB(?:_?NAME)?|DATABASE(?:_NAME)?"),
)
_DATABASE_VARIABLES: Final = tuple(
    (kind, template, re.compile(rf"((?:[A-Z0-9]+_+){{0,3}}?){prefix}_*(?:(?:DB|DATABASE)_)?(?:{field})"))
    for kind, prefix in _DATABASE_PREFIXES
    for template, field in _DATABASE_FIELDS
)
_OTHER_DATABASE: Final = re.compile(
    r"(?:^|_)(?:TEST|TESTING|DEV|DEVELOPMENT|LOCAL|CI|E2E|STAGING|SHADOW|REPLICA|READ|OLD|LEGACY|ROOT|PUBLIC|VITE"
    r"|TURSO|LIBSQL|SQLITE|FIREBASE|NOTION|INFLUX|CLICKHOUSE|DYNAMO|COUCH|MAXMIND|GEOIP|GEO|MOVIE|VECTOR|MS)_"
)
"""Matches a prefix that selects another environment's database, or another product."""


class DatabaseField(NamedTuple):
    """The part of a database's address that a variable contains."""

    kind: DatabaseKind | None
    """None if the name, such as ``DB_HOST``, can refer to any kind of the application's main database."""
    template: str


def is_printable_name(name: str) -> bool:
    """Return whether a variable's name from a repository is safe to print in a command."""
    return bool(_NAME.fullmatch(name))


def is_variable_name(name: str) -> bool:
    """Return whether a name is printable, and isn't one that every task has."""
    return is_printable_name(name) and not _PLATFORM_VARIABLE.fullmatch(name)


def is_generated_secret(name: str) -> bool:
    """Return whether any long random value works for a variable. This is false for a third party's credential."""
    name = name.upper()
    name = re.sub(r"(?:CONFIRM|VERIFY)_EMAIL|EMAIL_VERIFICATION", "CONFIRM", name)
    if _PREFIXED_SECRET.fullmatch(name):
        return "PUBLIC" not in name
    return (
        _OWN_SECRET_TERMS.issuperset(name.split("_"))
        and bool(_SECRET_NOUN.search(name))
        and not _CREDENTIAL.search(name)
    )


def find_host_template(name: str) -> str:
    """Return ``{url}`` or ``{host}`` for a variable with the site's own address, and otherwise an empty string."""
    return "{url}" if _URL_VARIABLE.fullmatch(name) else "{host}" if _HOST_VARIABLE.fullmatch(name) else ""


def find_database_field(name: str) -> DatabaseField | None:
    """Return the part of a database's address that a variable contains, or None if it contains none."""
    name = name.upper()
    if name in {"CELERY_BROKER_URL", "BROKER_URL"}:
        return DatabaseField(DatabaseKind.REDIS, "{url}")
    if name in {"DIRECT_URL", "DSN", "CONNECTION_STRING", "DB_SOURCE"}:
        return DatabaseField(None, "{url}")
    for kind, template, pattern in _DATABASE_VARIABLES:
        found = pattern.fullmatch(name)
        if found and not _OTHER_DATABASE.search(found[1]):
            # REDIS_DB is a number, and Redis needs no user name.
            is_unused = kind is DatabaseKind.REDIS and template in {"{name}", "{user}"}
            return None if is_unused else DatabaseField(kind, template)
    return None


def map_database_variables(kind: DatabaseKind, names: Iterable[str]) -> dict[str, str]:
    """Return the template of each variable that contains a part of the address of this kind of database."""
    kinds = {kind} if kind is DatabaseKind.REDIS else {kind, None}
    return {name: field.template for name in names if (field := find_database_field(name)) and field.kind in kinds}


def classify_variable(name: str, source: str, *, is_required: bool = True) -> VariableNeed:
    """Return the need for a variable, with the role that its name implies."""
    if name.upper().endswith("FERNET_KEY"):
        return VariableNeed(name, VariableRole.SECRET, source, "fernet", is_required)
    if is_generated_secret(name):
        return VariableNeed(name, VariableRole.SECRET, source, "", is_required)
    template = find_host_template(name)
    return VariableNeed(name, VariableRole.HOST if template else VariableRole.OTHER, source, template, is_required)
