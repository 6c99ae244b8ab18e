"""Switches services and volumes between versions of a secret or config, and rolls back a failed rotation.

A rotation succeeds or fails as a whole. It fails if a service's update fails and the new version was the only change in
that update. The previous version then becomes current again, and all other services that switched are rolled back too.
The failed version's content is marked as rejected, so that ``why`` can name the secret to rotate again.

Invariants:

- A rotation never changes the state, the canary step, or the rollback target's code of an update that is in progress.
  Only the undoing of a failed rotation gives way to a secret's next rotation.
- A config is part of a service's version, so a rollback restores it. A secret isn't: its rotation leaves the previous
  spec in place, and only the failure of that rotation restores the old version.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import TypeVar, cast

from msgspec import Struct
from msgspec.structs import replace

from swarmbus.dispatcher.core.base.object_lookup import find_by_name
from swarmbus.dispatcher.core.permissions.protection import may_revert_rotation
from swarmbus.dispatcher.core.versions.canary_transitions import (
    STARTING,
    apply_canary_rules,
    stop_abandoned_canary_tasks,
    with_canary_status,
)
from swarmbus.dispatcher.core.versions.scaling_checks import find_canary_volume_conflicts
from swarmbus.dispatcher.core.versions.specs import list_unstored_templates, next_spec_version, with_rollback_target
from swarmbus.kit.errors import Problem
from swarmbus.kit.model.ids import ConfigId, SecretId
from swarmbus.kit.model.objects import Config, Object, Secret, Service, SpecVersion, UpdateStatus, Volume
from swarmbus.kit.model.security.secret_fingerprints import with_rejected_fingerprint
from swarmbus.kit.model.spec_edits import replace_task
from swarmbus.kit.model.specs import ConfigSpec, SecretSpec, ServiceSpec, is_job
from swarmbus.kit.model.states import FailureAction, UpdateState
from swarmbus.kit.model.status.reasons import ReasonCode, UpdateReason
from swarmbus.kit.model.status.status_reasons import get_update_reason
from swarmbus.kit.model.status.status_text import format_update_failure, with_update_reason
from swarmbus.kit.model.validation.validate import validate_config_spec, validate_secret_spec
from swarmbus.kit.model.workloads.canary import can_abort_update, is_update_held
from swarmbus.kit.model.workloads.scaling import get_canary_status
from swarmbus.kit.model.workloads.spec_equivalence import is_same_work, with_secret_versions_of
from swarmbus.kit.state.view import StoreView

PayloadT = TypeVar("PayloadT", Secret, Config)


class SecretOrConfigKind[PayloadT: (Secret, Config)](Struct, frozen=True):
    """The operations that differ between secrets and configs."""

    noun: str
    object_class: type[PayloadT]

    def all(self, view: StoreView) -> Mapping[str, PayloadT]:
        return cast("Mapping[str, PayloadT]", view.secrets if self.noun == "secret" else view.configs)

    def problems(self, spec: SecretSpec | ConfigSpec) -> tuple[Problem, ...]:
        return validate_secret_spec(spec) if isinstance(spec, SecretSpec) else validate_config_spec(spec)

    def used_by(self, spec: ServiceSpec | SpecVersion) -> set[str]:
        """Return the IDs of the secrets or configs that a service's tasks use."""
        container = spec.task.container
        if self.noun == "secret":
            return {reference.secret_id for reference in container.secrets}
        runtime = {container.privileges.credential_spec_config} - {""}
        return {reference.config_id for reference in container.configs} | runtime

    def replace_version_references(self, spec: ServiceSpec, old: set[str], new: str) -> ServiceSpec:
        """Return a service's spec with references to the old versions replaced by the new version."""
        container = spec.task.container
        if self.noun == "secret":
            secrets = tuple(replace(r, secret_id=SecretId(new)) if r.secret_id in old else r for r in container.secrets)
            container = replace(container, secrets=secrets)
        else:
            configs = tuple(replace(r, config_id=ConfigId(new)) if r.config_id in old else r for r in container.configs)
            container = replace(container, configs=configs)
        return replace_task(spec, container=container)

    def switch_rollback_target(
        self, service: Service, switch: Callable[[ServiceSpec], ServiceSpec]
    ) -> ServiceSpec | None:
        """Return the new rollback target of an update that a rotation joins, or None if it stays as it is."""
        return switch(service.previous_spec) if service.previous_spec and self.noun == "secret" else None

    def start_update(self, view: StoreView, service: Service, spec: ServiceSpec, status: UpdateStatus) -> Service:
        """Return a service that is being updated to its rotated spec. Only a config's rotation is a release."""
        fresh = replace(service, spec=spec, spec_version=next_spec_version(view, service))
        if self.noun == "secret":
            status = replace(status, on_failure=FailureAction.PAUSE)
            return fresh if is_job(spec) or is_rotating_secrets(service) else replace(fresh, update_status=status)
        if is_undoing_rotation(service):
            return fresh
        fresh = replace(fresh, previous_spec=service.spec, previous_spec_version=service.spec_version)
        if is_job(spec):
            return fresh
        fresh = replace(fresh, update_status=replace(status, on_failure=FailureAction.ROLLBACK))
        # A rotation isn't validated, and a volume may have been pinned since the service got its canary steps.
        return fresh if any(find_canary_volume_conflicts(view, spec)) else apply_canary_rules(service, fresh)


