"""Computes the changes that deploying a stack would make, before anything is sent. ``stack plan`` shows the result.

This module does no I/O.

Invariants: the plan contains every change that a deployment makes, and planning again immediately after the deployment
finds nothing to do.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator, Mapping

from msgspec import convert
from msgspec.structs import replace

from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.actors import format_actor
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.objects import Network, Service
from swarmbus.kit.model.releases.records import PlanAction
from swarmbus.kit.model.releases.steps import resolve_secret_and_config_ids
from swarmbus.kit.model.releases.verify_settings import VERIFY_LABEL_PREFIX
from swarmbus.kit.model.scaling_specs import CanaryStep, ScaleTarget
from swarmbus.kit.model.security.registry_logins import is_same_registry
from swarmbus.kit.model.security.secret_fingerprints import REDACTED_VALUE
from swarmbus.kit.model.spec_edits import replace_task
from swarmbus.kit.model.specs import (
    ContainerSpec,
    Dependency,
    HealthCheck,
    ServiceSpec,
    UpdateConfig,
    format_mode,
)
from swarmbus.kit.model.stacks import DEPLOYED_LABEL, STACK_LABEL
from swarmbus.kit.model.states import UpdateOrder
from swarmbus.kit.model.syntax.flatten import flatten_json
from swarmbus.kit.model.syntax.image_names import format_image, without_store_port
from swarmbus.kit.model.syntax.scaling_syntax import format_canary_steps, format_replica_range, format_target
from swarmbus.kit.model.syntax.time_format import format_size, format_timestamp
from swarmbus.kit.model.text import format_count
from swarmbus.kit.model.value import Value
from swarmbus.kit.model.workloads.app_variables import PROGRAM, is_app_process
from swarmbus.kit.model.workloads.isolation import with_default_isolation
from swarmbus.kit.model.workloads.persistent_paths import add_missing_directories
from swarmbus.kit.model.workloads.scaling import get_active_autoscale, get_desired_replicas
from swarmbus.kit.model.workloads.scaling_text import describe_canary_plan
from swarmbus.kit.model.workloads.spec_equivalence import is_same_work, with_default_timings
from swarmbus.releases.core.equivalent_lists import IMAGE_LABEL, keep_equivalent_lists
from swarmbus.releases.workflows.stack.last_applied import (
    compute_fingerprint,
    get_stored_fingerprint,
    with_fingerprint,
)
from swarmbus.releases.workflows.stack.versions import format_short_image
from swarmbus.spec.field_differences import FieldDifference, diff_specs
from swarmbus.spec.stack.network_changes import with_network_ids
from swarmbus.spec.stack.networks import DEFAULT, StackNetwork
from swarmbus.spec.stack.secret_changes import ObjectDeployStep


class ServiceStep(Value):
    """The planned action for one service."""

    verb: PlanAction
    name: str
    spec: ServiceSpec | None = None
    """The desired spec, or None if the service is removed."""
    service_id: ServiceId | None = None
    old: ServiceSpec | None = None
    """The service's current spec, which the plan is based on."""
    differences: tuple[FieldDifference, ...] = ()
    joins_later: bool = False
    """Whether joining the stack's default network is postponed.

    It is postponed if no other change would replace the service's tasks.
    """
    after: tuple[Dependency, ...] = ()
    """The services of earlier steps that must meet a condition before this step is applied."""
    after_backing: tuple[str, ...] = ()
    """The services that a release job may need. It waits for them, but runs even if they fail."""
    current_replicas: int | None = None
    """The number of replicas before the step, if the step updates a service that autoscales afterward."""


class ManualChange(Value):
    """A manual change to a service since its last deployment, and the effect of the deployment on that change."""

    service: str
    change: FieldDifference | None = None
    """The changed field, or None if the change is older than the retained history."""
    by: str = ""
    at: float = 0.0
    """The time of the change, in seconds since the Unix epoch."""
    becomes: str = ""
    account: str = ""
    """The name of the author's account on its host, if known. It is only for display."""


