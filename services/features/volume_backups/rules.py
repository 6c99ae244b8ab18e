"""Adds the rules of volume backups to the dispatcher: their labels, and when a job's history is cleared."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from swarmbus.dispatcher.core.base.rules_part import RulesPart, SystemTaskRules
from swarmbus.dispatcher.core.base.volume_protection import VolumeProtection
from swarmbus.dispatcher.core.permissions.reserved_labels import ADMINS_ONLY
from swarmbus.features.volume_backups.core import issues, status, stores
from swarmbus.features.volume_backups.core.backup_loop import clear_backup_history
from swarmbus.features.volume_backups.records import (
    OVERRIDES_LABEL,
    RESTORE_TEST_JOB_LABEL,
    RESTORE_TEST_LABEL,
)
from swarmbus.features.volume_backups.system_tasks import Backup, BackupStore, is_same_repository, list_backup_jobs
from swarmbus.kit.model.objects import Service
from swarmbus.kit.state.view import StoreView


class _JobRules(SystemTaskRules):
    def apply_update(self, old: Service, new: Service) -> Service:
        return new if is_same_repository(old.spec.task, new.spec.task) else clear_backup_history(new)


class _StoreRules(SystemTaskRules):
    def follow_unverified_host(self, view: StoreView, service: Service) -> Iterable[Service]:
        """Clear the history of the store's jobs, because the host may not have their snapshots."""
        store, jobs = stores.get_backup_store(service), list_backup_jobs(view.services.values())
        return [clear_backup_history(job) for job, backup in jobs if stores.backup_uses_store(backup, service, store)]


PART: Final = RulesPart(
    reserved_labels=dict.fromkeys((RESTORE_TEST_LABEL, RESTORE_TEST_JOB_LABEL, OVERRIDES_LABEL), ADMINS_ONLY),
    system_tasks={Backup: _JobRules(), BackupStore: _StoreRules()},
    volume_protection=VolumeProtection(
        add_status=status.add_backup_statuses,
        find_problems=status.find_backup_problems,
        find_recovery=status.find_recovery,
        describe_data_on_node=stores.describe_backups_on_node,
        diagnose_node=issues.diagnose_stores_on_node,
    ),
)
