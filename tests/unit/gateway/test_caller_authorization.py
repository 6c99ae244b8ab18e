"""Tests every registered method against every kind of caller, on both the remote and the local listener."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus.gateway.core.authorization.calls import (
    Allowed,
    AuthorizationState,
    Denied,
    ListenerKind,
    Principal,
    authorize_call,
)
from swarmbus.kit.errors import PermissionDenied, Unauthenticated
from swarmbus.kit.messages.method import ANYONE, MANAGER, WORKER
from swarmbus.kit.messages.registry import METHODS

CLUSTER = "c1"
POLICY = AuthorizationState(
    me=Principal(node_id="me", role=MANAGER, cluster_id=CLUSTER, public_key=b"me"),
    revoked=frozenset({b"gone", b"gone-manager"}),
)
UNKNOWN_PEER = Principal(public_key=b"stranger")
WORKER_NODE = Principal(node_id="w1", role=WORKER, cluster_id=CLUSTER, public_key=b"w1")
MANAGER_NODE = Principal(node_id="m1", role=MANAGER, cluster_id=CLUSTER, public_key=b"m1")
REMOVED = Principal(node_id="w2", role=WORKER, cluster_id=CLUSTER, public_key=b"gone")
REMOVED_MANAGER = Principal(node_id="m2", role=MANAGER, cluster_id=CLUSTER, public_key=b"gone-manager")
FOREIGN_WORKER = Principal(node_id="w9", role=WORKER, cluster_id="c9", public_key=b"w9")
FOREIGN_MANAGER = Principal(node_id="m9", role=MANAGER, cluster_id="c9", public_key=b"m9")

ALLOWED = Allowed
DENIED = PermissionDenied
UNAUTHENTICATED = Unauthenticated

# For each set of roles, the expected result for each direct caller of the remote API.
DIRECT: dict[frozenset[str], dict[Principal, type]] = {
    frozenset(): {UNKNOWN_PEER: DENIED, WORKER_NODE: DENIED, MANAGER_NODE: DENIED, REMOVED: DENIED, REMOVED_MANAGER: DENIED, FOREIGN_WORKER: DENIED, FOREIGN_MANAGER: DENIED},
    frozenset({MANAGER}): {
        UNKNOWN_PEER: UNAUTHENTICATED, WORKER_NODE: DENIED, MANAGER_NODE: ALLOWED, REMOVED: DENIED, REMOVED_MANAGER: DENIED, FOREIGN_WORKER: DENIED, FOREIGN_MANAGER: DENIED,
    },
    frozenset({MANAGER, WORKER}): {
        UNKNOWN_PEER: UNAUTHENTICATED, WORKER_NODE: ALLOWED, MANAGER_NODE: ALLOWED, REMOVED: DENIED, REMOVED_MANAGER: DENIED, FOREIGN_WORKER: DENIED, FOREIGN_MANAGER: DENIED,
    },
    frozenset({ANYONE}): {
        UNKNOWN_PEER: ALLOWED, WORKER_NODE: ALLOWED, MANAGER_NODE: ALLOWED, REMOVED: DENIED, REMOVED_MANAGER: DENIED, FOREIGN_WORKER: DENIED, FOREIGN_MANAGER: DENIED,
    },
}  # fmt: skip


def decision(
    method: Any,
    peer: Principal,
    stamp: Principal | None = None,
    *,
    forwarded: bool = False,
    listener: ListenerKind = ListenerKind.REMOTE,
) -> Allowed | Denied:
    return authorize_call(
        method.name, method.roles, listener=listener, peer=peer, stamp=stamp, forwarded=forwarded, policy=POLICY
    )


def outcome(decided: Allowed | Denied) -> type:
    return Allowed if isinstance(decided, Allowed) else type(decided.error)


@pytest.mark.parametrize("method", METHODS, ids=lambda method: method.name)
def test_direct_caller_is_authorized_by_role(method: Any) -> None:
    for peer, expected in DIRECT[method.roles].items():
        decided = decision(method, peer)
        assert outcome(decided) is expected, f"{method.name} for {peer}"
        if isinstance(decided, Allowed):
            assert decided.principal == peer
            assert not decided.forwarded


@pytest.mark.parametrize("method", METHODS, ids=lambda method: method.name)
def test_forwarded_caller_is_authorized_by_own_role(method: Any) -> None:
    for stamp, expected in DIRECT[method.roles].items():
        decided = decision(method, MANAGER_NODE, stamp, forwarded=True)
        assert outcome(decided) is expected, f"{method.name} for {stamp}"
        if isinstance(decided, Allowed):
            assert decided.principal == stamp
            assert decided.forwarded


@pytest.mark.parametrize("method", METHODS, ids=lambda method: method.name)
def test_forged_forwarded_caller_identity_is_rejected(method: Any) -> None:
    for forger in (UNKNOWN_PEER, WORKER_NODE, REMOVED, REMOVED_MANAGER, FOREIGN_MANAGER):
        for forwarded in (True, False):
            assert outcome(decision(method, forger, MANAGER_NODE, forwarded=forwarded)) is PermissionDenied
    assert outcome(decision(method, MANAGER_NODE, WORKER_NODE, forwarded=False)) is PermissionDenied


@pytest.mark.parametrize("method", METHODS, ids=lambda method: method.name)
def test_control_socket_caller_is_authorized_as_local_manager(method: Any) -> None:
    for stamp in (None, WORKER_NODE, FOREIGN_MANAGER):
        decided = decision(method, Principal(), stamp, forwarded=True, listener=ListenerKind.LOCAL)
        assert outcome(decided) is (Allowed if MANAGER in method.roles else PermissionDenied)
        if isinstance(decided, Allowed):
            assert decided.principal == Principal(node_id="me", role=MANAGER, cluster_id=CLUSTER)
            assert not decided.forwarded


def test_worker_cannot_mark_call_as_forwarded() -> None:
    method = next(method for method in METHODS if method.roles >= {WORKER, MANAGER})
    decided = decision(method, WORKER_NODE, forwarded=True)
    assert decided == Allowed(principal=WORKER_NODE, forwarded=False)


@pytest.mark.parametrize("method", METHODS, ids=lambda method: method.name)
def test_demoted_manager_is_treated_as_worker_despite_certificate(method: Any) -> None:
    known = replace(POLICY, managers=frozenset({"me", "m3"}))
    demoted, manager = MANAGER_NODE, replace(MANAGER_NODE, node_id="m3")
    arguments = {"name": method.name, "roles": method.roles, "listener": ListenerKind.REMOTE, "policy": known}
    expected = outcome(decision(method, WORKER_NODE))
    assert outcome(authorize_call(**arguments, peer=demoted, stamp=None, forwarded=False)) is expected
    assert outcome(authorize_call(**arguments, peer=manager, stamp=demoted, forwarded=True)) is expected
    forwards = authorize_call(**arguments, peer=demoted, stamp=manager, forwarded=True)
    assert outcome(forwards) is DENIED
    if method.roles:
        assert "demoted to a worker: use another manager" in forwards.error.message
