"""Adds stored registry logins to the requests of operators, who can't read them, and decides who may store one.

Invariant: a login goes only to the registry that it was stored for.
"""

from __future__ import annotations

from msgspec.structs import replace

from swarmbus.dispatcher.core.base.object_lookup import find_service
from swarmbus.dispatcher.core.base.stack_history import list_removed_logins
from swarmbus.dispatcher.core.permissions.image_logins import find_image_logins, iter_logins
from swarmbus.dispatcher.core.permissions.images import find_foreign_images, find_registry_denial
from swarmbus.dispatcher.core.permissions.protection import Protection, describe_protected_service
from swarmbus.kit.errors import InvalidArgument, PermissionDenied
from swarmbus.kit.messages.control import CreateServiceRequest, UpdateServiceRequest
from swarmbus.kit.model.objects import Service, get_stack_name
from swarmbus.kit.model.security.registry_logins import (
    find_repository_login,
    get_login,
    get_login_host,
    is_same_registry,
    with_login,
)
from swarmbus.kit.model.security.stack_ownership import format_stacks
from swarmbus.kit.model.security.stored_logins import get_image_registry, get_secret_auth, parse_registry
from swarmbus.kit.model.security.users import User, UserRole
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.stacks import STACK_LABEL, matches_any_stack, may_access_stack
from swarmbus.kit.state.state import StoreState

OPERATOR_LOGINS_MAX = 100
"""An operator can't add a login once the stacks that they can use have this many, so that others can still add theirs."""


def with_stored_login(
    state: StoreState, request: CreateServiceRequest | UpdateServiceRequest
) -> CreateServiceRequest | UpdateServiceRequest:
    spec = request.spec
    if spec is None or get_login(spec):
        return request
    if isinstance(request, UpdateServiceRequest):
        login = _find_own_login(find_service(state, request.service_id), spec)
    else:
        login = _find_stack_login(state, spec)
    return replace(request, spec=with_login(spec, login))


def _find_own_login(service: Service, spec: ServiceSpec) -> str:
    """The previous spec counts only for a return to its registry, so an update doesn't restore a removed login."""
    known = filter(None, (service.spec, service.previous_spec))
    return next((get_login(each) for each in known if is_same_registry(each, spec)), "")


def _find_stack_login(state: StoreState, spec: ServiceSpec) -> str:
    """Return the login for a new service, such as a one-off task, a renamed service, or one that a rollback creates."""
    stack, image = spec.annotations.labels.get(STACK_LABEL), spec.task.container.image
    others = [each.spec for each in state.services.values() if get_login(each.spec) and get_stack_name(each) == stack]
    removed = list_removed_logins(state, stack) if stack else ()
    if not stack or not find_repository_login(image, (*others, *removed)):
        return ""
    protection = Protection(state)
    changeable = (each for each in others if not protection.get_reason("service", each.annotations.name))
    return find_repository_login(image, (*removed, *changeable))


def find_lookup_login(state: StoreState, user: User, image: str) -> str:
    """Return the login with which an operator's deployment resolves an image.

    A login for another repository counts only on a private registry, because a stale one would make lookups of public
    images fail.
    """
    own = [
        each.spec
        for each in state.services.values()
        if get_login(each.spec) and may_access_stack(get_stack_name(each), user.stacks)
    ]
    if (login := find_repository_login(image, own)) or not (host := get_login_host(image)):
        return login
    neighbors = [each for each in own if get_login_host(each.task.container.image) == host]
    protection = Protection(state) if neighbors else None
    changeable = (x for x in neighbors if protection and not protection.get_reason("service", x.annotations.name))
    return next(map(get_login, changeable), "")


def list_lookup_logins(state: StoreState, user: User | None, image: str, stack: str, given: str) -> tuple[str, ...]:
    """Return the logins for an image lookup, in the order in which they are tried. ``user`` is None for an admin."""
    if user is not None and not may_access_stack(stack, user.stacks):
        stack = ""
    own = given or ("" if user is None else find_lookup_login(state, user, image))
    return tuple(filter(None, (own, *map(get_secret_auth, find_image_logins(state, image, stack)))))


def check_login_change(state: StoreState, user: User | None, server: str, stack: str, *, is_removal: bool) -> None:
    """Raise an error unless a user may store or remove a login. ``user`` is None for an admin."""
    if user is None:
        return
    registry = parse_registry(server)
    if user.role is not UserRole.OPERATOR or not stack:
        raise PermissionDenied("only admins can change the cluster's registry logins: use --stack, or ask an admin")
    if not may_access_stack(stack, user.stacks):
        raise InvalidArgument.at("stack", f"is not in {format_stacks(user)}", stack)
    if user.stacks and any(find_foreign_images(user, (f"{registry}/image",), state.services.values())):
        raise InvalidArgument.at("registry", "has a port that is reserved for the image stores or tasks", registry)
    if not is_removal and (denial := find_registry_denial(f"{registry}/image", state.services.values())):
        raise PermissionDenied(denial)
    for service in Protection(state).services:
        images = (each.task.container.image for each in (service.spec, service.previous_spec) if each is not None)
        if get_stack_name(service) == stack and registry in map(get_image_registry, filter(None, images)):
            raise PermissionDenied(f"the login applies to {describe_protected_service(service.name)}: ask an admin")
    own = {(host, name) for host, name, _ in iter_logins(state) if matches_any_stack(name, user.stacks or ("*",))}
    if not is_removal and len(own - {(registry, stack)}) >= OPERATOR_LOGINS_MAX:
        raise PermissionDenied(f"your stacks have {len(own)} registry logins: run `swarmctl registry logout` first")
