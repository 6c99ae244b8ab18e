"""Tests RPC authorization for every kind of peer."""

from __future__ import annotations

import msgpack
import pytest

from swarmbus.kit.bus.api import Caller, Context, Meta
from swarmbus.kit.bus.rpc import CallEntry, Table
from swarmbus.kit.errors import InvalidArgument, PermissionDenied, SwarmError, Unauthenticated
from swarmbus.kit.messages.method import INSIDE, MANAGER, MANAGERS, NODES, OPEN, WORKER, Call, Cast, Feed, Owner
from swarmbus.kit.messages.registry import METHODS
from swarmbus.kit.model.value import Value


class Nothing(Value, frozen=True, kw_only=True):
    """Empty."""


METHOD = {
    "inside": Call(name="t.inside", request=Nothing, reply=Nothing, owner=Owner.CA, roles=INSIDE),
    "managers": Call(name="t.managers", request=Nothing, reply=Nothing, owner=Owner.CA, roles=MANAGERS),
    "nodes": Call(name="t.nodes", request=Nothing, reply=Nothing, owner=Owner.CA, roles=NODES),
    "open": Call(name="t.open", request=Nothing, reply=Nothing, owner=Owner.CA, roles=OPEN),
}
ANONYMOUS = Caller(public_key=b"k" * 32)
WORKER_CALLER = Caller(node_id="w", role=WORKER, cluster_id="c")
MANAGER_CALLER = Caller(node_id="m", role=MANAGER, cluster_id="c")
UNKNOWN_ROLE_CALLER = Caller(node_id="s", role="swarm-janitor", cluster_id="c")


async def echo_handler(context: Context, request: Nothing) -> Nothing:
    return request


def table(*, trusted: bool) -> Table:
    method_table = Table(trusted=trusted)
    for method in METHOD.values():
        method_table.on_call(method, echo_handler)
    return method_table


def outcome(method: str, peer: Caller, meta: Meta | None = None, *, trusted: bool = False, inside: bool = False) -> str:
    """Return the caller ID that the handler would see, or the name of the error type."""
    method_table = table(trusted=trusted)
    entry = method_table.find(METHOD[method].name)
    assert entry is not None
    try:
        return method_table.admit(entry, peer, meta or Meta(), inside=inside, remaining_s=None).caller.node_id
    except SwarmError as error:
        return type(error).__name__


@pytest.mark.parametrize(
    ("peer", "allowed"),
    [
        (ANONYMOUS, {"open"}),
        (UNKNOWN_ROLE_CALLER, {"open"}),
        (WORKER_CALLER, {"open", "nodes"}),
        (MANAGER_CALLER, {"open", "nodes", "managers"}),
    ],
)
def test_network_calls_are_authorized_by_role_and_denied_by_default(peer: Caller, allowed: set[str]) -> None:
    expected_error = (PermissionDenied if peer.role else Unauthenticated).__name__
    for method in METHOD:
        assert outcome(method, peer) == (peer.node_id if method in allowed else expected_error), method


@pytest.mark.parametrize("peer", [ANONYMOUS, UNKNOWN_ROLE_CALLER, WORKER_CALLER])
def test_forwarded_identity_from_non_manager_is_ignored(peer: Caller) -> None:
    meta = Meta(caller=MANAGER_CALLER, forwarded=True)
    for method in METHOD:
        assert outcome(method, peer, meta) == outcome(method, peer)


def test_forwarded_identity_from_manager_is_used_for_authorization() -> None:
    assert outcome("nodes", MANAGER_CALLER, Meta(caller=WORKER_CALLER, forwarded=True)) == "w"
    assert outcome("managers", MANAGER_CALLER, Meta(caller=WORKER_CALLER, forwarded=True)) == "PermissionDenied"
    assert outcome("managers", MANAGER_CALLER, Meta(caller=ANONYMOUS, forwarded=True)) == "Unauthenticated"
    assert outcome("inside", MANAGER_CALLER, Meta(caller=MANAGER_CALLER, forwarded=True)) == "PermissionDenied"
    assert outcome("managers", MANAGER_CALLER, Meta(caller=WORKER_CALLER)) == "m"


def test_local_calls_allow_all_methods_and_trust_forwarded_identity() -> None:
    peer = Caller(addr="uid:0", process="gateway")
    for method in METHOD:
        assert outcome(method, peer, Meta(caller=WORKER_CALLER), trusted=True, inside=True) == "w"
        assert outcome(method, peer, trusted=True, inside=True) == ""


def test_trusted_rpc_server_still_checks_roles_for_calls_over_network() -> None:
    assert outcome("inside", MANAGER_CALLER, trusted=True, inside=False) == "PermissionDenied"
    assert outcome("nodes", WORKER_CALLER, Meta(caller=MANAGER_CALLER), trusted=True, inside=False) == "w"


def test_untrusted_rpc_server_checks_roles_even_on_local_socket() -> None:
    assert (
        outcome("nodes", Caller(addr="uid:0"), Meta(caller=MANAGER_CALLER), trusted=False, inside=True)
        == "Unauthenticated"
    )


def test_only_certificate_issuance_methods_allow_anonymous_callers() -> None:
    assert {method.name for method in METHODS if "*" in method.roles} == {"identity.issue", "identity.return"}


def test_duplicate_handler_registration_fails_assertion() -> None:
    method_table = table(trusted=False)
    with pytest.raises(AssertionError, match="two handlers"):
        method_table.on_call(METHOD["open"], echo_handler)
    feed = Feed(name="t.open", request=Nothing, item=Nothing, owner=Owner.CA)
    with pytest.raises(AssertionError, match="two handlers"):
        method_table.on_feed(feed, lambda context, request: aiter(()))  # type: ignore[arg-type]
    cast = Cast(name="t.open", message=Nothing, owner=Owner.CA)
    with pytest.raises(AssertionError, match="two handlers"):
        method_table.on_cast(cast, lambda context, message: None)


def test_only_user_write_methods_use_strict_decoding() -> None:
    orders = {method.name for method in METHODS if isinstance(method, Call) and method.is_write}
    assert {"control.create_service", "control.update_cluster", "control.rotate_secret"} <= orders
    assert orders.isdisjoint({"identity.issue", "store.propose", "control.list_services"})


@pytest.mark.parametrize("idempotent", [True, False])
def test_unknown_fields_are_rejected_only_for_write_methods(*, idempotent: bool) -> None:
    method_table = Table()
    method = Call(name="t.t", request=Nothing, reply=Nothing, owner=Owner.CA, roles=MANAGERS, idempotent=idempotent)
    method_table.on_call(method, echo_handler)
    entry = method_table.find("t.t")
    assert isinstance(entry, CallEntry)
    context, body = (
        method_table.admit(entry, MANAGER_CALLER, Meta(), inside=False, remaining_s=None),
        msgpack.packb({"later": 1}),
    )
    if idempotent:
        entry.run(context, body).close()  # type: ignore[attr-defined]
    else:
        with pytest.raises(InvalidArgument, match=r"Nothing\.later"):
            entry.run(context, body)
