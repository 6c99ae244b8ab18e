"""Copies a spec with changes to one of its nested parts."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from swarmbus.kit.model.cluster_specs import ClusterSpec
from swarmbus.kit.model.extensions import ResourceSpec
from swarmbus.kit.model.specs import ConfigSpec, NetworkSpec, NodeSpec, PortConfig, SecretSpec, ServiceSpec
from swarmbus.kit.model.storage.volumes import VolumeSpec


def replace_labels[
    SpecT: ServiceSpec | ClusterSpec | VolumeSpec | NodeSpec | SecretSpec | ConfigSpec | NetworkSpec | ResourceSpec
](spec: SpecT, labels: dict[str, str]) -> SpecT:
    return replace(spec, annotations=replace(spec.annotations, labels=labels))


def add_labels[
    SpecT: ServiceSpec | ClusterSpec | VolumeSpec | NodeSpec | SecretSpec | ConfigSpec | NetworkSpec | ResourceSpec
](spec: SpecT, labels: dict[str, str]) -> SpecT:
    """Return a spec with more labels, which override those with the same keys."""
    return replace_labels(spec, spec.annotations.labels | labels)


def without_keys(entries: Mapping[str, str], *keys: str) -> dict[str, str]:
    """Return labels, options, or variables without some of them."""
    return {key: value for key, value in entries.items() if key not in keys}


def replace_task(spec: ServiceSpec, **changes: object) -> ServiceSpec:
    return replace(spec, task=replace(spec.task, **changes))


def replace_container(spec: ServiceSpec, **changes: object) -> ServiceSpec:
    return replace_task(spec, container=replace(spec.task.container, **changes))


def replace_ports(spec: ServiceSpec, ports: Iterable[PortConfig]) -> ServiceSpec:
    return replace(spec, endpoint=replace(spec.endpoint, ports=tuple(ports)))