class TaskImpact(Value):
    """The effect of a deployment on a service's tasks."""

    started: int = 0
    """The number of tasks that are started without replacing an existing task."""
    stopped: int = 0
    """The number of tasks that are stopped and not replaced."""
    replaced: int = 0
    """The number of running tasks that are replaced."""
    places: dict[str, int] = {}
    """The final number of tasks on each node."""
    waiting: tuple[str, ...] = ()
    """The reasons why any tasks that can't be placed on a node would stay pending."""
    stops_first: bool = False
    """Whether old tasks stop first despite ``start-first``, as they must on a pinned volume."""

    @property
    def affects_tasks(self) -> bool:
        """Whether any of the service's tasks are affected."""
        return bool(self.started or self.stopped or self.replaced)

    def equals_ignoring_placement(self, other: TaskImpact | None) -> bool:
        """Return whether two effects are equal apart from task placement."""
        return other is not None and replace(self, places=other.places) == other


class Access(Value):
    """One thing outside a stack that the stack uses or exposes."""

    kind: str
    """``host access``, ``public port``, ``outside file``, ``shell variable``, or ``external`` and an object type."""
    name: str
    services: tuple[str, ...] = ()
    """The services that have this access. Empty for a file or a variable."""
    is_new: bool = True


class DeploymentPlan(Value):
    """The steps of a deployment, in execution order."""

    stack: str
    steps: tuple[ServiceStep, ...] = ()
    payloads: tuple[ObjectDeployStep, ...] = ()
    """The steps for secrets, configs, and networks.

    These objects are created or rotated before the service steps, and removed after them.
    """
    provided: tuple[ObjectDeployStep, ...] = ()
    """The steps for the objects that other features provide. They are applied first, and aren't part of the release."""
    backups: tuple[ObjectDeployStep, ...] = ()
    """Volume backup jobs and their dependencies. They are applied last and don't belong to the stack."""
    effects: dict[str, TaskImpact] | None = {}
    """The effect on each affected service, by name, including services of other stacks.

    None if the effects can't be predicted.
    """
    apart: tuple[str, ...] = ()
    """Warnings about services that share a bridge network, which connects only the tasks on one node."""
    swarm_differences: tuple[str, ...] = ()
    """Notes for users of Docker Swarm, which only the plan of a stack's first deployment shows."""
    remarks: tuple[str, ...] = ()
    """Warnings about the drivers of the stack's networks, and about changes that affect security."""
    notices: tuple[str, ...] = ()
    """Warnings about the services' volume data."""
    by_hand: tuple[ManualChange, ...] = ()
    versions: dict[str, int] = {}
    """The version numbers of existing secrets and configs, by ID."""
    access: tuple[Access, ...] = ()

    @property
    def default_network_warning(self) -> str:
        """A warning about the services that aren't on the stack's default network yet, or an empty string."""
        names = ", ".join(step.name for step in self.steps if step.joins_later)
        how = (
            "a service joins with the next change that replaces its tasks, or immediately if you set networks: "
            "[default] for it"
        )
        return names and f"not on network {self.stack}_{DEFAULT} yet, because joining replaces tasks: {names}; {how}"

    @property
    def redaction_warning(self) -> str:
        """A warning about the services that have values redacted for this user, or an empty string."""
        steps = (step for step in self.steps if any(REDACTED_VALUE in str(each.old) for each in step.differences))
        names = ", ".join(step.name for step in steps)
        return names and f"some values of {names} are redacted for you, so they always count as changed"

    @property
    def warnings(self) -> tuple[str, ...]:
        """The warnings to show before the plan is applied."""
        listed = (*self.remarks, *self.notices, *self.apart, *self.swarm_differences)
        return tuple(filter(None, (*listed, self.default_network_warning, self.redaction_warning)))

    @property
    def object_steps(self) -> tuple[ObjectDeployStep, ...]:
        """The steps for everything but services."""
        return (*self.provided, *self.payloads, *self.backups)

    @property
    def has_no_changes(self) -> bool:
        """Whether the cluster already matches the file."""
        verbs = [*(step.verb.value for step in self.steps), *(each.verb for each in self.object_steps)]
        return all(verb == PlanAction.LEAVE.value for verb in verbs)


