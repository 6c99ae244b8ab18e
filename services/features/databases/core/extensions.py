"""Lists the PostgreSQL extensions that a database can have.

None of them lets its user access files, other servers, or the superuser. That excludes ``file_fdw``, ``dblink``,
``postgres_fdw``, ``xml2``, ``refint``, and the extensions that read or change raw pages and WAL.
"""

from __future__ import annotations

import re
from typing import Final

TRUSTED_BY_RUNTIME: Final = ("vector",)
"""The extensions that the runtime marks as trusted, in addition to those that PostgreSQL marks."""
TRUSTED_EXTENSIONS: Final = frozenset(
    {
        "btree_gin", "btree_gist", "citext", "cube", "dict_int", "fuzzystrmatch", "hstore", "intarray", "isn", "lo",
        "ltree", "pg_trgm", "pgcrypto", "plpgsql", "seg", "tablefunc", "tcn", "tsm_system_rows", "tsm_system_time",
        "unaccent", "uuid-ossp", *TRUSTED_BY_RUNTIME,
    }
)  # fmt: skip  # several items per line
"""The extensions that an application can create with ``CREATE EXTENSION``."""
ALLOWED_EXTENSIONS: Final = TRUSTED_EXTENSIONS | {
    "amcheck", "autoinc", "bloom", "earthdistance", "insert_username", "intagg", "moddatetime", "pg_buffercache",
    "pg_freespacemap", "pg_prewarm", "pg_stat_statements", "pg_visibility", "pgrowlocks", "pgstattuple", "sslinfo",
}  # fmt: skip  # several items per line
"""The extensions that a definition can list, and that an import accepts."""


def is_extension_name(text: str) -> bool:
    """Return whether any release could have an extension with this name. It is safe in tags and in templates."""
    return re.fullmatch(r"[A-Za-z0-9_][A-Za-z0-9_-]{0,62}", text) is not None
