"""Decides which databases an application lacks.

Invariants:

- An application that may have data, in SQLite or in another database, is never given an empty database.
- Without acceptance, only a database that a manifest declares is created, and only until a deployment has succeeded.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from swarmbus.features.applications.core.recipes import format_recipe_command, format_recipe_steps
from swarmbus.features.applications.core.setup.model import AppState, SetupItem, format_env_command
from swarmbus.features.applications.detection.needs.data_risks import is_remote_address, list_address_variables
from swarmbus.features.applications.detection.needs.model import AppNeeds
from swarmbus.features.applications.detection.needs.variable_names import is_printable_name
from swarmbus.kit.model.storage.app_directories import is_covered
from swarmbus.releases.core.database_needs import (
    RECIPE_KINDS,
    DatabaseKind,
    DatabaseNeed,
    DatabaseSetup,
    KnownDatabase,
)

ENGINE_NAMES: Final = {
    DatabaseKind.POSTGRES: "PostgreSQL",
    DatabaseKind.REDIS: "Redis",
    DatabaseKind.MYSQL: "MySQL",
    DatabaseKind.MONGODB: "MongoDB",
}
_SUFFIXES: Final = {DatabaseKind.POSTGRES: "db", DatabaseKind.REDIS: "redis"}
"""The ends of the names of the databases that can be created."""
_USUAL_ADDRESSES: Final = {
    DatabaseKind.POSTGRES: ("DATABASE_URL", "PGHOST"),
    DatabaseKind.REDIS: ("REDIS_URL",),
    DatabaseKind.MYSQL: ("DATABASE_URL", "MYSQL_URL", "MYSQL_HOST"),
    DatabaseKind.MONGODB: ("MONGODB_URI", "MONGO_URI", "MONGO_URL"),
}
_USUAL_TEMPLATES: Final[Mapping[DatabaseKind, Mapping[str, str]]] = {
    DatabaseKind.POSTGRES: {
        "DATABASE_URL": "{url}",
        "PGHOST": "{host}",
        "PGPORT": "{port}",
        "PGDATABASE": "{name}",
        "PGUSER": "{user}",
        "PGPASSWORD": "{password}",
    },
    DatabaseKind.REDIS: {"REDIS_URL": "{url}"},
}
"""The variables that the first attachment of each kind sets anyway."""
_SQLITE: Final = re.compile(r"^sqlite\d?(?:\+\w+)?:|\.(?:db|sqlite3?)$")
_DEVELOPMENT_ADDRESS: Final = re.compile(r"localhost|127\.0\.0\.1|sqlite|^$")


class DatabasePlan(NamedTuple):
    items: list[SetupItem]
    notes: list[str]
    variables: set[str]
    """The variables that attachments set, or that the items cover."""
    uses_server: bool
    """Whether the application has or gets a database that replaces its SQLite files."""
    is_own: bool
    """Whether all data that a migration can reach is known to belong to this stack, once the items are provided."""


def plan_databases(
    needs: AppNeeds,
    declared: Sequence[DatabaseNeed],
    required: Collection[str],
    state: AppState,
) -> DatabasePlan:
    """Return the missing databases. ``required`` names the variables without which the application fails."""
    items, notes, seen = list[SetupItem](), list[str](), set[DatabaseKind]()
    variables = {*each.variables for each in state.databases}
    uses_server = any(each.prefix and each.kind is DatabaseKind.POSTGRES for each in state.databases)
    merged, sqlite_files = _merge_needs(needs.databases, declared), needs.sqlite_files
    for need, is_declared in merged:
        is_primary, is_storage = need.kind not in seen, need.kind is not DatabaseKind.REDIS
        seen.add(need.kind)
        if _selects_other_engine(need, state):
            continue
        if _is_provided(need, state, is_primary=is_primary, is_declared=is_declared):
            uses_server |= is_storage
            continue
        taken = {each.database.name for each in items if each.database}
        item = _plan_database(need, state, taken, is_primary=is_primary)
        is_new = is_declared and not state.has_worked
        command = f": {item.remedy}" if item.remedy else ""
        data = _describe_sqlite_data(sqlite_files, state, is_new=is_new) if is_storage else ""
        if data and not (sqlite_files or need.is_optional):  # That data may have another purpose, such as a cache.
            items.append(item._replace(reason=f"{item.reason}; it would not have the data of {data}", database=None))
            variables.update(need.variables)
        elif data:
            usage = f"keeps using {data}"
            if state.has_unused_volume and not state.has_files:
                usage = "has an unused volume, which may have its SQLite data"
            if not state.has_worked:
                notes.append(f"{state.name} {usage}; to start over with {item.subject}{command}")
        elif need.is_optional and not any(name in required for name in list_address_variables(need)):
            notes.append(f"optional: {item.subject} ({need.source}){command}")
        elif state.has_worked and (item.database or item.is_recipe) and _has_remote_default(need, needs, state):
            items.append(_leave_to_user(item, need, state))
            variables.update(need.variables)
        else:
            item = _spell_out_recipe(item, need, state) if item.is_recipe else item
            items.append(item._replace(is_declared=is_new and item.is_automatic))
            variables.update(need.variables, _USUAL_TEMPLATES.get(need.kind, ()) if is_primary else ())
            uses_server |= is_storage and item.is_automatic
    storage = [need for need, _ in merged if need.kind is not DatabaseKind.REDIS]
    return DatabasePlan(items, notes, variables, uses_server, _has_own_data(needs, storage, items, state))


def _spell_out_recipe(item: SetupItem, need: DatabaseNeed, state: AppState) -> SetupItem:
    if state.is_preview:  # The server would outlive the preview.
        return item
    templates = {x: text for x, text in need.variables.items() if x not in state.environment or x in state.defaults}
    if not list_address_variables(need):
        templates[_USUAL_ADDRESSES[need.kind][0]] = "{url}"
    warning = f"the nodes need the server's package, and it has no backups yet; `{item.remedy}` explains both"
    return item._replace(remedy=format_recipe_steps(need.kind, state.name, templates), warning=warning)


def _has_remote_default(need: DatabaseNeed, needs: AppNeeds, state: AppState) -> bool:
    values = (state.environment.get(name, "") for name in list_address_variables(need))
    return need.kind in needs.remote_kinds or any(map(is_remote_address, values))


def _leave_to_user(item: SetupItem, need: DatabaseNeed, state: AppState) -> SetupItem:
    address = next(iter(list_address_variables(need)), _USUAL_ADDRESSES[need.kind][0])
    keep = format_env_command(state.name, {address: "VALUE"})
    warning = (
        f"{state.name} may be using a database at a default address in its source, and another one would not "
        f"have that data; to keep using it, run only `{keep}` with that address"
    )
    if not item.remedy:
        item = item._replace(remedy=keep, has_placeholder=True, needs_deployment=False)
    return item._replace(database=None, warning=warning)


def _has_own_data(
    needs: AppNeeds, storage: Sequence[DatabaseNeed], items: Sequence[SetupItem], state: AppState
) -> bool:
    planned = [each.database for each in items if each.database and each.database.need.kind is not DatabaseKind.REDIS]
    attached = [each for each in state.databases if each.prefix and each.kind is not DatabaseKind.REDIS]
    if not all(each.is_own or each.is_for_preview for each in attached):
        return False
    addresses = {*list_address_variables(each) for each in storage}
    supplied = {*each.variables for each in attached}
    supplied.update(name for x in planned for name in (*x.need.variables, *_USUAL_TEMPLATES.get(x.need.kind, ())))
    for name in addresses.union(*(_USUAL_ADDRESSES[each.kind] for each in storage)):
        value, is_replaced = state.environment.get(name, ""), name in state.defaults and name in supplied
        if value and not is_replaced and not names_sqlite_file([value]):
            return False
    if addresses & supplied:
        return True
    uses_sqlite = bool(needs.sqlite_files) or names_sqlite_file(state.environment.values())
    return uses_sqlite and set(needs.remote_kinds) <= {DatabaseKind.REDIS}


def names_sqlite_file(values: Iterable[str]) -> bool:
    return any(_SQLITE.search(each) for each in values)


def _merge_needs(detected: Sequence[DatabaseNeed], declared: Sequence[DatabaseNeed]) -> list[tuple[DatabaseNeed, bool]]:
    """Return each database once, and whether a manifest declares it. The code's needs apply to the first of a kind."""
    merged = [(each._replace(is_optional=False), True) for each in declared]
    for need in detected:
        index = next((index for index, (each, _) in enumerate(merged) if each.kind is need.kind), None)
        if index is None:
            merged.append((need, False))
            continue
        first, is_declared = merged[index]
        others = {*each.variables for each in declared}
        added = {name: text for name, text in need.variables.items() if name not in others}
        merged[index] = first._replace(variables={**added, **first.variables}), is_declared
    return [
        (
            need._replace(variables={name: text for name, text in need.variables.items() if is_printable_name(name)}),
            flag,
        )
        for need, flag in merged
    ]