def resolve_service_references(
    specs: Iterable[ServiceSpec], ids: Mapping[tuple[str, str], str], networks: Mapping[str, Network]
) -> tuple[ServiceSpec, ...]:
    """Return a file's services with the IDs of the secrets, configs, and networks that they refer to."""
    return tuple(with_network_ids(resolve_secret_and_config_ids(spec, ids), networks) for spec in specs)


def plan_services(
    specs: Iterable[ServiceSpec],
    existing: Iterable[Service],
    *,
    prune: bool,
    by_default: Container[str] = (),
    promoted: Container[str] = (),
) -> tuple[ServiceStep, ...]:
    """Return the steps that make a stack's services match its file. With ``prune``, other services are removed last.

    Services in ``by_default`` use only the implicit default network, and their tasks aren't replaced just to join it.
    Services in ``promoted`` become admin-only, so their current specs aren't trusted.
    Raises FailedPrecondition if a service's mode would change.
    """
    left = {service.name: service for service in existing}
    specs = add_missing_directories(list(specs), [each.spec for each in left.values()])
    steps = [_plan_service_step(spec, left.pop(spec.annotations.name, None), by_default, promoted) for spec in specs]
    if prune:
        steps += [
            ServiceStep(verb=PlanAction.REMOVE, name=name, service_id=left[name].id, old=left[name].spec)
            for name in sorted(left)
        ]
    return tuple(steps)


def select_networks_to_create(
    networks: Iterable[StackNetwork], steps: Iterable[ServiceStep], existing: Mapping[str, Network]
) -> tuple[StackNetwork, ...]:
    """Return the networks to create, omitting a default network that no service joins yet.

    Services refer to the existing networks by ID.
    """
    used = {use.target for step in steps if step.spec is not None for use in step.spec.task.networks}
    names = used | {name for name, network in existing.items() if network.id in used}
    return tuple(each for each in networks if not each.implied or each.name in names)


def _plan_service_step(
    wanted: ServiceSpec, old: Service | None, by_default: Container[str], promoted: Container[str]
) -> ServiceStep:
    name = wanted.annotations.name
    if old is None:
        spec = with_default_isolation(wanted, None)
        return ServiceStep(verb=PlanAction.CREATE, name=name, spec=with_fingerprint(spec, compute_fingerprint(spec)))
    if type(old.spec.mode) is not type(wanted.mode):
        modes = f"{format_mode(old.spec.mode)} in the cluster but {format_mode(wanted.mode)} in the file"
        raise FailedPrecondition(
            f"service {name} is {modes}, and the mode cannot change: run `swarmctl service rm {name}` first"
        )
    spec = _merge_with_current(_without_untrusted_values(old.spec) if name in promoted else old.spec, wanted)
    off = replace_task(spec, networks=())
    joins_later = name in by_default and is_same_work(old.spec, off)
    spec = off if joins_later else spec
    stays = spec == old.spec
    return ServiceStep(
        verb=PlanAction.LEAVE if stays else PlanAction.UPDATE,
        name=name,
        spec=spec if stays else with_fingerprint(spec, compute_fingerprint(spec)),
        service_id=old.id,
        old=old.spec,
        differences=diff_specs(old.spec, spec),
        joins_later=joins_later,
        current_replicas=get_desired_replicas(old) if get_active_autoscale(spec) and not stays else None,
    )


def _without_untrusted_values(old: ServiceSpec) -> ServiceSpec:
    """Return only the bookkeeping of a spec, and nothing that affects what a task runs now or after a rollback."""
    labels = {key: value for key, value in old.annotations.labels.items() if key in {PROGRAM, DEPLOYED_LABEL}}
    task = replace(old.task, container=ContainerSpec(isolation=old.task.container.isolation))
    return ServiceSpec(annotations=replace(old.annotations, labels=labels), task=task)


