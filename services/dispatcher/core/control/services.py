"""Creates, updates, rolls back, and removes services. Also counts and removes their tasks."""

from __future__ import annotations

from collections.abc import Container, Iterable
from functools import cache

from msgspec.structs import replace

from swarmbus.dispatcher.core.base.object_lookup import find_service, find_task
from swarmbus.dispatcher.core.base.results import ENVELOPE_BYTES, RequestResult, build_removal_result, check_version
from swarmbus.dispatcher.core.base.rules_part import get_system_task_rules
from swarmbus.dispatcher.core.control.certificate_orders import acme_setup_problems, too_many_orders
from swarmbus.dispatcher.core.control.networks import (
    find_internal_host_ports,
    validate_network_attachments,
    with_network_ids,
)
from swarmbus.dispatcher.core.control.placeholders import PLACEHOLDER_DATA
from swarmbus.dispatcher.core.control.port_policies import (
    check_ports_reach_old_tasks,
    find_bypassing_ports,
    find_invalid_policy_data,
    find_missing_policy_objects,
)
from swarmbus.dispatcher.core.control.secrets_configs import use_latest_secrets_and_configs, use_latest_versions
from swarmbus.dispatcher.core.local_volumes.splits import check_volumes_not_split
from swarmbus.dispatcher.core.local_volumes.writers import check_one_writer
from swarmbus.dispatcher.core.orchestrator.jobs import get_cron_schedule
from swarmbus.dispatcher.core.permissions.protection import may_use_newer_versions
from swarmbus.dispatcher.core.tasks.dependencies import find_dependency_cycle
from swarmbus.dispatcher.core.versions.canary_transitions import (
    IN_PROGRESS,
    apply_canary_rules,
    check_can_abort,
    promote_canary,
    stop_abandoned_canary_tasks,
)
from swarmbus.dispatcher.core.versions.replica_counts import carry_replica_count
from swarmbus.dispatcher.core.versions.scaling_checks import find_canary_volume_conflicts, normalize_replicas
from swarmbus.dispatcher.core.versions.secret_rotation import SECRETS
from swarmbus.dispatcher.core.versions.specs import (
    build_spec_version,
    get_rollback_target,
    list_unstored_templates,
    needs_new_version,
    needs_task_update,
    next_spec_version,
    preserve_rollback_target,
    roll_back_service,
    with_current_data,
    with_current_protections,
    with_rollback_target,
)
from swarmbus.kit.errors import Conflict, FailedPrecondition, InvalidArgument, Problem, Unimplemented, reject
from swarmbus.kit.messages.control import (
    CreateServiceRequest,
    RemoveServiceRequest,
    RemoveTaskRequest,
    ServiceStatus,
    UpdateServiceRequest,
)
from swarmbus.kit.messages.store import RaftStatus
from swarmbus.kit.model.derived_ids import derive_object_id
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.liveness import is_node_ready, is_task_active, is_task_running
from swarmbus.kit.model.networking.ingress import effective_port, get_acme_hosts_by_secret, get_tls_secret_names
from swarmbus.kit.model.objects import Endpoint, JobStatus, Named, Service, UpdateStatus, get_job_iteration
from swarmbus.kit.model.ownership import check_direct_edit, get_owner_hint, get_owner_id, list_released_owners
from swarmbus.kit.model.paused_activities import Activity, format_resume_command, is_paused
from swarmbus.kit.model.port_protections import (
    DROP_FLAG,
    build_removal_error,
    describe_kept_protections,
    list_removed_protections,
)
from swarmbus.kit.model.previous_release.spec_features import FEATURES, PORT_POLICIES, list_removed_features
from swarmbus.kit.model.releases.verify_settings import is_only_verify_change
from swarmbus.kit.model.retained_objects import build_retained_error, check_label_change, is_retained
from swarmbus.kit.model.rollback_data import RESTORE_FLAG, describe_data_change
from swarmbus.kit.model.security.certificates import find_certificate_problem
from swarmbus.kit.model.security.stored_logins import LOGIN_PURPOSE, is_login_secret_name
from swarmbus.kit.model.specs import EndpointSpec, GlobalJob, Replicated, ReplicatedJob, SecretSpec, ServiceSpec, is_job
from swarmbus.kit.model.states import Protocol, TaskState, UpdateState
from swarmbus.kit.model.validation.list_limits import list_limit_problems
from swarmbus.kit.model.validation.spec_size_limits import build_spec_too_large_problem, estimate_endpoint_bytes
from swarmbus.kit.model.validation.template_limits import MountedPayload, mounted_payload_problems
from swarmbus.kit.model.validation.validate import find_service_errors
from swarmbus.kit.model.workloads.canary import find_canary_versions
from swarmbus.kit.model.workloads.constraints import has_returned, is_on_standby
from swarmbus.kit.model.workloads.isolation import with_default_isolation
from swarmbus.kit.model.workloads.scaling import get_desired_replicas
from swarmbus.kit.model.workloads.service_size import is_same_except_size, is_same_size
from swarmbus.kit.model.workloads.spec_equivalence import is_same_work, with_secret_versions_of
from swarmbus.kit.model.workloads.system_tasks import is_temporary_service, redeclare_system_task
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.transaction import BYTES_MAX, Op, build_remove_op, build_update_op, create
from swarmbus.kit.state.transaction_checks import is_being_updated
from swarmbus.kit.state.view import StoreView