def _selects_other_engine(need: DatabaseNeed, state: AppState) -> bool:
    """Return whether the user has chosen SQLite with one of the database's variables, such as ``DB_ENGINE``."""
    names = (*need.variables, *_USUAL_ADDRESSES[need.kind])
    return any("sqlite" in state.environment.get(name, "").lower() for name in names if name not in state.defaults)


def _is_provided(need: DatabaseNeed, state: AppState, *, is_primary: bool, is_declared: bool) -> bool:
    addresses, attached = list_address_variables(need), [each for each in state.databases if each.prefix]
    for name in (*addresses, *(_USUAL_ADDRESSES[need.kind] if is_primary else ())):
        value = state.environment.get(name)
        if value is not None and not (name in state.defaults and (is_declared or _DEVELOPMENT_ADDRESS.search(value))):
            return True
    if need.kind in state.servers or any(name in each.variables for each in attached for name in addresses):
        return True
    return not addresses and sum(each.kind is need.kind for each in attached) > (0 if is_primary else 1)


def _describe_sqlite_data(sqlite_files: Sequence[str], state: AppState, *, is_new: bool) -> str:
    """Return the SQLite data that a new database would hide, or an empty string if there is none."""
    if state.has_files:
        return "the SQLite file in its directory" if sqlite_files else "the files in its directory"
    if is_new and not state.has_volumes:
        return ""
    is_persistent = names_sqlite_file(state.persistent_paths) or any(
        is_covered(x, state.persistent_paths) for x in sqlite_files
    )
    if is_persistent or (state.has_volumes and names_sqlite_file(state.environment.values())):
        return "the SQLite file on its volume"
    # After `stack rm`, and in a stack file, nothing shows which files a volume has.
    is_unknown = state.has_stack_file or not state.persistent_paths
    return "the SQLite file that its volume may have" if sqlite_files and state.has_volumes and is_unknown else ""


