"""Sets and removes resource quotas, and checks writes and planned deployments against them.

Quotas are a field of the cluster object. The store rejects that field while any manager runs a release without quota
support, and such a manager can't open a store that contains the field. As a result, no leader ever ignores a quota.

Invariants:

- Usage is computed from the cluster state, and never stored.
- A write is rejected only for a resource whose usage it increases, or if it adds to a backlog of stopping tasks.
- The leader's own writes, such as automatic rollbacks, aren't checked. A service's usage therefore includes the largest
  amount that those writes could make it use.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from msgspec.structs import replace

from swarmbus.dispatcher.core.base.object_lookup import find_cluster
from swarmbus.dispatcher.core.base.results import RequestResult, build_update_result
from swarmbus.dispatcher.core.control.port_shares import check_port_shares, may_increase_port_usage
from swarmbus.dispatcher.core.control.quota_usage import (
    QUICK_STOP_S,
    STOP_S_MAX,
    TASK_RESOURCES,
    Counted,
    QuotaUsageMeter,
    Usage,
    allows_overlapping_runs,
    get_quota_limits,
    get_stop_time_s,
    limits_tasks,
)
from swarmbus.dispatcher.core.planning.time_slicing import Slices
from swarmbus.dispatcher.core.tasks.replacement import may_still_be_running
from swarmbus.dispatcher.core.versions.specs import needs_task_update
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, NotFound, reject
from swarmbus.kit.messages.quotas import CheckQuotasReply, CheckQuotasRequest, PlannedService, QuotaList
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.objects import (
    Config,
    Secret,
    Service,
    SpecVersion,
    Task,
    UpdateStatus,
    get_spec_stack,
    get_stack_name,
)
from swarmbus.kit.model.quotas import RESOURCES, Quota, QuotaStatus, QuotaUsage, format_amount
from swarmbus.kit.model.security.users import User
from swarmbus.kit.model.specs import ServiceSpec, is_global, is_job
from swarmbus.kit.model.stacks import is_stack_pattern, matches_any_stack
from swarmbus.kit.model.states import UpdateState
from swarmbus.kit.model.validation.cluster_size_limits import trim_to_size_limit
from swarmbus.kit.model.validation.list_limits import list_limit_problems
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.tables import TABLE_OF, Table
from swarmbus.kit.state.transaction import Action
from swarmbus.kit.state.transaction_checks import is_being_updated
from swarmbus.kit.state.view import StoreView, get_task_spec

QUOTAS_MAX: Final = 256
"""The maximum number of quotas. They are stored in the cluster object, which must fit in one transaction."""
PLANNED_SERVICES_MAX: Final = 2000
PLANNED_CONSTRAINTS_MAX: Final = 2000
"""Size limits for a planned deployment that a client submits for a quota check.

They are needed because even a user with the viewer role can submit a plan, and the check blocks the leader's other
work.
"""
_AMOUNT_MAX: Final = 2**63 - 1
Change = tuple[Usage, Usage]
"""The usage of one object before and after a write."""


# -- managing quotas


def set_quota(view: StoreView, quota: Quota) -> RequestResult:
    """Return the write that creates or replaces a quota. Its limits may be lower than the current usage."""
    if not is_stack_pattern(quota.stack):
        hint = "use a stack name such as site, or a pattern such as 'site-pr-*'"
        raise InvalidArgument.at("stack", "must be a stack name or a pattern", quota.stack, hint)
    limits = get_quota_limits(quota)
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
    return build_update_result(fresh)


def remove_quota(view: StoreView, stack: str) -> RequestResult:
    """Return the write that removes a quota."""
    cluster = find_cluster(view, "")
    fresh = replace(cluster, quotas=tuple(each for each in cluster.quotas if each.stack != stack))
    if fresh == cluster:
        raise NotFound(f"there is no quota for {stack!r}: see `swarmctl quota ls`")
    return build_update_result(fresh)


def list_quotas(view: StoreState) -> QuotaList:
    """Return every quota with its usage."""
    meter = QuotaUsageMeter(view, view.templates.values())
    return QuotaList(
        quotas=tuple(
            QuotaStatus(
                stack=quota.stack,
                limits=quota.limits,
                usage=QuotaUsage(**{name: min(used, _AMOUNT_MAX) for name, used in meter.total_usage(quota).items()}),
                stopping_tasks=sum(each["tasks"] for each in meter.stopping_usage(quota)),
            )
            for quota in _get_cluster_quotas(view)
        )
    )


# -- checking writes


def is_subject_to_quota(state: StoreState, result: RequestResult) -> bool:
    """Return whether an admin's write needs ``check_write_within_quota``."""
    return _writes_counted_object(state, result) or may_increase_port_usage(state, result)