PAUSED_STATES = {
    UpdateState.UPDATING: UpdateState.PAUSED,
    UpdateState.ROLLBACK_STARTED: UpdateState.ROLLBACK_PAUSED,
}


def create_service(
    view: StoreView,
    request: CreateServiceRequest,
    fresh_id: ServiceId,
    now: float,
    raft: RaftStatus | None = None,
    *,
    is_derived: bool = False,
) -> RequestResult:
    """Return the writes that create a service, or no writes if this request already created it.

    ``is_derived`` means that the leader has built the spec from the service's owner.
    """
    if not is_derived:
        check_direct_edit(None, request.spec)
    reject(list_limit_problems(request.spec))
    latest = use_latest_secrets_and_configs(view, request.spec)
    spec = normalize_replicas(with_default_isolation(with_network_ids(view, latest), None), None)
    _validate_spec(view, spec, raft)
    service_id = ServiceId(derive_object_id("service", request.request_id, fresh_id))
    known = view.services.get(service_id)
    if known is not None:
        return RequestResult(obj=known)
    if latest != request.spec and not may_use_newer_versions(view, spec):
        raise Conflict(f"a secret or config of service {spec.annotations.name} was rotated: review it, and try again")
    _check_backups_not_paused(view, spec)
    job_status = JobStatus(last_execution=now) if is_job(spec) else None
    service = Service(id=service_id, spec=spec, job_status=job_status)
    check_one_writer(view, service)
    check_volumes_not_split(view, service)
    return RequestResult(ops=(create(service), create(build_spec_version(service))), obj=service)


