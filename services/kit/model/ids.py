"""ID types, with one NewType per object type. An ID has 25 base-36 characters.

The random bytes come from ``kit.runtime.ids``, or from a seeded source in tests. This module only formats them.
"""

from __future__ import annotations

from typing import NewType

NodeId = NewType("NodeId", str)
ServiceId = NewType("ServiceId", str)
TaskId = NewType("TaskId", str)
ClusterId = NewType("ClusterId", str)
NetworkId = NewType("NetworkId", str)
SecretId = NewType("SecretId", str)
ConfigId = NewType("ConfigId", str)
VolumeId = NewType("VolumeId", str)
LocalVolumeId = NewType("LocalVolumeId", str)
ResourceId = NewType("ResourceId", str)
ExtensionId = NewType("ExtensionId", str)
SpecVersionId = NewType("SpecVersionId", str)
SessionId = NewType("SessionId", str)
SubscriptionId = NewType("SubscriptionId", str)
ExecId = NewType("ExecId", str)
QuestionId = NewType("QuestionId", str)

ENTROPY_BYTES = 17
LENGTH = 25
_DIGITS = "0123456789abcdefghijklmnopqrstuvwxyz"
_PAIRS = tuple(first + second for first in _DIGITS for second in _DIGITS)


def id_from_entropy(entropy: bytes) -> str:
    """Return the 25-character ID for 17 random bytes.

    As in SwarmKit, the bytes are written in base 36, and the first digit is dropped because it isn't uniformly random.
    """
    assert len(entropy) == ENTROPY_BYTES, "an ID requires 17 bytes"
    number = int.from_bytes(entropy, "big") | 1 << (8 * ENTROPY_BYTES - 1)
    pairs: list[str] = []
    while number:
        number, pair = divmod(number, len(_PAIRS))
        pairs.append(_PAIRS[pair])
    return "".join(reversed(pairs))[2 : LENGTH + 2]  # Skip the leading 0 and the first of the 27 digits.


def build_spec_version_id(service: ServiceId, version: int) -> SpecVersionId:
    return SpecVersionId(f"{service}.{version}")