SECRETS = SecretOrConfigKind("secret", Secret)
CONFIGS = SecretOrConfigKind("config", Config)


def find_volumes_using_secrets(view: StoreView, secrets: Collection[str]) -> list[Volume]:
    return [each for each in view.volumes.values() if any(secret.secret_id in secrets for secret in each.spec.secrets)]


def replace_volume_secret(volume: Volume, old: set[str], new: SecretId) -> Volume:
    """Return a volume that passes the new secret version to its driver from the next operation on."""
    secrets = tuple(replace(each, secret_id=new) if each.secret_id in old else each for each in volume.spec.secrets)
    return replace(volume, spec=replace(volume.spec, secrets=secrets))


def is_rotating_secrets(service: Service) -> bool:
    """Return whether a service's update only rotates secrets. Its previous spec is then from an earlier update.

    The update pauses on failure, so that it doesn't roll back to that spec. That action also identifies the rotation.
    """
    status = service.update_status
    return status is not None and (status.state, status.on_failure) == (UpdateState.UPDATING, FailureAction.PAUSE)


def is_undoing_rotation(service: Service) -> bool:
    """Return whether a service's rollback, which may be paused, follows a failed rotation."""
    status = service.update_status
    if status is None or status.state not in {UpdateState.ROLLBACK_STARTED, UpdateState.ROLLBACK_PAUSED}:
        return False
    return get_update_reason(status).code is ReasonCode.ROTATION_FAILED


def build_rotation_failure_reason(service: Service, version: str, cause: UpdateReason) -> UpdateReason:
    """Return the reason of a service whose own task failed. Its code identifies the rollback as a rotation's."""
    detail = f"service {service.name} failed to start with {version}, {format_update_failure(cause)}"
    return replace(cause, code=ReasonCode.ROTATION_FAILED, detail=detail)


def describe_new_secrets(view: StoreView, service: Service, before: ServiceSpec) -> str:
    new = (view.secrets[SecretId(each)] for each in sorted(SECRETS.used_by(service.spec) - SECRETS.used_by(before)))
    return " and ".join(f"version {each.number} of secret {each.name}" for each in new)


def has_own_update(service: Service) -> bool:
    """Return whether a rotation must join a service's update or rollback, instead of starting an update."""
    if is_undoing_rotation(service):
        return False
    is_rollback = service.update_status is not None and service.update_status.state is UpdateState.ROLLBACK_STARTED
    return is_rollback or is_update_held(service) or can_abort_update(service)


def join_update(view: StoreView, service: Service, spec: ServiceSpec, previous: ServiceSpec | None) -> Service:
    """Return a service whose update continues with rotated specs. A canary's step starts again, with new tasks."""
    service = service if previous is None else with_rollback_target(view, service, previous)
    if spec == service.spec:
        return service
    fresh = replace(service, spec=spec, spec_version=next_spec_version(view, service))
    canary = get_canary_status(service)
    if canary is None:
        return fresh
    return with_canary_status(fresh, replace(canary, version=fresh.spec_version, percent=0.0, started_at=0.0), STARTING)


def find_spec_before_rotation(view: StoreView, service: Service) -> ServiceSpec | None:
    """Return the spec without the secret versions that the service's update introduces, if that is all it does."""
    spec, status = service.spec, service.update_status
    if status is None or not is_rotating_secrets(service):
        return None
    for new in sorted(view.secrets.values(), key=lambda each: -each.number):
        if new.id in SECRETS.used_by(spec) and new.meta.created_at >= status.started_at:
            earlier = (each for each in view.secrets.values() if each.superseded_by == new.id)
            old = next((each for each in earlier if each.number < new.number), new)
            spec = SECRETS.replace_version_references(spec, {new.id}, old.id)
    return None if spec == service.spec else spec


