"""Types for declaring bus methods.

Each method is declared once, as a value that the server, the client, and the gateway's permission checks all use.

A method's name has the form ``protocol.operation``. ``roles`` lists the node roles that may call it over the network. A
method without roles is internal to a node, and can't be reached through the gateway. ``ANYONE`` admits callers without
a certificate.
"""

from __future__ import annotations

from enum import StrEnum
from typing import TypeVar

from msgspec.structs import replace

from swarmbus.kit.model.value import FrozenStruct, Value

Request = TypeVar("Request", bound=Value)
Reply = TypeVar("Reply", bound=Value)


PROTOCOL = 1
"""Version of the bus protocol that HELLO negotiates."""


class Owner(StrEnum):
    """The process that handles a method."""

    SUPERVISOR = "supervisor"
    CA = "ca"
    RAFT = "raft"
    DISPATCHER = "dispatcher"
    AGENT = "agent"
    GATEWAY = "gateway"
    OVERLAY = "overlay"
    FEATURE = "feature"
    """The process of the feature that declares the method."""


MANAGER = "swarm-manager"
WORKER = "swarm-worker"
ANYONE = "*"
USER = "swarm-user"
"""A caller that presents no certificate and claims to have a user's key. The gateway determines its permissions."""

INSIDE: frozenset[str] = frozenset()
MANAGERS = frozenset({MANAGER})
NODES = frozenset({MANAGER, WORKER})
OPEN = frozenset({ANYONE})


TIMEOUT_S = 10.0


class Call[Request: Value, Reply: Value](FrozenStruct):
    """A method that has one request and one reply."""

    name: str
    request: type[Request]
    reply: type[Reply]
    owner: Owner
    roles: frozenset[str] = INSIDE
    leader: bool = False
    """Whether only the leader can handle the call. The gateway forwards such calls to it."""
    idempotent: bool = False
    """Whether the call is safe to run twice, so that a client may retry it after an unknown outcome."""
    timeout_s: float = TIMEOUT_S
    in_parts: bool = False
    """Whether the reply has a list that can exceed the frame size limit.

    Callers that support multipart replies get the reply in parts (see ``wire.parts``).
    """

    @property
    def is_write(self) -> bool:
        """Whether this is a user's write request, which is rejected unless every field is understood."""
        return self.roles == MANAGERS and not self.idempotent


def declare_user_query[Request: Value, Reply: Value](
    name: str, request: type[Request], reply: type[Reply]
) -> Call[Request, Reply]:
    """Declare a user's read request, which the dispatcher on any manager can handle."""
    return Call(name=name, request=request, reply=reply, owner=Owner.DISPATCHER, roles=MANAGERS, idempotent=True)


def declare_user_list[Request: Value, Reply: Value](
    name: str, request: type[Request], reply: type[Reply]
) -> Call[Request, Reply]:
    """Declare a user's read request whose reply can have any length."""
    return replace(declare_user_query(name, request, reply), in_parts=True)


def declare_user_write[Request: Value, Reply: Value](
    name: str, request: type[Request], reply: type[Reply]
) -> Call[Request, Reply]:
    """Declare a user's write request, which the leader's dispatcher handles."""
    return Call(name=name, request=request, reply=reply, owner=Owner.DISPATCHER, roles=MANAGERS, leader=True)


def declare_node_report[Request: Value, Reply: Value](
    name: str, request: type[Request], reply: type[Reply]
) -> Call[Request, Reply]:
    """Declare an idempotent report from a node to the leader's dispatcher."""
    return declare_leader_call(name, request, reply, Owner.DISPATCHER, NODES)


def declare_leader_call[Request: Value, Reply: Value](
    name: str,
    request: type[Request],
    reply: type[Reply],
    owner: Owner,
    roles: frozenset[str],
    *,
    timeout_s: float = TIMEOUT_S,
) -> Call[Request, Reply]:
    """Declare an idempotent call to a process on the leader."""
    return Call(
        name=name,
        request=request,
        reply=reply,
        owner=owner,
        roles=roles,
        leader=True,
        idempotent=True,
        timeout_s=timeout_s,
    )


class Feed[Request: Value, Item: Value](FrozenStruct):
    """One request, followed by a stream of items from the server until either side closes it."""

    name: str
    request: type[Request]
    item: type[Item]
    owner: Owner
    roles: frozenset[str] = INSIDE
    leader: bool = False


def declare_leader_stream[Request: Value, Item: Value](
    name: str, request: type[Request], item: type[Item], roles: frozenset[str]
) -> Feed[Request, Item]:
    """Declare a stream from the leader's dispatcher."""
    return Feed(name=name, request=request, item=item, owner=Owner.DISPATCHER, roles=roles, leader=True)


class Cast[Request: Value](FrozenStruct):
    """A one-way message. It is delivered at most once and in order, and is dropped if the peer's queue is full."""

    name: str
    message: type[Request]
    owner: Owner
    roles: frozenset[str] = INSIDE


class Empty(Value):
    """A request or reply without any fields."""


class Part(Value):
    """A stream message that can exceed the frame size limit.

    Peers that support multipart messages get it in parts (see ``wire.parts``).
    """

    more_follows: bool = False
    """Whether the next message continues this one. The parts are only valid together."""
