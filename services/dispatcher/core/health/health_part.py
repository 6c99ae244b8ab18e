"""Lets a feature report on the services of its system tasks, and react when they change."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import cache
from typing import TYPE_CHECKING, Final

from swarmbus.dispatcher.core.base.rules_part import RulesPart
from swarmbus.kit.features import load_parts
from swarmbus.kit.messages.issues import Issue
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.task_declarations import SystemTask
from swarmbus.kit.model.workloads.system_tasks import classify_system_task
from swarmbus.kit.state.view import StoreView

if TYPE_CHECKING:
    from swarmbus.dispatcher.core.health.context import IssueContext


class SystemTaskRules:
    """The rules for one kind of system task. The defaults apply to every other service."""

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

    def apply_update(self, old: Service, new: Service) -> Service:
        """Return the service to store when a request replaces its spec."""
        return new

    def follow_unverified_host(self, view: StoreView, service: Service) -> Iterable[Service]:
        """Return the services to write when ``data_node_id`` is replaced by a host that only has the same hostname."""
        return ()


_DEFAULT_RULES: Final = SystemTaskRules()


def get_system_task_rules(service: Service) -> SystemTaskRules:
    kind = classify_system_task(service.spec)
    return _DEFAULT_RULES if kind is None else _load_rules().get(type(kind), _DEFAULT_RULES)


@cache
def _load_rules() -> Mapping[type[SystemTask], SystemTaskRules]:
    return {kind: rules for part in load_parts(RulesPart) for kind, rules in part.system_tasks.items()}
