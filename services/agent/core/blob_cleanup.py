"""Decides which blobs a node deletes from its image stores. Blobs and images are named ``STACK/DIGEST``.

Invariant: a blob is never chosen if it is leased, or is part of a retained or leased image.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Final, NamedTuple

CACHE_SHARE: Final = 0.1
"""The fraction of the disk that unneeded images may use."""
RECENT_IMAGES_MIN: Final = 5
"""How many recent images may exceed that share, so that a large upload can wait for its service."""
OLD_AFTER_S: Final = 30 * 86400.0
OLD_IMAGES_MAX: Final = 5
"""How many unneeded images stay that are superseded, or haven't been needed for ``OLD_AFTER_S``."""


class Blob(NamedTuple):
    size_bytes: int
    modified_at: float
    is_leased: bool = False
    parts: Mapping[str, int] = {}
    """For a manifest, the size of each of the image's other blobs."""


Blobs = Mapping[str, Blob]


class Deletion(NamedTuple):
    """An image or a stray blob, and the blobs that become unused with it, after all earlier deletions."""

    key: str
    blobs: tuple[str, ...]


def get_key_stack(key: str) -> str:
    return key.partition("/")[0]


def list_missing_parts(blobs: Blobs, image: str) -> list[str]:
    if image not in blobs or not blobs[image].parts:
        return [image]
    return [key for key, size in blobs[image].parts.items() if key not in blobs or blobs[key].size_bytes != size]


def list_image_blobs(blobs: Blobs, images: Iterable[str]) -> set[str]:
    """Return the stored blobs of these images."""
    return {key for image in images if image in blobs for key in (image, *blobs[image].parts) if key in blobs}


def track_parts(
    blobs: Blobs, images: Iterable[str], known: Mapping[str, Collection[str]]
) -> dict[str, Collection[str]]:
    """Return the last known parts of images. A manifest that was never readable may list any layer of its stack."""
    layers = defaultdict[str, list[str]](list)
    for key in (key for key, blob in blobs.items() if not blob.parts):
        layers[get_key_stack(key)].append(key)
    return {
        key: (blobs[key].parts or known.get(key) or layers[get_key_stack(key)]) if key in blobs else known[key]
        for key in images
        if key in blobs or key in known
    }


def list_unneeded(blobs: Blobs, needed: Collection[str]) -> list[str]:
    """Return the unneeded images and stray blobs, oldest first."""
    parts = {*blob.parts for blob in blobs.values()}
    found = (key for key, blob in blobs.items() if key not in needed and (blob.parts or key not in parts))
    return sorted(found, key=lambda key: (blobs[key].modified_at, key))


def plan_deletions(blobs: Blobs, candidates: Iterable[str], retained: Collection[str]) -> Iterator[Deletion]:
    users = Counter(key for image, blob in blobs.items() if blob.parts for key in (image, *blob.parts))
    for image in dict.fromkeys(candidates):
        if image in blobs and image not in retained and not blobs[image].is_leased:
            keys = [key for key in (*blobs[image].parts, image) if key in blobs]
            users.subtract(keys if blobs[image].parts else ())
            keys = [key for key in keys if key not in retained]
            yield Deletion(image, tuple(key for key in keys if not users[key] and not blobs[key].is_leased))


def take_until_freed(
    deletions: Iterable[Deletion], wanted: int, measure: Callable[[str], int]
) -> tuple[list[Deletion], int]:
    """Return the first deletions that free ``wanted`` bytes, and the bytes that are still missing after them."""
    taken = []
    for each in deletions:
        if wanted <= 0:
            break
        taken.append(each)
        wanted -= sum(map(measure, each.blobs))
    return taken, max(0, wanted)


def trim_cache(blobs: Blobs, unneeded: list[Deletion], disk_bytes: int, now: float) -> list[Deletion]:
    """Return the deletions that bring the unneeded images within their limits."""
    excess = sum(blobs[key].size_bytes for each in unneeded for key in each.blobs) - int(disk_bytes * CACHE_SHARE)
    taken, _ = take_until_freed(unneeded, excess, lambda key: blobs[key].size_bytes)
    old = sum(blobs[each.key].modified_at <= now - OLD_AFTER_S for each in unneeded)
    removable = max(old, len(unneeded) - RECENT_IMAGES_MIN)
    return unneeded[: max(min(len(taken), removable), old - OLD_IMAGES_MAX)]
