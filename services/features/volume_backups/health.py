"""Adds the issues of backup jobs and backup stores to the dispatcher."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from swarmbus.dispatcher.core.health.context import IssueContext
from swarmbus.dispatcher.core.health.health_part import HealthPart, SystemTaskHealth
from swarmbus.features.volume_backups.core import issues, stores
from swarmbus.features.volume_backups.system_tasks import Backup, BackupStore
from swarmbus.kit.messages.issues import Issue
from swarmbus.kit.model.objects import Service
from swarmbus.kit.state.view import StoreView


class _JobHealth(SystemTaskHealth):
    def find_issues(self, context: IssueContext, service: Service) -> Iterable[Issue]:
        return issues.find_backup_issues(context, service)

    def diagnose(self, view: StoreView, service: Service) -> Iterable[Issue]:
        return issues.diagnose_backup_job(view, service)


class _StoreHealth(SystemTaskHealth):
    def find_outage(self, view: StoreView, service: Service) -> Issue | None:
        outage = stores.find_backup_store_outage(view, service)
        if outage is None:
            return None
        waits_for = f"the node that stores its backups: {outage.cause}"
        return Issue(
            about=f"service {service.name}",
            state="pending",
            waits_for=waits_for,
            since=outage.since,
            **outage.remedy.fields,
            needs_user=outage.is_permanent,
        )

    def report_outage(self, context: IssueContext, service: Service) -> Issue | None:
        return issues.find_backup_store_issue(context, service, stores.get_backup_store(service))


PART: Final = HealthPart(system_tasks={Backup: _JobHealth(), BackupStore: _StoreHealth()})
