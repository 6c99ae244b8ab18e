"""Predicts which objects a deployment makes admin-only. An operator may have written their current state."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress

from swarmbus.kit.errors import FailedPrecondition, SwarmError
from swarmbus.kit.messages.deployments import CheckDeploymentRequest, ExposedVolume
from swarmbus.kit.messages.quotas import PlannedService
from swarmbus.kit.model.objects import Service, get_spec_stack
from swarmbus.kit.model.security.admin_only import HOST_ACCESS_ONLY, AdminOnly
from swarmbus.kit.model.security.claims import Claims
from swarmbus.kit.model.security.system_secrets import find_system_secrets
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.stacks import may_access_stack
from swarmbus.kit.model.storage.local_volumes import list_volume_sources
from swarmbus.operations.context import Context


async def fetch_admin_only(context: Context, specs: Collection[ServiceSpec]) -> AdminOnly:
    """Predict the effect of deploying specs. Only admins need this, because the leader denies such writes to others."""
    is_needed = any(each.task.container.secrets or each.task.container.configs or each.endpoint.ports for each in specs)
    if not is_needed or not await context.is_admin():
        return HOST_ACCESS_ONLY
    client = context.client
    cluster, services, secrets, volumes = await asyncio.gather(
        client.clusters.get(), client.services.list(), client.secrets.list(), client.volumes.list()
    )
    system = find_system_secrets(cluster.spec, services, secrets, volumes)
    current = [each.spec for each in services]
    trusted = _find_trusted([*current, *specs], system)
    return AdminOnly(system, trusted, trusted - _find_trusted(current, system))


async def select_most_trusted(context: Context, services: Sequence[Service]) -> list[Service]:
    """Return the admin-only services if there are any, because an operator may have created the others, or else all."""
    admin_only = await fetch_admin_only(context, [each.spec for each in services])
    return [each for each in services if admin_only.describe(each.spec, is_current=True)] or list(services)


async def check_login_services(context: Context, stack: str, promoted: Iterable[str], admin_only: AdminOnly) -> None:
    """Raise FailedPrecondition if a service that an operator can change would become a protected login service.

    Updating it isn't enough, because a pause or a rollback would leave the operator's version to authorize requests.
    """
    name = min((each for each in promoted if ("service", each.lower()) in admin_only.newly_trusted), default="")
    if name and (reason := await describe_operator_access(context, stack)):
        raise FailedPrecondition(
            f"{name} cannot become the login service of an admin-only service: {reason}",
            hint=f"rename it in the stack file, or run `swarmctl service rm {name}`, and deploy again",
        )


async def list_volume_warnings(context: Context, spec: ServiceSpec, old: ServiceSpec | None = None) -> list[str]:
    """Return a warning for each volume that an operator could have changed, and that an admin-only service gains."""
    return [each.describe() for each in await fetch_exposed_volumes(context, spec, old)]


async def fetch_exposed_volumes(
    context: Context, spec: ServiceSpec, old: ServiceSpec | None = None
) -> list[ExposedVolume]:
    if not list_volume_sources(spec.task) or not await context.is_admin():
        return []
    stack, name = get_spec_stack(old or spec), spec.annotations.name
    request = CheckDeploymentRequest(stack=stack, services=(PlannedService(name=name, spec=spec),))
    with suppress(SwarmError):  # The write reports its own errors.
        return list((await context.client.services.check_deployment(request)).exposed_volumes or ())
    guessed = list(estimate_exposed_volumes(spec, old))
    return guessed if guessed and await describe_operator_access(context, stack) else []


def estimate_exposed_volumes(spec: ServiceSpec, old: ServiceSpec | None) -> Iterator[ExposedVolume]:
    """Yield the volumes that a service with host access gains, for a change that the leader hasn't checked."""
    if privilege := HOST_ACCESS_ONLY.describe(spec):
        before, service = list_volume_sources(old.task) if old else [], spec.annotations.name
        for name in list_volume_sources(spec.task):
            if not (old and name in before and HOST_ACCESS_ONLY.describe(old)):
                yield ExposedVolume(name=name, service=service, privilege=privilege, is_known=name in before)


async def describe_operator_access(context: Context, stack: str) -> str:
    """Return the reason that an object of a stack isn't trusted, or an empty string if the stack has no operator."""
    for user in await context.client.users.list():
        if user.role is UserRole.OPERATOR and may_access_stack(stack, user.stacks):
            return f"operator {user.name} could have changed it"
    return ""


def _find_trusted(specs: Iterable[ServiceSpec], system_secrets: Collection[str]) -> set[tuple[str, str]]:
    by_key = {("service", each.annotations.name.lower()): each for each in specs}
    trusted = {("secret", name) for name in system_secrets}
    pending = list(filter(AdminOnly(system_secrets).describe, by_key.values()))
    while pending:
        found = {(each.kind, each.name.lower()) for each in Claims(pending.pop()).references if each.is_trusted}
        pending += (by_key[key] for key in found if key in by_key and key not in trusted)
        trusted |= found
    return trusted
