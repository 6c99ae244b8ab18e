"""Pure functions for image names in the engines' format: ``[HOST[:PORT]/]PATH[:TAG][@DIGEST]``."""

from __future__ import annotations

import re

DEFAULT_TAG = "latest"
SERVE_IMAGES = ("swarmctl", "image", "serve")
"""The command that the built-in ``images`` service runs on each node."""
_ID = re.compile(r"(sha256:)?[0-9a-f]{64}")
_DIGEST = re.compile(r"sha(256:[0-9a-f]{64}|512:[0-9a-f]{128})")


def parse_registry_host(image: str) -> str:
    """Return the registry host of an image name, or an empty string for Docker Hub."""
    first, slash, _ = image.partition("/")
    return first if slash and (first == "localhost" or "." in first or ":" in first) else ""


def split_image(image: str) -> tuple[str, str, str]:
    """Return the repository, tag, and digest. Missing parts are empty."""
    name, _, digest = image.partition("@")
    head, slash, tail = name.rpartition("/")
    last, _, tag = tail.partition(":")
    return f"{head}{slash}{last}", tag, digest


def is_immutable_reference(image: str) -> bool:
    """Return whether a name is immutable: it has a digest, or is an engine image ID."""
    return "@" in image or _ID.fullmatch(image) is not None


def is_in_builtin_registry(image: str) -> bool:
    """Return whether a name refers by digest to an image in the cluster's built-in registry."""
    repository, _, digest = split_image(image)
    return (
        repository.startswith("127.0.0.1:") and "/" in repository and digest.startswith("sha256:") and is_digest(digest)
    )


def is_digest(text: str) -> bool:
    return _DIGEST.fullmatch(text) is not None


def with_digest(image: str, digest: str) -> str:
    """Return a name that is pinned to a digest and still includes the tag."""
    repository, tag, _ = split_image(image)
    return f"{repository}:{tag or DEFAULT_TAG}@{digest}"


def without_digest(image: str) -> str:
    """Return the name that an image was resolved from. A name with a digest but no tag is unchanged."""
    repository, tag, digest = split_image(image)
    return image if _ID.fullmatch(image) or (digest and not tag) else f"{repository}:{tag or DEFAULT_TAG}"
