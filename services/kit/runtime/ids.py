"""Generators of object IDs and random values."""

from __future__ import annotations

import os
import random
from typing import Protocol

from swarmbus.kit.model.ids import ENTROPY_BYTES, id_from_entropy


class IdSource(Protocol):
    """Generates IDs.

    Each object type has its own sequence, so that in a deterministic replay, creating another task doesn't change the
    node IDs.
    """

    def new(self, noun: str) -> str:
        """Return a new 25-character ID for this object type."""

    def generate_secret(self, noun: str, size: int) -> bytes:
        """Return unpredictable bytes for tokens and keys."""


class SystemIds:
    def new(self, noun: str) -> str:
        return id_from_entropy(os.urandom(ENTROPY_BYTES))

    def generate_secret(self, noun: str, size: int) -> bytes:
        return os.urandom(size)


def create_system_rng() -> random.Random:
    """Return a generator that is seeded by the operating system, for jitter and tie-breaking."""
    return random.Random(os.urandom(16))
