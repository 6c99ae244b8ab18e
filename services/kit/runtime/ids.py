"""Generators of object IDs and random values."""

from __future__ import annotations

import os
import random
from typing import Protocol

from swarmbus.kit.model.ids import ENTROPY_BYTES, form_id


class IdSource(Protocol):
    """Generates IDs.

    Each object type has its own sequence, so that in a deterministic replay, creating another task doesn't change the
    node IDs.
    """

    def new(self, noun: str) -> str:
        """Return a new 25-character ID for this object type."""

    def secret(self, noun: str, size: int) -> bytes:
        """Return unpredictable bytes for tokens and keys."""


class SystemIds:
    def new(self, noun: str) -> str:
        return form_id(os.urandom(ENTROPY_BYTES))

    def secret(self, noun: str, size: int) -> bytes:
        return os.urandom(size)


def system_rng() -> random.Random:
    """Return a generator that is seeded by the operating system, for jitter and tie-breaking."""
    return random.Random(os.urandom(16))
