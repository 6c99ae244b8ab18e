"""Builds stored databases without a request: as records, or as the labels of version 0.5.0."""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from swarmbus.dispatcher.core.control.services import create_service, update_service
from swarmbus.features.databases.core import label_records, specs, stored
from swarmbus.features.databases.core.derivation import with_server_status
from swarmbus.features.databases.records import Database, DatabaseRecord, Origin, Runtime, Status
from swarmbus.kit.messages.control import CreateServiceRequest, UpdateServiceRequest
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.objects import SpecVersion
from swarmbus.kit.model.ownership import OWNER_LABEL
from swarmbus.kit.model.previous_release.database_variables import LABELS, with_variables
from swarmbus.kit.model.spec_edits import add_labels
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.workloads.task_input import ORIGIN
from swarmbus.kit.state.transaction import build_update_op, create


def build_record(database: Database, image: str = "", origin: Origin | None = None) -> DatabaseRecord:
    return DatabaseRecord(spec=database, runtime=Runtime(image=image), status=Status(origin=origin))


def build_labeled_server(database: Database, references: specs.References, origin: Origin | None = None) -> ServiceSpec:
    server, record = specs.build_server_spec(database, references, origin), build_record(database, origin=origin)
    server = with_server_status(replace(server, task=with_variables(server.task)), record)
    return label_records.with_record_labels(server, record)


def read_origin(spec: ServiceSpec | SpecVersion) -> Origin | None:
    """Return the origin that a task gets, from its input or from the label of 0.5.0."""
    text = spec.task.driver_options.get(ORIGIN) or spec.annotations.labels.get(LABELS[ORIGIN], "null")
    return msgspec.json.decode(text, type=Origin | None)


def parse_labeled_server(spec: ServiceSpec) -> Database:
    return label_records.import_record(spec, None).spec


def put_database(
    swarm, database: Database, references: specs.References, origin: Origin | None = None, *, has_archiver=False
) -> None:
    """Create or replace a database in an in-memory cluster, without any check."""
    state, record = swarm.state, build_record(database, references.image, origin)
    server_id = f"id-{database.name}"
    ops = [build_update_op(x) if x.meta.version else create(x) for x in stored.RECORDS.build(state, server_id, record)]
    wanted = [with_server_status(specs.build_server_spec(database, references, origin), record)]
    wanted += [specs.build_archiver_spec(database, references)] if has_archiver else []
    for spec in (add_labels(each, {OWNER_LABEL: stored.get_record_id(server_id)}) for each in wanted):
        service_id = ServiceId(f"id-{spec.annotations.name}")
        if (old := state.services.get(service_id)) is None:
            ops += create_service(state, CreateServiceRequest(spec=spec), service_id, swarm.now, is_derived=True).ops
        else:
            request = UpdateServiceRequest(service_id=service_id, version=old.meta.version, spec=spec)
            ops += update_service(state, request, swarm.now, is_derived=True).ops
    assert swarm.write(*ops).conflict is None
