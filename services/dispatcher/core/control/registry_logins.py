"""Stores, lists, and removes the registry logins of the cluster and its stacks."""

from __future__ import annotations

from swarmbus.dispatcher.core.base.results import RequestResult
from swarmbus.dispatcher.core.control.secrets_configs import list_versions
from swarmbus.dispatcher.core.permissions.image_logins import (
    iter_logins,
)
from swarmbus.dispatcher.core.versions.secret_rotation import SECRETS
from swarmbus.kit.errors import AlreadyExists, NotFound, ResourceExhausted, reject
from swarmbus.kit.messages.registry_logins import LoginList, LoginRequest, LogoutRequest
from swarmbus.kit.model.ids import SecretId
from swarmbus.kit.model.objects import Secret
from swarmbus.kit.model.security.stored_logins import (
    RegistryLogin,
    build_login_secret,
    build_login_secret_name,
    decode_auth,
    find_login_problems,
    get_login_scope,
    get_secret_auth,
    parse_registry,
)
from swarmbus.kit.state.transaction import build_remove_op, create
from swarmbus.kit.state.view import StoreView

LOGINS_MAX = 1000
"""The maximum number of logins, so that their list fits in one message."""


def list_logins(view: StoreView) -> LoginList:
    logins = (
        RegistryLogin(
            registry=registry,
            stack=stack,
            username=decode_auth(get_secret_auth(secret)).get("username", ""),
            updated_at=secret.meta.created_at,
        )
        for registry, stack, secret in iter_logins(view)
    )
    return LoginList(logins=tuple(sorted(logins, key=lambda each: (each.registry, each.stack))))


def set_login(view: StoreView, request: LoginRequest, fresh_id: SecretId) -> RequestResult:
    """Return the writes that store a login. A secret's data never changes, so a new secret replaces the old one."""
    reject(find_login_problems(request.stack, request.registry_auth))
    spec = build_login_secret(parse_registry(request.registry), request.stack, request.registry_auth)
    old, fresh = view.find_secret_by_name(spec.annotations.name), Secret(id=fresh_id, spec=spec)
    if old is None and sum(1 for _ in iter_logins(view)) >= LOGINS_MAX:
        raise ResourceExhausted(f"the cluster has {LOGINS_MAX} registry logins: run `swarmctl registry logout` first")
    if old is not None and get_login_scope(old) is None:
        raise AlreadyExists(f"secret {old.name} has the name that this login needs: remove that secret")
    replaced = () if old is None else list_versions(view, SECRETS, old)
    return RequestResult(ops=(*map(build_remove_op, replaced), create(fresh)), obj=fresh)


def remove_login(view: StoreView, request: LogoutRequest) -> RequestResult:
    registry = parse_registry(request.registry)
    old = view.find_secret_by_name(build_login_secret_name(registry, request.stack))
    if old is None or get_login_scope(old) is None:
        owner = f"stack {request.stack}" if request.stack else "the cluster"
        raise NotFound(f"{owner} has no login for {registry}: see `swarmctl registry ls`")
    return RequestResult(ops=tuple(map(build_remove_op, list_versions(view, SECRETS, old))), obj=old)
