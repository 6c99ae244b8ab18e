"""Creates, labels, rotates, and removes secrets and configs. The code uses "payload" for either type.

A rotation creates the new version and updates the services that use it in one transaction. Each service follows its own
update policy. If one service's update fails, all the updates are rolled back (see ``core/versions/secret_rotation.py``).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Container
from functools import partial

from msgspec.structs import replace

from swarmbus.dispatcher.core.base.object_lookup import find_version, format_name_list
from swarmbus.dispatcher.core.base.results import (
    RequestResult,
    build_idempotent_create,
    build_update_result,
    check_version,
)
from swarmbus.dispatcher.core.base.rules_part import RulesPart
from swarmbus.dispatcher.core.base.stack_history import find_rollback_configs
from swarmbus.dispatcher.core.control.filters import matches_filters
from swarmbus.dispatcher.core.control.port_policies import check_rotated_policy_data
from swarmbus.dispatcher.core.versions.canary_transitions import stop_abandoned_canary_tasks
from swarmbus.dispatcher.core.versions.secret_rotation import (
    CONFIGS,
    SECRETS,
    PayloadT,
    SecretOrConfigKind,
    find_volumes_using_secrets,
    has_own_update,
    join_update,
    replace_volume_secret,
)
from swarmbus.dispatcher.core.versions.specs import list_unstored_templates
from swarmbus.kit.errors import Dependents, Details, FailedPrecondition, InvalidArgument, Problem, reject
from swarmbus.kit.features import load_parts
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.derived_ids import derive_object_id, derive_version_id
from swarmbus.kit.model.ids import SecretId
from swarmbus.kit.model.liveness import is_task_active
from swarmbus.kit.model.networking.ingress import get_tls_secret_names
from swarmbus.kit.model.networking.port_policies import get_error_page_config_names, get_port_secret_names
from swarmbus.kit.model.objects import Config, Secret, Service, Task, UpdateStatus, get_spec_stack
from swarmbus.kit.model.ownership import get_owner_hint
from swarmbus.kit.model.retained_objects import check_label_change
from swarmbus.kit.model.security.certificates import find_certificate_problem
from swarmbus.kit.model.security.secret_fingerprints import without_rejected_fingerprint
from swarmbus.kit.model.spec_edits import replace_labels
from swarmbus.kit.model.specs import Annotations, ConfigSpec, SecretSpec, ServiceSpec
from swarmbus.kit.model.validation.list_limits import list_limit_problems
from swarmbus.kit.model.validation.validate import validate_label_update
from swarmbus.kit.state.transaction import OPS_MAX, Op, build_remove_op, build_update_op, create
from swarmbus.kit.state.transaction_checks import current_and_rollback_specs
from swarmbus.kit.state.view import StoreView


def use_latest_secrets_and_configs(view: StoreView, spec: ServiceSpec) -> ServiceSpec:
    """Return a new service's spec, changed to refer to the current version of each secret and config.

    A superseded version isn't safe to use, because it can be deleted at any time. The exception is a service that a
    rollback creates again. It keeps the configs that the rollback restores, and its secrets' versions may be gone.
    """
    retained = find_rollback_configs(view, get_spec_stack(spec))
    if retained is not None:
        spec = _replace_deleted_secret_versions(view, spec)
    return use_latest_versions(view, CONFIGS, use_latest_versions(view, SECRETS, spec), retained or ())


def _replace_deleted_secret_versions(view: StoreView, spec: ServiceSpec) -> ServiceSpec:
    current = {each.name: each.id for each in view.secrets.values() if each.superseded_by is None}
    for use in spec.task.container.secrets:
        if use.secret_id not in view.secrets and use.secret_name in current:
            spec = SECRETS.replace_version_references(spec, {use.secret_id}, current[use.secret_name])
    return spec


def use_latest_versions(
    view: StoreView, kind: SecretOrConfigKind[PayloadT], spec: ServiceSpec, retained: Collection[str] = ()
) -> ServiceSpec:
    for used in filter(None, map(kind.all(view).get, sorted(kind.used_by(spec).difference(retained)))):
        if used.superseded_by is not None:
            current = next((each for each in list_versions(view, kind, used) if each.superseded_by is None), used)
            spec = kind.replace_version_references(spec, {used.id}, current.id)
    return spec


def list_secrets_or_configs(
    view: StoreView, kind: SecretOrConfigKind[PayloadT], filters: Filters
) -> tuple[PayloadT, ...]:
    """Return secrets or configs sorted by name, with the current version first.

    As in SwarmKit, an object needs to match only one of the name and prefix filters.
    """
    found = [payload for payload in kind.all(view).values() if matches_filters(payload, filters)]
    return tuple(sorted(found, key=lambda payload: (payload.name, payload.superseded_by is not None, -payload.number)))


def create_secret_or_config(
    view: StoreView, kind: SecretOrConfigKind[PayloadT], spec: SecretSpec | ConfigSpec, request_id: str, fresh_id: str
) -> RequestResult:
    """Return the write that creates a secret or config, or no write if this request already created it."""
    reject(list_limit_problems(spec) or kind.problems(spec))
    object_id = derive_object_id(kind.noun, request_id, fresh_id)
    return build_idempotent_create(kind.all(view).get(object_id), kind.object_class(id=object_id, spec=spec))  # type: ignore[arg-type]


def update_secret_or_config(
    view: StoreView, kind: SecretOrConfigKind[PayloadT], object_id: str, version: int, spec: SecretSpec | ConfigSpec
) -> RequestResult:
    """Return the write that changes the labels. Any other change is rejected. The data can be omitted."""
    payload = find_secret_or_config(view, kind, object_id)
    check_version(kind.noun, payload, version)
    labels = spec.annotations.labels
    comparable = replace_labels(spec, payload.spec.annotations.labels)
    if not comparable.data:
        comparable = replace(comparable, data=payload.spec.data)
    if comparable != payload.spec:
        hint = f"only labels can be updated; use `rotate` to create a new version of the {kind.noun}"
        raise InvalidArgument.at("spec", "changes more than labels", hint=hint)
    reject(list_limit_problems(spec, payload.spec) or validate_label_update(labels))
    annotations = Annotations(name=payload.name, labels=labels)
    check_label_change(kind.noun, payload.spec.annotations, annotations)
    fresh = replace(payload, spec=replace(payload.spec, annotations=annotations))
    return build_update_result(fresh)


def remove_secret_or_config(view: StoreView, kind: SecretOrConfigKind[PayloadT], object_id: str) -> RequestResult:
    """Return the writes that remove all versions of a secret or config. Rejected while a service uses any version."""
    payload = find_secret_or_config(view, kind, object_id)
    _check_feature_rules(view, payload)
    versions = list_versions(view, kind, payload)
    ids: set[str] = {each.id for each in versions}
    name = payload.name.lower()
    get_port_names = get_port_secret_names if kind is SECRETS else get_error_page_config_names
    current = {s.name for s in view.services.values() if kind.used_by(s.spec) & ids or name in get_port_names(s.spec)}
    users = [s.name for s in view.services.values() if s.name in current or _is_used_by_service(view, kind, s, ids)]
    volumes = [volume.name for volume in find_volumes_using_secrets(view, ids)]
    if users or volumes:
        noun, names = ("service", users) if users else ("volume", volumes)
        noun += "" if len(names) == 1 else "s"
        dependents = Dependents(target_type=kind.noun, target=payload.name, noun=noun, names=format_name_list(names))
        listed = f"{noun} {dependents.names}"
        later = "wait for their update to finish, because a rollback would need it"
        hint = "remove it from them first" if current or volumes else later
        commands: set[str] = {get_owner_hint(each.spec) for each in view.services.values() if each.name in current}
        hint = "; ".join((hint, *sorted(commands - {""})))
        problem = Problem(path=kind.noun, reason=f"is used by {listed}", value=payload.name, hint=hint)
        raise InvalidArgument(str(problem), Details(problems=(problem,), dependents=dependents))
    return RequestResult(ops=tuple(build_remove_op(each) for each in versions), obj=payload)


def _check_feature_rules(view: StoreView, payload: Secret | Config) -> None:
    if isinstance(payload, Secret):
        for part in load_parts(RulesPart):
            part.check_secret_change(view, payload)


def _is_used_by_service(view: StoreView, kind: SecretOrConfigKind[PayloadT], service: Service, ids: set[str]) -> bool:
    """Return whether a service's tasks need any of these versions, now or after a rollback."""
    if any(kind.used_by(spec) & ids for spec in current_and_rollback_specs(service)):
        return True
    versions = {spec.version for spec in view.get_spec_versions(service.id).values() if kind.used_by(spec) & ids}
    return bool(versions) and any(
        task.spec_version in versions and is_task_active(task) and not task.status.state.terminal
        for task in view.tasks_of_service(service.id).values()
    )


