"""Tests which methods users of the remote API may call. The default is to deny, unless their role allows the method."""

from __future__ import annotations

from functools import partial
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
    recheck_stream,
)
from swarmbus.gateway.core.authorization.role_permissions import MINIMUM_ROLE, NOT_FOR_USERS
from swarmbus.kit.errors import PermissionDenied, Unauthenticated, Unavailable
from swarmbus.kit.messages import sign_ins
from swarmbus.kit.messages.method import MANAGER, MANAGERS, USER, Call, Owner
from swarmbus.kit.messages.registry import METHODS
from swarmbus.kit.model.security.sign_ins import UserSession
from swarmbus.kit.model.security.users import User, UserRole

NOW = 1000.0
USERS = {role: User(name=f"{role}1", role=role, public_key=role.encode(), ends_at=NOW + 1) for role in UserRole}
POLICY = AuthorizationState(
    me=Principal(node_id="me", role=MANAGER, cluster_id="c1", public_key=b"me"),
    users={user.public_key: user for user in USERS.values()},
    now=NOW,
)
CONTROL = [
    method
    for method in METHODS
    if method.name.startswith("control.")
    or (method.roles == MANAGERS and method.owner in {Owner.DISPATCHER, Owner.GATEWAY})
]


def decided(method: Any, key: bytes, policy: AuthorizationState = POLICY, **overrides: Any) -> Allowed | Denied:
    peer = Principal(node_id="user:x", role=USER, cluster_id="c1", public_key=key)
    claims = {"stamp": None, "forwarded": False, **overrides}
    return authorize_call(method.name, method.roles, listener=ListenerKind.REMOTE, peer=peer, policy=policy, **claims)


@pytest.mark.parametrize("method", CONTROL, ids=lambda method: method.name)
def test_every_control_method_declares_required_user_role(method: Any) -> None:
    hint = "name it in gateway/core/authorization/role_permissions.py: what may a viewer, an operator, an admin do with it?"
    assert (method.name in MINIMUM_ROLE) is not (method.name in NOT_FOR_USERS), hint


@pytest.mark.parametrize("method", METHODS, ids=lambda method: method.name)
def test_user_can_call_only_methods_that_role_allows_and_call_runs_as_local_manager(method: Any) -> None:
    least = MINIMUM_ROLE.get(method.name)
    for role, user in USERS.items():
        outcome = decided(method, user.public_key)
        assert isinstance(outcome, Allowed) is (least is not None and role.covers(least)), role
        if isinstance(outcome, Allowed):
            assert (outcome.principal, outcome.user) == (replace(POLICY.me, public_key=b""), user)


def test_viewer_can_write_only_sign_ins() -> None:
    write_methods = {method.name for method in METHODS if isinstance(method, Call) and method.is_write}
    write_methods -= {method.name for method in sign_ins.USER_METHODS}
    assert write_methods
    assert not [name for name in write_methods if MINIMUM_ROLE.get(name) is UserRole.VIEWER]


@pytest.mark.parametrize("method", METHODS, ids=lambda method: method.name)
def test_removed_or_expired_user_cannot_call_any_method(method: Any) -> None:
    admin = USERS[UserRole.ADMIN].public_key
    for outcome in (
        decided(method, b"removed"),
        decided(method, admin, replace(POLICY, now=NOW + 1)),
        decided(method, admin, stamp=POLICY.me, forwarded=True),
        decided(method, admin, forwarded=True),
        decided(method, admin, replace(POLICY, users=None)),
    ):
        assert isinstance(outcome, Denied)
        assert isinstance(outcome.error, PermissionDenied | Unauthenticated | Unavailable)


def test_denial_tells_user_to_contact_admin() -> None:
    create = next(method for method in METHODS if method.name == "control.create_service")
    rejection = decided(create, USERS[UserRole.VIEWER].public_key)
    assert isinstance(rejection, Denied)
    assert str(rejection.error) == "viewer1 has read-only access: ask an admin for the role operator"


@pytest.mark.parametrize("method", METHODS, ids=lambda method: method.name)
def test_control_socket_call_on_behalf_of_user_has_user_permissions(method: Any) -> None:
    for role, user in USERS.items():
        stamp = Principal(role=USER, public_key=user.public_key)
        outcome = authorize_call(
            method.name,
            method.roles,
            listener=ListenerKind.LOCAL,
            peer=Principal(),
            stamp=stamp,
            forwarded=False,
            policy=POLICY,
        )
        least = MINIMUM_ROLE.get(method.name)
        assert isinstance(outcome, Allowed) is (least is not None and role.covers(least)), role
        assert isinstance(outcome, Denied) or outcome.user == user


SESSION = UserSession(id="s", user="admin1", created_at=0.0, ends_at=NOW + 0.5, used_at=0.0)
WITH_SESSION = replace(POLICY, users={b"digest": USERS[UserRole.ADMIN]}, sessions={b"digest": SESSION})


def test_session_digest_is_not_accepted_as_key() -> None:
    assert isinstance(decided(sign_ins.LIST_SESSIONS, b"digest", WITH_SESSION), Denied)


def test_stream_ends_when_session_expires_or_permissions_change() -> None:
    admin = USERS[UserRole.ADMIN]
    recheck = partial(recheck_stream, "control.watch", admin, b"digest")
    assert recheck(WITH_SESSION) is None
    assert isinstance(recheck(replace(WITH_SESSION, now=SESSION.ends_at)), Unauthenticated)
    assert isinstance(recheck(POLICY), Unauthenticated)
    demoted = replace(admin, role=UserRole.OPERATOR)
    assert isinstance(recheck(replace(WITH_SESSION, users={b"digest": demoted})), Unavailable)
