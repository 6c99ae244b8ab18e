"""Pure functions for image names in the engines' format: ``[HOST[:PORT]/]PATH[:TAG][@DIGEST]``."""

from __future__ import annotations

import re

from swarmbus.kit.model.syntax.lazy_pattern import compile_lazily

DEFAULT_TAG = "latest"
SERVE_IMAGES = ("swarmctl", "image", "serve")
"""The command that the built-in ``images`` service runs on each node."""
SERVE_STACK_IMAGES = ("swarmctl", "image", "serve-stacks")
"""The command that the built-in ``stack-images`` service runs on each node."""
CLUSTER_STORE = "images.swarmbus.internal"
STACK_STORE = "stacks.swarmbus.internal"
"""The hosts in the names of uploaded images. ``store_addresses`` translates them, so DNS never resolves them."""
CLUSTER_IMAGES_PORT = 4250
STACK_IMAGES_PORT = 4252
"""The ports on 127.0.0.1 from which a node pulls the images that admins uploaded, and those that belong to stacks."""
STACK_PEERS_PORT = STACK_IMAGES_PORT + 1
_STACK_NAME = compile_lazily(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,62}")
_PLAIN_COMPONENT = compile_lazily(r"[a-z0-9]+([_.-][a-z0-9]+)*")
_ESCAPED_PREFIX = "x--"
_STACK_IMAGE = compile_lazily(
    rf"(?:{re.escape(STACK_STORE)}|127\.0\.0\.1:{STACK_IMAGES_PORT})/([a-z0-9_.-]+)"
    r"(?:/[A-Za-z0-9][A-Za-z0-9_.-]*)+(?::[A-Za-z0-9_.-]+)?@sha256:[0-9a-f]{64}"
)
_ID = compile_lazily(r"(sha256:)?[0-9a-f]{64}")
_DIGEST = compile_lazily(r"sha(256:[0-9a-f]{64}|512:[0-9a-f]{128})")
SHORT_DIGEST = 12
"""Number of digest characters that identify an image."""
_CONTENT_HASH = compile_lazily(rf"(?<=.)\.[0-9a-f]{{{SHORT_DIGEST}}}\Z")
"""The suffix that follows the version name in the tag of an uploaded application."""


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
    is_local = repository.startswith(("127.0.0.1:", f"{CLUSTER_STORE}/", f"{STACK_STORE}/"))
    return is_local and "/" in repository and digest.startswith("sha256:") and is_digest(digest)


def without_store_port(image: str) -> str:
    """Return an uploaded image's name with its store's host instead of an address. Other names are unchanged."""
    if not is_in_builtin_registry(image):
        return image
    return f"{STACK_STORE if find_image_stack(image) else CLUSTER_STORE}/{image.partition('/')[2]}"


def identify_repository(image: str) -> str:
    """Return a value that all versions of an image share."""
    return split_image(without_store_port(image))[0]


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


def short_digest(digest: str) -> str:
    """Abbreviate a digest for display."""
    return digest.removeprefix("sha256:")[:SHORT_DIGEST]


def format_image(image: str, *others: str) -> str:
    """Format an image as ``NAME:TAG``, for display only.

    A short digest follows if the image has no tag, or if one of ``others`` would otherwise look the same.
    """
    if _ID.fullmatch(image):
        return short_digest(image)
    _, tag, digest = split_image(image)
    name = _format_name_and_tag(image)
    alike = [other for other in others if other != image and _format_name_and_tag(other) == name]
    if digest and any(split_image(other)[2] == digest for other in alike):
        return f"{image.partition('@')[0]}@{short_digest(digest)}"
    return f"{name}@{short_digest(digest)}" if digest and (alike or not tag) else name


def _format_name_and_tag(image: str) -> str:
    repository, tag, _ = split_image(image)
    if is_in_builtin_registry(image):
        repository, tag = repository.rpartition("/")[2], _CONTENT_HASH.sub("", tag)
    return f"{repository}:{tag}" if tag else repository


def is_stack_name(text: str) -> bool:
    return _STACK_NAME.fullmatch(text) is not None


def encode_stack_name(stack: str) -> str:
    """Return a stack's name as one component of an image name, which must be in lowercase. No two stacks share a result."""
    return stack if _PLAIN_COMPONENT.fullmatch(stack) else f"{_ESCAPED_PREFIX}{stack.encode().hex()}"


def decode_stack_name(component: str) -> str:
    """Reverse ``encode_stack_name``. Return an empty string for text that isn't the result for any stack."""
    stack = component
    if escaped := re.fullmatch(f"{_ESCAPED_PREFIX}((?:[0-7][0-9a-f])+)", component):
        stack = bytes.fromhex(escaped[1]).decode()
    return stack if is_stack_name(stack) and encode_stack_name(stack) == component else ""


def find_image_stack(image: str) -> str:
    """Return the stack whose part of the image store has an image, or an empty string for any other name."""
    found = _STACK_IMAGE.fullmatch(image)
    return decode_stack_name(found[1]) if found else ""


def get_store_key(image: str) -> str:
    """Return ``STACK/DIGEST``, which all names of an uploaded image share, or an empty string for any other image.

    The stack is empty for the cluster's own store.
    """
    return f"{find_image_stack(image)}/{split_image(image)[2]}" if is_in_builtin_registry(image) else ""
