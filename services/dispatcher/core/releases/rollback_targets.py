"""Records what the leader sees when a release starts, and decides from that whether a rollback may restore it.

A plan proves nothing, because an operator can put any spec into one. So an admin's rollback writes a recorded spec only
if an admin wrote it, or if the release's author may write it now.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from msgspec.structs import replace

from swarmbus.dispatcher.core.allocator.ports import find_allocated_numbers
from swarmbus.dispatcher.core.base.stack_history import PortKey
from swarmbus.dispatcher.core.control.services import compute_service_status
from swarmbus.dispatcher.core.permissions.check import PermissionCheck
from swarmbus.dispatcher.core.permissions.dropped_grants import limit_grants, list_dropped_grants
from swarmbus.dispatcher.core.permissions.protection import Protection
from swarmbus.dispatcher.core.releases.plan_validation import OPERATOR_SPECS_MAX
from swarmbus.kit.errors import PermissionDenied, SwarmError
from swarmbus.kit.messages.deployments import CHECKED_OBJECTS_MAX
from swarmbus.kit.model.attachments import without_attachments
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.objects import Service, get_stack_name
from swarmbus.kit.model.releases.records import (
    BASELINE_SOURCE,
    MIGRATION_SOURCE,
    Authorship,
    PlanAction,
    ReleasePlan,
    ReleaseRecord,
    ReleaseState,
    ReleaseStep,
    is_same_deployment,
)
from swarmbus.kit.model.retained_objects import is_retained
from swarmbus.kit.model.security.registry_logins import get_login, without_login
from swarmbus.kit.model.security.users import User, UserRole, decode_user
from swarmbus.kit.model.spec_edits import replace_container, without_keys
from swarmbus.kit.model.specs import ContainerSpec, ServiceSpec, TaskSpec
from swarmbus.kit.model.stacks import may_access_stack
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.storage.app_directories import DIRECTORY_LABEL
from swarmbus.kit.model.workloads.app_domains import without_domains
from swarmbus.kit.model.workloads.app_variables import without_app_variables
from swarmbus.kit.model.workloads.completion import Completion, get_completion, get_permitted_completion, is_migration
from swarmbus.kit.model.workloads.constraints import is_on_standby
from swarmbus.kit.model.workloads.one_off_tasks import is_one_off
from swarmbus.kit.model.workloads.scaling import get_canary_status
from swarmbus.kit.model.workloads.service_size import is_same_except_size
from swarmbus.kit.model.workloads.spec_equivalence import are_task_specs_equivalent, with_secret_versions_of
from swarmbus.kit.model.workloads.system_tasks import classify_system_task
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.transaction_checks import is_being_updated

_ALLOCATED_PORTS_MAX: Final = 100
_STABLE_S: Final = 60.0


def list_stack_services(state: StoreState, stack: str) -> list[Service]:
    """Return the services that a stack's releases describe."""
    own = (each for each in state.services.values() if get_stack_name(each) == stack)
    own = (each for each in own if not is_retained(each.spec.annotations))
    return [each for each in own if not is_one_off(each.spec) and classify_system_task(each.spec) is None]


def list_one_time_services(state: StoreState, stack: str) -> tuple[str, ...]:
    """Return the services that run once. Failures can later push the task that shows this out of the task history."""
    candidates = (x for x in list_stack_services(state, stack) if get_permitted_completion(x.spec) is Completion.ONCE)
    return tuple(sorted(each.name for each in candidates if _is_migration(state, each)))


def collect_allocated_ports(
    state: StoreState, stack: str, earlier: Sequence[ReleaseRecord]
) -> tuple[tuple[str, PortKey, int], ...]:
    """Return the stack's allocated ports, followed by those that it had before, which a rollback may publish again."""
    found = {
        (x.name, key): n for x in list_stack_services(state, stack) for key, n in find_allocated_numbers(x).items()
    }
    for name, key, number in earlier[-1].allocated_ports if earlier else ():
        found.setdefault((name, key), number)
    return tuple((name, key, number) for (name, key), number in found.items())[:_ALLOCATED_PORTS_MAX]


def _is_migration(state: StoreState, service: Service) -> bool:
    return is_migration(service, state.tasks_of_service(service.id).values())


def _get_completion(state: StoreState, service: Service) -> Completion:
    return get_completion(service.spec, state.tasks_of_service(service.id).values())


# -- the version that runs without a release


