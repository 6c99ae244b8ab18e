"""The objects of a Docker Swarm cluster. Only this module and ``docker_specs.py`` read the JSON of the Docker API."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from enum import StrEnum
from typing import Final

from msgspec import Struct

from swarmbus.features.swarm_migration.core.docker_specs import DockerSpec, DockerTemplate
from swarmbus.kit.model.objects import Node
from swarmbus.kit.model.specs import ConfigSpec, NetworkSpec
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.spec.docker.from_docker import parse_config_spec
from swarmbus.spec.json import Json
from swarmbus.web.core.networks import parse_network_spec

_VXLAN_IDS: Final = "com.docker.network.driver.overlay.vxlanid_list"
"""A network option that Docker uses internally."""
_ANONYMOUS_VOLUME: Final = re.compile(r"[0-9a-f]{64}")
_UNFINISHED_UPDATE_STATES: Final = frozenset({"updating", "paused", "rollback_started", "rollback_paused"})

PlacedSlot = tuple[int, str]
"""A slot, and the ID of the node of its latest container. A global service has slot 0 on each node."""


class DockerNode(FrozenStruct):
    id: str
    hostname: str
    labels: Mapping[str, str]
    is_manager: bool
    is_ready: bool
    availability: str
    address: str
    """The node's IP address, or an empty string."""

    @property
    def is_active(self) -> bool:
        return self.availability == "active"

    @classmethod
    def parse(cls, body: Json) -> DockerNode:
        spec, status, manager = body["Spec"], body.get("Status") or {}, body.get("ManagerStatus") or {}
        address = status.get("Addr", "")
        # A manager can report the unspecified address.
        if address in {"", "0.0.0.0", "::"} or (address == "127.0.0.1" and manager):  # noqa: S104
            address = manager.get("Addr", "").rpartition(":")[0].strip("[]")
        return cls(
            id=body.get("ID", ""),
            hostname=body["Description"]["Hostname"],
            labels=spec.get("Labels") or {},
            is_manager=spec.get("Role") == "manager",
            is_ready=status.get("State") == "ready",
            availability=spec.get("Availability", "active"),
            address=address,
        )


class DockerNetwork(FrozenStruct):
    id: str
    name: str
    body: Json

    @classmethod
    def parse(cls, body: Json) -> DockerNetwork:
        return cls(id=body["Id"], name=body["Name"], body=body)

    def convert(self, nodes: Collection[Node]) -> NetworkSpec:
        """Convert the network without its subnets, because both clusters may run on the same hosts for a while."""
        keys = ("Name", "Driver", "Labels", "Internal", "Attachable", "EnableIPv6")
        options = {key: text for key, text in (self.body.get("Options") or {}).items() if key != _VXLAN_IDS}
        return parse_network_spec({**{key: self.body.get(key) for key in keys}, "Options": options}, nodes)


class DockerConfig(FrozenStruct):
    name: str
    spec: Json

    @classmethod
    def parse(cls, body: Json) -> DockerConfig:
        return cls(name=body["Spec"]["Name"], spec=body["Spec"])

    def convert(self) -> ConfigSpec:
        return parse_config_spec(self.spec)


class DockerSecret(FrozenStruct):
    id: str
    name: str
    labels: dict[str, str]
    is_generated: bool
    """Whether a template or a driver supplies the value, which can then be different in each task."""

    @classmethod
    def parse(cls, body: Json) -> DockerSecret:
        spec = body["Spec"]
        is_generated = bool(spec.get("Templating") or spec.get("Driver"))
        return cls(id=body["ID"], name=spec["Name"], labels=spec.get("Labels") or {}, is_generated=is_generated)

    def iter_files(self, tasks: Iterable[DockerTask]) -> Iterator[tuple[DockerTask, str]]:
        """Yield each running task that has the secret's value, with the path of the file."""
        if self.is_generated:
            return
        for task in tasks:
            if task.is_running:
                yield from ((task, path) for path in task.template.iter_secret_paths(self.id))


class DockerService(FrozenStruct):
    id: str
    version: int
    spec: DockerSpec
    ports: list[Json]
    """The published ports. Unlike those of the spec, they have the numbers that Docker Swarm chose."""
    has_unfinished_update: bool

    @property
    def name(self) -> str:
        return self.spec.name

    @classmethod
    def parse(cls, body: Json) -> DockerService:
        spec = DockerSpec(body["Spec"])
        return cls(
            id=body["ID"],
            version=body.get("Version", {}).get("Index", 0),
            spec=spec,
            ports=body.get("Endpoint", {}).get("Ports") or spec.ports,
            has_unfinished_update=(body.get("UpdateStatus") or {}).get("State") in _UNFINISHED_UPDATE_STATES,
        )


class DockerTaskState(StrEnum):
    """The task states that the migration distinguishes."""

    NEW = "new"
    PENDING = "pending"
    ASSIGNED = "assigned"
    ACCEPTED = "accepted"
    PREPARING = "preparing"
    READY = "ready"
    STARTING = "starting"
    RUNNING = "running"
    COMPLETE = "complete"
    SHUTDOWN = "shutdown"
    REMOVE = "remove"
    OTHER = "other"
    """Any other state, such as failed, rejected, or orphaned."""

    @classmethod
    def _missing_(cls, value: object) -> DockerTaskState:
        return cls.OTHER


