"""Plans and applies the databases of a deployment, and the attachments of a rollback. See ``Provider`` in ``releases``.

Invariants:

- A deployment never removes a database, and never gives one another instance.
- A database whose settings and minor version are unchanged gets no write, so its creator's role doesn't matter.
- A preview is attached only to databases that expire.
- A rollback never removes an attachment, and never points one to another database.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from swarmbus.features.databases.core import attaching, definitions, replacements, specs
from swarmbus.features.databases.core.attaching import StackAttachments, list_attached_databases
from swarmbus.features.databases.core.declarations import (
    NOUN,
    URL_PREFIXES,
    DeclaredDatabase,
    apply_declaration,
    choose_prefix,
    describe_changes,
    describe_conversion,
)
from swarmbus.features.databases.core.inheritance import inherit_settings
from swarmbus.features.databases.records import Database, DatabaseRecord, EmptyOrigin, Engine, Runtime
from swarmbus.features.databases.runtimes.catalog import StoredLocks
from swarmbus.features.databases.workflows import lifecycle, management, operations, remote_backup
from swarmbus.features.databases.workflows.attachments import check_running, fetch_catalog, select_requests
from swarmbus.features.databases.workflows.changes import Change, store_change, store_new_database, upload_change
from swarmbus.features.databases.workflows.records import fetch_records
from swarmbus.features.databases.workflows.runtimes import (
    Images,
    fetch_stored_locks,
    find_update,
    get_lock,
    resolve_database_image,
    reuse_images,
)
from swarmbus.kit.errors import AlreadyExists, Conflict, FailedPrecondition, InvalidArgument, PermissionDenied, reject
from swarmbus.kit.model.apps.app import AppChange, AttachmentRequest
from swarmbus.kit.model.attachments import Attachment
from swarmbus.kit.model.ids import NetworkId, SecretId
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.specs import NetworkSpec, SecretSpec, ServiceSpec
from swarmbus.kit.model.storage.local_volumes import (
    VolumeKey,
    can_mount_volume,
    get_volume_key,
    get_volume_reference_names,
)
from swarmbus.kit.model.text import format_count
from swarmbus.kit.model.workloads.completion import is_unscheduled_job
from swarmbus.kit.wire.codec import decode_strict, encode
from swarmbus.operations.admin_only import fetch_admin_only
from swarmbus.operations.apps import store_app_change
from swarmbus.operations.context import Context
from swarmbus.operations.local_volumes import list_local_volumes
from swarmbus.releases.workflows.planning.providers import ProviderPlan, StackState
from swarmbus.spec.stack.file import StackFile
from swarmbus.spec.stack.secret_changes import ObjectDeployStep


class _Step(NamedTuple):
    old: Database | None
    new: Database
    changes: tuple[str, ...] = ()
    """The reasons to update an existing database."""
    refreshes_runtime: bool = False
    converts: bool = False
    """Whether an existing database gains or loses its standbys."""

    @property
    def is_write(self) -> bool:
        return self.old is None or bool(self.changes)

    def build_change(self, old: Database) -> Change:
        converts = self.converts == definitions.is_converting(self.new)
        return Change(database=self.new, base=old, converts=converts, refreshes_runtime=self.refreshes_runtime)

    def describe(self) -> ObjectDeployStep:
        new = self.new
        if self.old is None:
            why = f"{new.engine}:{new.instance.major_version}, empty" + (", without backups" if new.is_preview else "")
            why += ", highly available" if new.is_highly_available else ""
            why += ", public" if new.is_public else ""
            return ObjectDeployStep(verb="create", noun=NOUN, name=new.name, why=why)
        public = [f"port {new.port} stays public"] if new.is_public and self.old.is_public else []
        verb = "update" if self.changes else "leave"
        return ObjectDeployStep(verb=verb, noun=NOUN, name=new.name, why="; ".join((*self.changes, *public)))


async def plan_deployment(context: Context, file: StackFile, stack: StackState) -> ProviderPlan:
    services, records = await context.client.services.list(), await fetch_records(context.client)
    return await _DeploymentPlanner(context, file, stack, services, records).build_plan()


async def plan_rollback(context: Context, restored: Sequence[ServiceSpec], stack: StackState) -> Sequence[ServiceSpec]:
    """Give each service its current attachments, and those that it had in the release and has lost since."""
    catalog, privileges = await fetch_catalog(context), await fetch_admin_only(context, restored)
    requests = select_requests(stack.variables)
    inputs = StackAttachments(stack.name, catalog, stack.specs, requests, privileges)
    declared = {}
    for spec in restored:
        name = spec.annotations.name
        requested = {each.prefix: each.name for each in inputs.list_requests(name, restored)}
        links = (*inputs.list_declared(spec), *inputs.list_declared(stack.specs.get(name)))
        latest = {each.prefix: each for each in links}
        declared[name] = [each for each in latest.values() if requested.get(each.prefix, each.name) == each.name]
    attached = inputs.attach(restored, declared)
    for before, spec in zip(restored, attached, strict=True):
        name, had = spec.annotations.name, {each.prefix: each.name for each in list_attached_databases(before)}
        lines = list(attaching.describe_effects(spec, stack.specs.get(name)))
        for each in list_attached_databases(spec):
            if had.get(each.prefix, each.name) != each.name:
                lines.append(f"{name} keeps database {each.name}, although that release used {had[each.prefix]}")
            if each.name in catalog.databases and catalog.databases[each.name].is_stopped:
                lines.append(f"{name} uses database {each.name}, which is stopped: run `swarmctl db start {each.name}`")
        for line in lines:
            context.output.print_to_stderr(f"warning: {line}")
    return attached


def list_variables(file: StackFile, requests: Iterable[AttachmentRequest]) -> Iterator[str]:
    for declared in (each.settings for each in file.provided if each.noun == NOUN and each.is_selected):
        yield f"{declared.prefix or URL_PREFIXES[declared.engine]}_URL"
    for request in (each for each in requests if each.noun == NOUN):
        yield from (f"{request.prefix}_URL", *request.templates)


class _DeploymentPlanner:
    def __init__(
        self,
        context: Context,
        file: StackFile,
        stack: StackState,
        services: Sequence[Service],
        records: Sequence[DatabaseRecord],
    ) -> None:
        self._context = context
        self._file = file
        self._stack = stack
        self._services = {each.name: each for each in services}
        self._records = {record.spec.name: record for record in records}
        self._existing = {name: record.spec for name, record in self._records.items()}
        # The settings have lost their type if a command has sent them to the runner.
        self._entries = {
            x.name: decode_strict(DeclaredDatabase, encode(x.settings)) for x in file.provided if x.noun == NOUN
        }
        self._requests = select_requests(stack.variables)
        self._steps: dict[str, _Step] = {}
        self._notices: list[str] = []
        self._locks: StoredLocks = {}

    async def build_plan(self) -> ProviderPlan:
        context, file, stack = self._context, self._file, self._stack
        names = self._name_entries()
        selected = [each.name for each in file.provided if each.noun == NOUN and each.is_selected]
        prefixes = self._choose_prefixes(names)
        if selected or self._requests or stack.is_preview:
            self._locks = await fetch_stored_locks(context)
        for entry in selected:
            await self._plan_entry(entry, names[entry], prefixes[entry])
        stored = self._requests
        if stack.is_preview:
            self._requests = await self._plan_substitutes()
        await self._plan_requested()
        await self._check_new_databases({*names.values(), *(each.name for each in self._requests)})

        catalog = await fetch_catalog(context)
        catalog = catalog._replace(databases={**self._existing, **{name: x.new for name, x in self._steps.items()}})
        privileges = await fetch_admin_only(context, file.services)
        declared = {
            service: [
                Attachment(noun=NOUN, name=names[x], prefix=prefixes[x], is_declared=True) for x in needs if x in names
            ]
            for service, needs in file.provided_needs.items()
        }
        inputs = StackAttachments(file.name, catalog, stack.specs, self._requests, privileges)
        services = tuple(inputs.attach(file.services, declared))
        self._notices += self._describe_attachments(services, set(names.values()))

        steps = tuple(self._steps.values())
        volumes = (VolumeKey(engine="", name=each.new.instance.data_volume) for each in steps if each.new.is_preview)
        substitutes = AppChange(
            put=tuple(request for request in self._requests if request not in stored),
            remove=tuple(request for request in stored if request not in self._requests),
        )
        written = [await self._with_conversion(each) for each in steps if each.is_write]
        awaited = self._list_awaited(services)

        async def apply(images: Mapping[str, str]) -> None:
            with reuse_images(dict(images), may_download=False):
                await _apply_steps(context, file.name, steps, awaited, substitutes)

        return ProviderPlan(
            services=services,
            steps=tuple(each.describe() for each in steps),
            notices=tuple(self._notices),
            objects=tuple(*self._list_objects(step, catalog) for step in written),
            volumes=tuple(get_volume_reference_names(each)[1] for each in volumes),
            upload=partial(_upload_images, context, steps),
            apply=apply,
        )

    # -- the file's databases

    def _name_entries(self) -> dict[str, str]:
        """Return the name of each entry's database. It is always in the stack, so a copy never gets the original's."""
        file, names = self._file, dict[str, str]()
        for entry, declared in self._entries.items():
            starts = (f"{each}_" for each in (file.name, file.default_name) if declared.name.startswith(f"{each}_"))
            short = declared.name.removeprefix(next(starts, "")) or entry
            name = f"{file.name}_{short}"
            if (
                short == declared.name
                and short in self._existing
                and name not in self._existing
                and not self._stack.is_preview
            ):
                hint = f"to use that database, remove this entry, and run `swarmctl db attach {short} {file.name}`"
                reason = f"is a database outside stack {file.name}"
                raise InvalidArgument.at(f"services.{entry}.x-database.name", reason, short, hint)
            if name in names.values() or any(each.annotations.name == name for each in self._file.services):
                raise InvalidArgument.at(f"services.{entry}", "has the same name in the cluster as another entry", name)
            names[entry] = name
        return names

    def _choose_prefixes(self, names: dict[str, str]) -> dict[str, str]:
        """Return each entry's prefix. A database stores its first one, so that it never depends on the other entries."""
        in_use = {x.name: x.prefix for spec in self._stack.specs.values() for x in list_attached_databases(spec)}
        in_use |= {each.name: each.prefix for each in self._requests}
        chosen = {}
        for entry, declared in self._entries.items():
            old = self._existing.get(names[entry])
            chosen[entry] = declared.prefix or ("" if old is None else old.variable_prefix or in_use.get(old.name, ""))
        taken = {*chosen.values(), *(each.prefix for each in self._requests)}
        if self._stack.is_preview:
            inherited = (x for x in select_requests(self._stack.inherited) if x.name in self._existing)
            taken.update(
                x.prefix for x in inherited if self._name_substitute(self._existing[x.name]) not in names.values()
            )
        for entry in sorted((x for x in names if not chosen[x]), key=lambda each: names[each] not in self._existing):
            chosen[entry] = choose_prefix(self._entries[entry].engine, entry, taken)
            taken.add(chosen[entry])
        return chosen

    async def _plan_entry(self, entry: str, name: str, prefix: str) -> None:
        declared, old = self._entries[entry], self._existing.get(name)
        if self._stack.is_preview:
            declared = replace(declared, remote_backup=None, history_days=0, is_public=False, is_highly_available=None)
        if old is None:
            base = await self._define(name, declared.engine, declared.major_version)
            base = replace(base, declared_as=entry, variable_prefix=prefix)
        else:
            replacements.check_same_engine(old, declared)
            base = self._adopt(old)
        new = apply_declaration(base, declared, entry)
        reject(replace(x, path=f"services.{entry}: {x.path}") for x in specs.find_database_problems(new, old))
        if new != old and await self._context.get_role() is not UserRole.VIEWER:
            await management.check_settings(self._context, new, old, is_plan=True)
        if old is None:
            if new.is_highly_available:
                new = await lifecycle.with_new_generation(self._context, new, self._list_taken_ports())
            self._steps[name] = _Step(None, new)
            return
        if new.history_days < old.history_days:
            self._notices.append(
                f"the backups of {name} that are older than {format_count(new.history_days, 'day')} will be deleted"
            )
        if old.is_highly_available and declared.is_highly_available is None:
            self._notices.append(f"database {name} stays highly available: set `ha: true` to confirm, or `ha: false`")
        await self._plan_update(old, new)

    def _list_taken_ports(self) -> set[int]:
        planned = {port for each in self._steps.values() for port in (each.new.port, *each.new.member_ports)}
        return planned | {port.published_port for each in self._file.services for port in each.endpoint.ports}

    async def _define(self, name: str, engine: Engine, major_version: int) -> Database:
        return await lifecycle.new_database(
            self._context,
            name,
            engine,
            major_version or None,
            stack=self._file.name,
            is_preview=self._stack.is_preview,
            taken_ports=self._list_taken_ports(),
        )

    def _adopt(self, old: Database) -> Database:
        """Check that the stack can use an existing database as its own, and make a preview's permanent with the stack."""
        if old.stack != self._file.name:
            raise AlreadyExists(f"database {old.name} already exists and does not belong to stack {self._file.name}")
        if self._stack.is_preview and not old.is_preview:
            raise FailedPrecondition(
                f"{self._file.name} is a preview, so it never gets the permanent database {old.name}"
            )
        if not old.is_stopped_to_convert:
            check_running(old)
        if self._stack.is_preview or not old.is_preview:
            return old
        return replace(old, is_preview=False, instance=definitions.with_archive(old.instance, old.engine))

    async def _plan_update(self, old: Database, new: Database) -> None:
        changes, converts = [*describe_changes(old, new)], definitions.is_converting(new)
        # A repair is a change that the database needs although its definition stays the same.
        lacks_archiver = definitions.has_archiver(old) and definitions.get_archiver_name(old.name) not in self._services
        repairs = ["adds its missing archiver"] if lacks_archiver else []
        # A change of only libraries doesn't justify a restart that the user hasn't requested.
        newer = find_update(self._records[old.name], self._locks)
        if newer and await lifecycle.lacks_member(self._context, old):
            self._notices.append(f"database {old.name} keeps its minor version until all of its members are healthy")
            newer = None
        if newer:
            repairs.insert(0, f"restarts with {' and '.join(newer)}")
        if converts and old.is_highly_available == new.is_highly_available:
            # An earlier command left this conversion, so its obstacle must not fail the application's deployment.
            if obstacle := await management.describe_conversion_obstacle(self._context, new):
                self._notices.append(obstacle)
                converts = False
            else:
                repairs.append(describe_conversion(new))
        elif old.is_stopped_to_convert and not converts:
            repairs.append("starts again")
        if repairs:
            if changes or old.is_confined or not await self._context.is_operator():
                changes += repairs
            else:
                self._notices.append(f"database {old.name} needs an admin's deployment: {'; '.join(repairs)}")
        if changes and not new.is_confined and await self._context.is_operator():
            raise PermissionDenied(
                f"only an admin can change database {new.name}: {'; '.join(changes)}",
                hint="undo that change in the file, or ask an admin to deploy it",
            )
        self._steps[new.name] = _Step(old, new, tuple(changes), bool(newer), converts)

    async def _check_new_databases(self, used: set[str]) -> None:
        file, current = self._file, self._stack.specs
        created = [each.new for each in self._steps.values() if each.old is None]
        for new in created:
            dependents = [name for name, needs in file.provided_needs.items() if new.declared_as in needs]
            if new.declared_as and not new.is_preview:
                replacements.check_not_converted(new, current, file.services, dependents)
                replacements.check_not_renamed(new, self._existing.values(), used, current)
            if new.name in self._services:
                await lifecycle.get_database(self._context, new.name)  # Raises the reason that it isn't a database.
            self._notices += (
                f"database {new.name} starts empty, and does not get the data of {each.annotations.name}; "
                "`swarmctl db import` copies PostgreSQL data"
                for each in file.services
                if not new.is_preview and replacements.is_same_engine(each, new.engine)
            )
        if created and not self._stack.is_preview and (volumes := await self._list_unused_volumes()):
            self._notices.append(
                f"a new database starts empty, and does not get the data in volume {', '.join(volumes)}"
            )

    async def _list_unused_volumes(self) -> list[str]:
        """Return the stack's volumes that no service mounts, such as that of a database server before ``stack rm``."""
        try:
            keys = {get_volume_key(each.held) for each in await list_local_volumes(self._context.client)}
        except PermissionDenied:
            return []
        tasks = [each.task for each in (*self._file.services, *(x.spec for x in self._services.values()))]
        own = (each for each in keys if each.name.startswith(f"{self._file.name}_"))
        return sorted(key.name for key in own if not any(can_mount_volume(task, key) for task in tasks))

    # -- the databases that commands attached

    async def _plan_substitutes(self) -> list[AttachmentRequest]:
        """Return a preview's requests, with an empty database of its own instead of each permanent one."""
        own = {(each.prefix, each.service) for each in self._requests}
        inherited = [x for x in select_requests(self._stack.inherited) if (x.prefix, x.service) not in own]
        requests = []
        for request in (*self._requests, *inherited):
            source = self._existing.get(request.name)
            if source is None and request in inherited:
                self._notices.append(
                    f"{self._file.name} gets no {request.prefix}_URL, because database {request.name} was not found"
                )
            elif source is None or (request not in inherited and source.is_temporary):
                requests.append(request)
            else:
                name = self._name_substitute(source)
                if name not in self._existing and name not in self._steps:
                    new = await self._define(name, source.engine, source.instance.major_version)
                    new = inherit_settings(source, new)
                    self._steps[name] = _Step(None, new)
                elif name in self._existing:
                    self._adopt(self._existing[name])
                requests.append(replace(request, name=name))
        return requests

    def _name_substitute(self, source: Database) -> str:
        return f"{self._file.name}_{source.name.removeprefix(f'{source.stack}_')}"

    async def _plan_requested(self) -> None:
        for name in sorted({each.name for each in self._requests} & self._existing.keys() - self._steps.keys()):
            old = self._existing[name]
            check_running(old)
            if old.is_preview and old.stack == self._file.name:
                await self._plan_update(old, self._adopt(old))

    # -- results

    def _describe_attachments(self, services: Sequence[ServiceSpec], declared: set[str]) -> Iterator[str]:
        stack, used = self._stack, {each.name for spec in services for each in list_attached_databases(spec)}
        for spec in services:
            yield from attaching.describe_effects(
                spec, stack.specs.get(spec.annotations.name), stack.variables.environment
            )
        for name in sorted(used - self._existing.keys() - self._steps.keys()):
            yield f"database {name} was removed, or you have no access to it, so its attachments are kept unchanged"
        for name in sorted(used & self._existing.keys()):
            database = self._existing[name]
            clients = (spec for spec in services if any(x.name == name for x in list_attached_databases(spec)))
            warnings = (
                attaching.describe_expiry(database, stack.name),
                attaching.describe_invalid_host(database, clients),
            )
            yield from filter(None, warnings)
        listed = {each.annotations.name for each in services}
        for request in (each for each in self._requests if each.service and each.service not in listed):
            yield f"database {request.name} is attached to {request.service}, which is not in the file"
        for old in self._existing.values():
            if old.stack == stack.name and old.declared_as and not old.is_stopped and old.name not in declared | used:
                yield f"database {old.name} is not in the file, and keeps its data until `swarmctl db rm {old.name}`"

    async def _with_conversion(self, step: _Step) -> _Step:
        """Return a step with a definition like the one after its conversion, so that the quota counts the standbys."""
        if not step.converts:
            return step
        if step.new.is_highly_available:
            new = await lifecycle.with_new_generation(self._context, step.new, self._list_taken_ports())
        else:
            new = await lifecycle.with_instance(self._context, step.new, replace(step.new.instance, generation=""))
        return step._replace(new=new, refreshes_runtime=True)

    def _list_objects(
        self, step: _Step, catalog: attaching.Catalog
    ) -> Iterator[SecretSpec | NetworkSpec | ServiceSpec]:
        is_new_image = step.old is None or step.refreshes_runtime
        current = None if is_new_image else self._records[step.new.name].runtime
        return list_written_objects(step.new, catalog, self._locks, is_new=step.old is None, current=current)

    def _list_awaited(self, services: Sequence[ServiceSpec]) -> list[Database]:
        """Return the databases that must accept connections before the release starts.

        An outage of another one must not block a deployment, which may be the fix.
        """
        names = {x.name for spec in services if is_unscheduled_job(spec) for x in list_attached_databases(spec)}
        for name, step in self._steps.items():
            # A server that still has its origin has never run, as after an interrupted deployment.
            if step.is_write or self._records[name].status.origin is not None:
                names.add(name)
        known = {**self._existing, **{name: each.new for name, each in self._steps.items()}}
        return [known[name] for name in sorted(names & known.keys())]


