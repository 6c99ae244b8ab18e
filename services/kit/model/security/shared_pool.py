"""Divides a limited resource, such as streams, among users or stacks."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

from swarmbus.kit.errors import ResourceExhausted
from swarmbus.kit.model.grouping import release_count


def is_within_share(held: int, total: int, size: int) -> bool:
    """Return whether an owner who holds ``held`` of the ``total`` slots in use can take another one.

    An owner can take half of the slots that the other owners leave, so a few owners can't take them all.
    """
    return held < size - total


class SharedPool:
    """Slots that each have an owner. The owner None is an admin, whose slots aren't counted.

    To reserve slots for admins, choose a size below the limit of the resource itself.
    """

    def __init__(self, noun: str, size: int) -> None:
        self._noun = noun
        self._size = size
        self._held: Counter[str] = Counter()

    @contextmanager
    def hold(self, owner: str | None) -> Iterator[None]:
        """Hold one slot. Raises ResourceExhausted if the owner's share is in use."""
        if owner is None:
            yield
            return
        held, total = self._held[owner], self._held.total()
        if not is_within_share(held, total, self._size):
            raise ResourceExhausted(
                f"too many {self._noun}: you have {held}, and other users have {total - held} of the {self._size} "
                "that are shared; close some or wait for them to finish, and try again"
            )
        self._held[owner] += 1
        try:
            yield
        finally:
            release_count(self._held, owner)
