"""Authorizes calls through the gateway, based on the roles that each method's declaration allows.

The gateway's listeners call this module for every request, after the bus has verified that the peer's certificate
matches its key.

Invariants:

- Anything that isn't explicitly allowed is denied.
- Only a manager that forwards a call can act on behalf of another caller.
- A removed node has no permissions, even when its call is forwarded.
- The store, not the certificate, determines which nodes are managers.
- A user has the permissions that ``role_permissions`` defines for their role, and none after their record is deleted.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum, auto

from msgspec.structs import replace

from swarmbus.gateway.core.authorization import role_permissions
from swarmbus.kit.errors import PermissionDenied, SwarmError, Unauthenticated, Unavailable
from swarmbus.kit.messages.method import ANYONE, MANAGER, USER, WORKER
from swarmbus.kit.model.security.sign_ins import UserSession
from swarmbus.kit.model.security.users import User
from swarmbus.kit.model.value import FrozenStruct

_NOT_FORWARDER_ERROR = "only a forwarding manager can act on behalf of another caller"
_DEMOTED_ERROR = "this manager has been demoted to a worker: use another manager"


class ListenerKind(Enum):
    REMOTE = auto()
    """The remote API. The peer's key is verified, as is its certificate if it has one."""
    LOCAL = auto()
    """A local socket in a directory that only the node's user can access. That user is the node's operator."""


class Principal(FrozenStruct):
    """A caller's identity for authorization."""

    node_id: str = ""
    role: str = ""
    cluster_id: str = ""
    public_key: bytes = b""


class AuthorizationState(FrozenStruct):
    """The state that authorization depends on, in addition to the request."""

    me: Principal
    """The identity of the local node."""
    revoked: frozenset[bytes] = frozenset()
    """The keys of removed nodes whose certificates haven't expired yet."""
    managers: frozenset[str] = frozenset()
    """The nodes that are managers according to the store. Empty while that is unknown."""
    users: Mapping[bytes, User] | None = None
    """The users, by public key and by token digest.

    None while this manager has no contact with a leader, because users may have been removed in the meantime.
    """
    sessions: Mapping[bytes, UserSession] = {}
    """The dashboard sessions of those users, by token digest. ``users`` has these digests too."""
    now: float = 0.0
    """The current time in seconds since the epoch."""


class Allowed(FrozenStruct):
    """The call is allowed, on behalf of ``principal``."""

    principal: Principal
    forwarded: bool = False
    """Whether another manager's gateway forwarded the call, in which case it must not be forwarded again."""
    user: User | None = None
    """The user who made the call, if any.

    The call then runs with this manager's identity, like a call on its control socket.
    """
    credential: bytes = b""
    """The key or token digest that the user presented."""
    session: UserSession | None = None


class Denied(FrozenStruct):
    error: SwarmError


def authorize_call(
    name: str,
    roles: frozenset[str],
    *,
    listener: ListenerKind,
    peer: Principal,
    stamp: Principal | None,
    forwarded: bool,
    policy: AuthorizationState,
) -> Allowed | Denied:
    """Return whether a method with these roles can be called, and on whose behalf.

    ``stamp`` is the principal that the peer claims to act for. ``forwarded`` is whether it claims to forward the call.
    """
    if not roles:
        return Denied(error=PermissionDenied(f"{name} is only available to the processes of this node"))
    if listener is ListenerKind.LOCAL:
        return _authorize_control_socket_call(name, roles, stamp, policy)
    if peer.role == USER:
        if (user := (policy.users or {}).get(peer.public_key)) is not None and user.public_key != peer.public_key:
            return Denied(error=Unauthenticated("a token digest cannot be used as a key"))
        return _authorize_user_call(name, peer, policy, is_on_behalf_of_another=stamp is not None or forwarded)
    denial = _check_identity(peer, policy)
    if denial is not None:
        return denial
    presented, peer = peer, _with_current_role(peer, policy)
    principal = peer
    if stamp is not None:
        if peer.role != MANAGER or not forwarded:
            return Denied(
                error=PermissionDenied(_DEMOTED_ERROR if presented.role != peer.role else _NOT_FORWARDER_ERROR)
            )
        # See ``_RequestState.meta`` in the proxy for why a forwarded call can have the user role.
        principal = _with_current_role(replace(stamp, role=MANAGER) if stamp.role == USER else stamp, policy)
        denial = _check_identity(principal, policy)
        if denial is not None:
            return denial
    if ANYONE in roles or principal.role in roles:
        return Allowed(principal=principal, forwarded=forwarded and peer.role == MANAGER)
    if not principal.role:
        return Denied(error=Unauthenticated(f"{name} requires a node certificate"))
    return Denied(error=PermissionDenied(f"{name} is not available to a {principal.role}"))


