"""ID types, with one NewType per object type. An ID has 25 base-36 characters.

The random bytes come from ``kit.runtime.ids``, or from a seeded source in tests. This module only formats them.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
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
_USER_ACTOR = re.compile(r"user (?P<user>\S+) on (?P<node>.+)")
_ACTOR_WITH_ACCOUNT = re.compile(r"(?P<user>user \S+) \((?P<account>.+)\)(?P<node> on .+)", re.DOTALL)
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


def split_actor(text: str) -> tuple[str, str]:
    """Split an author in the audit log, such as ``user 1000 (al) on n1``, into the actor and the account's name.

    Scripts read the actor, so replies have the name in a separate field. The name never affects the actor.
    """
    found = _ACTOR_WITH_ACCOUNT.fullmatch(text)
    return (text, "") if found is None else (found["user"] + found["node"], found["account"])


def name_actor_node(actor: str, nodes: Mapping[NodeId, str]) -> str:
    """Replace the node ID in the stored author of a change with the node's name, as in ``user 0 on n1``."""
    user, at, node_id = actor.rpartition(" on ")
    return f"{user}{at}{nodes.get(NodeId(node_id)) or node_id}"


def format_actor(actor: str, nodes: Mapping[NodeId, str], account: str = "", *, for_script: bool = False) -> str:
    """Format the author of a change as a swarmbus user (``ana``), or as an account and its host (``root on n1``).

    A UID without a recorded name isn't looked up, because it belongs to another host. Only 0 is the same everywhere.
    """
    if for_script:
        return name_actor_node(actor, nodes)
    if (found := _USER_ACTOR.fullmatch(actor)) is None:
        return " ".join(nodes.get(NodeId(word)) or word for word in actor.split(" "))
    user = found["user"]
    if not user.isdecimal():
        return user
    account = account or ("root" if user == "0" else f"UID {user}")
    return name_actor_node(f"{account} on {found['node']}", nodes)
