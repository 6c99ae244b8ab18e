"""The versions of an application, as they appear in the tags of its images."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.syntax.image_names import is_in_builtin_registry, split_image

_CONTENT_SEPARATOR: Final = "."
"""Separates the version name from the content hash in a tag."""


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

    If one of the ``existing`` services uses a tag with that hash, return that tag. Otherwise, build a new
    tag from ``version`` and the hash.
    """
    images = (spec.task.container.image for spec in existing)
    tags = (split_image(image)[1] for image in images if is_in_builtin_registry(image))
    return next(
        (tag for tag in tags if tag.rpartition(_CONTENT_SEPARATOR)[2] == content),
        f"{version}{_CONTENT_SEPARATOR}{content}",
    )
