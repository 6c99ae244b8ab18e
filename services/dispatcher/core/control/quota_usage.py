"""Measures how much of a quota its stacks use. ``quotas`` has the rules that limit this usage."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from heapq import nlargest
from itertools import chain
from typing import Final

from msgspec.structs import asdict

from swarmbus.dispatcher.core.tasks.replacement import may_still_be_running
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.apps.stored import get_app_name
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.liveness import is_task_active, is_task_live
from swarmbus.kit.model.networking.ingress import effective_port
from swarmbus.kit.model.objects import (
    Config,
    Network,
    Resource,
    Secret,
    Service,
    SpecVersion,
    Volume,
    get_spec_stack,
    get_stack_name,
)
from swarmbus.kit.model.quotas import Quota
from swarmbus.kit.model.specs import GlobalJob, Replicated, ReplicatedJob, ServiceSpec
from swarmbus.kit.model.stacks import matches_any_stack
from swarmbus.kit.model.states import FailureAction, Overlap, TaskState
from swarmbus.kit.model.workloads.canary import can_abort_update, count_peak_canary_tasks
from swarmbus.kit.model.workloads.constraints import parse_constraints, satisfies_all_constraints
from swarmbus.kit.state.view import StoreView

STOP_S_MAX: Final = 600.0
"""The longest stop grace period or port drain time under a quota on tasks, CPU, or memory."""
QUICK_STOP_S: Final = 30.0
TASK_RESOURCES: Final = ("nano_cpus", "memory_bytes", "tasks")

Counted = Service | Secret | Config | Network | Volume | Resource
Usage = Counter[str]
"""The amount used of each resource, with the same keys as ``RESOURCES``."""


class QuotaUsageMeter:
    """Measures quota usage for one version of the store."""

    def __init__(self, view: StoreView, templates: Iterable[SpecVersion]) -> None:
        self._view = view
        self._templates = templates
        self._stopping: dict[str, tuple[Usage, Usage]] = {}
        self._node_counts: dict[tuple[str, ...], int] = {}
        self._stack_totals: dict[str, Usage] = {}
        self._by_stack: dict[str, list[Counted]] = {}
        tables = (view.services, view.secrets, view.configs, view.networks, view.volumes, view.resources)
        objects: Iterable[Counted] = chain.from_iterable(table.values() for table in tables)
        for item in objects:
            self._by_stack.setdefault(get_stack_name(item), []).append(item)

    def total_usage(self, quota: Quota) -> Usage:
        """Return the usage of all stacks that a quota covers."""
        return self.desired_usage(quota) + self.stopping_usage(quota)[0] + self.backlog(quota)

    def backlog(self, quota: Quota) -> Usage:
        """Return the usage of replaced tasks beyond their allowance, which is enough to replace every task once."""
        replaced, desired = self.stopping_usage(quota)[1], self.desired_usage(quota)
        limits = get_quota_limits(quota).items()
        return +Counter({resource: replaced[resource] - max(limit, desired[resource]) for resource, limit in limits})

    def stopping_usage(self, quota: Quota) -> tuple[Usage, Usage]:
        """Return the usage of stopping tasks that were removed, and of those that were replaced.

        A task that stops quickly always counts as replaced, so that a deployment can rename a service in a full quota.
        """
        if quota.stack in self._stopping:
            return self._stopping[quota.stack]
        removed, replaced = self._stopping[quota.stack] = Counter[str](), Counter[str]()
        versions: dict[ServiceId, dict[int, SpecVersion]] = {}
        for each in self._templates:
            if matches_any_stack(get_spec_stack(each), (quota.stack,)):
                versions.setdefault(each.service_id, {})[each.version] = each
        for service_id, templates in versions.items():
            service = self._view.services.get(service_id)
            stopping = Counter(
                (task.spec_version, service is None or task.desired_state is TaskState.REMOVE)
                for task in self._view.tasks_of_service(service_id).values()
                if (service is None or not is_task_active(task)) and may_still_be_running(self._view, task)
            )
            for (version, is_removed), count in stopping.items():
                if template := templates.get(version):
                    is_slow = get_stop_time_s(template) > QUICK_STOP_S
                    (removed if is_removed and is_slow else replaced).update(_reserved_by_tasks(template, count))
        return removed, replaced

    def desired_usage(self, quota: Quota) -> Usage:
        """Return the usage without stopping tasks."""
        total: Usage = Counter()
        for stack, objects in self._by_stack.items():
            if matches_any_stack(stack, (quota.stack,)):
                if stack not in self._stack_totals:
                    self._stack_totals[stack] = sum(map(self.object_usage, objects), Counter())
                total += self._stack_totals[stack]
        return total

    def object_usage(self, item: Counted | None) -> Usage:
        match item:
            case Service():
                return self._peak_service_usage(item) + Counter(services=1, objects=1)
            case Secret(superseded_by=None):
                return Counter(secrets=1, objects=1)
            case Config(superseded_by=None):
                return Counter(configs=1, objects=1)
            case Resource() if get_app_name(item):
                return Counter(configs=1, objects=1)
            case Network():
                return Counter(networks=1, objects=1)
            case Volume():
                return Counter(objects=1)
            case _:
                return Counter()

    def _peak_service_usage(self, service: Service) -> Usage:
        """Return the largest usage among the spec, the spec of a possible automatic rollback, and the current tasks.

        If only the spec counted, a paused or failing update to a tiny reservation would free quota that is still in
        use.
        """
        usage = self._spec_usage(service.spec)
        held = self._held_by_tasks(service, usage["tasks"])
        status = service.update_status
        if service.previous_spec is not None and status is not None and can_abort_update(service):
            actions = {status.on_failure, service.spec.update.failure_action, service.spec.rollback.failure_action}
            if FailureAction.ROLLBACK in actions or service.spec.update.canary:
                usage |= self._spec_usage(service.previous_spec)
            if service.spec.update.canary and isinstance(service.spec.mode, Replicated):
                # During a canary release, every slot runs the stable version, including the slots that are added.
                stable = _reserved_by_tasks(service.previous_spec, service.spec.mode.replicas)
                usage |= stable + _reserved_by_tasks(service.spec, count_peak_canary_tasks(service.spec))
        return usage | held

    def _spec_usage(self, spec: ServiceSpec) -> Usage:
        match spec.mode:
            case Replicated(replicas=replicas):
                # Count canary tasks at all times, because rotating a secret starts a release without a quota check.
                tasks = replicas + count_peak_canary_tasks(spec)
            case ReplicatedJob(max_concurrent=concurrent, total_completions=completions):
                # Count the job's tasks even between runs, because the job can run again at any time.
                tasks = min(concurrent, completions)
            case _:
                tasks = self._count_eligible_nodes(spec.task.placement.constraints)
        return _reserved_by_tasks(spec, tasks)

    def _count_eligible_nodes(self, constraints: tuple[str, ...]) -> int:
        """Return the number of tasks of a global service with these constraints.

        Nodes that are down or drained are counted, because they can become available again.
        """
        if constraints not in self._node_counts:
            try:
                parsed = parse_constraints(constraints)
            except ValueError as error:  # This happens only for a planned spec, which the leader hasn't validated.
                raise InvalidArgument.at("task.placement.constraints", f"must be valid: {error}") from None
            nodes = (node for node in self._view.nodes.values() if not node.status.archived)
            self._node_counts[constraints] = max(1, sum(satisfies_all_constraints(node, parsed) for node in nodes))
        return self._node_counts[constraints]

    def _held_by_tasks(self, service: Service, desired: int) -> Usage:
        """Return the resources that a service's current tasks reserve.

        Unless runs can overlap, at most ``desired`` tasks are counted, because any others are about to stop.
        """
        reservations = {
            version: each.task.resources.reservations
            for version, each in self._view.get_spec_versions(service.id).items()
        }
        overlaps = allows_overlapping_runs(service.spec)
        if not overlaps and all(each == service.spec.task.resources.reservations for each in reservations.values()):
            return Counter()
        held = [
            reservations[task.spec_version]
            for task in self._view.tasks_of_service(service.id).values()
            if is_task_live(task)
        ]
        count = len(held) if overlaps else min(desired, len(held))
        return Counter(
            tasks=count,
            nano_cpus=sum(nlargest(count, (each.nano_cpus for each in held))),
            memory_bytes=sum(nlargest(count, (each.memory_bytes for each in held))),
        )


def get_stop_time_s(spec: ServiceSpec | SpecVersion) -> float:
    """Return the longer of the stop grace period and the ports' drain time."""
    drains = (effective_port(port, spec.annotations.labels).ingress.drain_s for port in spec.endpoint.ports)
    return max((spec.task.container.stop_grace_period_s, *drains))


def limits_tasks(quota: Quota) -> bool:
    return bool(get_quota_limits(quota).keys() & TASK_RESOURCES)


def _reserved_by_tasks(spec: ServiceSpec | SpecVersion, tasks: int) -> Usage:
    reserved = spec.task.resources.reservations
    return Counter(tasks=tasks, nano_cpus=tasks * reserved.nano_cpus, memory_bytes=tasks * reserved.memory_bytes)


def allows_overlapping_runs(spec: ServiceSpec) -> bool:
    schedule = spec.mode.schedule if isinstance(spec.mode, ReplicatedJob | GlobalJob) else None
    return schedule is not None and schedule.overlap is Overlap.ALLOW


def get_quota_limits(quota: Quota) -> dict[str, int]:
    return {resource: limit for resource, limit in asdict(quota.limits).items() if limit is not None}
