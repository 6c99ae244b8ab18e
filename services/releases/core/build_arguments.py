"""Records the values that an image was built with, as digests."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence

from swarmbus.kit.model.releases.build_records import BuildVariables


def hash_variable(name: str, value: str) -> str:
    return hashlib.sha256(f"{name}={value}".encode(errors="surrogateescape")).hexdigest()[:32]


def hash_arguments(arguments: Iterable[tuple[str, str]]) -> dict[str, str]:
    return {name: hash_variable(name, value) for name, value in arguments}


def record_dockerfile_arguments(arguments: Sequence[tuple[str, str]]) -> BuildVariables:
    """Nothing reads the output of such a build, so each URL counts as written to it."""
    urls = ((name, value) for name, value in arguments if "://" in value)
    return BuildVariables(digests=hash_arguments(urls), arguments=hash_arguments(arguments))
