"""Manages a service's spec versions: when a new version is needed, what it contains, and how to roll back."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from msgspec.structs import replace

from swarmbus.dispatcher.core.permissions.protection import has_restricted_volumes
from swarmbus.dispatcher.core.versions.replica_counts import carry_replica_count
from swarmbus.kit.model.ids import ServiceId, build_spec_version_id
from swarmbus.kit.model.networking.ingress import LABELS
from swarmbus.kit.model.objects import Service, SpecVersion
from swarmbus.kit.model.port_protections import keep_protections
from swarmbus.kit.model.rollback_data import find_current_data, keep_current_data, list_gained_mounts
from swarmbus.kit.model.specs import Annotations, ContainerSpec, ServiceSpec
from swarmbus.kit.model.states import FailureAction, UpdateState
from swarmbus.kit.model.validation.validate import find_service_errors
from swarmbus.kit.model.workloads.canary import can_abort_update
from swarmbus.kit.model.workloads.scaling import get_canary_status
from swarmbus.kit.model.workloads.service_size import is_same_except_size, is_same_size, with_size_of
from swarmbus.kit.model.workloads.spec_equivalence import endpoint_of_tasks, without_later_input
from swarmbus.kit.model.workloads.traffic_holds import is_paused_by_check
from swarmbus.kit.state.transaction_checks import is_being_updated
from swarmbus.kit.state.view import StoreView


def build_spec_version(service: Service) -> SpecVersion:
    """Return the task template for the service's current spec version."""
    return SpecVersion(
        id=build_spec_version_id(service.id, service.spec_version),
        service_id=service.id,
        version=service.spec_version,
        annotations=service.spec.annotations,
        task=service.spec.task,
        endpoint=service.spec.endpoint,
    )


def list_unstored_templates(view: StoreView, service: Service) -> list[SpecVersion]:
    """Return the missing templates of a service's spec and, if restarted tasks can use it, of its previous spec."""
    versions = {service.spec_version: service.spec}
    if service.previous_spec is not None and is_being_updated(service):
        versions.setdefault(service.previous_spec_version, service.previous_spec)
    missing = (number for number in versions if view.spec(service.id, number) is None)
    return [build_spec_version(replace(service, spec=versions[number], spec_version=number)) for number in missing]


def needs_new_version(old: ServiceSpec, new: ServiceSpec) -> bool:
    """Return whether these specs produce different tasks."""
    is_relabeled = _without_gateway_labels(old.annotations) != _without_gateway_labels(new.annotations)
    return is_relabeled or old.task != new.task or needs_task_update(old, new)


def needs_task_update(old: ServiceSpec, new: ServiceSpec) -> bool:
    """Return whether existing tasks may need replacing. The only label that matters is a host-mode port's address."""
    tasks_differ = without_later_input(old.task) != without_later_input(new.task)
    return tasks_differ or endpoint_of_tasks(old) != endpoint_of_tasks(new)


def _without_gateway_labels(annotations: Annotations) -> Annotations:
    """Return annotations without the labels that only gateways read."""
    labels = {name: value for name, value in annotations.labels.items() if not name.startswith(LABELS)}
    return replace(annotations, labels=labels)


def iter_secret_and_config_ids(container: ContainerSpec) -> Iterator[str]:
    """Yield the IDs of the secrets and configs that a container uses."""
    yield from (reference.secret_id for reference in container.secrets)
    yield from (reference.config_id for reference in container.configs)
    yield container.privileges.credential_spec_config


def next_spec_version(view: StoreView, service: Service) -> int:
    """Return a version number that the service doesn't use yet."""
    stored = view.get_spec_versions(ServiceId(service.id))
    return max(service.spec_version, service.previous_spec_version, *stored, 0) + 1


def with_rollback_target(view: StoreView, service: Service, target: ServiceSpec) -> Service:
    """Return the service with a changed previous spec, which needs a version number of its own."""
    if target == service.previous_spec:
        return service
    return replace(service, previous_spec=target, previous_spec_version=next_spec_version(view, service))


