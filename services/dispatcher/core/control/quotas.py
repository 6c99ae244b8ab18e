"""Sets and removes resource quotas, measures usage, and checks writes and planned deployments against the quotas.

Quotas are a field of the cluster object. The store rejects that field while any manager runs a release without quota
support, and such a manager can't open a store that contains the field. As a result, no leader ever ignores a quota.

Invariants:

- Usage is computed from the cluster state, and never stored.
- A write is rejected only for a resource whose usage it increases.
- The leader's own writes, such as automatic rollbacks, aren't checked. A service's usage therefore includes the largest
  amount that those writes could make it use.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from heapq import nlargest
from itertools import chain
from typing import Final

from msgspec.structs import asdict, replace

from swarmbus.dispatcher.core.control.refs import find_cluster
from swarmbus.dispatcher.core.control.results import RequestResult
from swarmbus.dispatcher.core.specs import needs_update
from swarmbus.dispatcher.core.tasks import is_job, is_wanted
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, NotFound
from swarmbus.kit.messages.quotas import CheckQuotasReply, CheckQuotasRequest, PlannedService, QuotaList
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.objects import Config, Network, Secret, Service, UpdateStatus, Volume, stack_of
from swarmbus.kit.model.quotas import RESOURCES, Quota, QuotaStatus, QuotaUsage, format_amount
from swarmbus.kit.model.specs import Global, GlobalJob, Replicated, ReplicatedJob, ServiceSpec
from swarmbus.kit.model.stacks import is_stack_pattern, matches_any_stack
from swarmbus.kit.model.states import FailureAction, Overlap, UpdateState
from swarmbus.kit.model.validation.cluster_size_limits import trim_to_size_limit
from swarmbus.kit.model.workloads.constraints import parse_constraints, satisfies
from swarmbus.kit.state.checks import is_being_updated
from swarmbus.kit.state.tables import TABLE_OF
from swarmbus.kit.state.transaction import Action, update
from swarmbus.kit.state.view import View

QUOTAS_MAX: Final = 256
"""The maximum number of quotas. They are stored in the cluster object, which must fit in one transaction."""
PLANNED_SERVICES_MAX: Final = 2000
PLANNED_CONSTRAINTS_MAX: Final = 2000
"""Size limits for a planned deployment that a client submits for a quota check.