def list_written_objects(
    database: Database,
    catalog: attaching.Catalog,
    locks: StoredLocks,
    *,
    is_new: bool,
    current: Runtime | None = None,
) -> Iterator[SecretSpec | NetworkSpec | ServiceSpec]:
    """Yield the specs that storing a database writes. They refer to the objects that it creates by name.

    ``current`` is the runtime of a server that keeps it.
    """
    secrets, network = specs.list_secret_files(database), definitions.get_network_name(database.name)
    yield from (
        SecretSpec(annotations=specs.build_annotations(database, x)) for x in secrets if x not in catalog.secret_ids
    )
    if database.has_network and network not in catalog.network_ids:
        yield specs.build_network_spec(database)
    references = specs.References(
        image=resolve_database_image(database, locks) if current is None else current.image,
        architectures=tuple(sorted(get_lock(database, locks))) if current is None else current.architectures,
        secret_ids={name: SecretId(catalog.secret_ids.get(name, name)) for name in secrets},
        network_id=NetworkId(catalog.network_ids.get(network, network)) if database.has_network else None,
    )
    yield specs.build_server_spec(database, references, EmptyOrigin() if is_new else None)
    if definitions.has_archiver(database):
        yield specs.build_archiver_spec(database, references)


async def _upload_images(context: Context, steps: Sequence[_Step]) -> Images:
    images = Images()
    for step in steps:
        if step.old is None:
            images |= await operations.upload_images(context, step.new)
        elif step.is_write:
            images |= (await upload_change(context, step.build_change(step.old))).images
        else:
            images |= await operations.upload_job_image(context, step.new, is_required=False)
    return images