def rotation_rollback_writes(view: StoreView, failed: Service, now: float) -> tuple[Object, ...]:
    """Return the writes that undo a rotation when a service's update fails.

    There are none if the spec had other changes as well, because the cause of the failure is then unknown.
    """
    if before := find_spec_before_rotation(view, failed):
        return tuple(_revert_version(view, SECRETS, replace(failed, previous_spec=before), now))
    return tuple(_revert_version(view, CONFIGS, failed, now))


def _find_rotation[PayloadT: (Secret, Config)](
    view: StoreView, kind: SecretOrConfigKind[PayloadT], failed: Service
) -> tuple[PayloadT, PayloadT] | None:
    """Return the new and previous versions, if the service's spec came from a rotation to the current version."""
    before, payloads = failed.previous_spec, kind.all(view)
    template = view.spec(failed.id, failed.spec_version)
    if before is None or template is None:
        return None
    for new in filter(None, map(payloads.get, sorted(kind.used_by(failed.spec) - kind.used_by(before)))):
        earlier = filter(None, map(payloads.get, sorted(kind.used_by(before))))
        old = find_by_name(earlier, new.name)
        if old is None or new.superseded_by is not None or new.number < old.number:
            continue
        # A rotation writes the new version and the task template in one transaction, and changes nothing else.
        is_same_transaction = template.meta.created_at == new.meta.created_at
        if is_same_transaction and kind.replace_version_references(failed.spec, {new.id}, old.id).task == before.task:
            return new, old
    return None


def _revert_version[PayloadT: (Secret, Config)](
    view: StoreView, kind: SecretOrConfigKind[PayloadT], failed: Service, now: float
) -> Iterator[Object]:
    """Yield the writes that make the old version current again and move all users off the new one."""
    if (rotation := _find_rotation(view, kind, failed)) is None:
        return
    new, old = rotation
    readers = [each for each in view.services.values() if new.id in kind.used_by(each.spec)]
    if not may_revert_rotation(view, failed, kind.noun, new.name, readers):
        return
    labels = with_rejected_fingerprint(old.spec.annotations.labels, new.spec.data, new.id)
    annotations = replace(old.spec.annotations, labels=labels)
    # Only one version can be current at a time, so the new one is superseded first.
    yield replace(new, superseded_by=old.id)
    yield replace(old, superseded_by=None, spec=replace(old.spec, annotations=annotations))
    for volume in find_volumes_using_secrets(view, {new.id}):
        yield replace_volume_secret(volume, {new.id}, SecretId(old.id))
    detail = f"service {failed.name} failed to start with version {new.number} of {kind.noun} {old.name}"
    reason = UpdateReason(code=ReasonCode.ROTATION_FAILED, detail=detail)
    for service in readers:
        if service.id != failed.id:
            spec = kind.replace_version_references(service.spec, {new.id}, old.id)
            yield from _service_rollback_writes(view, service, spec, reason, now)


def _service_rollback_writes(
    view: StoreView, service: Service, spec: ServiceSpec, reason: UpdateReason, now: float
) -> Iterable[Object]:
    """Return the writes that move a service to this spec, which has the restored version of a secret or config."""
    previous = service.previous_spec and with_secret_versions_of(service.previous_spec, spec)
    is_only_change = previous is not None and is_same_work(previous, spec)
    if has_own_update(service) and not (is_only_change and can_abort_update(service)):
        fresh = join_update(view, service, spec, previous)
    else:
        fresh = undo_rotation(view, service, spec, reason, now)
        fresh = replace(fresh, previous_spec=None, previous_spec_version=0) if is_only_change else fresh
    return fresh, *list_unstored_templates(view, fresh), *stop_abandoned_canary_tasks(view, service, fresh)


def undo_rotation(view: StoreView, service: Service, spec: ServiceSpec, reason: UpdateReason, now: float) -> Service:
    """Return a service that is being rolled back to the spec that it had before a rotation."""
    status = with_update_reason(UpdateStatus(state=UpdateState.ROLLBACK_STARTED, started_at=now), reason)
    fresh = replace(service, spec=spec, spec_version=next_spec_version(view, service))
    return fresh if is_job(spec) else replace(fresh, update_status=status)
