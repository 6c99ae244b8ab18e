"""Maps the roles of an import's source to roles of the copy, so that row security applies as it did.

``app`` takes the place of the application's role, and usually owns every object. But an owner bypasses policies. So if
the application didn't own the tables with row security, the objects keep their owners, as roles without a login. Views
and SECURITY DEFINER functions then also see the same rows as in the source.

Invariant: ``app`` never becomes a member of a predefined role, or of a role that the import didn't create.
"""

from __future__ import annotations

import re
import shlex
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from typing import Final

from swarmbus.features.databases.core.dump_script import (
    Kind,
    Statement,
    TableName,
    find_roles,
    find_tables,
    replace_roles,
)
from swarmbus.features.databases.core.import_selection import Obstacle, format_names
from swarmbus.features.databases.core.import_source import SourceCatalog, SourceRole
from swarmbus.features.databases.core.logins import PUBLIC_DDL_GROUP, PUBLIC_GROUP, is_role_name
from swarmbus.features.databases.records import APP_DATABASE, APP_ROLE, SUPERUSER

_UNKNOWN_OWNER: Final = "owner"
"""Stands for the owner in a dump that doesn't name owners."""
_INTERNAL_PREFIX: Final = "swarmbus_"
_NAME_BYTES_MAX: Final = 63
_PROVIDER_ROLE: Final = re.compile(r"supabase_.*|rds_.*|rdsadmin|heroku_admin")
_TABLE_GRANT: Final = re.compile(rb"GRANT (.*?) ON TABLE ")
_PUBLIC_GRANTEE: Final = re.compile(rf" TO ({PUBLIC_GROUP}|{PUBLIC_DDL_GROUP});\Z".encode())
_READ: Final = re.compile(rb"\b(ALL|SELECT)\b")
_WRITE: Final = re.compile(rb"\b(ALL|INSERT|UPDATE|DELETE)\b")


def restore_public_grant(statement: Statement) -> Statement:
    """Return an export's statement with PUBLIC instead of the group that has replaced it."""
    if statement.kind is Kind.PRIVILEGE:
        return statement._replace(text=_PUBLIC_GRANTEE.sub(b" TO PUBLIC;", statement.text))
    return statement


def is_internal_grant(statement: Statement) -> bool:
    """Return whether an export's statement is about a role that each server sets up itself."""
    roles = find_roles(statement.text) if statement.kind in {Kind.PRIVILEGE, Kind.IGNORED} else ()
    return any(each.startswith(_INTERNAL_PREFIX) for each in roles)


