"""Validates and authorizes the changes to a database's record, and builds its services in the same transaction.

Invariants:

- A user may store a record only if they may store the services that follow from it. So an admin's later change never
  builds a spec that gives an operator more than they had.
- An instance gets its origin only in the write that gives it to a server. A repeated request never adds it again.
- A name gets other data only while it is stopped, so an archiver never follows another instance's server.
- Data that a confined server has written is never opened by one that isn't confined, because it can contain code.
- An admin's request never gives a server a secret or a network that an operator may have prepared.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from msgspec.structs import replace

from swarmbus.dispatcher.core.base.object_lookup import find_by_name
from swarmbus.dispatcher.core.base.results import RequestResult
from swarmbus.dispatcher.core.control.apps import list_apps
from swarmbus.dispatcher.core.control.services import create_service, update_service
from swarmbus.dispatcher.core.permissions.check import PermissionCheck
from swarmbus.dispatcher.core.permissions.operator_volumes import build_operator_record
from swarmbus.dispatcher.core.versions.specs import build_spec_version
from swarmbus.features.databases.core import definitions, derivation, history, label_records, rotation, specs, stored
from swarmbus.features.databases.core.attaching import list_requesting_stacks
from swarmbus.features.databases.messages import UpdateDatabaseRequest
from swarmbus.features.databases.records import Database, DatabaseRecord, EmptyOrigin, Status, UpgradeOrigin
from swarmbus.kit.errors import AlreadyExists, Conflict, FailedPrecondition, InvalidArgument, PermissionDenied, reject
from swarmbus.kit.messages.control import CreateServiceRequest, UpdateServiceRequest
from swarmbus.kit.messages.store import RaftStatus
from swarmbus.kit.model.ids import SecretId, ServiceId
from swarmbus.kit.model.networking.network_drivers import is_overlay
from swarmbus.kit.model.objects import Network, Secret, Service, get_stack_name
from swarmbus.kit.model.ownership import OWNER_LABEL, get_owner_id
from swarmbus.kit.model.port_protections import keep_protections
from swarmbus.kit.model.security.users import User, UserRole
from swarmbus.kit.model.spec_edits import add_labels, replace_container, replace_ports, replace_task
from swarmbus.kit.model.specs import ResourceRequirements, ServiceSpec
from swarmbus.kit.model.stacks import may_access_stack
from swarmbus.kit.model.states import UpdateState
from swarmbus.kit.model.storage.local_volumes import is_volume_name
from swarmbus.kit.model.workloads.confinement import is_confined
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.transaction import build_write_op, create


def list_visible_records(state: StoreState, name: str, user: User | None) -> tuple[DatabaseRecord, ...]:
    servers = [state.find_service_by_name(name)] if name else list(state.services.values())
    records = []
    for record in filter(None, (stored.read_record(state, server) for server in servers)):
        database = record.spec
        if name not in {"", database.name} or not _has_access(user, database):
            continue
        if user is not None and user.role is UserRole.VIEWER and database.remote_backup is not None:
            database = replace(database, remote_backup=definitions.HIDDEN_DESTINATION)
        records.append(replace(record, spec=database))
    return tuple(sorted(records, key=lambda record: record.spec.name))


def has_hidden_clients(state: StoreState, database: Database, user: User | None) -> bool:
    if user is None or not user.stacks:  # Every lookup of a database calls this.
        return False
    stacks = set(map(get_stack_name, definitions.list_attached_services(state.services.values(), database)))
    stacks.update(list_requesting_stacks(list_apps(state, "", None).apps, database))
    return not all(may_access_stack(stack, user.stacks) for stack in stacks)


def _has_access(user: User | None, database: Database) -> bool:
    return user is None or may_access_stack(database.stack, user.stacks)


class DatabaseUpdate:
    """Evaluates one request. ``operator`` is None for an admin."""

    def __init__(self, state: StoreState, request: UpdateDatabaseRequest, operator: User | None, now: float) -> None:
        self._state = state
        self._request = request
        self._operator = operator
        self._now = now
        self._permissions = PermissionCheck(operator, state)
        self._server = state.find_service_by_name(request.database.name)
        self._archiver = state.find_service_by_name(definitions.get_archiver_name(request.database.name))
        self._old = stored.read_record(state, self._server)
        self._lost = {service.name: service for service in request.lost_services}

    def plan(self, server_id: ServiceId, archiver_id: ServiceId, raft: RaftStatus | None) -> RequestResult:
        """Return the writes. The IDs are for services that don't exist yet."""
        self._authorize()
        self._check_change()
        state, record = self._state, self._build_record()
        known = self._server or self._lost.get(record.spec.name)
        server_id = server_id if known is None else known.id
        # A manager can return to 0.5.0 until the cluster has recorded its migration.
        may_return = state.cluster is not None and not state.cluster.migrated
        has_labels = may_return if self._server is None else label_records.DEFINITION.is_set(self._server.spec)
        owner: dict[str, str] = {} if has_labels else {OWNER_LABEL: stored.get_record_id(server_id)}
        server = add_labels(self._build_server(record), owner)
        server = label_records.with_record_labels(server, record) if has_labels else server
        if self._request.runtime is not None and record.runtime.image != server.task.container.image:
            # The server gets this image after its upgrade, possibly through an admin's request.
            later = replace_container(self._without_readable_archive(server), image=record.runtime.image)
            self._permissions.check_change(self._server, Service(id=server_id, spec=later))
        results = [self._store_service(self._server, server, server_id, raft)]
        if (archiver := self._build_archiver(record)) is not None:
            results.append(self._store_service(self._archiver, add_labels(archiver, owner), archiver_id, raft))
        if not record.status.is_removing:
            self._check_volumes(record)
        # Both services can declare the same kind of resource.
        ops = list({(op.table, op.id): op for result in results for op in result.ops}.values())
        if not has_labels and record != self._old:
            ops += map(build_write_op, stored.RECORDS.build(state, server_id, record))
        changed = [result.obj for result in results if result.ops and result.obj is not None]
        return RequestResult(ops=tuple(ops), obj=changed[0] if changed else self._server, others=tuple(changed[1:]))

    # -- checks

    def _authorize(self) -> None:
        """This precedes every other check, whose errors would describe the objects of other stacks."""
        request, database = self._request, self._request.database
        if request.base is None or request.base.stack != database.stack:
            reject(specs.find_name_problems(database.name, database.stack))
        if not _has_access(self._operator, database):
            raise PermissionDenied(f"database {database.name} is not in one of your stacks")
        if self._server is not None:
            self._permissions.check_change(self._server, self._server)
        if self._operator is None:
            return
        if request.lost_services:
            raise PermissionDenied("only admins can recover a database: ask an admin")
        if database.remote_backup != (self._old and self._old.spec.remote_backup):
            raise PermissionDenied("only admins can choose where backups are stored: ask an admin")

    def _check_change(self) -> None:
        request, database, server = self._request, self._request.database, self._server
        name, old = database.name, None if self._old is None else self._old.spec
        if server is not None and (old is None or old.name != name):
            raise AlreadyExists(f"cannot create database {name}: service {server.name} exists, and is not part of it")
        if request.base != old or request.server_version not in {None, server and server.meta.version}:
            raise Conflict(f"database {name} is being changed by another command: try again")
        if setting := definitions.find_malformed_setting(database):
            raise InvalidArgument.at(setting, "has an invalid value")
        if (source := definitions.get_source_volume(request.origin)) and not is_volume_name(source):
            raise InvalidArgument.at("origin", "must name a volume", source)
        # Existing data keeps its extensions, and a database of another release keeps what this one would reject.
        known = () if old is None else tuple(specs.find_database_problems(old, old))
        problems = specs.find_database_problems(database, old if isinstance(request.origin, EmptyOrigin) else database)
        reject(problem for problem in problems if problem not in known)
        if self._old is None or old is None:
            return
        if self._old.status.is_removing and not request.starts_removal:
            raise FailedPrecondition(f"database {name} is partly removed: run `swarmctl db rm {name}` to finish")
        if (old.engine, old.stack) != (database.engine, database.stack):
            raise FailedPrecondition(f"cannot change the engine or the stack of database {name}")
        if old.instance.data_volume != database.instance.data_volume and not old.is_stopped:
            raise Conflict(f"another command has started database {name}: check it, and try again")

    def _check_volumes(self, record: DatabaseRecord) -> None:
        database, data = record.spec, record.spec.instance.data_volume
        source = definitions.get_source_volume(record.status.origin)
        volumes = {*definitions.list_instance_volumes(database.instance), source}
        for service in self._state.services.values():
            is_own = service in (self._server, self._archiver)
            written = {*definitions.list_mounted_volumes(service.spec)}
            if get_owner_id(service.spec):  # A copy only reads its origin.
                written.discard(definitions.find_source_mount(service.spec))
            if not is_own and volumes.isdisjoint(written):
                continue
            if is_confined(service.spec.task) and not database.is_confined:
                raise FailedPrecondition(
                    f"database {database.name} must be confined, because the confined {service.name} has its data"
                )
            other = None if is_own else stored.read_database(self._state, service)
            if other and other.instance.data_volume == data and not (other.is_stopped or database.is_stopped):
                raise FailedPrecondition(
                    f"database {other.name} runs on volume {data}: run `swarmctl db stop {other.name}`"
                )

    # -- the record

    def _build_record(self) -> DatabaseRecord:
        request, old, database = self._request, self._old, self._request.database
        if (runtime := request.runtime or (None if old is None else old.runtime)) is None:
            raise InvalidArgument.at("runtime", "is required for a new database")
        if not self._lost:
            terms = () if old is None else history.record_periods(history.read_terms(old.spec), request.periods)
            terms = history.continue_terms(terms, history.get_backed_up_volume(database), self._now)
            database = history.with_terms(database, terms)
        status = Status(origin=request.origin)
        if old is not None and self._server and old.spec.instance.data_volume == database.instance.data_volume:
            status = replace(old.status, origin=request.origin) if self._lost else old.status
            if database.next_password_hash != old.spec.next_password_hash:
                status = replace(status, password_ids=rotation.list_password_ids(self._server.spec, database, status))
        if request.starts_removal:
            status = replace(status, origin=None, is_removing=True)
        if status.origin is None or database.instance.generation:
            status = replace(status, server_constraint="")
        elif request.server_node_id is not None:
            status = replace(status, server_constraint=f"node.id=={request.server_node_id}")
        record = DatabaseRecord(spec=database, runtime=runtime, status=status)
        if not definitions.has_archiver(database):
            return record
        is_placed = status.archiver_constraint in {"", specs.LOST_ARCHIVE_CONSTRAINT}
        if not is_placed or stored.find_archiver(self._state, database) is None:
            record = replace(record, status=replace(status, archiver_constraint=derivation.UNPLACED_CONSTRAINT))
        constraint = derivation.choose_archiver_constraint(self._state, record, self._server, may_wait=True)
        return replace(record, status=replace(status, archiver_constraint=constraint))

    # -- the services

    def _build_server(self, record: DatabaseRecord) -> ServiceSpec:
        database, origin, runtime = record.spec, record.status.origin, record.runtime
        image = (runtime.upgrade_image if isinstance(origin, UpgradeOrigin) else "") or runtime.image
        spec = self._build_spec(self._server, record, image, partial(specs.build_server_spec, origin=origin))
        if (lost := self._lost.get(database.name)) is not None:
            # The recovery has fitted the reservation to the new nodes, none of which set memory aside for a stopped server.
            resources, is_stopped = lost.spec.task.resources, definitions.is_scaled_down(lost)
            spec = replace_task(
                spec, resources=ResourceRequirements(limits=resources.limits) if is_stopped else resources
            )
        if self._server is not None and self._old is not None and (database.is_public or not self._old.spec.is_public):
            # Under 0.5.0, a user may have restricted the port. Only its address follows the setting ``public``.
            protected = self._server.spec
            if not self._old.spec.is_public:
                ports = (replace(x, ingress=replace(x.ingress, addresses=())) for x in protected.endpoint.ports)
                protected = replace_ports(protected, ports)
            spec = keep_protections(spec, protected)
        return derivation.with_server_status(spec, record)

    def _build_archiver(self, record: DatabaseRecord) -> ServiceSpec | None:
        database, archiver = record.spec, self._archiver
        is_member = archiver is not None and definitions.is_member(archiver, database)
        if archiver is not None and not is_member and not record.status.is_removing:
            raise AlreadyExists(
                f"cannot create database {database.name}: service {archiver.name} exists, and is not part of it"
            )
        if not is_member and (record.status.is_removing or not definitions.has_archiver(database)):
            return None
        if archiver is not None and (record.status.is_removing or not definitions.has_archiver(database)):
            spec = archiver.spec
        else:
            build = partial(
                specs.build_archiver_spec, is_filling=bool(definitions.get_source_volume(record.status.origin))
            )
            spec = self._build_spec(stored.find_archiver(self._state, database), record, record.runtime.image, build)
        return derivation.with_archiver_status(self._state, spec, record, self._server, archiver)

    def _build_spec(
        self,
        service: Service | None,
        record: DatabaseRecord,
        image: str,
        build: Callable[[Database, specs.References], ServiceSpec],
    ) -> ServiceSpec:
        """Return a service's spec. Unless the request affects its tasks, they keep a template of an earlier release."""
        name = record.spec.name
        network = find_by_name(self._state.networks.values(), definitions.get_network_name(name))
        current = [secret for secret in self._state.secrets.values() if secret.superseded_by is None]
        secrets = {secret: find_by_name(current, secret) for secret in definitions.list_secret_names(name)}
        references = specs.References(
            image=image,
            architectures=record.runtime.architectures,
            secret_ids={key: SecretId("") if secret is None else secret.id for key, secret in secrets.items()},
            network_id=network.id if network is not None and record.spec.has_network else None,
        )
        spec = build(record.spec, references)
        if service is not None and self._old is not None and self._request.runtime is None:
            before = build(self._old.spec, references)
            if (before.task, before.endpoint) == (spec.task, spec.endpoint):
                return replace(
                    derivation.with_own_constraint(service.spec, ""), annotations=spec.annotations, mode=spec.mode
                )
        for secret_name in specs.list_secret_files(record.spec):
            self._check_part("secret", secret_name, secrets[secret_name])
        if record.spec.has_network:
            self._check_part("network", definitions.get_network_name(name), network)
        return derivation.with_readable_input(self._state, spec)

    def _check_part(self, noun: str, name: str, part: Secret | Network | None) -> None:
        database = self._request.database
        if part is None:
            raise FailedPrecondition(
                f"database {database.name} lacks {noun} {name}: run `swarmctl db update {database.name}`"
            )
        if not definitions.is_member(part, database) or (isinstance(part, Network) and not is_overlay(part)):
            raise AlreadyExists(
                f"{noun} {name} exists, and is not part of database {database.name}: choose another name"
            )
        servers = filter(None, (self._server, self._lost.get(database.name)))
        is_used = bool(definitions.list_users(servers, part))
        if not definitions.can_adopt(part, database, is_admin=self._operator is None and not is_used):
            raise AlreadyExists(
                f"{noun} {name} exists, and an operator may have created or changed it: "
                f"run `swarmctl {noun} rm {name}`, or choose another name",
            )
        # An operator's alias has been checked only against the names on the server's current networks.
        if isinstance(part, Network) and self._server is not None and database.declared_as and not is_used:
            raise FailedPrecondition(f"service {database.name} has left the network {name}")

    def _store_service(
        self, service: Service | None, spec: ServiceSpec, fresh_id: ServiceId, raft: RaftStatus | None
    ) -> RequestResult:
        if service is not None:
            spec = replace_task(spec, force_update=service.spec.task.force_update)
            # Storing the same spec resumes the update of members that a failure has paused.
            is_paused = service.update_status is not None and service.update_status.state is UpdateState.PAUSED
            if spec == service.spec and not (is_paused and self._request.runtime is not None):
                return RequestResult()
        self._permissions.check_change(service, Service(id=fresh_id, spec=self._without_readable_archive(spec)))
        if service is None:
            result = self._create_service(spec, fresh_id, raft)
        else:
            version = service.meta.version
            update = UpdateServiceRequest(service_id=service.id, version=version, spec=spec, drops_protections=True)
            result = update_service(self._state, update, self._now, raft, is_derived=True)
        assert isinstance(result.obj, Service), "the request writes a service"
        volumes = () if self._operator is None else build_operator_record(self._state, result.obj)
        return replace(result, ops=(*result.ops, *map(build_write_op, volumes)))

    def _without_readable_archive(self, spec: ServiceSpec) -> ServiceSpec:
        """Let an operator restore an admin's database in their stack. They can already give their services its password."""
        stack, source = self._request.database.stack, definitions.find_source_mount(spec)
        if not (stack and definitions.get_archived_volume(source) and get_owner_id(spec)):
            return spec
        peers = (
            database
            for database in stored.list_databases(self._state)
            if (database.stack, database.is_confined) == (stack, False)
        )
        if definitions.find_database_by_volume(peers, source) is None:
            return spec
        mounts = spec.task.container.mounts
        return replace_container(spec, mounts=tuple(x for x in mounts if not (x.source == source and x.read_only)))

    def _create_service(self, spec: ServiceSpec, fresh_id: ServiceId, raft: RaftStatus | None) -> RequestResult:
        lost = self._lost.get(spec.annotations.name)
        service_id = fresh_id if lost is None else lost.id
        if service_id in self._state.services:
            raise AlreadyExists(f"cannot create service {spec.annotations.name}: another service has its ID")
        request = CreateServiceRequest(spec=spec)
        result = create_service(self._state, request, service_id, self._now, raft, is_derived=True)
        if lost is None or not isinstance(result.obj, Service):
            return result
        service = replace(result.obj, spec_version=lost.spec_version + 1)
        return RequestResult(ops=(create(service), create(build_spec_version(service))), obj=service)
