"""Converts between a database's record and the labels in which version 0.5.0 stores it on the server's service.

The labels remain the storage while a manager can return to 0.5.0. After that, and after the restore of such a backup,
``derivation.py`` replaces them with a record.

An operator could write these labels, and an admin's command builds specs from them. So a definition is imported only if
each setting that needs a permission is also in the spec, which the leader has checked. The exception is the remote
backup, whose label only admins could write.
"""

from __future__ import annotations

from typing import Final

from msgspec.json import Decoder
from msgspec.structs import replace

from swarmbus.features.databases.core import definitions
from swarmbus.features.databases.core.placement import list_architectures
from swarmbus.features.databases.core.specs import LOST_ARCHIVE_CONSTRAINT
from swarmbus.features.databases.objects import DEFINITION_LABEL, REMOTE_BACKUP_LABEL
from swarmbus.features.databases.records import (
    FIRST_NODE_LABEL,
    Database,
    DatabaseRecord,
    Origin,
    RemoteBackup,
    Runtime,
    Status,
)
from swarmbus.features.databases.task_contract import PROGRAM, Program
from swarmbus.kit.model.networking.host_names import to_host_name
from swarmbus.kit.model.objects import Service, SpecVersion, get_spec_stack
from swarmbus.kit.model.previous_release.database_variables import LABELS
from swarmbus.kit.model.security.secret_fingerprints import REDACTED_VALUE
from swarmbus.kit.model.spec_edits import add_labels, without_keys
from swarmbus.kit.model.specs import Replicated, ServiceSpec
from swarmbus.kit.model.states import Protocol
from swarmbus.kit.model.typed_data.keys import MalformedValue, ServiceKey
from swarmbus.kit.model.workloads.confinement import is_confined
from swarmbus.kit.model.workloads.leases import LEASE_SCOPE_LABEL
from swarmbus.kit.model.workloads.spec_equivalence import RELOADED_SECRET_LABEL
from swarmbus.kit.model.workloads.task_input import ORIGIN

DEFINITION: Final = ServiceKey(DEFINITION_LABEL, Decoder(Database))
_REMOTE_BACKUP: Final = ServiceKey(REMOTE_BACKUP_LABEL, Decoder(RemoteBackup))
_ORIGIN: Final[ServiceKey[Origin]] = ServiceKey(LABELS[ORIGIN], Decoder(Origin))
REMOVING_LABEL: Final = "swarmbus.database.removing"
_SERVER_COMMANDS: Final = ((*PROGRAM, Program.SERVE), (PROGRAM[0], REDACTED_VALUE))
"""A server's command, as it is stored and as a viewer sees it."""


class InvalidDefinition(ValueError):
    """A service has the label of a database, but isn't one. The message completes "the service NAME"."""


def with_record_labels(server: ServiceSpec, record: DatabaseRecord) -> ServiceSpec:
    server = DEFINITION.write(server, replace(record.spec, remote_backup=None, lacks_host_name=False))
    server = _REMOTE_BACKUP.write(server, record.spec.remote_backup)
    return add_labels(server, {REMOVING_LABEL: "true"}) if record.status.is_removing else server


def without_record_labels[SpecT: (ServiceSpec, SpecVersion)](spec: SpecT) -> SpecT:
    labels = without_keys(spec.annotations.labels, DEFINITION_LABEL, REMOTE_BACKUP_LABEL, REMOVING_LABEL)
    return replace(spec, annotations=replace(spec.annotations, labels=labels))


def import_record(server: ServiceSpec, archiver: Service | None) -> DatabaseRecord:
    """Return the record of a server that has ``DEFINITION``. Raises InvalidDefinition."""
    database = _parse_database(server)
    labels = server.annotations.labels
    origin = _ORIGIN.read(server)
    if definitions.get_source_volume(origin) not in {"", *(x.source for x in definitions.list_whole_mounts(server))}:
        origin = None
    runtime = Runtime(image=server.task.container.image, architectures=list_architectures(server))
    archiver_constraint = ""
    if archiver is not None and definitions.writes_archive(archiver, database):
        archiver_constraint = _read_own_constraint(archiver.spec)
        if definitions.find_source_mount(server).endswith("_data"):  # The server also has the previous major version.
            runtime = replace(runtime, image=archiver.spec.task.container.image, upgrade_image=runtime.image)
    status = Status(
        origin=origin,
        server_constraint=_read_own_constraint(server),
        archiver_constraint=archiver_constraint,
        password_ids=tuple(labels.get(RELOADED_SECRET_LABEL, "").split()),
        is_removing=REMOVING_LABEL in labels,
    )
    return DatabaseRecord(spec=database, runtime=runtime, status=status)


def _read_own_constraint(spec: ServiceSpec) -> str:
    own = (LOST_ARCHIVE_CONSTRAINT, spec.annotations.labels.get(FIRST_NODE_LABEL))
    return next((constraint for constraint in spec.task.placement.constraints[-1:] if constraint in own), "")


def _parse_database(spec: ServiceSpec) -> Database:
    is_redacted = spec.annotations.labels.get(REMOTE_BACKUP_LABEL) == REDACTED_VALUE
    try:
        database = DEFINITION.parse(spec)
        remote_backup = definitions.HIDDEN_DESTINATION if is_redacted else _REMOTE_BACKUP.parse(spec)
    except MalformedValue as error:
        raise InvalidDefinition(f"has a definition that this version cannot read ({error})") from None
    assert database is not None, "the caller has found the label"
    if setting := definitions.find_malformed_setting(database):
        raise InvalidDefinition(f"has a database definition with an invalid value for {setting}")
    if setting := _find_mismatch(database, spec):
        raise InvalidDefinition(f"does not have the {setting} of its database definition")
    host = to_host_name(database.name)
    lacks_host_name = database.has_network and any(host not in (database.name, *x.aliases) for x in spec.task.networks)
    is_stopped = spec.mode == Replicated(replicas=0)
    return replace(database, remote_backup=remote_backup, is_stopped=is_stopped, lacks_host_name=lacks_host_name)


def _find_mismatch(database: Database, spec: ServiceSpec) -> str:
    """Return a setting in which a server's spec differs from a definition, or an empty string."""
    task, instance = spec.task, database.instance
    writable = [mount.source for mount in definitions.list_whole_mounts(spec) if not mount.read_only]
    unshared = (port for port in spec.endpoint.ports if port.ingress.http is None and not port.ingress.sni)
    ports = {port.published_port for port in unshared if port.protocol is Protocol.TCP}
    checks = {
        "name": database.name == spec.annotations.name,
        "stack": database.stack == get_spec_stack(spec),
        "command": task.driver == "process" and task.container.command in _SERVER_COMMANDS,
        "isolation": database.is_confined == is_confined(task),
        # Without its network, a confined server would get the host's.
        "network": bool(task.networks) if database.has_network else not (database.is_confined and task.networks),
        "network alias": not (database.has_network and database.declared_as)
        or all(database.declared_as in network.aliases for network in task.networks),
        "port": database.port in ports,
        "member ports": ports.issuperset(database.member_ports),
        "volumes": definitions.get_data_source(instance) in writable and definitions.has_own_archive(instance),
        "lease scope": not instance.generation or task.container.labels.get(LEASE_SCOPE_LABEL) == instance.generation,
    }
    return next((setting for setting, is_same in checks.items() if not is_same), "")