def _merge_with_current(old: ServiceSpec, wanted: ServiceSpec) -> ServiceSpec:
    """Return the desired spec, merged with the values of the current spec that a stack file can't set.

    These values are the forced update counter, the registry credentials, and the labels set by Docker.
    """
    before, container = old.task.container, wanted.task.container
    if without_store_port(container.image) == without_store_port(before.image):
        container = replace(container, image=before.image)  # Another name of the same upload would replace the tasks.
    merged = replace(
        container,
        registry_auth=container.registry_auth or (before.registry_auth if is_same_registry(old, wanted) else ""),
        labels=_with_docker_labels(container.labels, before.labels, container.image),
        health_check=_merge_health_check(before.health_check, container.health_check),
    )
    labels = _with_docker_labels(wanted.annotations.labels, old.annotations.labels, container.image)
    if PROGRAM in old.annotations.labels:
        labels = {PROGRAM: old.annotations.labels[PROGRAM], **labels}
    spec = replace(
        wanted,
        annotations=replace(wanted.annotations, labels=labels),
        task=replace(wanted.task, container=merged, force_update=old.task.force_update),
        spelled_out=old.spelled_out,
    )
    return with_fingerprint(with_default_isolation(keep_equivalent_lists(old, spec), old), get_stored_fingerprint(old))


def _merge_health_check(old: HealthCheck | None, wanted: HealthCheck | None) -> HealthCheck | None:
    """Return the old health check if the new one differs only by stating the default timings."""
    if old is None or wanted is None or with_default_timings(old) != with_default_timings(wanted):
        return wanted
    return old


def _with_docker_labels(wanted: dict[str, str], old: dict[str, str], image: str) -> dict[str, str]:
    """Return the labels plus those set by ``docker stack deploy``, so that migrating from Docker doesn't replace tasks."""
    own = {key: old[key] for key in (IMAGE_LABEL, STACK_LABEL) if key in old}
    if IMAGE_LABEL in own:
        own[IMAGE_LABEL] = image
    return {**own, **wanted}


IMAGE = "task.container.image"
_INTERNAL_LABEL_PREFIX = "annotations.labels.swarmbus."
"""The prefix of the labels that deployments set for their own bookkeeping."""
VERIFY_FIELD_PREFIX = f"annotations.labels.{VERIFY_LABEL_PREFIX}"
SIGNS: dict[str, str] = {PlanAction.CREATE: "+", PlanAction.UPDATE: "~", PlanAction.LEAVE: "=", PlanAction.REMOVE: "-"}

UNDONE, STAYS, REPLACED = "is undone", "stays", "is replaced by what the file says"
"""The outcomes of a manual change, as JSON output has them."""
_OUTCOME_TEXTS = {UNDONE: "will be undone", REPLACED: "will be overwritten by the stack file"}


DifferenceFormatter = Callable[[FieldDifference, Mapping[str, int]], str]


def format_field_difference(difference: FieldDifference, versions: Mapping[str, int]) -> str:
    return f"{difference.field.replace(VERIFY_FIELD_PREFIX, 'x-verify.')}: {_format_change(difference, versions)}"


def format_short_difference(difference: FieldDifference, versions: Mapping[str, int]) -> str:
    """Like ``format_field_difference``, but show a size with its unit, and an image by its whole name and tag."""
    if difference.field.endswith(".memory_bytes"):
        sizes = (format_size(each) if each else "nothing" for each in (difference.old, difference.new))
        return f"{difference.field.removesuffix('_bytes')}: {' → '.join(sizes)}"
    if difference.field != IMAGE:
        return format_field_difference(difference, versions)
    images = (difference.old or "nothing", difference.new or "nothing")
    return f"{IMAGE}: {' → '.join(format_image(each, *images) for each in images)}"


def format_whole_difference(difference: FieldDifference, versions: Mapping[str, int]) -> str:
    """Like ``format_field_difference``, but show an image with its whole digest."""
    if difference.field != IMAGE:
        return format_field_difference(difference, versions)
    return f"{IMAGE}: {difference.old or 'nothing'} → {difference.new or 'nothing'}"


