"""Decides which objects an import leaves out, and collects the obstacles that only a flag can resolve.

Invariant: an object that fails is absent for the rest of the check, as it would be if it were excluded. So the objects
that depend on it fail too, and the flags of one check are enough for the next.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from swarmbus.features.databases.core import dump_script
from swarmbus.features.databases.core.dump_script import Kind, Statement, TableName
from swarmbus.features.databases.core.import_source import SourceCatalog
from swarmbus.features.databases.task_contract import ImportOptions
from swarmbus.kit.model import text

_NAMES_MAX: Final = 10
_RELATION_TYPES: Final = frozenset({"TABLE", "VIEW", "MATERIALIZED VIEW", "FOREIGN TABLE"})
_SUPABASE_SCHEMAS: Final = (
    "_realtime", "graphql", "graphql_public", "pgbouncer", "pgsodium", "pgsodium_masks", "realtime", "vault",
)  # fmt: skip  # several items per line
"""Only Supabase's own services can use these. ``auth`` and ``storage`` have the application's data."""
_SUPABASE_EXTENSIONS: Final = ("pg_graphql", "pgjwt", "pgsodium", "supabase_vault")


class Exclusion(NamedTuple):
    noun: str
    """The last word of its flag."""
    name: str

    @property
    def flag(self) -> str:
        return f"--exclude-{self.noun}={shlex.quote(self.name)}"


class Obstacle(NamedTuple):
    reason: str
    flag: str = ""
    """Empty if the user has to choose, in which case the reason lists the choices."""


class Selection:
    def __init__(self, options: ImportOptions, catalog: SourceCatalog | None) -> None:
        self.obstacles: list[Obstacle] = []
        self.is_supabase = False
        self._tables = catalog.tables if catalog else ()
        self._requested = {
            *(Exclusion("schema", each) for each in options.excluded_schemas),
            *(Exclusion("table", each if "." in each else f"public.{each}") for each in options.excluded_tables),
            *(Exclusion("extension", each) for each in options.excluded_extensions),
            *(Exclusion("object", each) for each in options.excluded_objects),
        }
        self._excluded = {*self._requested, Exclusion("schema", "_heroku")}
        self._used: set[Exclusion] = set()
        self._parents = {each.name: each.root for each in self._tables if each.root and each.root != each.name}
        self._defined: set[TableName] = set()

    def read_schema(self, schema: Sequence[Statement]) -> None:
        """Recognize the provider and the partitions, and check that the flags and the source's privileges match."""
        for each in schema:
            tables = dump_script.find_tables(each.text)
            self._defined.update(tables)
            if len(tables) > 1:
                self._parents[tables[1]] = tables[0]
            self.is_supabase |= each.entry.owner == "supabase_admin" or each.entry.name == "supabase_vault"
        if self.is_supabase:
            self._excluded.update(Exclusion("schema", each) for each in _SUPABASE_SCHEMAS)
            self._excluded.update(Exclusion("extension", each) for each in _SUPABASE_EXTENSIONS)
        for table in self._tables:
            if not (self.excludes_table(table.name) or table.is_readable or table.is_in_extension):
                reason = "the URL's user lacks a privilege, or row security hides rows from it; use another user"
                self._reject(Exclusion("table", ".".join(table.name)), reason)
        for each in schema:
            self.excludes(each)
        for noun, name in sorted(self._requested - self._used):
            self.obstacles.append(Obstacle(f"the source has no {noun} {name!r}: correct or remove --exclude-{noun}"))

    def excludes(self, statement: Statement) -> bool:
        if statement.kind in {Kind.SESSION_SETTING, Kind.DATABASE_SETTING, Kind.META_COMMAND, Kind.CREATE_DATABASE}:
            return False
        tables, schema = dump_script.find_tables(statement.text), statement.entry.schema
        if statement.kind is Kind.CREATE_EXTENSION:
            schema = dump_script.parse_extension(statement.text)[1]
        if any([self._matches(_identify(statement), Exclusion("schema", schema)), *map(self.excludes_table, tables)]):
            return True
        # A dump has the rows of an extension's tables, but not their definitions.
        is_undefined = statement.kind in {Kind.COPY, Kind.INSERT} and not self._defined.issuperset(tables)
        return is_undefined and any(each.noun == "extension" for each in self._used)

    def excludes_table(self, table: TableName) -> bool:
        family = [table]
        while (parent := self._parents.get(family[-1])) and parent not in family:
            family.append(parent)
        return self._matches(Exclusion("schema", table[0]), *(Exclusion("table", ".".join(each)) for each in family))

    def list_unread_tables(self) -> list[TableName]:
        """Return the tables of a running source that pg_dump must not lock or read."""
        return [x.name for x in self._tables if self.excludes_table(x.name) or x.is_in_extension or not x.is_readable]

    def reject(self, statement: Statement, reason: str) -> None:
        self._reject(_identify(statement), reason)

    @property
    def has_exclusions(self) -> bool:
        return bool(self._used)

    def describe(self) -> Iterator[str]:
        groups = {"excluded": self._used & self._requested, "omitted the provider's": self._used - self._requested}
        for verb, exclusions in groups.items():
            if exclusions:
                yield f"{verb} {', '.join(map(' '.join, sorted(exclusions)))}"

    def _reject(self, exclusion: Exclusion, reason: str) -> None:
        self._excluded.add(exclusion)
        self._used.add(exclusion)
        self.obstacles.append(Obstacle(f"{exclusion.noun} {exclusion.name}: {reason}", exclusion.flag))

    def _matches(self, *candidates: Exclusion) -> bool:
        found = self._excluded.intersection(candidates)
        self._used |= found
        return bool(found)


def _identify(statement: Statement) -> Exclusion:
    """Return the narrowest exclusion that covers a statement."""
    entry = statement.entry
    if statement.kind is Kind.CREATE_EXTENSION:
        return Exclusion("extension", dump_script.parse_extension(statement.text)[0])
    if entry.type == "SCHEMA":
        return Exclusion("schema", entry.name)
    name = ".".join(filter(None, (entry.schema, entry.name))) or dump_script.summarize_statement(statement.text)
    if entry.type in _RELATION_TYPES:
        return Exclusion("table", name)
    # A trigger and a policy of one table can have the same name.
    return Exclusion("object", f"{entry.type} {name}".lstrip())


def format_names(names: Iterable[str]) -> str:
    return text.format_names(sorted(set(names)), _NAMES_MAX)