async def _apply_steps(
    context: Context, stack: str, steps: Sequence[_Step], awaited: Sequence[Database], requests: AppChange
) -> None:
    note = context.output.print_to_stderr
    context.output.on_interrupt = "interrupted: the application was not changed; deploy again to continue"
    stored: dict[str, Database] = {}
    for step in steps:
        await remote_backup.probe_destination(context, step.new, step.old)
    for step in steps:
        name = step.new.name
        # With a stale definition, a write would undo a promotion or an upgrade, and so lose the newer data.
        if await lifecycle.find_database(context, name) != step.old:
            raise Conflict(f"database {name} was changed during the deployment: deploy again")
        if step.is_write:
            note(f"{'creating' if step.old is None else 'updating'} database {name}")
            stored[name] = await (
                store_new_database(context, step.new)
                if step.old is None
                else store_change(context, step.build_change(step.old))
            )
    for database in awaited:
        await lifecycle.wait_until_ready(context, stored.get(database.name, database))
    is_admin = await context.is_admin()
    for step in steps:
        if step.is_write:
            is_new = step.old is None or step.converts
            await management.finish_change(context, stored[step.new.name], needs_all_members=is_new)
        elif is_admin:  # An interrupted deployment, or an operator's, may have left out the backup job.
            await remote_backup.apply_backups(context, step.new)
    if requests.entries:
        await store_app_change(context.client, stack, requests)
