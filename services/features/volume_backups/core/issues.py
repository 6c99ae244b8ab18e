"""Detects volume backups that failed, are overdue, or are unreachable."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime

from msgspec.structs import replace

from swarmbus.dispatcher.core.base.object_lookup import format_name_list
from swarmbus.dispatcher.core.health.context import (
    STARTUP_OVERDUE_S,
    IssueContext,
    build_service_issue,
    find_unavailable_node_key,
    get_node_issue_key,
)
from swarmbus.dispatcher.core.health.remedies import format_restart_command
from swarmbus.dispatcher.core.health.tasks import diagnose_task
from swarmbus.dispatcher.core.local_volumes.affinity import is_lost_since_restore
from swarmbus.features.volume_backups.core.status import (
    find_missed_backup_time,
    find_worst_backup_problem,
    latest_backup_time,
)
from swarmbus.features.volume_backups.core.stores import (
    backup_uses_store,
    find_store_node_outage,
    iter_backup_stores,
    list_volumes_in_store,
)
from swarmbus.features.volume_backups.system_tasks import Backup, BackupStore, get_backup
from swarmbus.kit.messages.issues import Issue
from swarmbus.kit.messages.volumes import BACKUP_INCONSISTENT, BACKUP_LOST, BACKUP_UNREACHABLE, BACKUP_WARNING
from swarmbus.kit.model.data_mounts import list_slot_volume_mounts
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.liveness import is_task_active
from swarmbus.kit.model.objects import Service, Task, get_stack_name
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.status.health_summary import BAD, WARN
from swarmbus.kit.model.status.remedy import Remedy, get_remedy, suggest
from swarmbus.kit.model.storage.local_volumes import VolumeKey, get_volume_key
from swarmbus.kit.model.workloads.scaling import get_desired_replicas
from swarmbus.kit.state.view import StoreView


def find_backup_issues(context: IssueContext, job: Service) -> Iterator[Issue]:
    backup = get_backup(job.spec)
    if is_lost_since_restore(context.view, backup.volume):
        return  # The volume has its own issue. No backup can run, and a new destination would hide the existing ones.
    if not latest_backup_time(job) and backup.volume in _list_volumes_of_unstarted_slots(context.view):
        return
    name, problem = backup.volume.name, find_worst_backup_problem(context.view, job)
    due_at, cause = find_missed_backup_time(context.view, job, context.now), _find_backup_outage_cause(context, backup)
    stalled = _find_stalled_task(context, job)
    finding = None if stalled is None else diagnose_task(context.view, stalled, context.placements, context.now)
    remedy = get_remedy(finding) or suggest("run ", format_restart_command(job), " to start the backup now")
    if problem is not None and not (due_at and problem.backup_state in {BACKUP_WARNING, BACKUP_INCONSISTENT}):
        yield replace(
            _build_backup_issue(job, name, problem.since, problem.what, get_remedy(problem)),
            severity=BAD if problem.backup_state == BACKUP_LOST else WARN,
            caused_by=cause if problem.backup_state == BACKUP_UNREACHABLE else "",
        )
    elif due_at:
        last = latest_backup_time(job)
        last_backup = (
            f"the last one is from {datetime.fromtimestamp(last, UTC):%Y-%m-%d %H:%M UTC}"
            if last
            else "no backup exists yet"
        )
        text = f"the backup of {name} is overdue: {last_backup}"
        yield replace(_build_backup_issue(job, name, due_at, text, remedy), caused_by=cause)
    elif stalled is not None and finding is not None:
        text = f"the backup of {name} has not started: it waits for {finding.waits_for}"
        yield replace(_build_backup_issue(job, name, stalled.meta.created_at, text, remedy), caused_by=cause)


def _list_volumes_of_unstarted_slots(view: StoreView) -> set[VolumeKey]:
    """Return the per-slot volumes that don't exist because autoscaling hasn't needed their slots yet.

    A stack has a backup job for every slot up to the maximum, so that a slot is covered as soon as it starts.
    """
    keys: set[VolumeKey] = set()
    for service in view.services.values():
        spec = service.spec
        if spec.autoscale is not None and spec.task.container.mounts:
            for slot in range(get_desired_replicas(service) + 1, spec.autoscale.max_replicas + 1):
                keys.update(each.key for each in list_slot_volume_mounts(spec, service.id, slot) if each.is_slots_own)
    return keys - {get_volume_key(each.held) for each in view.local_volumes.values()} if keys else keys


def _find_backup_outage_cause(context: IssueContext, backup: Backup) -> str:
    """Return the issue of the node that stores a backup or its volume, if that node is down."""
    stores = (each for service, each in iter_backup_stores(context.view) if backup_uses_store(backup, service, each))
    pinned = context.view.find_pinned_volume(backup.volume)
    return find_unavailable_node_key(
        context, (*(NodeId(each.node_id) for each in stores), pinned.node_id if pinned else None)
    )


def _find_stalled_task(context: IssueContext, job: Service) -> Task | None:
    """Return a backup task that should have reached its node long ago."""
    tasks = context.view.tasks_of_service(job.id).values()
    waiting = (task for task in tasks if is_task_active(task) and task.status.state <= TaskState.ASSIGNED)
    return next((task for task in waiting if context.now - task.meta.created_at > STARTUP_OVERDUE_S), None)


def _build_backup_issue(job: Service, volume: str, since: float, text: str, remedy: Remedy) -> Issue:
    return Issue(
        kind="backup",
        id=job.id,
        name=volume,
        stack=get_stack_name(job),
        severity=WARN,
        since=since,
        text=text,
        **remedy.fields,
    )


def diagnose_backup_job(view: StoreView, service: Service) -> Iterator[Issue]:
    if (problem := find_worst_backup_problem(view, service)) is not None:
        waits_for = f"user action: {problem.what}"
        yield Issue(
            about=f"service {service.name}",
            state=problem.backup_state,
            waits_for=waits_for,
            since=problem.since,
            **get_remedy(problem).fields,
        )


def find_backup_store_issue(context: IssueContext, service: Service, store: BackupStore) -> Issue | None:
    outage = find_store_node_outage(context.view, service, store)
    if outage is None:
        return None
    if list_volumes_in_store(context.view, service, store):
        return None  # ``find_backup_issues`` reports the outage for each of the volumes instead.
    text = f"service {service.name} cannot serve the backups in {store.path}: {outage.cause}"
    issue = build_service_issue("service", service, WARN, text, since=outage.since, remedy=outage.remedy)
    return replace(issue, caused_by=get_node_issue_key(NodeId(store.node_id)))


def diagnose_stores_on_node(view: StoreView, node_id: NodeId) -> Iterator[Issue]:
    for service, store in iter_backup_stores(view):
        volumes = list_volumes_in_store(view, service, store) if store.node_id == node_id else ()
        if volumes and (outage := find_store_node_outage(view, service, store, volumes[0])):
            yield Issue(
                about=f"the backups of {format_name_list(volumes)}",
                state=BACKUP_UNREACHABLE,
                waits_for=f"the node that stores them: {outage.cause}",
                since=outage.since,
                **outage.remedy.fields,
                backups_of=format_name_list(volumes),
            )