_UNASSIGNED_STATES: Final = frozenset({DockerTaskState.NEW, DockerTaskState.PENDING})
_LIVE_STATES: Final = frozenset(
    {
        DockerTaskState.ASSIGNED,
        DockerTaskState.ACCEPTED,
        DockerTaskState.PREPARING,
        DockerTaskState.READY,
        DockerTaskState.STARTING,
        DockerTaskState.RUNNING,
    }
)


class DockerTask(FrozenStruct):
    id: str
    service_id: str
    node_id: str
    slot: int
    created_at: str
    state: DockerTaskState
    desired_state: DockerTaskState
    container_id: str
    error: str
    template: DockerTemplate

    @property
    def is_running(self) -> bool:
        return self.state is DockerTaskState.RUNNING

    @property
    def is_wanted(self) -> bool:
        """Whether Docker Swarm intends to run the task."""
        return self.desired_state in {DockerTaskState.READY, DockerTaskState.RUNNING}

    @property
    def is_active(self) -> bool:
        return self.is_wanted or self.is_running

    @property
    def is_live(self) -> bool:
        """Whether the task runs, or can still start."""
        return self.state in _LIVE_STATES or (self.state in _UNASSIGNED_STATES and self.desired_state in _LIVE_STATES)

    @classmethod
    def parse(cls, body: Json) -> DockerTask:
        status = body["Status"]
        return cls(
            id=body.get("ID", ""),
            service_id=body.get("ServiceID", ""),
            node_id=body.get("NodeID", ""),
            slot=body.get("Slot", 0),
            created_at=body.get("CreatedAt", ""),
            state=DockerTaskState(status["State"]),
            desired_state=DockerTaskState(body["DesiredState"]),
            container_id=(status.get("ContainerStatus") or {}).get("ContainerID", ""),
            error=status.get("Err", ""),
            template=DockerTemplate(body.get("Spec", {})),
        )


def list_placed_slots(tasks: Iterable[DockerTask]) -> list[PlacedSlot]:
    """Return the slots of a service's tasks."""
    latest: dict[int | str, PlacedSlot] = {}
    live = set()
    for task in sorted(tasks, key=lambda each: (each.is_running, each.created_at)):
        key = task.slot or task.node_id
        if task.container_id and task.state is not DockerTaskState.READY:
            latest[key] = task.slot, task.node_id
        if task.is_active:
            live.add(key)
    # If the service was scaled down, its other slots are only history.
    return sorted(placed for key, placed in latest.items() if key in live or not live)


class DockerContainer(FrozenStruct):
    """A container on the manager's own host."""

    id: str
    service_id: str | None
    stack: str | None
    has_never_started: bool
    has_mounts: bool
    anonymous_volume_paths: frozenset[str]

    @classmethod
    def parse(cls, body: Json) -> DockerContainer:
        labels, mounts = body.get("Labels") or {}, body.get("Mounts") or ()
        anonymous = (each for each in mounts if _ANONYMOUS_VOLUME.fullmatch(each.get("Name", "")))
        return cls(
            id=body.get("Id", ""),
            service_id=labels.get("com.docker.swarm.service.id"),
            stack=labels.get(STACK_LABEL),
            has_never_started=body.get("State") == "created",
            has_mounts=bool(mounts),
            anonymous_volume_paths=frozenset(each["Destination"] for each in anonymous),
        )


def parse_image_volumes(body: Json) -> frozenset[str]:
    """Return the paths of the volumes that an image declares."""
    return frozenset(map(posixpath.normpath, (body.get("Config") or {}).get("Volumes") or ()))


class ManagerHost(Struct, frozen=True):
    """The Docker Swarm manager on whose host the command runs."""

    node_id: str
    containers: Mapping[str, str]
    """The addresses at which the host reaches its own containers, by container ID."""


class DockerSwarmState(FrozenStruct):
    """The objects that the Docker API returns."""

    nodes: Sequence[DockerNode]
    networks: Sequence[DockerNetwork]
    configs: Sequence[DockerConfig]
    secrets: Sequence[DockerSecret]
    services: Sequence[DockerService]
    tasks: Sequence[DockerTask]
    node_id: str = ""
    """The manager on whose host a mounted secret could not be read, if there is one."""
    secret_values: dict[str, bytes] = {}
    """The secrets that could be read from containers, by name."""
    stopped_slots: dict[str, list[PlacedSlot]] = {}
    """The slots of the services that a migration stops, by ID."""

    @property
    def hosts(self) -> dict[str, str]:
        """The nodes' hostnames by ID."""
        return {each.id: each.hostname for each in self.nodes}

    @property
    def network_names(self) -> dict[str, str]:
        """The networks' names by ID."""
        return {each.id: each.name for each in self.networks}

    @property
    def down_node_ids(self) -> set[str]:
        return {each.id for each in self.nodes if not each.is_ready}

    def list_tasks(self, service_id: str) -> list[DockerTask]:
        return [each for each in self.tasks if each.service_id == service_id]
