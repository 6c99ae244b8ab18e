"""Creates the databases that an application lacks, for ``deploy --setup``. See ``SetupProvider`` in ``releases``."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from msgspec.structs import replace

from swarmbus.features.databases.core import attaching, definitions
from swarmbus.features.databases.core.declarations import NOUN, URL_PREFIXES, choose_prefix
from swarmbus.features.databases.core.extensions import ALLOWED_EXTENSIONS
from swarmbus.features.databases.core.settings import select_valid_settings
from swarmbus.features.databases.core.variable_templates import TEMPLATES_MAX, check_templates
from swarmbus.features.databases.records import Database, Engine
from swarmbus.features.databases.runtimes.catalog import ENGINE_VERSIONS
from swarmbus.features.databases.workflows import lifecycle, management
from swarmbus.features.databases.workflows.attachments import check_running, fetch_catalog, select_requests
from swarmbus.features.databases.workflows.changes import Change, store_change, store_new_database
from swarmbus.features.databases.workflows.runtimes import fetch_stored_locks
from swarmbus.features.databases.workflows.stack_plan import list_written_objects
from swarmbus.kit.errors import Conflict, InvalidArgument
from swarmbus.kit.model.apps.app import AttachmentRequest
from swarmbus.kit.model.storage.local_volumes import VolumeKey, get_volume_reference_names
from swarmbus.kit.model.workloads.app_variables import is_app_process
from swarmbus.operations.context import Context
from swarmbus.releases.core.database_needs import DatabaseKind, DatabaseNeed, DatabaseSetup, KnownDatabase
from swarmbus.releases.workflows.planning.providers import DatabaseSetupPlan, StackState
from swarmbus.spec.stack.file import StackFile

_ENGINES: Final = {DatabaseKind.POSTGRES: Engine.POSTGRES, DatabaseKind.REDIS: Engine.VALKEY}
_KINDS: Final = {engine: kind for kind, engine in _ENGINES.items()}
_LIBPQ_VARIABLES: Final = ("PGHOST", "PGPORT", "PGUSER", "PGPASSWORD", "PGDATABASE")


def restrict_need(need: DatabaseNeed) -> DatabaseNeed:
    if (engine := _ENGINES.get(need.kind)) is None:
        return need
    templates = {}
    for name, text in list(need.variables.items())[: TEMPLATES_MAX // 2]:  # The code and a manifest each have a need.
        with suppress(InvalidArgument):
            check_templates({name: text})
            templates[name] = text
    extensions = tuple(each for each in need.extensions if engine is Engine.POSTGRES and each in ALLOWED_EXTENSIONS)
    lacking = [f"the extension {each}" for each in need.extensions if each not in extensions]
    major_version = need.major_version if need.major_version in ENGINE_VERSIONS[engine] else 0
    if need.major_version and not major_version and engine is Engine.POSTGRES:
        lacking.append(f"version {need.major_version}")
    settings = select_valid_settings(engine, need.settings)
    lacking += (f"that value of {name}" for name in need.settings if name not in settings)
    source = f"{need.source}; not available: {', '.join(lacking)}" if lacking else need.source
    return need._replace(
        source=source, variables=templates, extensions=extensions, major_version=major_version, settings=settings
    )


async def list_databases(context: Context, file: StackFile, stack: StackState) -> tuple[KnownDatabase, ...]:
    existing = {each.name: each for each in await lifecycle.list_databases(context)}
    known = {
        name: KnownDatabase(
            name,
            _KINDS[each.engine],
            is_own=each.stack == file.name,
            is_trusted=each.stack == file.name and await lifecycle.can_continue(context, each),
        )
        for name, each in existing.items()
    }
    if stack.is_preview:  # A preview shares only a temporary database that was attached to the preview itself.
        requested = {each.name for each in select_requests(stack.variables)}
        for name, each in existing.items():
            known[name] = known[name]._replace(is_for_preview=not (name in requested and each.is_temporary))
    links = [*map(attaching.to_link, (*select_requests(stack.inherited), *select_requests(stack.variables)))]
    processes = (each for each in stack.specs.values() if is_app_process(each))
    # The deployment removes a declared attachment that is no longer in the file, but its data must not be hidden.
    declared = {
        x.name: x.prefix for spec in processes for x in attaching.list_attached_databases(spec) if x.is_declared
    }
    attached = [(each.name, each.prefix, tuple(each.templates)) for each in links]
    for entry in (each for each in file.provided if each.noun == NOUN and each.is_selected):
        name = f"{file.name}_{entry.settings.name.removeprefix(f'{file.name}_') or entry.name}"
        known.setdefault(name, KnownDatabase(name, _KINDS[entry.settings.engine], is_for_preview=stack.is_preview))
        attached.append((name, entry.settings.prefix or declared.get(name) or URL_PREFIXES[entry.settings.engine], ()))
    for name, prefix, templates in attached:
        guess = DatabaseKind.REDIS if prefix == URL_PREFIXES[Engine.VALKEY] else DatabaseKind.POSTGRES
        old = known.get(name, KnownDatabase(name, guess))
        usual = _LIBPQ_VARIABLES if prefix == URL_PREFIXES[Engine.POSTGRES] else ()
        known[name] = old._replace(prefix=prefix, variables=(*old.variables, f"{prefix}_URL", *usual, *templates))
    return tuple(known.values())


async def plan_databases(
    context: Context, file: StackFile, stack: StackState, wanted: Sequence[DatabaseSetup], taken_ports: Collection[int]
) -> DatabaseSetupPlan:
    catalog, steps, requests = await fetch_catalog(context), list[tuple[Database, bool]](), []
    prefixes = {each.prefix for each in await list_databases(context, file, stack)}
    ports = {*taken_ports, *(port.published_port for each in file.services for port in each.endpoint.ports)}
    for name, need, prefix in wanted:
        if (database := catalog.databases.get(name)) is None:
            database = await lifecycle.new_database(
                context,
                name,
                _ENGINES[need.kind],
                need.major_version or None,
                stack=file.name,
                is_preview=stack.is_preview,
                taken_ports=ports,
            )
            database = replace(database, extensions=need.extensions, settings=dict(need.settings))
            await management.check_settings(context, database, None)
            ports.add(database.port)
        elif database.stack != file.name or not await lifecycle.can_continue(context, database):
            raise Conflict(f"another command has created database {name}: deploy again")
        check_running(database)
        steps.append((database, name not in catalog.databases))
        chosen = prefix or choose_prefix(database.engine, name.removeprefix(f"{file.name}_"), prefixes)
        prefixes.add(chosen)
        request = AttachmentRequest(noun=NOUN, name=name, prefix=chosen, templates=dict(need.variables))
        requests.append(request.extend(stack.variables.attachments))
        planned = catalog._replace(databases={name: database})
        for spec in filter(is_app_process, file.services):  # Raises an error if the process can't reach the database.
            attaching.set_attachments(spec, [attaching.to_link(request)], planned, None)
    new = [database for database, is_new in steps if is_new]
    volumes = (VolumeKey(engine="", name=each.instance.data_volume) for each in new if each.is_preview)
    locks = await fetch_stored_locks(context) if new else {}
    return DatabaseSetupPlan(
        objects=tuple(*list_written_objects(each, catalog, locks, is_new=True) for each in new),
        volumes=tuple(get_volume_reference_names(each)[1] for each in volumes),
        requests=tuple(requests),
        create=partial(_create_databases, context, steps),
    )


async def _create_databases(context: Context, steps: Sequence[tuple[Database, bool]]) -> None:
    for database, is_new in steps:
        name = database.name
        context.output.print_to_stderr(f"creating database {name}" if is_new else f"using database {name}")
        if is_new:
            await store_new_database(context, database)
        # `operation cancel --force` can leave a new server without its archiver.
        elif definitions.has_archiver(database) and not await lifecycle.find_archiver(context.client, database):
            await store_change(context, Change(database=database, base=database))
    for database, is_new in steps:
        if is_new:
            await management.finish_change(context, database)
        else:
            await lifecycle.wait_until_ready(context, database)
