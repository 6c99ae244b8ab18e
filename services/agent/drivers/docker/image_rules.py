"""Decides which of an engine's images swarmbus may remove. Does no I/O.

Invariant: an image is removed only if this node's record has its ID and every one of its names, no container in any
state uses it, and no other image that stays was built on it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping

from msgspec import Struct

from swarmbus.kit.model.networking.engine_names import format_build_tags
from swarmbus.kit.model.syntax.image_names import DEFAULT_TAG, SHORT_DIGEST, split_image


class EngineImage(Struct, frozen=True, kw_only=True):
    id: str
    names: frozenset[str] = frozenset()
    """Each ``REPOSITORY:TAG`` and ``REPOSITORY@DIGEST``, as ``normalize_name`` returns them."""
    parent: str = ""
    """Only the legacy builder and ``docker commit`` record a parent."""
    layers: tuple[str, ...] = ()
    created_at: float = 0.0
    built_as: str = ""
    """The value of ``BUILD_LABEL``, which derived images inherit."""
    size_bytes: int = 0

    def is_built_on(self, base: EngineImage) -> bool:
        has_layers = bool(base.layers) and self.layers[: len(base.layers)] == base.layers
        return has_layers and (self.layers != base.layers or self.created_at > base.created_at)


def normalize_name(image: str) -> str:
    """Return the name under which an engine lists an image after pulling it."""
    repository, tag, digest = split_image(image)
    repository = repository.removeprefix("index.docker.io/").removeprefix("docker.io/").removeprefix("library/")
    return f"{repository}@{digest}" if digest else f"{repository}:{tag or DEFAULT_TAG}"


def select_pulled_names(pulled: str, names: Iterable[str]) -> frozenset[str]:
    """Return those of an image's names that a pull adds: the name itself, and a digest in its repository."""
    name = normalize_name(pulled)
    return frozenset(each for each in names if each == name or each.startswith(f"{split_image(name)[0]}@"))


def find_image_ids(images: Mapping[str, EngineImage], references: Iterable[str]) -> dict[str, str]:
    """Return the ID for each reference that the engine has. A reference is a name, or a full or short ID."""
    by_name = {name: image.id for image in images.values() for name in image.names}
    by_id = {each.removeprefix("sha256:")[:SHORT_DIGEST]: each for each in images}
    return {
        each: found
        for each in references
        # With the containerd image store, an image's ID is its digest.
        if (found := by_name.get(normalize_name(each)) or by_id.get(each.rpartition("sha256:")[2][:SHORT_DIGEST]))
    }


def find_built_images(images: Mapping[str, EngineImage], engine_id: str) -> Iterator[str]:
    """Yield the IDs of the latest images that deployments built on this engine, and of the steps that they added."""
    for image in images.values():
        first, last = format_build_tags(engine_id, image.built_as)
        if last in image.names:
            yield image.id
            steps = list(_iter_ancestors(images, image.id))
            yield from steps[: next((count for count, each in enumerate(steps, 1) if first in images[each].names), 0)]


def select_removable(
    images: Mapping[str, EngineImage], owned: Mapping[str, frozenset[str]], in_use: Collection[str]
) -> list[EngineImage]:
    """Return the images to remove, children first. ``owned`` has the names that this node added, by image ID."""
    foreign = [each for each in images.values() if each.id not in owned]
    unused = {
        image.id
        for image in images.values()
        if image.id in owned and image.names <= owned[image.id] and image.id not in in_use
        if not any(each.is_built_on(image) for each in foreign)
    }
    ancestors = {each: list(_iter_ancestors(images, each)) for each in images}
    unused -= {*ancestors[each] for each in images.keys() - unused}
    return [images[each] for each in sorted(unused, key=lambda each: (-len(ancestors[each]), each))]


def _iter_ancestors(images: Mapping[str, EngineImage], image_id: str) -> Iterator[str]:
    while (image_id := images[image_id].parent) in images:
        yield image_id


def estimate_bytes(images: Iterable[EngineImage], step_sizes: Mapping[str, tuple[int, ...]]) -> int:
    """Return the total size of images, counting shared layers once.

    The engine reports sizes by build step instead of by layer. Steps count as shared if the sizes and layers up to them
    are equal.
    """
    parts: dict[object, int] = {}
    for image in images:
        sizes = step_sizes.get(image.id, ())
        parts.update({(image.layers[:count], sizes[:count]): size for count, size in enumerate(sizes, 1)})
        parts[image.layers] = max(0, image.size_bytes - sum(sizes))
    return sum(parts.values())