def update_service(
    view: StoreView,
    request: UpdateServiceRequest,
    now: float,
    raft: RaftStatus | None = None,
    *,
    is_derived: bool = False,
) -> RequestResult:
    """Return the writes that replace a service's spec, roll it back, or promote, pause, or resume its update."""
    service = find_service(view, request.service_id)
    check_version("service", service, request.version)
    if (request.rollback or request.abort) and is_retained(service.spec.annotations):
        hint = get_owner_hint(service.spec) or "update it to the settings that you want instead"
        raise FailedPrecondition(
            f"cannot roll back service {service.name}, because it is retained, and its earlier spec may use earlier "
            f"data: {hint}"
        )
    if request.abort:
        check_can_abort(service)
    if request.rollback or request.abort:
        check_direct_edit(service.spec, service.previous_spec or service.spec)
        fresh = _roll_back_service(view, service, request, now)
    elif request.promote:
        fresh = promote_canary(service, fully=request.promote_fully)
    elif request.pause:
        fresh = _pause_update(service)
    elif request.resume:
        fresh = _resume_update(service, now)
    else:
        if request.spec is None:
            raise InvalidArgument.at("spec", "is required", hint="provide a spec, or request a rollback")
        reject(list_limit_problems(request.spec, service.spec))
        if not is_derived:
            check_direct_edit(service.spec, request.spec)
            _check_client_knows_features(service, request.spec, request)
        fresh = _apply_new_spec(view, service, request.spec, now, raft)
        _check_retained_label(service.spec, fresh.spec)
        if not request.drops_protections and (removed := list_removed_protections(service.spec, fresh.spec)):
            raise build_removal_error(service.name, removed)
        check_ports_reach_old_tasks(view, service, fresh)
        check_volumes_not_split(view, fresh)
    check_one_writer(view, fresh)
    ops: tuple[Op, ...] = (build_update_op(fresh, base=service.meta.version),)
    ops += tuple(map(create, list_unstored_templates(view, fresh)))
    ops += tuple(map(build_update_op, stop_abandoned_canary_tasks(view, service, fresh)))
    size = sum(len(op.object) for op in ops) + estimate_endpoint_bytes(fresh.spec, fresh.endpoint)
    if size > BYTES_MAX - ENVELOPE_BYTES:
        why = f"{size:,} bytes including the previous version, which is stored for rollback; the limit is {BYTES_MAX:,}"
        raise InvalidArgument.of((build_spec_too_large_problem(fresh.spec, why),))
    return RequestResult(ops=ops, obj=fresh)


def remove_service(view: StoreView, request: RemoveServiceRequest) -> RequestResult:
    """Return the writes that remove a service, and an owner that has no other. Its tasks are removed afterward."""
    service = find_service(view, request.service_id)
    if is_retained(service.spec.annotations):
        raise build_retained_error("remove", service.spec.annotations)
    owners = filter(None, map(view.resources.get, list_released_owners(view.services.values(), (service,))))
    return RequestResult(ops=(build_remove_op(service), *map(build_remove_op, owners)), obj=service)


def compute_service_status(state: StoreState, service: Service) -> ServiceStatus:
    """Return a service's desired, running, and completed task counts.

    Tasks that are stopping don't count as running.
    """
    iteration = get_job_iteration(service)
    outlines = state.tasks.get_service_tasks(service.id).values().iter_task_summaries()
    current = [(task, node) for task, _, node in outlines if task.job_iteration == iteration]
    live, canaries = [node for task, node in current if is_task_running(task)], 0
    if versions := find_canary_versions(service, state.get_spec_versions(service.id)):
        running = state.tasks.get_service_tasks(service.id).values().filter_by_template(is_task_running)
        live = [task.node_id for task in running if task.spec_version not in versions]
        canaries = len(running) - len(live)
    nodes = (None if node is None else state.nodes.get(node) for node in live)
    unknown = sum(not is_node_ready(task_node) for task_node in nodes)
    completed = 0
    match service.spec.mode:
        case Replicated():
            desired = get_desired_replicas(service)
        case ReplicatedJob(max_concurrent=max_concurrent, total_completions=total):
            desired = max_concurrent
            done = [task for task, _ in current if task.status.state is TaskState.COMPLETE]
            completed = len(done)
            if any(task.desired_state > TaskState.COMPLETE for task in done):
                # Count each slot once. A task on a lost node and its replacement may both have completed.
                tasks = state.tasks.get_service_tasks(service.id).values()
                ended = tasks.filter_by_template(
                    lambda t: t.status.state is TaskState.COMPLETE and t.job_iteration == iteration
                )
                completed = min(total, len({task.slot for task in ended}))
        case GlobalJob():
            completed_nodes = {node for task, node in current if task.status.state is TaskState.COMPLETE}
            desired = len(completed_nodes | {node for task, node in current if is_task_active(task)})
            completed = len(completed_nodes)
        case _:
            desired = sum(task.desired_state is TaskState.RUNNING for task, _ in current)
    return ServiceStatus(
        service_id=service.id, desired=desired, running=len(live), completed=completed, unknown=unknown, canary=canaries
    )