They are needed because even a user with the viewer role can submit a plan, and the check blocks the leader's other
work.
"""
_AMOUNT_MAX: Final = 2**63 - 1
_TASK_RESOURCES: Final = ("nano_cpus", "memory_bytes", "tasks")

Counted = Service | Secret | Config | Network | Volume
Usage = Counter[str]
"""The amount used of each resource, with the same keys as ``RESOURCES``."""
Change = tuple[Usage, Usage]
"""The usage of one object before and after a write."""


# -- managing quotas


def set_quota(view: View, quota: Quota) -> RequestResult:
    """Return the write that creates or replaces a quota. Its limits may be lower than the current usage."""
    if not is_stack_pattern(quota.stack):
        hint = "use a stack name such as site, or a pattern such as 'site-pr-*'"
        raise InvalidArgument.at("stack", "must be a stack name or a pattern", quota.stack, hint)
    limits = _limits_of(quota)
    if not limits:
        raise InvalidArgument.at(
            "limits", "must limit at least one resource", hint="to lift all limits, remove the quota"
        )
    for resource, limit in limits.items():
        if not 0 <= limit <= _AMOUNT_MAX:
            raise InvalidArgument.at(f"limits.{resource}", f"must be between 0 and {_AMOUNT_MAX}", str(limit))
    cluster = find_cluster(view, "")
    others = [each for each in cluster.quotas if each.stack != quota.stack]
    if len(others) >= QUOTAS_MAX:
        raise FailedPrecondition(f"cannot create more than {QUOTAS_MAX} quotas: remove one, or use a pattern")
    fresh = trim_to_size_limit(replace(cluster, quotas=tuple(sorted((*others, quota), key=lambda each: each.stack))))
    return RequestResult(ops=(update(fresh),), obj=fresh)


def remove_quota(view: View, stack: str) -> RequestResult:
    """Return the write that removes a quota."""
    cluster = find_cluster(view, "")
    fresh = replace(cluster, quotas=tuple(each for each in cluster.quotas if each.stack != stack))
    if fresh == cluster:
        raise NotFound(f"there is no quota for {stack!r}: see `swarmctl quota ls`")
    return RequestResult(ops=(update(fresh),), obj=fresh)


def list_quotas(view: View) -> QuotaList:
    """Return every quota with its usage."""
    meter = _Meter(view)
    return QuotaList(
        quotas=tuple(
            QuotaStatus(
                stack=quota.stack,
                limits=quota.limits,
                usage=QuotaUsage(**{name: min(used, _AMOUNT_MAX) for name, used in meter.total(quota).items()}),
            )
            for quota in _quotas(view)
        )
    )


# -- checking writes


def is_subject_to_quota(view: View, result: RequestResult) -> bool:
    """Return whether a write creates or updates an object in a stack that has a quota."""
    item = result.obj
    if not isinstance(item, Counted) or not _quotas_of(view, stack_of(item)):
        return False
    if isinstance(item, Secret | Config) and item.number > 1 and _stored(view, item) is None:
        # This write rotates a secret or config. All versions of a name count as one object, so usage doesn't change.
        return False
    return any(op.id == item.id and op.action is not Action.REMOVE for op in result.ops)


def check_write(view: View, result: RequestResult) -> None:
    """Raise FailedPrecondition if a write exceeds a quota. Call this only if ``is_subject_to_quota`` is true."""
    new = result.obj
    assert isinstance(new, Counted), "the write is subject to a quota"
    old, meter = _stored(view, new), _Meter(view)
    excess: list[str] = []
    for quota in _quotas_of(view, stack_of(new)):
        before = old if old is not None and matches_any_stack(stack_of(old), (quota.stack,)) else None
        if isinstance(new, Service):
            _check_overlap(quota, new.spec, before.spec if isinstance(before, Service) else None)
        excess += _excess(quota, meter, [(meter.usage(before), meter.usage(new))])
    _reject(f"{'create' if old is None else 'update'} {TABLE_OF[type(new)]} {new.name}", excess)


def check_deployment(view: View, request: CheckQuotasRequest) -> CheckQuotasReply:
    """Check a deployment's writes in order, as ``check_write`` would when they arrive.

    If the given order exceeds a quota, check again with the changes that only reduce usage moved to the front.
    """
    quotas, meter = _quotas_of(view, request.stack), _Meter(view)
    if not quotas:
        return CheckQuotasReply()
    _check_plan_size(request.services)
    created = Counter(secrets=request.new_secrets, configs=request.new_configs, networks=request.new_networks)
    created["objects"] = created.total()
    payloads: Change = (Counter(), created)
    changes: dict[str, Change] = {}
    for planned in request.services:
        old = view.service_named(planned.name)
        old = old if old is not None and stack_of(old) == request.stack else None
        for quota in quotas if planned.spec is not None else ():
            _check_overlap(quota, planned.spec, None if old is None else old.spec)
        changes[planned.name] = (meter.usage(old), meter.usage(_after(old, planned)))

    def excess_of(names: Iterable[str]) -> list[str]:
        ordered = [payloads, *(changes[name] for name in names)]
        return [line for quota in quotas for line in _excess(quota, meter, ordered)]

    if not excess_of(changes):
        return CheckQuotasReply()
    first = [name for name, (before, after) in changes.items() if after < before]
    _reject(f"deploy stack {request.stack}", excess_of(dict.fromkeys((*first, *changes))))
    return CheckQuotasReply(first=tuple(first))


def _check_plan_size(services: Sequence[PlannedService]) -> None:
    """Reject a deployment plan that would take too long to check.

    Constraints are limited because each constraint of a global service is tested against every node.
    """
    hint = "split the stack, or deploy the changes in several steps"
    if len(services) > PLANNED_SERVICES_MAX:
        reason = f"must have at most {PLANNED_SERVICES_MAX} changed services in a stack with a quota"
        raise InvalidArgument.at("services", reason, str(len(services)), hint)
    for name, count in Counter(each.name for each in services).items():
        if count > 1:
            raise InvalidArgument.at("services", "must list each service once", name)
    specs = (each.spec for each in services if each.spec is not None)
    constraints = {spec.task.placement.constraints for spec in specs if isinstance(spec.mode, Global | GlobalJob)}
    if (total := sum(map(len, constraints))) > PLANNED_CONSTRAINTS_MAX:
        reason = f"must have at most {PLANNED_CONSTRAINTS_MAX} constraints on global services in a stack with a quota"
        raise InvalidArgument.at("services", reason, str(total), hint)


def _after(old: Service | None, planned: PlannedService) -> Service | None:
    """Return the service as it would be after a planned change. Only the fields that affect usage are accurate."""
    if planned.spec is None:
        return None
    if old is None:
        return Service(id=ServiceId(""), spec=planned.spec)
    is_rolling = not is_job(planned.spec) and (needs_update(old.spec, planned.spec) or is_being_updated(old))
    status = UpdateStatus(state=UpdateState.UPDATING, started_at=0.0) if is_rolling else None
    return replace(old, spec=planned.spec, previous_spec=old.spec, update_status=status)


def _excess(quota: Quota, meter: _Meter, changes: Sequence[Change]) -> Iterator[str]:
    """Yield a description of each limit that one of the changes exceeds, with the highest usage that they reach."""
    for resource, limit in _limits_of(quota).items():
        if all(after[resource] <= before[resource] for before, after in changes):
            continue
        used = total = meter.total(quota)[resource]
        peak = 0
        for before, after in changes:
            total += after[resource] - before[resource]
            if after[resource] > before[resource]:
                peak = max(peak, total)
        if peak > limit:
            amounts = (format_amount(resource, each) for each in (peak, limit, used))
            yield "{} would be {} (limit {}, in use {})".format(RESOURCES[resource], *amounts) + f" for {quota.stack}"


def _reject(action: str, excess: Sequence[str]) -> None:
    if excess:
        raise FailedPrecondition(
            f"cannot {action}: quota exceeded: {'; '.join(excess)}. Reduce the usage, or ask an admin to raise the quota"
        )


def _check_overlap(quota: Quota, new: ServiceSpec | None, old: ServiceSpec | None) -> None:
    """Reject a scheduled job that allows overlapping runs, if the quota limits tasks, CPU, or memory.

    The leader starts scheduled runs without a quota check, so the usage of overlapping runs would be unlimited.
    """
    if new is None or not _overlaps(new) or (old is not None and _overlaps(old)):
        return
    if _limits_of(quota).keys() & _TASK_RESOURCES:
        raise FailedPrecondition(
            f"service {new.annotations.name} allows overlapping runs, which the quota for {quota.stack} can't limit:"
            " set its overlap policy to forbid or replace"
        )


# -- measuring usage


class _Meter:
    """Measures quota usage for one version of the store."""

    def __init__(self, view: View) -> None:
        self._view = view
        self._node_counts: dict[tuple[str, ...], int] = {}
        self._stack_totals: dict[str, Usage] = {}
        self._by_stack: dict[str, list[Counted]] = {}
        tables = (view.services, view.secrets, view.configs, view.networks, view.volumes)
        objects: Iterable[Counted] = chain.from_iterable(table.values() for table in tables)
        for item in objects:
            self._by_stack.setdefault(stack_of(item), []).append(item)

    def total(self, quota: Quota) -> Usage:
        """Return the usage of all stacks that a quota covers."""
        total: Usage = Counter()
        for stack, objects in self._by_stack.items():
            if matches_any_stack(stack, (quota.stack,)):
                if stack not in self._stack_totals:
                    self._stack_totals[stack] = sum(map(self.usage, objects), Counter())
                total += self._stack_totals[stack]
        return total

    def usage(self, item: Counted | None) -> Usage:
        """Return the usage of one object."""
        match item:
            case Service():
                return self._task_usage(item) + Counter(services=1, objects=1)
            case Secret(superseded_by=None):
                return Counter(secrets=1, objects=1)
            case Config(superseded_by=None):
                return Counter(configs=1, objects=1)
            case Network():
                return Counter(networks=1, objects=1)
            case Volume():
                return Counter(objects=1)
            case _:
                return Counter()

    def _task_usage(self, service: Service) -> Usage:
        """Return the largest usage among the spec, the spec of a possible automatic rollback, and the current tasks.

        If only the spec counted, a paused or failing update to a tiny reservation would free quota that is still in
        use.
        """
        usage = self._spec_usage(service.spec)
        held = self._held_by_tasks(service, usage["tasks"])
        status = service.update_status
        if service.previous_spec is not None and status is not None and is_being_updated(service):
            actions = {status.on_failure, service.spec.update.failure_action, service.spec.rollback.failure_action}
            if FailureAction.ROLLBACK in actions:
                usage |= self._spec_usage(service.previous_spec)
        return usage | held

    def _spec_usage(self, spec: ServiceSpec) -> Usage:
        match spec.mode:
            case Replicated(replicas=replicas):
                tasks = replicas
            case ReplicatedJob(max_concurrent=concurrent, total_completions=completions):
                # Count the job's tasks even between runs, because the job can run again at any time.
                tasks = min(concurrent, completions)
            case _:
                tasks = self._count_nodes(spec.task.placement.constraints)
        reserved = spec.task.resources.reservations
        return Counter(tasks=tasks, nano_cpus=tasks * reserved.nano_cpus, memory_bytes=tasks * reserved.memory_bytes)

    def _count_nodes(self, constraints: tuple[str, ...]) -> int:
        """Return the number of tasks of a global service with these constraints.

        Nodes that are down or drained are counted, because they can become available again.
        """
        if constraints not in self._node_counts:
            try:
                parsed = parse_constraints(constraints)
            except ValueError as error:  # This happens only for a planned spec, which the leader hasn't validated.
                raise InvalidArgument.at("task.placement.constraints", f"must be valid: {error}") from None
            nodes = (node for node in self._view.nodes.values() if not node.status.archived)
            self._node_counts[constraints] = max(1, sum(satisfies(node, parsed) for node in nodes))
        return self._node_counts[constraints]

    def _held_by_tasks(self, service: Service, desired: int) -> Usage:
        """Return the resources that a service's current tasks reserve.

        Unless runs can overlap, at most ``desired`` tasks are counted, because any others are about to stop.
        """
        reservations = {
            version: each.task.resources.reservations for version, each in self._view.specs_of(service.id).items()
        }
        overlaps = _overlaps(service.spec)
        if not overlaps and all(each == service.spec.task.resources.reservations for each in reservations.values()):
            return Counter()
        held = [
            reservations[task.spec_version]
            for task in self._view.tasks_of_service(service.id).values()
            if is_wanted(task) and not task.status.state.terminal
        ]
        count = len(held) if overlaps else min(desired, len(held))
        return Counter(
            tasks=count,
            nano_cpus=sum(nlargest(count, (each.nano_cpus for each in held))),
            memory_bytes=sum(nlargest(count, (each.memory_bytes for each in held))),
        )


def _overlaps(spec: ServiceSpec) -> bool:
    schedule = spec.mode.schedule if isinstance(spec.mode, ReplicatedJob | GlobalJob) else None
    return schedule is not None and schedule.overlap is Overlap.ALLOW


def _stored(view: View, item: Counted) -> Counted | None:
    match item:
        case Service():
            return view.services.get(item.id)
        case Secret():
            return view.secrets.get(item.id)
        case Config():
            return view.configs.get(item.id)
        case Network():
            return view.networks.get(item.id)
        case Volume():
            return view.volumes.get(item.id)


def _quotas(view: View) -> tuple[Quota, ...]:
    return () if view.cluster is None else view.cluster.quotas


def _quotas_of(view: View, stack: str) -> list[Quota]:
    return [quota for quota in _quotas(view) if matches_any_stack(stack, (quota.stack,))]


def _limits_of(quota: Quota) -> dict[str, int]:
    return {resource: limit for resource, limit in asdict(quota.limits).items() if limit is not None}