def format_plan(plan: DeploymentPlan, format_difference: DifferenceFormatter = format_field_difference) -> list[str]:
    """Format a plan for display. ``format_difference`` formats one changed field."""
    lines = _format_resource_steps((*plan.provided, *plan.payloads))
    for step in plan.steps:
        lines.append(f"{SIGNS[step.verb]} {step.verb.value} service {step.name}")
        if step.verb is PlanAction.UPDATE:
            lines += [
                f"    {format_difference(each, plan.versions)}"
                for each in step.differences
                if each.field.startswith(VERIFY_FIELD_PREFIX) or not each.field.startswith(_INTERNAL_LABEL_PREFIX)
            ]
            if not step.differences:
                lines += ["    runs again because it failed"]
            lines += [f"    {each}" for each in describe_scaling_effects(step)]
        if plan.effects is not None and (step.name in plan.effects or step.verb is not PlanAction.LEAVE):
            lines += _format_task_impact(plan.effects.get(step.name, TaskImpact()), step.spec)
    own, effects = {step.name for step in plan.steps}, plan.effects or {}
    for name in sorted(effects.keys() - own):
        lines += [f"! service {name} is outside this stack but is affected", *_format_task_impact(effects[name], None)]
    lines += _format_resource_steps(plan.backups)
    lines += format_access(plan)
    lines += [*manual_change_lines(plan, format_difference), *(f"! {each}" for each in plan.warnings)]
    verbs = Counter("update" if each.verb == "rotate" else each.verb for each in plan.object_steps)
    verbs.update(step.verb.value for step in plan.steps)
    counts = ", ".join(
        f"{verbs[verb]} to {verb.value}" for verb in (PlanAction.CREATE, PlanAction.UPDATE, PlanAction.REMOVE)
    )
    return [*lines, "nothing to do: the stack matches the file" if plan.has_no_changes else counts]


def format_access(plan: DeploymentPlan, *, only_new: bool = False) -> list[str]:
    """Return one line for each kind of access and its services. A plan that changes nothing has only new access."""
    groups: dict[str, list[str]] = {}
    processes = {step.name for step in plan.steps if step.spec and is_app_process(step.spec)}
    for each in plan.access:
        if each.is_new or not (only_new or plan.has_no_changes):
            users = f" of {', '.join(each.services)}" if each.services else ""
            name = each.name if each.name.isprintable() else repr(each.name)
            if name == "driver process" and processes.issuperset(each.services):
                name = "runs without a container"
            groups.setdefault(f"{'! new' if each.is_new else '='} {each.kind}{users}", []).append(name)
    return [f"{title}: {', '.join(names)}" for title, names in groups.items()]


def describe_scaling_effects(step: ServiceStep) -> Iterator[str]:
    """Yield what an update does to an autoscaled service's replicas, and the steps of its canary release."""
    if step.spec is None or step.old is None:
        return
    autoscale, count = step.spec.autoscale, step.current_replicas
    if autoscale is not None and count is not None:
        clamped = min(max(count, autoscale.min_replicas), autoscale.max_replicas)
        replicas = format_count(clamped, "replica")
        effect = f"keeps its {replicas}" if clamped == count else f"scales from {count} to {replicas}"
        if not clamped:
            effect = "stays at 0 replicas" if is_same_work(step.old, step.spec) else "wakes for the update"
        yield f"{effect} (auto {format_replica_range(autoscale)})"
    if step.spec.update.canary and not is_same_work(step.old, step.spec):
        yield describe_canary_plan(step.spec)


def manual_change_lines(
    plan: DeploymentPlan, format_difference: DifferenceFormatter = format_field_difference
) -> Iterator[str]:
    """Yield a line for each manual change since the last deployment."""
    for each in plan.by_hand:
        if each.change is None:
            yield f"! {each.service} was changed since its last deployment, but the history does not show who changed it"
            continue
        text = format_difference(each.change, plan.versions)
        by = format_actor(each.by, {}, each.account) or "an unknown user"
        outcome = _OUTCOME_TEXTS.get(each.becomes, each.becomes)
        yield f"! {each.service} was changed by {by}, {format_timestamp(each.at)}: {text}; this {outcome}"