def _check_client_knows_features(service: Service, spec: ServiceSpec, request: UpdateServiceRequest) -> None:
    """Reject an update that may have lost some of a service's settings because the client is too old to read them."""
    known = (*request.known_features, PORT_POLICIES if request.knows_port_policies else "")
    for feature in list_removed_features(service.spec, spec):
        if feature not in known:
            raise FailedPrecondition(
                f"cannot update service {service.name}: this client is too old for {FEATURES[feature][0]}, "
                "and would remove them: upgrade the client to the cluster's version"
            )


def _check_backups_not_paused(view: StoreView, spec: ServiceSpec) -> None:
    """Reject a new backup job in a rehearsal. A stack file would point it at the original cluster's repository."""
    copy = spec.task.copies
    if copy and copy.is_backup and not is_temporary_service(spec) and is_paused(view.cluster, Activity.BACKUPS):
        raise FailedPrecondition(
            f"cannot back up volume {copy.name}, because this cluster is a rehearsal: if the destination is not that of "
            f"the original cluster, run {format_resume_command(Activity.BACKUPS)}"
        )


def _check_retained_label(old: ServiceSpec, new: ServiceSpec) -> None:
    check_label_change("service", old.annotations, new.annotations)
    # `docker stack deploy` replaces a service's whole spec with its file's, including the labels.
    if is_retained(old.annotations) and not is_retained(new.annotations) and not is_same_work(old, new):
        raise build_retained_error("replace", old.annotations)


def _apply_new_spec(
    view: StoreView, service: Service, spec: ServiceSpec, now: float, raft: RaftStatus | None
) -> Service:
    old, new = service.name, spec.annotations.name
    if old != new:
        raise Unimplemented(f"a service cannot be renamed ({old!r} to {new!r}); create a new service instead")
    if type(service.spec.mode) is not type(spec.mode):
        raise Unimplemented("a service cannot change its mode; create a new service instead")
    spec = normalize_replicas(with_default_isolation(with_network_ids(view, spec), service.spec), service.spec)
    spec = redeclare_system_task(service.spec, spec)
    spec = spec if is_same_work(service.spec, spec) else _with_current_secrets(view, service, spec)
    _validate_spec(view, spec, raft, service.spec)
    # The owner of a stopped service can tell from its version whether it has been started since.
    is_new = needs_new_version(service.spec, spec) or (get_owner_id(spec) and spec.mode != service.spec.mode)
    version = next_spec_version(view, service) if is_new else service.spec_version
    previous_spec, previous_spec_version = get_rollback_target(service, spec)
    fresh = replace(
        service,
        endpoint=_without_released_ports(service.endpoint, spec.endpoint),
        spec=spec,
        spec_version=version,
        previous_spec=previous_spec,
        previous_spec_version=previous_spec_version,
        update_status=None,
        job_status=_job_status_after_update(service, spec, now),
    )
    fresh = carry_replica_count(service, fresh, now, replaces_tasks=needs_task_update(service.spec, spec))
    fresh = get_system_task_rules(service).apply_update(service, fresh)
    return fresh if is_job(spec) else apply_canary_rules(service, _mark_updating_if_needed(service, fresh, now))


def _with_current_secrets(view: StoreView, service: Service, spec: ServiceSpec) -> ServiceSpec:
    """Return a service's next spec with the current version of each secret, so that an old spec can't undo a rotation.

    If only admins may use the spec, it gets only the versions that were already protected as those of the service.
    """
    latest = use_latest_versions(view, SECRETS, spec)
    if latest == spec or may_use_newer_versions(view, spec):
        return latest
    return spec if may_use_newer_versions(view, service.spec) else with_secret_versions_of(spec, service.spec)


