"""The labels in which 0.5.0 lists an application's last images. Nothing reads them, and a deployment removes them."""

from __future__ import annotations

from typing import Final

from swarmbus.kit.model.spec_edits import replace_labels
from swarmbus.kit.model.specs import ServiceSpec

VERSION_LABELS: Final = ("swarmbus.versions", "swarmbus.platforms")


def without_version_labels(spec: ServiceSpec) -> ServiceSpec:
    labels = spec.annotations.labels
    return replace_labels(spec, {name: value for name, value in labels.items() if name not in VERSION_LABELS})


def has_same_version_labels(one: ServiceSpec, other: ServiceSpec) -> bool:
    return all(one.annotations.labels.get(name) == other.annotations.labels.get(name) for name in VERSION_LABELS)
