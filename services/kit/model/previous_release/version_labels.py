"""The labels in which 0.5.0 lists an application's last images. Nothing reads them, and a deployment removes them."""

from __future__ import annotations

from typing import Final

from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.spec_edits import replace_labels, without_keys
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.workloads.confinement import is_confined

VERSION_LABELS: Final = ("swarmbus.versions", "swarmbus.platforms")


def without_version_labels(spec: ServiceSpec) -> ServiceSpec:
    labels = spec.annotations.labels
    return replace_labels(spec, without_keys(labels, *VERSION_LABELS))


def lists_only_own_images(spec: ServiceSpec, old: Service) -> bool:
    """Return whether an operator's update lists only images that have passed the permission checks for this service.

    A rollback restores such labels, and the steps of a release from 0.5.0 set them. Its rollback runs these images.
    """
    earlier = (old.spec, old.previous_spec or old.spec)
    checked = {each.task.container.image for each in (spec, old.spec) if is_confined(each.task)}
    return _list_images(spec) <= checked.union(*map(_list_images, earlier))


def _list_images(spec: ServiceSpec) -> set[str]:
    return set(spec.annotations.labels.get(VERSION_LABELS[0], "").split())