def _writes_counted_object(state: StoreState, result: RequestResult) -> bool:
    """Return whether a write creates or updates an object in a stack that has a quota."""
    item = result.obj
    if not isinstance(item, Counted) or not _find_stack_quotas(state, get_stack_name(item)):
        return False
    if isinstance(item, Secret | Config) and item.number > 1 and state.get(TABLE_OF[type(item)], item.id) is None:
        # Rotating a secret or config doesn't change quota usage, because all versions of a name count as one object.
        return False
    return any(op.id == item.id and op.action is not Action.REMOVE for op in result.ops)


def check_write_within_quota(state: StoreState, result: RequestResult, user: User | None) -> None:
    """Raise FailedPrecondition if a write exceeds a quota or a share of the ports. ``user`` is None for an admin."""
    check_port_shares(state, result, user)
    if user is not None:
        _limit_stopping_tasks(state, result)
    if isinstance(result.obj, Counted) and _writes_counted_object(state, result):
        written = ((state.get(TABLE_OF[type(new)], new.id), new) for new in (result.obj, *result.others))
        pairs = [(old, new) for old, new in written if isinstance(old, Counted | None) and isinstance(new, Counted)]
        check_objects_within_quota(state, pairs, state.templates.values())


def _limit_stopping_tasks(state: StoreState, result: RequestResult) -> None:
    """Reject a write that replaces tasks while too many are stopping, or that hides a task that is slow to stop."""
    item = result.obj
    if isinstance(item, Task) and (template := get_task_spec(state, item)):
        is_limited = any(map(limits_tasks, _find_stack_quotas(state, get_spec_stack(template))))
        if is_limited and may_still_be_running(state, item) and get_stop_time_s(template) > QUICK_STOP_S:
            raise FailedPrecondition(
                f"cannot remove task {item.id}: it would keep running outside its quota: use `swarmctl service update --force`"
            )
    updated = [
        state.services[ServiceId(op.id)] for op in result.ops if (op.table, op.action) == (Table.SERVICE, Action.UPDATE)
    ]
    if isinstance(item, Service):
        updated = [
            old for old in updated if needs_task_update(old.spec, item.spec) or old.job_status != item.job_status
        ]
    for quota in dict.fromkeys(*_find_stack_quotas(state, get_stack_name(old)) for old in updated):
        if QuotaUsageMeter(state, state.templates.values()).backlog(quota):
            raise FailedPrecondition(
                f"cannot replace more tasks: quota exceeded: too many tasks of {quota.stack} are stopping. Wait until they exit"
            )


def check_objects_within_quota(
    view: StoreView, pairs: Sequence[tuple[Counted | None, Counted]], templates: Iterable[SpecVersion] = ()
) -> None:
    """Raise FailedPrecondition if storing objects of one stack exceeds a quota. Each is paired with its old version.

    The stopping tasks of ``templates`` count too.
    """
    meter, (stored, first) = QuotaUsageMeter(view, templates), pairs[0]
    excess: list[str] = []
    for quota in _find_stack_quotas(view, get_stack_name(first)):
        changes = []
        for old, new in pairs:
            before = old if old is not None and matches_any_stack(get_stack_name(old), (quota.stack,)) else None
            if isinstance(new, Service):
                _reject_unlimited_usage(quota, new.spec, before.spec if isinstance(before, Service) else None)
            changes.append((meter.object_usage(before), meter.object_usage(new)))
        excess += _describe_exceeded_limits(quota, meter, changes)
    _raise_if_quota_exceeded(f"{'create' if stored is None else 'update'} {TABLE_OF[type(first)]} {first.name}", excess)


