"""Helpers for checking the writes of a planned deployment."""

from __future__ import annotations

from collections.abc import Iterator, Sized
from contextlib import contextmanager

from msgspec.structs import replace

from swarmbus.kit.errors import InvalidArgument, SwarmError, from_wire


def check_planned_counts(limit: int, **objects: Sized) -> None:
    """Raise InvalidArgument if a plan has more than ``limit`` objects of one type."""
    for field, planned in objects.items():
        if len(planned) > limit:
            raise InvalidArgument.at(field, f"must have at most {limit} entries", str(len(planned)))


@contextmanager
def name_rejected_object(noun: str, name: str) -> Iterator[None]:
    """Add an object's name to the error that rejects its write, because a plan has many objects."""
    try:
        yield
    except SwarmError as error:
        problems = tuple(replace(each, path=f"{noun} {name}: {each.path}") for each in error.details.problems)
        if problems and isinstance(error, InvalidArgument):
            raise InvalidArgument.of(problems) from None
        raise from_wire(error.code, f"{noun} {name}: {error.message}", error.details) from None