def _mark_updating_if_needed(old: Service, new: Service, now: float) -> Service:
    """Return the changed service, marked as updating if its tasks must be replaced.

    The status is set in the same write, because it marks the previous spec as needed for a rollback. A service
    that leaves standby starts like a new one, because it has no version to roll back to.
    """
    if is_on_standby(old.spec) and not is_on_standby(new.spec):
        return new
    if not is_being_updated(old) and not needs_task_update(old.spec, new.spec):
        return new
    new = replace(new, update_status=UpdateStatus(state=UpdateState.UPDATING, started_at=now, message=IN_PROGRESS))
    if not is_being_updated(old) or new.spec_version != old.spec_version:
        return new
    # As in Docker, an update that keeps the tasks resumes a paused update. Scaling doesn't.
    kept = preserve_rollback_target(old, new)
    is_scaled = is_same_except_size(old.spec, new.spec) and not is_same_size(old.spec, new.spec)
    return replace(kept, update_status=old.update_status) if is_scaled else kept


def _without_released_ports(endpoint: Endpoint | None, wanted: EndpointSpec) -> Endpoint | None:
    """Return the endpoint without the published ports that were removed from the spec, so others can use them."""
    if endpoint is None:
        return None
    named, retained = (
        {(port.published_port, port.protocol) for port in each.ports} for each in (endpoint.spec, wanted)
    )
    ports = tuple(port for port in endpoint.ports if (port.published_port, port.protocol) not in named - retained)
    return replace(endpoint, ports=ports)


def _job_status_after_update(service: Service, spec: ServiceSpec, now: float) -> JobStatus | None:
    """Return a job's status after an update.

    An unscheduled job runs again on every update. A scheduled job runs when it is due or on a forced update. An
    unscheduled backup runs once and then only on a forced update, so that changing its labels doesn't start it.
    """
    if not is_job(spec):
        return None
    known = service.job_status or JobStatus()
    if is_only_verify_change(service.spec, spec):
        return known
    schedule = get_cron_schedule(replace(service, spec=spec))
    is_forced = spec.task.force_update > service.spec.task.force_update
    if is_forced or (schedule is None and (spec.task.copies is None or not is_job(service.spec))):
        return replace(known, iteration=known.iteration + 1, last_execution=now)
    return known if schedule == get_cron_schedule(service) else replace(known, last_execution=now)


def _pause_update(service: Service) -> Service:
    status = service.update_status
    if status is None or status.state not in PAUSED_STATES:
        raise FailedPrecondition(f"no update of service {service.name!r} is in progress")
    paused = replace(status, state=PAUSED_STATES[status.state], message="paused by a user", reason=None)
    return replace(service, update_status=paused)


def _resume_update(service: Service, now: float) -> Service:
    """Return the service with its update resumed.

    Failures from before the pause don't count toward the failure limit.
    """
    status = service.update_status
    name = service.name
    resumed_as = {paused: running for running, paused in PAUSED_STATES.items()}
    if status is None or status.state not in resumed_as:
        raise FailedPrecondition(f"the update of service {name!r} is not paused")
    started_at = now if status.canary is None else status.started_at  # A canary's step continues where it paused.
    fresh = replace(
        status, state=resumed_as[status.state], started_at=started_at, message="update resumed", reason=None
    )
    return replace(service, update_status=fresh)


