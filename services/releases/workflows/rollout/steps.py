"""Applies one step of a release to a service. Applying a step again changes nothing."""

from __future__ import annotations

from contextlib import suppress

from swarmbus.client.client import Client
from swarmbus.kit.errors import AlreadyExists, NotFound, PermissionDenied
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.previous_release.status_parsing import is_paused_without_evidence
from swarmbus.kit.model.releases.records import (
    PlanAction,
    ReleaseStep,
    concurrent_change_error,
    is_same_deployment,
)
from swarmbus.kit.model.releases.verify_settings import is_only_verify_change
from swarmbus.kit.model.security.registry_logins import without_login
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.states import UpdateState
from swarmbus.kit.model.status.status_reasons import get_update_reason
from swarmbus.kit.model.workloads.scaling import get_canary_status
from swarmbus.kit.model.workloads.spec_equivalence import with_secret_versions_of
from swarmbus.kit.model.workloads.traffic_holds import is_paused_by_check
from swarmbus.operations.context import Context


async def apply_service_step(
    context: Context, step: ReleaseStep, current: Service | None, *, drops_protections: bool
) -> Service | None:
    """Apply a step to the service that has its name. Raises Conflict if the service changed after planning."""
    services = context.client.services
    if step.spec is None:
        assert step.service_id is not None, "a removal step has a service ID"
        with suppress(NotFound):
            await services.remove(step.service_id)
        return None
    if step.service_id is None:
        if current is not None and is_same_deployment(step.spec, current.spec):
            return current
        try:
            return await services.create(step.spec, drop_settings=drops_protections)
        except AlreadyExists:
            raise concurrent_change_error(step.name, "created") from None
    if current is None or current.id != step.service_id:
        raise concurrent_change_error(step.name, "removed")
    if step.verb is PlanAction.LEAVE:
        if current.spec == step.spec and _was_rolled_back(current):
            # Deploying the version that runs supersedes the failed update. Storing the same spec clears its issue.
            with suppress(PermissionDenied):
                return await replace_spec(context, current, step.spec, step.spec)
        # The cause or the check may have changed.
        if current.spec == step.spec and (is_paused_by_check(current) or _lacks_evidence(current)):
            with suppress(PermissionDenied):
                return await services.resume(current.id, version=current.meta.version)
        return current
    assert step.old is not None, "an update step has an old spec"
    # An operator can't read the login, so a step that changes nothing else doesn't show whether it was applied.
    if step.spec != step.old and (current.spec == step.spec or current.spec == without_login(step.spec) != step.old):
        return current
    updated = await replace_spec(context, current, step.old, step.spec, drops_protections=drops_protections)
    if _lacks_evidence(updated) and is_only_verify_change(step.old, step.spec):
        return await services.resume(updated.id, version=updated.meta.version)
    return updated


async def skip_canary(client: Client, service: Service) -> Service:
    """Promote the canary release that an update started, if any. For updates that restore a known version."""
    return service if get_canary_status(service) is None else await client.services.promote(service.id, full=True)


async def replace_spec(
    context: Context, service: Service, old: ServiceSpec, new: ServiceSpec, *, drops_protections: bool = False
) -> Service:
    """Give a service a new spec. Raises Conflict unless it has the old or the new one, apart from its credentials."""

    def replace_if_unchanged(current: ServiceSpec) -> ServiceSpec:
        expected = (without_login(with_secret_versions_of(each, current)) for each in (old, new))
        if without_login(current) not in expected:
            raise concurrent_change_error(service.name)
        return new  # The leader selects the current version of each secret.

    return await context.client.services.update(service.id, replace_if_unchanged, drop_settings=drops_protections)


def _lacks_evidence(service: Service) -> bool:
    return service.update_status is not None and is_paused_without_evidence(service.update_status)


def _was_rolled_back(service: Service) -> bool:
    update = service.update_status
    return (
        update is not None and update.state is UpdateState.ROLLBACK_COMPLETED and get_update_reason(update).has_failed
    )
