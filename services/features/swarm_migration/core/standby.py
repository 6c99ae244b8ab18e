"""Puts a service on standby in either cluster, and recovers a Docker Swarm service's spec from its standby form.

In both clusters, a service *on standby* has no replicas, no ports, and a constraint that no node satisfies. The
constraint stops a global service too, and keeps ``service scale`` from starting a second writer. In Docker Swarm, the
same update records in a label what is needed to restore the service. So any later run can continue or undo a migration.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from swarmbus.features.swarm_migration.core.docker_objects import (
    DockerService,
    DockerSwarmState,
    DockerTask,
    PlacedSlot,
    list_placed_slots,
)
from swarmbus.features.swarm_migration.core.docker_specs import DockerSpec
from swarmbus.kit.errors import NotFound
from swarmbus.kit.model.port_responses import Reach
from swarmbus.kit.model.spec_edits import add_labels, without_keys
from swarmbus.kit.model.specs import Replicated, ServiceSpec, is_global
from swarmbus.kit.model.workloads.constraints import RETURNED_LABEL, STANDBY

RECORD_LABEL: Final = "swarmbus.migration"


class Record(Struct, frozen=True, kw_only=True):
    """The values that a Docker Swarm service loses on standby. A label stores them as JSON."""

    replicas: int | None
    ports: list[dict[str, Any]]
    slots: list[PlacedSlot]
    """Each slot with the ID of its last node, because Docker Swarm deletes the tasks."""
    write_id: str = ""
    """Identifies the update that wrote the record. Empty if the service isn't on standby."""
    secrets: dict[str, str] = {}
    """The ID that each of the service's secrets had in this cluster at the migration. Empty if its value may differ."""
    responses: dict[int, Reach] = {}
    """The result of each published port's check in Docker Swarm, just before the migration."""

    @property
    def has_host_port(self) -> bool:
        return any(each.get("PublishMode") == "host" for each in self.ports)


class OldService(Struct, frozen=True, kw_only=True):
    """A Docker Swarm service of the stack."""

    id: str
    name: str
    spec: DockerSpec
    """The spec with which the service runs, even if it is on standby."""
    record: Record

    @property
    def is_standby(self) -> bool:
        return bool(self.record.write_id)

    def convert(self) -> ServiceSpec:
        return self.spec.convert()


def list_old_services(docker: DockerSwarmState, stack: str) -> list[OldService]:
    """Return a stack's services, except jobs, which any update would run again. Raises NotFound if there are none."""
    own = (each for each in docker.services if each.spec.stack == stack and not each.spec.is_job)
    found = [to_old_service(each, docker.list_tasks(each.id)) for each in own]
    if not found:
        raise NotFound(f"the Docker Swarm cluster has no stack {stack!r} with services other than jobs")
    return sorted(found, key=lambda each: each.name)


def to_old_service(service: DockerService, tasks: Iterable[DockerTask] = ()) -> OldService:
    """Return a service as it is when it runs. ``tasks`` are its own, and supply its slots unless it is on standby."""
    labels, constraints = dict(service.spec.labels), list(service.spec.constraints)
    label = labels.pop(RECORD_LABEL, "")
    if label and STANDBY in constraints:
        record = msgspec.json.decode(label, type=Record)
        constraints.remove(STANDBY)
    else:
        record = Record(replicas=service.spec.replicas, ports=service.ports, slots=list_placed_slots(tasks))
    spec = service.spec.with_labels(labels).with_constraints(constraints).with_size(record.replicas, record.ports)
    return OldService(id=service.id, name=spec.name, spec=spec, record=record)


def with_new_record(old: OldService, known: Record, write_id: str) -> OldService:
    """Return a service with the record to write. ``known`` has the values that its current state doesn't show."""
    record = replace(old.record, secrets=known.secrets, responses=known.responses, write_id=write_id)
    if known.write_id:
        # A service whose tasks never started in a return has no slots, but its data is still on their hosts.
        record = replace(record, slots=known.slots)
    return replace(old, record=record)


def to_docker_standby(old: OldService) -> DockerSpec:
    spec = old.spec.with_constraints((*old.spec.constraints, STANDBY))
    spec = spec.with_size(None if old.record.replicas is None else 0, [])
    return spec.with_labels({**spec.labels, RECORD_LABEL: msgspec.json.encode(old.record).decode()})


def to_standby(spec: ServiceSpec, force_update: int) -> ServiceSpec:
    placement = replace(spec.task.placement, constraints=(*dict.fromkeys((*spec.task.placement.constraints, STANDBY)),))
    labels = without_keys(spec.annotations.labels, RETURNED_LABEL)
    return replace(
        spec,
        annotations=replace(spec.annotations, labels=labels),
        mode=spec.mode if is_global(spec) else Replicated(replicas=0),
        autoscale=None,
        endpoint=replace(spec.endpoint, ports=()),
        task=replace(spec.task, placement=placement, force_update=force_update),
    )


def to_returned(spec: ServiceSpec) -> ServiceSpec:
    # Standby alone doesn't prove a return, because an interrupted return also leaves services on standby. If that
    # released their data, the node with the current copy could be removed, and the next return would start on an old
    # copy.
    return add_labels(spec, {RETURNED_LABEL: ""})