def _roll_back_service(view: StoreView, service: Service, request: UpdateServiceRequest, now: float) -> Service:
    name = service.name
    if service.previous_spec is None:
        raise FailedPrecondition(f"service {name!r} has no previous spec to roll back to")
    if any(check(service.spec) != check(service.previous_spec) for check in (is_on_standby, has_returned)):
        raise FailedPrecondition(
            f"cannot roll back service {name!r}, because its last update moved it between swarmbus and Docker Swarm: "
            "use `swarmctl import docker --stack`"
        )
    missing = tuple(_find_dangling_references(view, service.previous_spec))
    if missing:
        raise FailedPrecondition(f"cannot roll back service {name!r}: {missing[0].reason} {missing[0].value!r}")
    service = with_rollback_target(view, service, _with_current_secrets(view, service, service.previous_spec))
    kept = service if request.restores_volumes else with_current_data(view, service)
    if (
        kept != service
        and service.previous_spec
        and kept.previous_spec
        and is_same_work(kept.previous_spec, service.spec)
    ):
        raise FailedPrecondition(
            f"cannot roll back service {name!r}, because it would {describe_data_change(service.spec, service.previous_spec)}"
            f" and lack the data that it has written since: to confirm, run `swarmctl service rollback {RESTORE_FLAG} {name}`"
        )
    restored = roll_back_service(
        kept if request.drops_protections else _keep_protections(view, kept, is_abort=request.abort),
        keep_previous=not request.abort,
        now=now,
        drops_protections=request.drops_protections,
    )
    if is_job(service.spec):
        return replace(restored, update_status=None, job_status=_job_status_after_update(service, restored.spec, now))
    status = UpdateStatus(state=UpdateState.ROLLBACK_STARTED, started_at=now, message="manually requested rollback")
    return replace(restored, update_status=status)


def _keep_protections(view: StoreView, service: Service, *, is_abort: bool) -> Service:
    """Return the service with a protected rollback target. Raises FailedPrecondition if nothing is left to roll back."""
    kept, wanted = with_current_protections(view, service), service.previous_spec
    if wanted is not None and wanted != kept.previous_spec == service.spec and not is_abort:
        raise FailedPrecondition(
            f"a rollback would change nothing, because {describe_kept_protections(wanted, service.spec)}: "
            f"to roll that back too, run `swarmctl service rollback {DROP_FLAG} {service.name}`"
        )
    return kept


def _validate_spec(
    view: StoreView, spec: ServiceSpec, raft: RaftStatus | None, before: ServiceSpec | None = None
) -> None:
    """Raise InvalidArgument with all errors in a spec, including those that are detected against the store.

    Certificates that the service already had aren't validated again, so that an invalid one doesn't block scaling.
    """
    existing = set() if before is None else get_tls_secret_names(before)
    errors = find_service_errors(spec, before)
    reject(
        (
            *(errors or find_canary_volume_conflicts(view, spec)),
            *_find_dangling_references(view, spec),
            *find_internal_host_ports(view, spec, before),
            *mounted_payload_problems(spec, _mounted_secrets_and_configs(view, spec)),
            *_validate_no_dependency_cycle(view, spec),
            *_find_invalid_certificates(view, spec, existing),
            *find_invalid_policy_data(view, spec, before),
            *(() if errors else find_bypassing_ports(spec)),
            *acme_setup_problems(view, spec, existing),
            *too_many_orders(view, spec, existing),
            *manager_port_conflicts(spec, before, raft),
        )
    )


def _mounted_secrets_and_configs(view: StoreView, spec: ServiceSpec) -> Iterable[MountedPayload]:
    for secret in spec.task.container.secrets:
        # Permissions are checked by name. Under a false name, a template could test the value of a forbidden secret.
        if secret.secret_id in view.secrets and view.secrets[secret.secret_id].name == secret.secret_name:
            yield MountedPayload("secret", secret.target.name, view.secrets[secret.secret_id].spec)
    for config in spec.task.container.configs:
        if config.target is not None and config.config_id in view.configs:
            yield MountedPayload("config", config.target.name, view.configs[config.config_id].spec)


def _validate_no_dependency_cycle(view: StoreView, spec: ServiceSpec) -> Iterable[Problem]:
    if waits := find_dependency_cycle(view, spec):
        hint = "remove one of these dependencies"
        yield Problem(path="depends_on", reason="has a dependency cycle", value=" → ".join(waits), hint=hint)