def _plan_database(need: DatabaseNeed, state: AppState, taken: Collection[str], *, is_primary: bool) -> SetupItem:
    subject, app = ENGINE_NAMES[need.kind], state.name
    address = next(iter(list_address_variables(need)), _USUAL_ADDRESSES[need.kind][0])
    external = format_env_command(app, {address: "VALUE"})
    own = [name for name in need.variables if name in state.environment and name not in state.defaults]
    if credentials := [name for name in own if need.variables[name] in {"{user}", "{password}", "{name}", "{port}"}]:
        return SetupItem(
            subject, f"{need.source}; {credentials[0]} is set, but {address} isn't", external, has_placeholder=True
        )
    if not state.can_create_databases:
        return SetupItem(subject, need.source, external, has_placeholder=True)
    if need.kind in RECIPE_KINDS:
        return SetupItem(
            subject, need.source, format_recipe_command(need.kind, app), needs_deployment=True, is_recipe=True
        )
    defaults = _USUAL_TEMPLATES[need.kind] if is_primary else {}
    templates = {name: text for name, text in need.variables.items() if name not in own and defaults.get(name) != text}
    need = need._replace(variables=templates)
    flags = "".join(f" --env {shlex.quote(f'{name}={text}')}" for name, text in templates.items())
    name = _choose_name(need, state, taken, is_primary=is_primary)
    if (found := _find_existing(name, need.kind, state, is_primary=is_primary)) is None:
        engine = "valkey" if need.kind is DatabaseKind.REDIS else "postgres"
        engine += f":{need.major_version}" if need.major_version else ""
        options = "" if engine == "postgres" else f" --engine {engine}"
        options += "".join(f" --extension {shlex.quote(each)}" for each in need.extensions)
        options += "".join(f" --set {shlex.quote('='.join(each))}" for each in need.settings.items())
        # Only a deployment can create a database that expires with its preview.
        command = "" if state.is_preview else f"swarmctl db create {name}{options} --attach {app}{flags}"
        return SetupItem(subject, need.source, command, database=DatabaseSetup(name, need), needs_deployment=True)
    state_text = (
        f"{found.name} is attached without {address}" if found.prefix else f"{found.name} exists, with its data"
    )
    is_certain = found.is_own and found.is_trusted and (found.name == name or bool(found.prefix))
    return SetupItem(
        subject,
        f"{need.source}; {state_text}",
        f"swarmctl db attach {found.name} {app}{flags}",
        database=DatabaseSetup(found.name, need, found.prefix) if is_certain else None,
    )


def _choose_name(need: DatabaseNeed, state: AppState, taken: Collection[str], *, is_primary: bool) -> str:
    """Return the name that the database gets, which is the same after an interruption or ``stack rm``."""
    own = "" if is_primary else re.sub(r"[^a-z0-9]+", "-", need.name.lower())[:16].strip("-")
    used = {*taken, *state.service_names, *(each.name for each in state.databases if each.kind is not need.kind)}
    used.update(each.name for each in state.databases if each.prefix)
    base = f"{state.name}_{own or _SUFFIXES[need.kind]}"
    names = (base, *(f"{base}{number}" for number in range(2, len(used) + 3)))
    return next(each for each in names if each not in used)


def _find_existing(name: str, kind: DatabaseKind, state: AppState, *, is_primary: bool) -> KnownDatabase | None:
    """Return the database that may have the application's data."""
    similar = [each for each in state.databases if each.kind is kind]
    found = (each for each in similar if each.name == name or (is_primary and (each.prefix or each.is_own)))
    return min(found, key=lambda each: (not each.prefix, each.name != name, each.name), default=None)
