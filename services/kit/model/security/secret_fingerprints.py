"""Labels that identify the contents of secrets and configs without revealing them.

A stack deployment uses the fingerprint label to detect whether a secret has changed, and the ``swarmbus.refused`` label
to recognize contents that services failed to start with.
"""

from __future__ import annotations

import hashlib

from swarmbus.kit.model.spec_edits import add_labels
from swarmbus.kit.model.specs import SecretSpec

FINGERPRINT = "swarmbus.fingerprint"
REJECTED_FINGERPRINT_LABEL = "swarmbus.refused"
REDACTED_VALUE = "(withheld)"
"""The placeholder that is shown instead of a value that a user may not see."""
REDACTED_FINGERPRINT = ":withheld"
"""The placeholder that is sent instead of a fingerprint that a user may not see.

A client that doesn't recognize the placeholder treats it as a fingerprint that matches no value.
"""
SALT_BYTES = 16
_SCRYPT_COST = 1 << 12


def compute_fingerprint(data: bytes, salt: bytes) -> str:
    """Return a salted hash that detects changes to the data. It's slow to compute, which hinders guessing."""
    digest = hashlib.scrypt(data, salt=salt, n=_SCRYPT_COST, r=8, p=1, dklen=16)
    return f"{salt.hex()}:{digest.hex()}"


def with_fingerprint(spec: SecretSpec, value_fingerprint: str) -> SecretSpec:
    return add_labels(spec, {FINGERPRINT: value_fingerprint})


def without_fingerprints(labels: dict[str, str]) -> dict[str, str]:
    return {name: value for name, value in labels.items() if name not in {FINGERPRINT, REJECTED_FINGERPRINT_LABEL}}


def select_fingerprint_labels(labels: dict[str, str]) -> dict[str, str]:
    return {name: value for name, value in labels.items() if name in {FINGERPRINT, REJECTED_FINGERPRINT_LABEL}}


def with_rejected_fingerprint(labels: dict[str, str], data: bytes, salt: str) -> dict[str, str]:
    """Return labels that record these contents as rejected."""
    return {**labels, REJECTED_FINGERPRINT_LABEL: compute_fingerprint(data, salt.encode()[:SALT_BYTES])}


def is_content_rejected(labels: dict[str, str], data: bytes) -> bool:
    return matches_fingerprint(labels.get(REJECTED_FINGERPRINT_LABEL, ""), data)


def without_rejected_fingerprint(labels: dict[str, str], data: bytes) -> dict[str, str]:
    """Return the labels for a new version of a secret or config.

    If the new version has the contents that were recorded as rejected, the rejection label is removed.
    """
    return {
        name: value
        for name, value in labels.items()
        if name != REJECTED_FINGERPRINT_LABEL or not is_content_rejected(labels, data)
    }


def matches_fingerprint(value_fingerprint: str, data: bytes) -> bool:
    try:
        salt = bytes.fromhex(value_fingerprint.partition(":")[0])
    except ValueError:  # A user wrote the label.
        return False
    return bool(value_fingerprint) and compute_fingerprint(data, salt) == value_fingerprint
