"""Tracks the previous versions of an application, to which a service can be rolled back.

The versions are stored in a service label, newest first. A failed deployment rolls back the label with the rest of the
spec, so the label lists only versions that have run. Changing a label doesn't replace tasks.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from swarmbus.client.images import with_image
from swarmbus.kit.errors import NotFound
from swarmbus.kit.model.spec_edits import replace_labels
from swarmbus.kit.model.specs import Platform, ServiceSpec
from swarmbus.kit.model.syntax.image_names import is_in_builtin_registry, split_image
from swarmbus.kit.model.workloads.app_variables import PROGRAM as PROGRAM

VERSIONS: Final = "swarmbus.versions"
PLATFORMS: Final = "swarmbus.platforms"
"""The label that records which platforms each previous version was built for.

A rollback needs it, because nodes with other architectures may have joined the cluster since then.
"""
VERSIONS_MAX: Final = 3
_CONTENT_SEPARATOR: Final = "."
"""Separates the version name from the content hash in a tag."""


def build_version_labels(old: ServiceSpec, image: str) -> dict[str, str]:
    """Return the application labels for a service that is about to run ``image``, which may be its current image."""
    before, labels = old.task.container.image, old.annotations.labels
    retained: dict[str, str] = {name: labels[name] for name in (PROGRAM, VERSIONS, PLATFORMS) if name in labels}
    if old.task.driver != "process" or image == before or not is_in_builtin_registry(before):
        return retained
    found = list(dict.fromkeys((image, before, *_version_history(old))))[:VERSIONS_MAX]
    return {**retained, VERSIONS: " ".join(found), PLATFORMS: _build_platforms_label(old, found)}


def without_version_labels(spec: ServiceSpec) -> ServiceSpec:
    labels = {key: value for key, value in spec.annotations.labels.items() if key not in {VERSIONS, PLATFORMS}}
    return replace_labels(spec, labels)


def rolled_back_spec(spec: ServiceSpec, image: str) -> ServiceSpec:
    """Return the spec with a previous version of its application, restricted to that version's platforms."""
    platforms = _get_platforms_by_tag(spec).get(split_image(image)[1])
    labels = {**spec.annotations.labels, PLATFORMS: _build_platforms_label(spec, _version_history(spec))}
    spec = replace_labels(spec, labels)
    chosen = spec.task.placement.platforms if platforms is None else _parse_platforms(platforms)
    return with_image(spec, image, chosen)


def _build_platforms_label(spec: ServiceSpec, images: Iterable[str]) -> str:
    """Return the platforms label for these images, including the platforms of the service's current version."""
    own = ",".join(f"{each.os}/{each.architecture}" for each in spec.task.placement.platforms)
    known = {**_get_platforms_by_tag(spec), split_image(spec.task.container.image)[1]: own}
    tags = (split_image(image)[1] for image in images)
    return " ".join(f"{tag}={known[tag]}" for tag in tags if tag in known)


def _get_platforms_by_tag(spec: ServiceSpec) -> dict[str, str]:
    """Return the platforms that the service's label records for each image tag."""
    entries = (each.partition("=") for each in spec.annotations.labels.get(PLATFORMS, "").split())
    return {tag: platforms for tag, _, platforms in entries}


def _parse_platforms(platforms: str) -> tuple[Platform, ...]:
    pairs = (each.partition("/") for each in platforms.split(",") if each)
    return tuple(Platform(os=system, architecture=architecture) for system, _, architecture in pairs)


def find_rollback_image(spec: ServiceSpec, tag: str) -> str:
    """Return the image of the previous version, or of the version with this tag. Raises NotFound."""
    name, now = spec.annotations.name, spec.task.container.image
    known = _version_history(spec)
    older = known[known.index(now) + 1 :] if now in known else known
    found = [each for each in known if tag in (parse_image_version(each), split_image(each)[1])] if tag else older[:1]
    if not found:
        available = ", ".join(map(parse_image_version, known)) or "none"
        raise NotFound(f"{name} has no version {tag or 'before this one'}; available versions: {available}")
    return found[0]


def parse_image_version(image: str) -> str:
    """Return the version name in an image reference."""
    return parse_tag_version(split_image(image)[1])


def parse_tag_version(tag: str) -> str:
    return tag.rpartition(_CONTENT_SEPARATOR)[0] or tag


def format_short_image(image: str | None) -> str:
    """Format an uploaded application as NAME:VERSION. Other images are returned unchanged."""
    if not image or not is_in_builtin_registry(image):
        return image or "nothing"
    return f"{split_image(image)[0].rpartition('/')[2]}:{parse_image_version(image)}"


def choose_image_tag(version: str, content: str, existing: Iterable[ServiceSpec]) -> str:
    """Return the image tag for a content hash.

    If one of the ``existing`` services uses or has used a tag with that hash, return that tag. Otherwise, build a new
    tag from ``version`` and the hash.
    """
    images = (image for spec in existing for image in (spec.task.container.image, *_version_history(spec)))
    tags = (split_image(image)[1] for image in images if is_in_builtin_registry(image))
    return next(
        (tag for tag in tags if tag.rpartition(_CONTENT_SEPARATOR)[2] == content),
        f"{version}{_CONTENT_SEPARATOR}{content}",
    )


def _version_history(spec: ServiceSpec) -> list[str]:
    return spec.annotations.labels.get(VERSIONS, "").split()