def plan_baseline(
    state: StoreState, plan: ReleasePlan, earlier: Sequence[ReleaseRecord], operator: User | None, now: float
) -> tuple[ReleasePlan, ReleaseState] | None:
    """Return a release for the version that a deployment replaces, unless the history has that version.

    The services may come from Docker Swarm, from a version without releases, or from ``service update``.
    """
    if plan.is_rollback or plan.is_partial or any(x.release.state.is_active for x in earlier):
        return None
    if operator is None and plan.source == MIGRATION_SOURCE and not plan.changed:  # It records the same version.
        return None
    services = list_stack_services(state, plan.stack)
    if not services or any(is_on_standby(each.spec) or get_canary_status(each) for each in services):
        return None
    lasting = [each for each in services if get_permitted_completion(each.spec) is Completion.NEVER]
    full = [each for each in earlier if not each.release.is_partial]
    changed = _find_unrecorded(state, services, full) if full else lasting
    is_working = all(_is_working(state, each, now) for each in changed)
    if full and not (changed and is_working):
        return None
    protection = Protection(state) if operator is not None and plan.rollback_targets else None
    steps = []
    for service in services:
        is_trusted = protection is None or not protection.get_reason("service", service.name)
        spec = _with_configs_of(state, service.spec, plan.rollback_targets.get(service.name) if is_trusted else None)
        steps.append(ReleaseStep(verb=PlanAction.LEAVE, name=service.name, service_id=service.id, spec=spec))
    baseline = ReleasePlan(stack=plan.stack, source=BASELINE_SOURCE, steps=tuple(steps), is_app=plan.is_app)
    if full:
        last = full[-1].unpack_plan()
        baseline = replace(baseline, check_path=last.check_path, is_path_chosen=last.is_path_chosen)
    return baseline, ReleaseState.SUCCEEDED if is_working else ReleaseState.SUPERSEDED


def _find_unrecorded(state: StoreState, services: Iterable[Service], full: Sequence[ReleaseRecord]) -> list[Service]:
    """Return the services that differ from the last release that worked, or none if one has a version that failed.

    That includes a release that timed out or was stopped, because running tasks don't show that its checks would pass.
    """
    good = max((index for index, x in enumerate(full) if x.release.state is ReleaseState.SUCCEEDED), default=-1)
    specs = full[good].unpack_plan().specs if good >= 0 else {}
    later = [(each, each.unpack_plan()) for each in full[good + 1 :]]
    named = {*specs, *(name for _, plan in later for name in plan.specs)}
    known = [each for each in services if each.name in named and not _is_migration(state, each)]
    changed = [x for x in known if not (x.name in specs and _runs_same_code(specs[x.name], x.spec))]
    # A failed release can also leave a service with its earlier code, but with other configs or ports.
    edited = [x for x in known if x.name in specs and not is_same_deployment(specs[x.name], x.spec)]
    for plan in (plan for record, plan in later if record.status.errors):
        tried, updated = plan.specs, plan.changed
        suspects = (*changed, *(each for each in edited if each.name in updated))
        if any(each.name in tried and _runs_same_code(tried[each.name], each.spec) for each in suspects):
            return []
    return changed


def _runs_same_code(one: ServiceSpec, other: ServiceSpec) -> bool:
    """Restarts, rotations, attachments, domains, variables, and directories don't count as a new version."""
    return are_task_specs_equivalent(_select_code(one), _select_code(other))


def _select_code(spec: ServiceSpec) -> TaskSpec:
    task = without_attachments(without_app_variables(without_domains(spec))).task
    labels = without_keys(task.container.labels, DIRECTORY_LABEL)
    return replace(task, force_update=0, container=replace(task.container, secrets=(), configs=(), labels=labels))


def _is_working(state: StoreState, service: Service, now: float) -> bool:
    tasks = (each for each in state.tasks_of_service(service.id).values() if each.spec_version == service.spec_version)
    is_crashing = any(x.status.state is TaskState.FAILED and now - x.meta.updated_at < _STABLE_S for x in tasks)
    status = compute_service_status(state, service)
    has_replicas = status.running - status.unknown >= status.desired
    is_running = has_replicas or _get_completion(state, service) is not Completion.NEVER
    return is_running and not is_crashing and not is_being_updated(service)


def _with_configs_of(state: StoreState, spec: ServiceSpec, earlier: ServiceSpec | None) -> ServiceSpec:
    """Return a spec with the versions of its configs from before the deployment, which rotates them first."""
    named = () if earlier is None else (state.configs.get(each.config_id) for each in earlier.task.container.configs)
    container = spec.task.container
    used = {each.config_id for each in container.configs}
    ids = {each.superseded_by: each.id for each in named if each is not None and each.superseded_by in used}
    configs = tuple(replace(each, config_id=ids.get(each.config_id, each.config_id)) for each in container.configs)
    return replace_container(spec, configs=configs)


# -- who wrote a release's specs