def with_current_data(view: StoreView, service: Service) -> Service:
    """Return the service with a rollback target that keeps the data that its tasks use now."""
    assert service.previous_spec is not None
    tasks = view.tasks_of_service(service.id).values() if service.spec.task.container.mounts else ()
    current, is_fixed = find_current_data(service, tasks, partial(view.spec, service.id))
    gained = list_gained_mounts(service.previous_spec, current)
    is_fixed = is_fixed or (bool(gained) and has_restricted_volumes(view, service, gained))
    return with_rollback_target(view, service, keep_current_data(service.previous_spec, current, is_fixed))


def with_current_protections(view: StoreView, service: Service) -> Service:
    """Return the service with a rollback target that keeps the protections of its ports."""
    assert service.previous_spec is not None
    target = keep_protections(service.previous_spec, service.spec)
    if needs_new_version(service.previous_spec, target):
        return with_rollback_target(view, service, target)
    return replace(service, previous_spec=target)


def roll_back_service(
    service: Service, *, keep_previous: bool, now: float = 0.0, drops_protections: bool = False
) -> Service:
    """Return the service with its previous spec, and with the current protections of its ports.

    If the service has stored templates, call ``with_current_protections`` first, which chooses the version number.

    With ``keep_previous``, as in a manual rollback, the two specs are swapped. Otherwise, the failed or aborted spec is
    dropped. A canary version is always dropped, because a second rollback would release it without a promotion. An
    autoscaled service keeps its number of replicas; ``now`` dates any change to it.
    """
    assert service.previous_spec is not None
    keep_previous = keep_previous and get_canary_status(service) is None
    restored = replace(
        service,
        spec=service.previous_spec if drops_protections else keep_protections(service.previous_spec, service.spec),
        spec_version=service.previous_spec_version,
        previous_spec=service.spec if keep_previous else None,
        previous_spec_version=service.spec_version if keep_previous else 0,
    )
    return carry_replica_count(service, restored, now, replaces_tasks=needs_task_update(service.spec, restored.spec))


def get_rollback_target(service: Service, spec: ServiceSpec) -> tuple[ServiceSpec, int]:
    """Return the spec and the spec version that a rollback restores after a service is updated to ``spec``.

    That is usually the service's current spec. But an update that only scales the service, or changes nothing, keeps an
    earlier version as the target, so that a bad release can still be rolled back. A version that failed its check
    doesn't become the target either.
    """
    previous = service.previous_spec
    is_rejected = is_paused_by_check(service) and can_abort_update(service)
    if previous is not None and is_rejected:
        return previous, service.previous_spec_version
    if previous is None or not is_same_except_size(service.spec, spec) or is_same_except_size(previous, spec):
        return service.spec, service.spec_version
    return _resize_rollback_target(previous, service.spec, spec), service.previous_spec_version


def _resize_rollback_target(previous: ServiceSpec, old: ServiceSpec, new: ServiceSpec) -> ServiceSpec:
    """Return the rollback target with the new size, if the service was scaled and the target is valid at that size."""
    if is_same_size(old, new):
        return previous
    resized = with_size_of(previous, new)
    # A rollback isn't validated, and the target may lack something that a range needs, such as a published port.
    is_worse = len(find_service_errors(resized, previous)) > len(find_service_errors(previous, previous))
    return previous if is_worse else resized


def preserve_rollback_target(old: Service, new: Service) -> Service:
    """Return a service that was changed during an update, with its original rollback target at its new size.

    A change doesn't show that the update works, so a rollback must still return to the spec from before the update.
    If a rollback is in progress, a failure pauses it, because the spec that it replaces failed or was rejected.
    """
    assert old.update_status is not None
    assert new.update_status is not None
    is_rollback = old.update_status.state in {UpdateState.ROLLBACK_STARTED, UpdateState.ROLLBACK_PAUSED}
    status = replace(new.update_status, on_failure=FailureAction.PAUSE if is_rollback else old.update_status.on_failure)
    previous = old.previous_spec and _resize_rollback_target(old.previous_spec, old.spec, new.spec)
    return replace(new, previous_spec=previous, previous_spec_version=old.previous_spec_version, update_status=status)
