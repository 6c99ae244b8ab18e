"""No caller, acting for itself or another, gets more than the permissions of a current member of this cluster."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from swarmbus.gateway.core.authorization.calls import (
    Allowed,
    AuthorizationState,
    ListenerKind,
    Principal,
    authorize_call,
)
from swarmbus.kit.messages.method import ANYONE, MANAGER, WORKER

OURS, OTHERS = "ours", "another"
KEYS = (b"one", b"two", b"removed")
ME = Principal(node_id="me", role=MANAGER, cluster_id=OURS, public_key=b"mine")
POLICY = AuthorizationState(me=ME, revoked=frozenset({b"removed"}))

nodes = st.builds(
    Principal,
    node_id=st.just("n"),
    role=st.sampled_from((MANAGER, WORKER)),
    cluster_id=st.sampled_from((OURS, OTHERS)),
    public_key=st.sampled_from(KEYS),
)
unknown_peers = st.builds(Principal, public_key=st.sampled_from(KEYS))
callers = nodes | unknown_peers
roles = st.sampled_from(
    [frozenset(each) for each in ((), (MANAGER,), (WORKER,), (MANAGER, WORKER), (ANYONE,), (ANYONE, MANAGER))]
)


def is_trusted(caller: Principal) -> bool:
    """Return whether a caller is authentic and allowed in this cluster."""
    return caller.public_key != b"removed" and (not caller.role or caller.cluster_id == OURS)


@given(roles, st.sampled_from(ListenerKind), callers, st.none() | callers, st.booleans())
def test_call_is_allowed_only_for_authorized_identity(
    may: frozenset[str], door: ListenerKind, peer: Principal, stamp: Principal | None, forwarded: bool
) -> None:
    decided = authorize_call("a.method", may, listener=door, peer=peer, stamp=stamp, forwarded=forwarded, policy=POLICY)
    if door is ListenerKind.LOCAL:
        assert isinstance(decided, Allowed) == (MANAGER in may)
        if isinstance(decided, Allowed):
            assert (decided.principal.node_id, decided.principal.public_key) == ("me", b""), (
                "the operator must not get the node's key"
            )
        return
    is_delegated = stamp is not None
    caller = peer if stamp is None else stamp
    is_open = is_trusted(peer) and is_trusted(caller) and (ANYONE in may or caller.role in may)
    may_delegate = not is_delegated or (peer.role == MANAGER and forwarded)
    assert isinstance(decided, Allowed) == (is_open and may_delegate)
    if isinstance(decided, Allowed):
        assert decided.principal == caller
        assert decided.forwarded == (forwarded and peer.role == MANAGER), "only managers may forward calls"