def find_possible_author(state: StoreState, stack: str) -> User | None:
    """Return the most limited operator who can change a stack, because a service doesn't record who wrote its spec."""
    operators = (x for x in map(decode_user, state.resources.values()) if x and x.role is UserRole.OPERATOR)
    covering = (each for each in operators if may_access_stack(stack, each.stacks))
    return min(covering, key=lambda each: (not each.stacks, len(each.stacks), each.name), default=None)


def find_authorship(
    state: StoreState, plan: ReleasePlan, earlier: Sequence[ReleaseRecord], operator: User
) -> Authorship:
    """Return the parts of an operator's plan that come from admins."""
    protection, check, specs = Protection(state), PermissionCheck(operator, state), plan.specs
    services = [each for each in state.services.values() if get_stack_name(each) == plan.stack]
    protected = {each.name for each in services if protection.get_reason("service", each.name)}
    unchanged = {x.name for x in services if x.name in specs and _is_same_version(specs[x.name], x.spec)}
    by_admin = unchanged & (protected | _list_inherited(earlier, plan))
    others = [each for each in services if each.name in specs and each.name not in by_admin][:CHECKED_OBJECTS_MAX]
    current = (check.find_grant(each) for each in others)
    dropped = (*list_dropped_grants(state, name) for name in specs)
    return Authorship(
        by_admin=tuple(sorted(by_admin)),
        protected=tuple(sorted(protected)),
        grants=limit_grants((*filter(None, current), *dropped)),
    )


def _list_inherited(earlier: Sequence[ReleaseRecord], plan: ReleasePlan) -> set[str]:
    """Return the services for which a plan repeats an admin's spec from the last release that succeeded."""
    good = [each for each in earlier if each.release.state is ReleaseState.SUCCEEDED and not each.release.is_partial]
    if not good:
        return set()
    last, specs = good[-1], plan.specs
    trusted = () if last.authorship is None else last.authorship.by_admin
    return {
        name
        for name, spec in last.unpack_plan().specs.items()
        if (last.author is None or name in trusted) and name in specs and _is_same_version(specs[name], spec)
    }


def _is_same_version(one: ServiceSpec, other: ServiceSpec) -> bool:
    task = with_secret_versions_of(one, other).task
    one = replace(one, task=replace(task, force_update=other.task.force_update))
    return is_same_except_size(without_login(one), without_login(other))


def list_removed_logins(state: StoreState, plan: ReleasePlan, authorship: Authorship) -> tuple[ServiceSpec, ...]:
    """Return the image and login of each service that an operator's release removes early."""
    names = {step.name for step in plan.steps if step.spec is None}.difference(authorship.protected)
    removed = (each.spec for each in list_stack_services(state, plan.stack) if each.name in names)
    return tuple(
        ServiceSpec(
            annotations=replace(each.annotations, labels={}),
            task=TaskSpec(container=ContainerSpec(image=each.task.container.image, registry_auth=get_login(each))),
        )
        for each in removed
        if get_login(each)
    )


def check_restored_specs(state: StoreState, plan: ReleasePlan, target: ReleaseRecord) -> None:
    """Raise PermissionDenied unless the author of a rollback's target may make the changes that no admin wrote.

    Otherwise, an operator could record a spec, or omit a service, and let another user's rollback apply that.
    """
    if target.author is None:
        return
    known = target.authorship or Authorship(protected=tuple(step.name for step in plan.all_steps))  # Trust nothing.
    by_admin = set(known.by_admin)
    steps = [x for x in plan.all_steps if x.verb is not PlanAction.LEAVE and not (x.spec and x.name in by_admin)]
    if len(steps) > OPERATOR_SPECS_MAX:
        raise PermissionDenied(f"cannot restore more than {OPERATOR_SPECS_MAX} services from an operator's release")
    # Host access that a service has gained since the release must not keep an admin from undoing that change.
    demoted = {step.name for step in steps}.difference(known.protected)
    check = PermissionCheck(target.author, state, grants=known.grants, demoted=demoted)
    for step in steps:
        old = state.find_service_by_name(step.name)
        new = None if step.spec is None else Service(id=ServiceId(""), spec=step.spec)
        if old is not None and new is not None:  # An operator's plan lacks the login.
            old, new = (replace(each, spec=without_login(each.spec)) for each in (old, new))
        try:
            if old or new:
                check.check_change(old, new)
        except SwarmError as error:
            raise PermissionDenied(
                f"cannot restore release {plan.restores}, because {_explain_distrust(target, step.name)} ({error})"
            ) from None


def _explain_distrust(target: ReleaseRecord, name: str) -> str:
    if target.release.source == BASELINE_SOURCE:
        return (
            f"an operator could have written its version of {name}, and may not make that change; "
            "review the release and deploy that version instead"
        )
    return f"its author may not make that change to {name}; review the release and deploy its file instead"
