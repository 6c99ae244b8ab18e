"""Checks the plan of a new release, which is as untrusted as any request, and limits what its record retains."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from math import inf
from typing import Final

import msgspec
from msgspec.structs import replace

from swarmbus.dispatcher.core.base.release_status import TEXT_LENGTH_MAX
from swarmbus.dispatcher.core.control.services import compute_service_status
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, reject
from swarmbus.kit.messages.releases import PLAN_BYTES_MAX
from swarmbus.kit.model.ids import ConfigId
from swarmbus.kit.model.networking.ingress import LABELS
from swarmbus.kit.model.objects import Service, get_stack_name
from swarmbus.kit.model.published_addresses import PUBLIC_HOSTS_MAX, is_public_host
from swarmbus.kit.model.releases.records import PARTIAL_RELEASES_MAX, PlanAction, ReleasePlan, ReleaseStep
from swarmbus.kit.model.security.registry_logins import get_login, is_same_registry, without_login
from swarmbus.kit.model.security.users import User
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.stacks import STACK_LABEL, check_stack_access
from swarmbus.kit.model.storage.app_directories import get_app_directory
from swarmbus.kit.model.validation.list_limits import (
    COMBINATIONS_MAX,
    FREE_KEY_LENGTH,
    LABEL_CHARACTERS,
    NESTED_ITEMS_MAX,
    list_limit_problems,
)
from swarmbus.kit.model.workloads.app_variables import is_app_process
from swarmbus.kit.model.workloads.completion import is_unscheduled_job
from swarmbus.kit.state.state import StoreState

PRUNED_BYTES_MAX: Final = 64 << 10
"""The status repeats these names, without compression."""
STEPS_MAX: Final = 10_000
OPERATOR_SPECS_MAX: Final = 1000
"""The number of specs in an operator's plan that aren't stored yet. Checking one takes almost a millisecond."""
BACKUPS_BYTES_MAX: Final = 256 << 10
_PATH_LENGTH_MAX: Final = 8000


def validate_stack(stack: str, operator: User | None) -> None:
    if not stack or len(stack) > TEXT_LENGTH_MAX or not stack.isprintable():
        raise InvalidArgument.at("plan.stack", "is not a valid stack name")
    if operator is not None:
        check_stack_access(stack, operator.stacks)


def validate_plan(state: StoreState, plan: ReleasePlan, operator: User | None) -> None:
    """Raise an error if a plan exceeds a limit. Each check is cheap if the earlier ones have passed."""
    validate_stack(plan.stack, operator)
    if len(plan.all_steps) > min(STEPS_MAX, len({step.name for step in plan.all_steps})):
        raise InvalidArgument.at("plan.steps", f"must have one step for each of at most {STEPS_MAX} services")
    if not all(0 <= each < inf for each in (plan.timeout_s or 0, plan.idle_s, plan.watch_s or 0)):
        raise InvalidArgument.at("plan", "has a duration that is negative, infinite, or not a number")
    if not all(is_public_host(host) and len(node) <= _PATH_LENGTH_MAX for node, host in plan.public_hosts.items()):
        raise InvalidArgument.at("plan.public_hosts", "must map node IDs to host names or IP addresses")
    for path, found, limit, unit in (
        ("plan", len(msgspec.msgpack.encode(plan)), PLAN_BYTES_MAX, "bytes"),
        ("plan.backups", len(plan.backups), BACKUPS_BYTES_MAX, "bytes"),
        ("plan.check_path", len(plan.check_path), _PATH_LENGTH_MAX, "characters"),
        ("plan.rollback_targets", len(plan.rollback_targets), len(plan.all_steps), "specs"),
        ("plan.pruned", len(msgspec.msgpack.encode(plan.pruned)), PRUNED_BYTES_MAX, "bytes"),
        ("plan.public_hosts", len(plan.public_hosts), PUBLIC_HOSTS_MAX, "hosts"),
        ("plan.rotated", len(plan.rotated), STEPS_MAX, "objects"),
        ("plan.rotations", len(plan.rotations), len(plan.rotated), "objects"),
        ("plan.runtimes", len(plan.runtimes), STEPS_MAX, "services"),
        ("plan.undoes", len(plan.undoes), 2 * PARTIAL_RELEASES_MAX, "releases"),
        ("plan.built", len(plan.built), STEPS_MAX, "services"),
        ("plan.steps", sum(len(x.needs) + len(x.after_backing) for x in plan.all_steps), COMBINATIONS_MAX, "waits"),
    ):
        if found > limit:
            raise InvalidArgument.at(path, f"must have at most {limit} {unit}", str(found))
    for step in plan.all_steps:
        is_new = step.spec is not None and step.service_id is None
        if not is_new and (step.service_id is None or (step.verb is PlanAction.UPDATE and step.old is None)):
            raise InvalidArgument.at("plan.steps", "has a step without the service that it changes", step.name)
    if not all(x.request_id and (x.secret is None) != (x.config is None) for x in plan.rotations):
        raise InvalidArgument.at("plan.rotations", "must each have a request ID, and either a secret or a config")
    _check_list_limits(list(_iter_unstored_specs(state, plan)), operator)
    for name, spec in ((step.name, step.spec) for step in plan.all_steps if step.spec is not None):
        if spec.annotations.name != name or spec.annotations.labels.get(STACK_LABEL) != plan.stack:
            raise InvalidArgument.at("plan.steps", f"has a service that doesn't belong to stack {plan.stack}", name)
        if is_app_process(spec) and not get_app_directory(spec.task):
            raise FailedPrecondition(f"this client would not keep the files of {name}: upgrade swarmctl")


def _iter_unstored_specs(state: StoreState, plan: ReleasePlan) -> Iterator[tuple[ServiceSpec, ServiceSpec | None]]:
    """Yield each spec that its service doesn't have, with the service's spec, which may exceed a limit already."""
    named = [(step.name, spec) for step in plan.all_steps for spec in (step.spec, step.old) if spec is not None]
    for name, spec in (*named, *plan.rollback_targets.items()):
        service = _find_own_service(state, plan, name)
        stored = () if service is None else filter(None, (service.spec, service.previous_spec))
        if without_login(spec) not in map(without_login, stored):
            yield spec, None if service is None else service.spec


def _check_list_limits(specs: Collection[tuple[ServiceSpec, ServiceSpec | None]], operator: User | None) -> None:
    if operator is not None:  # Many specs that are each within the limits must not add up to a stall.
        for found, limit, unit in (
            (len(specs), OPERATOR_SPECS_MAX, "changed services"),
            (sum(len(spec.endpoint.ports) for spec, _ in specs), NESTED_ITEMS_MAX, "ports"),
            (sum(_count_port_work(spec) for spec, _ in specs), 3 * COMBINATIONS_MAX, "combinations of port and label"),
        ):
            if found > limit:
                raise InvalidArgument.at("plan.steps", f"must have at most {limit} {unit}", str(found))
    for spec, stored in specs:
        reject(list_limit_problems(spec, stored))


def _count_port_work(spec: ServiceSpec) -> int:
    labels = spec.annotations.labels
    lengths = (len(key[FREE_KEY_LENGTH:]) + len(value) for key, value in labels.items() if key.startswith(LABELS))
    return len(spec.endpoint.ports) * (len(labels) + sum(lengths) // LABEL_CHARACTERS)


def _find_own_service(state: StoreState, plan: ReleasePlan, name: str) -> Service | None:
    service = state.find_service_by_name(name)
    return service if service is not None and get_stack_name(service) == plan.stack else None


def without_known_logins(state: StoreState, plan: ReleasePlan) -> ReleasePlan:
    """Return an operator's plan without the logins that its services already have.

    The operator can't see that such a login is unchanged, and updating a job for it would run the job again.
    """

    def simplify(step: ReleaseStep) -> ReleaseStep:
        service = _find_own_service(state, plan, step.name)
        if service is None or step.spec is None or not is_same_registry(step.spec, service.spec):
            return step
        if not get_login(step.spec) or get_login(step.spec) != get_login(service.spec):
            return step
        spec = without_login(step.spec)
        if spec == step.old and is_unscheduled_job(spec) and not compute_service_status(state, service).completed:
            return step  # The job may have failed, and the plan relies on this update to run it again.
        return replace(step, spec=spec, verb=PlanAction.LEAVE if spec == step.old else step.verb)

    return replace(plan, steps=tuple(map(simplify, plan.steps)))


def select_retained_configs(state: StoreState, plan: ReleasePlan, restored: Iterable[str]) -> tuple[str, ...]:
    """Return the versions of configs that a new release keeps from being deleted.

    They are outside any quota, so a plan can't choose them freely. ``restored`` has those of a rollback's target.
    """
    replaced = (step.old for step in plan.steps if step.spec is None and step.old is not None)
    specs = (*plan.specs.values(), *plan.rollback_targets.values(), *replaced)
    named = {each.config_id for spec in specs for each in spec.task.container.configs}
    current = {each for each in named if each in state.configs and state.configs[each].superseded_by is None}
    current |= {ConfigId(rotation.version_id) for rotation in plan.rotations}.difference(state.configs)
    return tuple(sorted(named & {*current, *list_used_configs(state, plan.stack), *restored}))


def list_used_configs(state: StoreState, stack: str) -> set[ConfigId]:
    """Return the versions of configs that a stack's services use, in their current or in any stored spec."""
    services = [each for each in state.services.values() if get_stack_name(each) == stack]
    tasks = [spec.task for each in services for spec in (each.spec, each.previous_spec) if spec is not None]
    tasks += (version.task for each in services for version in state.get_spec_versions(each.id).values())
    return {each.config_id for task in tasks for each in task.container.configs}