def _find_dangling_references(view: StoreView, spec: ServiceSpec) -> Iterable[Problem]:
    container = spec.task.container
    for index, secret in enumerate(container.secrets):
        yield from _validate_reference("secret", index, secret.secret_name, view.secrets.get(secret.secret_id))
        if is_login_secret_name(secret.secret_name):
            reason = f"{LOGIN_PURPOSE}, which no task can read"
            yield Problem(path=f"task.container.secrets[{index}]", reason=reason, value=secret.secret_name)
    for index, config in enumerate(container.configs):
        yield from _validate_reference("config", index, config.config_name, view.configs.get(config.config_id))
    yield from _find_missing_certificates(view, spec)
    yield from find_missing_policy_objects(view, spec)
    yield from validate_network_attachments(view, spec)


def _find_missing_certificates(view: StoreView, spec: ServiceSpec) -> Iterable[Problem]:
    """Yield a problem for each port whose certificate is neither in the store nor ordered through ACME."""
    ordered = set(get_acme_hosts_by_secret(spec))
    for path, name, secret in _iter_port_tls_secrets(view, spec):
        if secret is None and name.lower() not in ordered:
            yield Problem(path=path, reason="there is no such secret", value=name)


def _find_invalid_certificates(view: StoreView, spec: ServiceSpec, existing: Container[str]) -> Iterable[Problem]:
    """Yield a problem for each certificate that gateways can't use. Secrets that a driver stores can't be checked."""
    check = cache(find_certificate_problem)  # Cache the check, because many ports can use the same certificate.
    for path, name, secret in _iter_port_tls_secrets(view, spec):
        if secret is None or secret.driver.name or name.lower() in existing or secret.data == PLACEHOLDER_DATA:
            continue
        reason = check(secret.data)
        if reason:
            hint = "put the chain and its key into one PEM file: cat chain.pem key.pem | swarmctl secret create NAME -"
            yield Problem(path=path, reason=f"is not a certificate with its key: {reason}", value=name, hint=hint)


def _iter_port_tls_secrets(view: StoreView, spec: ServiceSpec) -> Iterable[tuple[str, str, SecretSpec | None]]:
    current = {s.name.lower(): s.spec for s in view.secrets.values() if s.superseded_by is None}
    for index, port in enumerate(spec.endpoint.ports):
        name = effective_port(port, spec.annotations.labels).ingress.tls_secret
        if name:
            yield f"endpoint.ports[{index}].ingress.tls_secret", name, current.get(name.lower())


def _validate_reference(noun: str, index: int, given: str, found: Named | None) -> Iterable[Problem]:
    path = f"task.container.{noun}s[{index}]"
    if found is None:
        yield Problem(path=path, reason=f"there is no such {noun}", value=given)
    elif found.name != given:
        hint = f"its name is {found.name!r}"
        yield Problem(path=path, reason=f"the {noun} with this ID has a different name", value=given, hint=hint)


def remove_task(view: StoreView, request: RemoveTaskRequest) -> RequestResult:
    """Return the write that deletes a task in any state. The orchestrator creates a new task for its slot."""
    task = find_task(view, request.task_id)
    return build_removal_result(task)


def manager_port_conflicts(spec: ServiceSpec, before: ServiceSpec | None, raft: RaftStatus | None) -> Iterable[Problem]:
    """Yield a problem for each newly published port that a manager uses for cluster traffic.

    Publishing such a port could break the cluster. As a second check, gateways never open these ports (see
    ``reserved_ports``). That check also covers specs that are already stored, and reserved ports that only the gateway
    has information about.
    """
    existing = set() if before is None else {port.published_port for port in before.endpoint.ports}
    members = () if raft is None else raft.members
    owners = {port: member.node_id for member in members for port in member.ports}
    for index, port in enumerate(spec.endpoint.ports):
        number = port.published_port
        if port.protocol is Protocol.TCP and number in owners and number not in existing:
            yield Problem(
                path=f"endpoint.ports[{index}].published_port",
                reason=f"is used by manager {owners[number]} for cluster traffic",
                value=str(number),
                hint="choose another port",
            )