def rotate_secret_or_config(
    view: StoreView,
    kind: SecretOrConfigKind[PayloadT],
    object_id: str,
    data: bytes,
    request_id: str,
    fresh_id: str,
    now: float,
    skipped: Container[str] = (),
) -> tuple[RequestResult, tuple[str, ...]]:
    """Return the writes that create a new version and update the services that use it, and those services' names."""
    version_id = derive_version_id(kind.noun, request_id, fresh_id)
    known = kind.all(view).get(version_id)
    if known is not None:
        users = [each for each in view.services.values() if version_id in kind.used_by(each.spec)]
        return RequestResult(obj=known), tuple(sorted(each.name for each in users))
    old = find_secret_or_config(view, kind, object_id)
    if old.superseded_by is not None:  # Otherwise, the name would have two current versions.
        raise FailedPrecondition(
            f"cannot rotate version {old.number} of {kind.noun} {old.name}: it has already been replaced",
            hint="check the current version, and try again",
        )
    _check_feature_rules(view, old)
    labels = without_rejected_fingerprint(old.spec.annotations.labels, data)
    spec = replace(old.spec, data=data, annotations=replace(old.spec.annotations, labels=labels))
    reject(kind.problems(spec))
    if kind is SECRETS and any(old.name.lower() in get_tls_secret_names(each.spec) for each in view.services.values()):
        reason = find_certificate_problem(data)
        if reason:
            hint = "published ports use this secret as a TLS certificate: put the chain and its key in one PEM file"
            raise InvalidArgument.at("data", reason, hint=hint)
    check_rotated_policy_data(view, old, data)
    number = list_versions(view, kind, old)[0].number + 1
    fresh = kind.object_class(id=version_id, spec=spec, number=number)  # type: ignore[arg-type]
    replaced = replace(old, superseded_by=version_id)
    ids: set[str] = {each.id for each in list_versions(view, kind, old)}
    services = [each for each in view.services.values() if each.name not in skipped]
    users = [service for service in services if kind.used_by(service.spec) & ids]
    status = UpdateStatus(started_at=now, message=f"{kind.noun} {old.name} rotated to version {number}")
    ops: list[Op] = [build_update_op(replaced), create(fresh)]
    volumes = find_volumes_using_secrets(view, ids)
    ops += (build_update_op(replace_volume_secret(each, ids, SecretId(version_id))) for each in volumes)
    switch = partial(kind.replace_version_references, old=ids, new=version_id)
    stopped: list[Task] = []
    for service in services:
        changed: Service = _switch_service(view, kind, service, switch, status)
        if changed != service:
            ops += (build_update_op(changed), *map(create, list_unstored_templates(view, changed)))
            stopped += stop_abandoned_canary_tasks(view, service, changed)
    if len(ops) > OPS_MAX:
        raise FailedPrecondition(
            f"cannot rotate the {kind.noun}: {len(users)} services use it, which is too many for one transaction"
        )
    ops += map(build_update_op, stopped[: OPS_MAX - len(ops)])
    return RequestResult(ops=tuple(ops), obj=fresh), tuple(sorted(each.name for each in users))


def list_versions(view: StoreView, kind: SecretOrConfigKind[PayloadT], payload: PayloadT) -> list[PayloadT]:
    """Return all versions under a name, newest first."""
    name = payload.name.lower()
    found = [each for each in kind.all(view).values() if each.name.lower() == name]
    return sorted(found, key=lambda each: -each.number)


def find_secret_or_config(view: StoreView, kind: SecretOrConfigKind[PayloadT], ref: str) -> PayloadT:
    return find_version(kind.noun, kind.all(view), ref)


def _switch_service(
    view: StoreView,
    kind: SecretOrConfigKind[PayloadT],
    service: Service,
    switch: Callable[[ServiceSpec], ServiceSpec],
    status: UpdateStatus,
) -> Service:
    """Return a service that uses the new version instead of the old ones. A job uses it from its next run."""
    spec = switch(service.spec)
    if has_own_update(service):
        return join_update(view, service, spec, kind.switch_rollback_target(service, switch))
    return service if spec == service.spec else kind.start_update(view, service, spec, status)
