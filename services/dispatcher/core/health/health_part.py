"""The part of a feature that adds issues, findings, and advice to the health of services. It performs no I/O."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import cache
from typing import ClassVar, Final

from swarmbus.dispatcher.core.health.context import IssueContext
from swarmbus.kit.features import FeaturePart, load_parts
from swarmbus.kit.messages.issues import Issue
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.status.remedy import NO_REMEDY, Remedy
from swarmbus.kit.model.task_declarations import SystemTask
from swarmbus.kit.model.workloads.system_tasks import classify_system_task
from swarmbus.kit.state.view import StoreView


class SystemTaskHealth:
    """Finds the issues of one kind of system task. The defaults apply to every other service."""

    def find_issues(self, context: IssueContext, service: Service) -> Iterable[Issue]:
        return ()

    def diagnose(self, view: StoreView, service: Service) -> Iterable[Issue]:
        """Return additional findings for ``swarmctl why``."""
        return ()

    def find_outage(self, view: StoreView, service: Service) -> Issue | None:
        """Return a finding for the service's pending tasks, if the scheduler's reason would be misleading."""
        return None

    def report_outage(self, context: IssueContext, service: Service) -> Issue | None:
        """Return the issue that replaces that of the tasks during an outage, or None if other issues cover it."""
        return None


class HealthPart(FeaturePart, frozen=True, kw_only=True):
    MODULE: ClassVar[str] = "health"

    system_tasks: Mapping[type[SystemTask], SystemTaskHealth] = {}
    """The checks for the services of each of the feature's kinds of system task."""
    find_service_issues: Callable[[IssueContext, Service], Iterable[Issue]] = lambda context, service: ()
    """Returns more issues of a service. It isn't called while the service's tasks or its update have an issue."""
    find_cluster_issues: Callable[[IssueContext], Iterable[Issue]] = lambda context: ()
    """Returns the issues that belong to no service or node."""
    find_outage_issues: Callable[[IssueContext, Service], Iterable[Issue]] = lambda context, service: ()
    """Like ``find_service_issues``, but always called, so that it can state the effects of missing tasks."""
    describe_service: Callable[[IssueContext, Service], Iterable[str]] = lambda context, service: ()
    """Returns the notes that ``why`` shows for a service, with or without issues."""
    describe_stack: Callable[[IssueContext, str], Iterable[str]] = lambda context, stack: ()
    """Returns the notes that ``why`` shows for a stack."""
    has_stack: Callable[[StoreView, str], bool] = lambda view, stack: False
    """Returns whether ``why`` can explain a stack that has no services yet."""
    list_report_remedies: Callable[[StoreView, Service], Iterable[Remedy]] = lambda view, service: ()
    """Returns the remedies that a service's tasks are known to report, built from stored objects alone."""
    format_memory_command: Callable[[Service, str], Remedy] = lambda service, size: NO_REMEDY
    """Returns the command that sets the memory limit of a service that the feature manages."""
    suggest_image_upload: Callable[[StoreView, Service], Remedy] = lambda view, service: NO_REMEDY
    """Returns the advice that uploads a service's image again, if the feature supplies that image."""


_DEFAULT_HEALTH: Final = SystemTaskHealth()


def get_system_task_health(service: Service) -> SystemTaskHealth:
    kind = classify_system_task(service.spec)
    return _DEFAULT_HEALTH if kind is None else _load_system_task_health().get(type(kind), _DEFAULT_HEALTH)


@cache
def _load_system_task_health() -> Mapping[type[SystemTask], SystemTaskHealth]:
    return {**part.system_tasks for part in load_parts(HealthPart)}
