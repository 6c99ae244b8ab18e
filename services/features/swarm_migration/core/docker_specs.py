"""Typed views of the specs that the Docker API returns.

Each view retains its JSON. An update in Docker Swarm replaces the whole spec, so it must include the fields that
swarmbus doesn't know.
"""

from __future__ import annotations

import posixpath
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from msgspec import Struct

from swarmbus.kit.model.networking.network_rules import ENGINE_BUILTIN_NETWORKS
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.spec.docker.from_docker import parse_service_spec
from swarmbus.spec.json import Json

_JOB_MODES: Final = frozenset({"ReplicatedJob", "GlobalJob"})

Ids = Mapping[tuple[str, str], str]
"""The IDs of this cluster's objects, by type and name."""


class DockerMount(FrozenStruct):
    source: str
    is_read_only: bool
    driver_options: Mapping[str, str]


class DockerTemplate(Struct, frozen=True):
    """A service's task template, or the copy of it with which a task was created."""

    body: Json

    @property
    def _container(self) -> Json:
        return self.body.get("ContainerSpec") or {}

    @property
    def image(self) -> str:
        return str(self._container["Image"])

    @property
    def stack(self) -> str | None:
        labels: Mapping[str, str] = self._container.get("Labels") or {}
        return labels.get(STACK_LABEL)

    @property
    def mounts(self) -> list[DockerMount]:
        return [
            DockerMount(
                source=each.get("Source", ""),
                is_read_only=bool(each.get("ReadOnly")),
                driver_options=((each.get("VolumeOptions") or {}).get("DriverConfig") or {}).get("Options") or {},
            )
            for each in self._container.get("Mounts") or ()
        ]

    @property
    def secret_names(self) -> list[str]:
        return [each["SecretName"] for each in self._container.get("Secrets") or ()]

    @property
    def config_names(self) -> list[str]:
        return [each["ConfigName"] for each in self._container.get("Configs") or ()]

    @property
    def stop_grace_period_s(self) -> float:
        return float(self._container.get("StopGracePeriod", 0) / 1e9)

    @property
    def always_restarts(self) -> bool:
        return bool((self.body.get("RestartPolicy") or {}).get("Condition", "any") == "any")

    def iter_secret_paths(self, secret_id: str) -> Iterator[str]:
        for each in self._container.get("Secrets") or ():
            if each["SecretID"] == secret_id:
                yield posixpath.join("/run/secrets", each["File"]["Name"])

    def has_same_container(self, other: DockerTemplate) -> bool:
        return all(self.body.get(key) == other.body.get(key) for key in ("ContainerSpec", "Resources"))


class DockerSpec(Struct, frozen=True):
    """A service's spec. Copies share parts of their JSON, so nothing may modify it."""

    body: Json

    @property
    def name(self) -> str:
        return str(self.body["Name"])

    @property
    def labels(self) -> Mapping[str, str]:
        return self.body.get("Labels") or {}

    @property
    def stack(self) -> str | None:
        return self.labels.get(STACK_LABEL)

    @property
    def template(self) -> DockerTemplate:
        return DockerTemplate(self.body["TaskTemplate"])

    @property
    def is_job(self) -> bool:
        return not _JOB_MODES.isdisjoint(self.body["Mode"])

    @property
    def replicas(self) -> int | None:
        """The number of replicas, or None unless the mode is replicated."""
        count: int | None = self.body["Mode"].get("Replicated", {}).get("Replicas")
        return count

    @property
    def ports(self) -> list[Json]:
        return self.body.get("EndpointSpec", {}).get("Ports") or []

    @property
    def constraints(self) -> tuple[str, ...]:
        return tuple(self.body["TaskTemplate"].get("Placement", {}).get("Constraints", ()))

    @property
    def network_ids(self) -> list[str]:
        return [each["Target"] for each in self._attachments]

    @property
    def _attachments(self) -> list[Json]:
        return self.body["TaskTemplate"].get("Networks") or self.body.get("Networks") or []

    def with_labels(self, labels: Mapping[str, str]) -> DockerSpec:
        return DockerSpec({**self.body, "Labels": dict(labels)})

    def with_constraints(self, constraints: Iterable[str]) -> DockerSpec:
        template = self.body["TaskTemplate"]
        placement = {**template.get("Placement", {}), "Constraints": list(constraints)}
        return DockerSpec({**self.body, "TaskTemplate": {**template, "Placement": placement}})

    def with_size(self, replicas: int | None, ports: list[Json]) -> DockerSpec:
        """Return a copy with these ports. Its mode is unchanged if ``replicas`` is None."""
        body = {**self.body, "EndpointSpec": {**self.body.get("EndpointSpec", {}), "Ports": ports}}
        if replicas is not None:
            body["Mode"] = {"Replicated": {"Replicas": replicas}}
        return DockerSpec(body)

    def convert(self, existing: Ids = frozendict(), network_names: Mapping[str, str] = frozendict()) -> ServiceSpec:
        """Convert the spec, with this cluster's IDs if ``existing`` has them.

        Raises Unimplemented for unsupported features.
        """
        template = dict(self.body["TaskTemplate"])
        container = dict(template["ContainerSpec"])
        for key, kind in (("Secrets", "secret"), ("Configs", "config")):
            name, ref = f"{kind.capitalize()}Name", f"{kind.capitalize()}ID"
            container[key] = [
                {**each, ref: existing.get((kind, each[name]), each[ref])} for each in container.get(key) or ()
            ]
        template["ContainerSpec"] = container
        targets = {**existing, **{("network", name): name for name in ENGINE_BUILTIN_NETWORKS}}
        template["Networks"] = [
            {**each, "Target": targets.get(("network", network_names.get(each["Target"], "")), each["Target"])}
            for each in self._attachments
        ]
        return parse_service_spec({**self.body, "TaskTemplate": template, "Networks": None}, None)