def check_deployment_quotas(view: StoreState, request: CheckQuotasRequest) -> Slices[CheckQuotasReply]:
    """Check a deployment's writes in order, as ``check_write_within_quota`` would when they arrive.

    If the given order exceeds a quota, check again with the changes that only reduce usage moved to the front. The state
    can change during a pause. That is harmless, because each write is checked again when it arrives.
    """
    quotas, meter = _find_stack_quotas(view, request.stack), QuotaUsageMeter(view, view.templates.values())
    if not quotas:
        return CheckQuotasReply()
    _check_plan_size(request.services)
    created = Counter(secrets=request.new_secrets, configs=request.new_configs, networks=request.new_networks)
    created["objects"] = created.total()
    payloads: Change = (Counter(), created)
    changes: dict[str, Change] = {}
    for planned in request.services:
        yield
        old = view.find_service_by_name(planned.name)
        old = old if old is not None and get_stack_name(old) == request.stack else None
        reject(() if planned.spec is None else list_limit_problems(planned.spec, old.spec if old else None))
        for quota in quotas:
            _reject_unlimited_usage(quota, planned.spec, None if old is None else old.spec)
        before, after = meter.object_usage(old), meter.object_usage(_apply_planned_change(old, planned))
        if old is not None and after["tasks"] < before["tasks"] and get_stop_time_s(old.spec) > QUICK_STOP_S:
            after |= Counter({resource: before[resource] for resource in TASK_RESOURCES})
        changes[planned.name] = (before, after)
    meter = QuotaUsageMeter(view, view.templates.values())  # The first one has the objects from before the pauses.

    def describe_violations(names: Iterable[str]) -> list[str]:
        ordered = [payloads, *(changes[name] for name in names)]
        return [*_describe_exceeded_limits(quota, meter, ordered) for quota in quotas]

    if not describe_violations(changes):
        return CheckQuotasReply()
    first = [name for name, (before, after) in changes.items() if after < before]
    _raise_if_quota_exceeded(f"deploy stack {request.stack}", describe_violations(dict.fromkeys((*first, *changes))))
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
    constraints = {spec.task.placement.constraints for spec in specs if is_global(spec)}
    if (total := sum(map(len, constraints))) > PLANNED_CONSTRAINTS_MAX:
        reason = f"must have at most {PLANNED_CONSTRAINTS_MAX} constraints on global services in a stack with a quota"
        raise InvalidArgument.at("services", reason, str(total), hint)


def _apply_planned_change(old: Service | None, planned: PlannedService) -> Service | None:
    """Return the service as it would be after a planned change. Only the fields that affect usage are accurate."""
    if planned.spec is None:
        return None
    if old is None:
        return Service(id=ServiceId(""), spec=planned.spec)
    is_rolling = not is_job(planned.spec) and (needs_task_update(old.spec, planned.spec) or is_being_updated(old))
    status = UpdateStatus(state=UpdateState.UPDATING, started_at=0.0) if is_rolling else None
    return replace(old, spec=planned.spec, previous_spec=old.spec, update_status=status)


def _describe_exceeded_limits(quota: Quota, meter: QuotaUsageMeter, changes: Sequence[Change]) -> Iterator[str]:
    """Yield a description of each limit that one of the changes exceeds, with the highest usage that they reach."""
    for resource, limit in get_quota_limits(quota).items():
        if all(after[resource] <= before[resource] for before, after in changes):
            continue
        used = total = meter.total_usage(quota)[resource]
        peak = 0
        for before, after in changes:
            total += after[resource] - before[resource]
            if after[resource] > before[resource]:
                peak = max(peak, total)
        if peak > limit:
            amounts = (format_amount(resource, each) for each in (peak, limit, used))
            scope = quota.stack + (", including stopping tasks" if used > meter.desired_usage(quota)[resource] else "")
            yield "{} would be {} (limit {}, in use {}) for {}".format(RESOURCES[resource], *amounts, scope)


def _raise_if_quota_exceeded(action: str, excess: Sequence[str]) -> None:
    if excess:
        raise FailedPrecondition(
            f"cannot {action}: quota exceeded: {'; '.join(excess)}. Reduce the usage, or ask an admin to raise the quota"
        )


def _reject_unlimited_usage(quota: Quota, new: ServiceSpec | None, old: ServiceSpec | None) -> None:
    """Reject a long stop time, or a job that allows overlapping runs, if the quota limits tasks, CPU, or memory.

    The leader starts scheduled runs without a quota check, so the usage of overlapping runs would be unlimited.
    """
    if new is None or not limits_tasks(quota):
        return
    if get_stop_time_s(new) > max(STOP_S_MAX, 0.0 if old is None else get_stop_time_s(old)):
        raise FailedPrecondition(
            f"service {new.annotations.name} takes longer to stop than the quota for {quota.stack} allows:"
            f" set its stop grace period and the drain option of its ports to at most {STOP_S_MAX:g}s"
        )
    if allows_overlapping_runs(new) and not (old is not None and allows_overlapping_runs(old)):
        raise FailedPrecondition(
            f"service {new.annotations.name} allows overlapping runs, which the quota for {quota.stack} can't limit:"
            " set its overlap policy to forbid or replace"
        )


def _get_cluster_quotas(view: StoreView) -> tuple[Quota, ...]:
    return () if view.cluster is None else view.cluster.quotas


def _find_stack_quotas(view: StoreView, stack: str) -> list[Quota]:
    return [quota for quota in _get_cluster_quotas(view) if matches_any_stack(stack, (quota.stack,))]