class RolePlan:
    """``schema`` has no excluded statements. ``taken`` has the server's roles that no import has created."""

    def __init__(
        self,
        schema: Sequence[Statement],
        catalog: SourceCatalog | None,
        chosen: Sequence[str],
        taken: Collection[str],
        *,
        is_supabase: bool,
    ) -> None:
        self.obstacles: list[Obstacle] = []
        self._catalog, self._taken, self._is_supabase = catalog, taken, is_supabase
        self._known = {each.name: each for each in catalog.roles} if catalog else {}
        self._read_schema(schema)
        self.app_roles = tuple(chosen) or (self._infer_app_role(),)
        self._assumed = {name for each in self.app_roles for name in (each, *self.get_role(each).inherits)}
        if self._is_export and APP_ROLE in self._assumed and not self._owners:
            self._assumed.add(_UNKNOWN_OWNER)
        self._bypasses = any(self.get_role(each).bypasses_policies for each in self.app_roles)
        self.restricted_tables = [
            x for x, owner in self._secured.items() if not (owner in self._assumed or self._bypasses)
        ]
        self._keeps_owners = bool(self.restricted_tables and self._owners and self._assumed & self._readers)
        self.tables_to_force = [] if self._keeps_owners else self.restricted_tables
        """Without the source's owners and grants, only FORCE ROW LEVEL SECURITY keeps the policies in effect."""
        # A role that owns only views or functions exists to subject them to the policies.
        self._merged = {
            each
            for each in (() if self._keeps_owners else self._owners)
            if not self._secured or each in self._table_owners or self.get_role(each).bypasses_policies
        }
        known = {*self._known, *self._owners, *self._named, *self._table_owners}
        if chosen and (catalog or self._readers) and known.isdisjoint(chosen):
            reason = f"the source has no role {chosen[0]!r}: set --app-role to one of "
            self.obstacles.append(Obstacle(reason + format_names({*self._table_owners, *self._named})))

    def _read_schema(self, schema: Sequence[Statement]) -> None:
        self._table_owners = Counter(x.entry.owner or _UNKNOWN_OWNER for x in schema if x.entry.type == "TABLE")
        self._owners = {*find_roles(x.text) for x in schema if x.kind is Kind.OWNER}
        self._named = {*find_roles(x.text) for x in schema if x.kind is not Kind.OWNER}
        self._policies = [x.text for x in schema if x.text.startswith(b"CREATE POLICY ")]
        self._secured, self._forced = (
            {
                table: x.entry.owner or _UNKNOWN_OWNER
                for x in schema
                if x.text.endswith(end)
                for table in find_tables(x.text) or [(x.entry.schema, x.entry.name)]
            }
            for end in (b" ENABLE ROW LEVEL SECURITY;", b" FORCE ROW LEVEL SECURITY;")
        )
        self._readers: set[str] = set()
        self._writers: set[str] = set()
        self._reads: set[tuple[str, TableName]] = set()
        for each in schema:
            if grant := _TABLE_GRANT.match(each.text):
                grantees = find_roles(each.text) or self._known
                self._readers.update(grantees)
                self._writers.update(grantees if _WRITE.search(grant[1]) else ())
                if _READ.search(grant[1]):
                    table = (each.entry.schema, each.entry.name.removeprefix("TABLE ").strip('"'))
                    self._reads.update((role, table) for role in grantees)
        self._is_export = any(
            x.text.startswith(f"CREATE DATABASE {APP_DATABASE} ".encode())
            and (x.entry.owner == APP_ROLE or not x.entry.type)
            and b"LC_COLLATE = 'C' LC_CTYPE = 'C.UTF-8'" in x.text
            for x in schema
        )

    def get_role(self, name: str) -> SourceRole:
        """Return a role of the source. A dump has no attributes, so those follow from conventional names."""
        is_superuser = name in {SUPERUSER, "supabase_admin", "heroku_admin", "rdsadmin"}
        bypasses = is_superuser or (self._is_supabase and name == "service_role")
        return self._known.get(name) or SourceRole(
            name, can_log_in=False, is_superuser=is_superuser, bypasses_policies=bypasses, inherits=()
        )

    def _infer_app_role(self) -> str:
        if self._is_export:
            return APP_ROLE
        owners = Counter(self._secured.values()) or self._table_owners
        owner = SUPERUSER if self._is_supabase else max(owners, key=owners.__getitem__, default=_UNKNOWN_OWNER)
        if self._catalog and owner in self.get_role(self._catalog.user).inherits:
            owner = self._catalog.user
        in_policies = {*find_roles(each) for each in self._policies}
        if not self._secured or (self._secured.keys() <= self._forced.keys() and not in_policies):
            return owner
        others = {*self._readers, *in_policies} - {*owners, owner}
        if self._catalog:
            others = self._find_logins({*others, "pg_read_all_data", "pg_write_all_data"}) - self._find_logins(owners)
            writers = others & self._find_logins(self._writers)
            if len(writers) == 1 and self._can_be_application(min(writers)):
                return writers.pop()
        elif self._is_supabase:
            others -= {"anon", "authenticated", "service_role", "dashboard_user"}
            others = {each for each in others if not (_PROVIDER_ROLE.fullmatch(each) or each.startswith("pgsodium_"))}
        elif self._policies:
            others = others or {"ROLE"}  # The dump may lack the grants.
        if others:
            flags = " or ".join(f"--app-role={shlex.quote(each)}" for each in sorted(others))
            reason = (
                f"row security on {format_names(map('.'.join, self._secured))} depends on the role that your application "
                f"logs in as: add {flags}, or --app-role={shlex.quote(owner)} if it logs in as the tables' owner"
            )
            self.obstacles.append(Obstacle(reason))
        return owner

    def _can_be_application(self, login: str) -> bool:
        """Return whether a login reads every table with row security, and at least half of all tables."""
        roles = {login, *self.get_role(login).inherits}
        tables = {table for role, table in self._reads if role in roles}
        return self._secured.keys() <= tables and 2 * len(tables) >= self._table_owners.total()

    def _find_logins(self, roles: Collection[str]) -> set[str]:
        """Return the logins that are subject to policies, and that have the privileges of one of these roles."""
        return {
            each.name
            for each in self._known.values()
            if each.can_log_in and not (each.bypasses_policies or _PROVIDER_ROLE.fullmatch(each.name))
            if not {each.name, *each.inherits}.isdisjoint(roles)
        }

    def list_created_roles(self) -> dict[str, SourceRole]:
        """Return the roles to create, by their names in the copy."""
        replaced = self._assumed | self._merged
        in_policies = {*find_roles(each) for each in self._policies} - self._assumed
        names = {*self._named, *(self._owners - replaced)}
        names -= {each for each in replaced - in_policies if self._rename(each) != each}
        return {self._rename(each): self.get_role(each) for each in sorted(names) if not each.startswith("pg_")}

    def list_memberships(self) -> Iterator[tuple[str, str]]:
        """Yield each created role with each role that inherits its privileges."""
        created = self.list_created_roles()
        for name, role in created.items():
            if role.name in self._assumed:
                yield name, APP_ROLE
            for member, other in created.items():
                is_covered = (
                    other.is_superuser and role.name in self._owners and not (role.is_superuser or role.inherits)
                )
                if role.name in other.inherits or (is_covered and other.name not in self._assumed):
                    yield name, member

    def list_table_owners(self) -> list[str]:
        """Return the created roles that own tables."""
        owners = self._table_owners.keys() - self._assumed if self._keeps_owners else ()
        return [name for name, role in self.list_created_roles().items() if role.name in owners]

    def rewrite(self, statement: Statement) -> bytes:
        """Return a statement with the copy's roles. It names ``app`` itself, because an export has no memberships."""
        replaced = self._assumed if statement.kind is Kind.OTHER else self._assumed | self._merged

        def list_replacements(role: str) -> tuple[str, ...]:
            # A login of the copy is subject to the policies for its name, but only its access decides its grants.
            is_login = role in self._taken and (is_role_name(role) or role.startswith(_INTERNAL_PREFIX))
            logins = (role,) if is_login and statement.kind is Kind.OTHER else ()
            if role not in replaced:
                return (self._rename(role), *logins)
            return (APP_ROLE, role) if self._rename(role) == role else (APP_ROLE, *logins)

        return replace_roles(statement.text, list_replacements)

    def _rename(self, role: str) -> str:
        if role.startswith("pg_") or not (role in self._taken or role.startswith(_INTERNAL_PREFIX)):
            return role
        return f"imported_{role}".encode()[:_NAME_BYTES_MAX].decode(errors="ignore")

    def describe(self) -> Iterator[str]:
        role, tables = " and ".join(self.app_roles), format_names(map(".".join, self.restricted_tables))
        if created := self.list_created_roles():
            yield f"these roles have their grants, but no login, and app can SET ROLE to them: {format_names(created)}"
        if renamed := [f"{each.name} is {name}" for name, each in created.items() if each.name != name]:
            yield f"renamed the roles whose names this server uses: {format_names(renamed)}"
        if self._keeps_owners:
            yield (
                f"app has the privileges of {role}, so row security applies to it on {tables}; migrations must first "
                f"run SET ROLE {' or '.join(self.list_table_owners())}; if your application logs in as another role, "
                "import into a new database with --app-role"
            )
        elif self.restricted_tables:
            yield (
                f"the source has no owners, or no grants for {role}, so row security is forced on {tables}; it now also "
                "applies to migrations, views, and SECURITY DEFINER functions"
            )
        if bypassed := self._secured.keys() - self._forced.keys() - set(self.restricted_tables):
            yield f"like {role} in the source, app bypasses row security on {format_names(map('.'.join, bypassed))}"
        if self._forced and (self._bypasses or any(self.get_role(x).bypasses_policies for x in self._merged)):
            yield (
                f"forced row security on {format_names(map('.'.join, self._forced))} applies to app and to its views and "
                "functions, although it replaces a role that bypassed it"
            )
        if role != APP_ROLE and any(re.search(rb"\b(CURRENT_(USER|ROLE)|SESSION_USER)\b", x) for x in self._policies):
            yield f"a policy uses the name of the current user, which is now app instead of {role}"
        if not self._catalog and (created or not self._is_export):
            yield "a dump lacks the server's and the roles' settings and memberships; an import from a URL copies those"
