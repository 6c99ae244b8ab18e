"""Lists the methods that a manager's gateway forwards, and rejects them on a worker."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from typing import Any

from swarmbus.kit.bus.api import Context
from swarmbus.kit.bus.rpc import Table
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.messages import consensus
from swarmbus.kit.messages.control import VERSION, WHOAMI
from swarmbus.kit.messages.method import Call, Cast, Feed, Owner
from swarmbus.kit.messages.registry import METHODS, list_declared_methods

FORWARDED_OWNERS = frozenset({Owner.CA, Owner.RAFT, Owner.DISPATCHER})
_NOT_A_MANAGER_MESSAGE = "this node is a worker; ask a manager"

AnyForwarded = Call[Any, Any] | Feed[Any, Any]


def forwarded_methods() -> tuple[AnyForwarded, ...]:
    """Return the methods that a gateway forwards to another process.

    Raft consensus methods are excluded, because Raft members use a separate port.
    """
    raft_methods = list_declared_methods(consensus)
    return tuple(
        method
        for method in METHODS
        if not isinstance(method, Cast)
        and method.roles
        and method.owner in FORWARDED_OWNERS
        and method not in raft_methods
    )


def reject_manager_methods(table: Table, manager_addresses: Callable[[], tuple[str, ...]]) -> None:
    """Reject every manager method with an error that refers the caller to a manager."""

    def not_a_manager_error() -> FailedPrecondition:
        addresses = ", ".join(manager_addresses())
        return FailedPrecondition(f"{_NOT_A_MANAGER_MESSAGE} ({addresses})" if addresses else _NOT_A_MANAGER_MESSAGE)

    async def reject_call(context: Context, body: bytes) -> bytes:
        del context, body
        raise not_a_manager_error()

    def reject_stream(context: Context, body: bytes) -> AsyncIterator[bytes]:
        del context, body
        raise not_a_manager_error()

    for method in forwarded_methods():
        if isinstance(method, Call):
            table.forward_call(method, reject_call, reject_stream)
        else:
            table.forward_feed(method, reject_stream)
    table.forward_call(VERSION, reject_call)
    table.forward_call(WHOAMI, reject_call)