def _format_resource_steps(steps: Iterable[ObjectDeployStep]) -> list[str]:
    return [
        f"{SIGNS.get(each.verb, '~')} {each.verb} {each.noun} {each.name}" + (f": {each.why}" if each.why else "")
        for each in steps
    ]


def describe_task_impact(effect: TaskImpact, spec: ServiceSpec | None) -> str:
    """Describe the effect on a service's tasks, including the update pace if the spec is known."""
    parts = []
    if effect.replaced:
        parts.append(
            f"replaces {format_count(effect.replaced, 'task')}"
            + ("" if spec is None else _format_update_strategy(spec.update, effect))
        )
    if effect.stopped:
        parts.append(f"stops {format_count(effect.stopped, 'task')}")
    if effect.started:
        parts.append(f"starts {format_count(effect.started, 'task')}")
    return "; ".join(parts) or "no tasks affected"


def _format_task_impact(effect: TaskImpact, spec: ServiceSpec | None) -> list[str]:
    lines = [f"    {describe_task_impact(effect, spec)}"]
    if effect.places:
        lines.append("    runs on " + ", ".join(f"{node} ({number})" for node, number in effect.places.items()))
    return [*lines, *(f"    waits: {why}" for why in effect.waiting)]


def _format_update_strategy(update: UpdateConfig, effect: TaskImpact) -> str:
    pace = f"{update.parallelism} at a time" if update.parallelism else "all at once"
    first = "start-first" if update.order is UpdateOrder.START_FIRST else "stop-first"
    return f", {pace}, stop-first (its tasks cannot overlap)" if effect.stops_first else f", {pace}, {first}"


def _format_change(difference: FieldDifference, versions: Mapping[str, int]) -> str:
    """Format the change of a field. For a list, show only the removed and added items."""
    old, new = difference.old, difference.new
    if difference.field == IMAGE and format_short_image(old) != format_short_image(new):
        old, new = format_short_image(old), format_short_image(new)
    if difference.field == "update.canary":
        old, new = (format_canary_steps(convert(each or [], list[CanaryStep])) for each in (old, new))
    elif difference.field == "autoscale.targets":
        old, new = ([format_target(one) for one in convert(each or [], list[ScaleTarget])] for each in (old, new))
    if isinstance(old or new, list):
        before, after = old or [], new or []
        changed = _changed_fields_only(
            [each for each in before if each not in after], [each for each in after if each not in before]
        )
        removed, added = ([_format_list_item(each, versions) for each in found] for found in changed)
        if removed != added:
            return f"{_format_value(', '.join(removed))} → {_format_value(', '.join(added))}"
    return f"{_format_value(old)} → {_format_value(new)}"


def _changed_fields_only(removed: list[object], added: list[object]) -> tuple[list[object], ...]:
    """If exactly one list item changed, such as a port, reduce it to its changed fields.

    Secrets and configs aren't reduced.
    """
    match removed, added:
        case [dict() as old], [dict() as new] if not {"secret_name", "config_name"} & old.keys():
            before, after = dict(flatten_json(old)), dict(flatten_json(new))
            return tuple(
                [{name: each for name, each in one.items() if other.get(name) != each}]
                for one, other in ((before, after), (after, before))
            )
    return removed, added


def _format_list_item(value: object, versions: Mapping[str, int]) -> str:
    """Format a list item briefly: a secret or config by its version, and other items by their fields."""
    if not isinstance(value, dict):
        return str(value)
    for noun in ("secret", "config"):
        if f"{noun}_name" in value:
            number = versions.get(value[f"{noun}_id"])
            return f"{value[f'{noun}_name']} " + (f"version {number}" if number else "(new)")
    return " ".join(f"{name}={each}" for name, each in flatten_json(value) if each or name == "type")


def _format_value(value: object) -> str:
    text = "nothing" if value in (None, "", [], {}) else str(value)
    return text if len(text) <= 60 else f"{text[:59]}…"
