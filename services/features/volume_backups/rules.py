"""Adds the control loops, issues, and labels of volume backups to the dispatcher."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from swarmbus.dispatcher.core.base.rules_part import FeatureLoop, RulesPart
from swarmbus.dispatcher.core.health.context import IssueContext
from swarmbus.dispatcher.core.health.health_part import SystemTaskRules
from swarmbus.dispatcher.core.local_volumes.protection import Recovery, VolumeProtection
from swarmbus.dispatcher.core.orchestrator.jobs import JobLoop
from swarmbus.dispatcher.core.orchestrator.rejoined_nodes import RejoinLoop
from swarmbus.dispatcher.core.permissions.reserved_labels import ADMINS_ONLY
from swarmbus.features.volume_backups.core import issues, status, stores
from swarmbus.features.volume_backups.core.backup_loop import VolumeBackupLoop, clear_backup_history
from swarmbus.features.volume_backups.core.restore_loop import VolumeRestoreLoop
from swarmbus.features.volume_backups.records import RESTORE_TEST_JOB_LABEL, RESTORE_TEST_LABEL, STORE_LABEL
from swarmbus.features.volume_backups.system_tasks import Backup, BackupStore, is_same_repository
from swarmbus.kit.messages.issues import Issue
from swarmbus.kit.messages.volumes import LocalVolumeEntry, VolumeProblem
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.storage.local_volumes import VolumeKey
from swarmbus.kit.model.workloads.system_tasks import classify_system_task
from swarmbus.kit.state.view import StoreView


class _JobRules(SystemTaskRules):
    def find_issues(self, context: IssueContext, service: Service) -> Iterable[Issue]:
        backup = classify_system_task(service.spec)
        assert isinstance(backup, Backup), "the rules are selected by kind"
        return issues.find_backup_issues(context, service, backup)

    def diagnose(self, view: StoreView, service: Service) -> Iterable[Issue]:
        return issues.diagnose_backup_job(view, service)

    def apply_update(self, old: Service, new: Service) -> Service:
        return new if is_same_repository(old.spec.task, new.spec.task) else clear_backup_history(new)


class _StoreRules(SystemTaskRules):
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
            remedy=outage.remedy,
            needs_user=outage.is_permanent,
        )

    def report_outage(self, context: IssueContext, service: Service) -> Issue | None:
        return issues.find_backup_store_issue(context, service, _get_store(service))

    def follow_unverified_host(self, view: StoreView, service: Service) -> Iterable[Service]:
        """Clear the history of the store's jobs, because the host may not have their snapshots."""
        store, jobs = _get_store(service), stores.iter_backup_jobs(view)
        return [clear_backup_history(job) for job, backup in jobs if stores.backup_uses_store(backup, service, store)]


def _get_store(service: Service) -> BackupStore:
    store = classify_system_task(service.spec)
    assert isinstance(store, BackupStore), "the rules are selected by kind"
    return store


class _Backups(VolumeProtection):
    def add_status(self, view: StoreView, entries: Iterable[LocalVolumeEntry]) -> Iterable[LocalVolumeEntry]:
        return status.add_backup_statuses(view, entries)

    def find_problems(self, view: StoreView) -> Iterable[VolumeProblem]:
        return status.find_backup_problems(view)

    def find_recovery(self, view: StoreView, key: VolumeKey) -> Recovery | None:
        return status.find_recovery(view, key)

    def describe_data_on_node(self, view: StoreView, node_id: NodeId) -> str:
        return stores.describe_backups_on_node(view, node_id)

    def diagnose_node(self, view: StoreView, node_id: NodeId) -> Iterable[Issue]:
        return issues.diagnose_stores_on_node(view, node_id)


PART: Final = RulesPart(
    reserved_labels=dict.fromkeys((RESTORE_TEST_LABEL, RESTORE_TEST_JOB_LABEL, STORE_LABEL), ADMINS_ONLY),
    loops=(
        # Changes a pin before tasks are placed, and sees every node that returns.
        FeatureLoop(after=RejoinLoop, create=lambda _, pinning: VolumeRestoreLoop(pinning)),
        FeatureLoop(after=JobLoop, create=lambda new_id, _: VolumeBackupLoop(new_id)),
    ),
    system_tasks={Backup: _JobRules(), BackupStore: _StoreRules()},
    volume_protection=_Backups(),
)
