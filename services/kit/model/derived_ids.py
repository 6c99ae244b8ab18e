"""Derives the IDs of new objects from request IDs, so that the leader and a client compute the same ones."""

from __future__ import annotations

import hashlib

from swarmbus.kit.model.ids import ENTROPY_BYTES, id_from_entropy


def derive_object_id(object_type: str, request_id: str, fresh_id: str) -> str:
    """Return the ID for a new object. It is derived from the request ID, if any, so that retries are idempotent."""
    if not request_id:
        return fresh_id
    return id_from_entropy(hashlib.sha256(f"{object_type}/{request_id}".encode()).digest()[:ENTROPY_BYTES])


def derive_version_id(noun: str, request_id: str, fresh_id: str = "") -> str:
    """Return the ID of the version that a request to rotate a secret or config creates."""
    return derive_object_id(f"{noun}/rotate", request_id, fresh_id)