def _authorize_control_socket_call(
    name: str, roles: frozenset[str], stamp: Principal | None, policy: AuthorizationState
) -> Allowed | Denied:
    """Authorize a call on the control socket.

    The caller is the node's operator. It gets the manager's identity but not its key, so it can't request a certificate
    for that key.

    The operator can also act on behalf of a user who presented a token, as the web process does. That is safe because
    it only reduces the permissions.
    """
    if stamp is not None and stamp.role == USER:
        return _authorize_user_call(name, stamp, policy, is_on_behalf_of_another=False)
    if MANAGER not in roles:
        return Denied(
            error=PermissionDenied(f"{name} is not available on the control socket: it requires the caller's own key")
        )
    return Allowed(principal=replace(policy.me, public_key=b""))


def _authorize_user_call(
    name: str, peer: Principal, policy: AuthorizationState, *, is_on_behalf_of_another: bool
) -> Allowed | Denied:
    if is_on_behalf_of_another:
        return Denied(error=PermissionDenied(_NOT_FORWARDER_ERROR))
    if policy.users is None:
        return Denied(error=Unavailable("this manager cannot reach a leader, so it cannot authenticate users"))
    credential = peer.public_key
    if (error := _find_credential_error(name, credential, policy)) is not None:
        return Denied(error=error)
    return Allowed(
        principal=replace(policy.me, public_key=b""),
        user=policy.users[credential],
        credential=credential,
        session=policy.sessions.get(credential),
    )


def _find_credential_error(name: str, credential: bytes, policy: AuthorizationState) -> SwarmError | None:
    if (session := policy.sessions.get(credential)) is not None and policy.now >= session.ends_at:
        return Unauthenticated("this session has expired: sign in again")
    return role_permissions.find_authorization_error(name, (policy.users or {}).get(credential), policy.now)


def recheck_stream(name: str, user: User, credential: bytes, policy: AuthorizationState) -> SwarmError | None:
    """Return the error that closes an open stream, if its user has lost access or has other permissions by now.

    The stream was authorized and is filtered for the former permissions, so the client must open it again. If the list
    of users is unavailable, the stream continues.
    """
    if policy.users is None:
        return None
    if (error := _find_credential_error(name, credential, policy)) is not None:
        return error
    return None if policy.users[credential].has_permissions_of(user) else build_permissions_changed_error(user)


def build_permissions_changed_error(user: User) -> Unavailable:
    return Unavailable(f"the permissions of {user.name} have changed: try again")


def _with_current_role(principal: Principal, policy: AuthorizationState) -> Principal:
    """Return a caller with its current role. A demoted manager still presents its old certificate."""
    if principal.role == MANAGER and policy.managers and principal.node_id not in policy.managers:
        return replace(principal, role=WORKER)
    return principal


def _check_identity(principal: Principal, policy: AuthorizationState) -> Denied | None:
    if principal.public_key in policy.revoked:
        return Denied(
            error=PermissionDenied(f"node {principal.node_id or 'with this key'} was removed from the cluster")
        )
    if principal.role and principal.cluster_id != policy.me.cluster_id:
        return Denied(error=PermissionDenied(f"{principal.node_id} belongs to another cluster"))
    return None
