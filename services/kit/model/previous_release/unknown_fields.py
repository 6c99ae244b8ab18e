"""A 0.5.0 leader rejects newer fields. It needs neither a build's inputs nor a confirmation to drop protections."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from swarmbus.kit.errors import InvalidArgument


@contextmanager
def ignore_unknown_field(*paths: str) -> Iterator[None]:
    """Continue after the block if the leader rejects one of these fields, so that the caller can omit them."""
    try:
        yield
    except InvalidArgument as error:
        if not error.has_unknown_field(*paths):
            raise
