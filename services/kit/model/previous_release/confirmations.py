"""A 0.5.0 leader removes a port's protections without a confirmation, and rejects the fields that give one."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from swarmbus.kit.errors import UNKNOWN_FIELD, InvalidArgument


@contextmanager
def ignore_unknown_field(path: str) -> Iterator[None]:
    """Continue after the block if the leader rejects this field, so that the caller can send the request without it."""
    try:
        yield
    except InvalidArgument as error:
        if not any(each.path == path and each.reason == UNKNOWN_FIELD for each in error.problems):
            raise
