"""Computes the status of volume backups for ``volume ls``, ``volume backups``, ``why``, alerts, and the dashboard.

A volume counts as backed up only if it has a complete snapshot in a reachable repository. A backup job reports only
complete snapshots, and ``features/volume_backups/core/backup_loop.py`` records them in the job's service.

``find_worst_backup_problem`` determines whether the repository is reachable from the job's last attempt. If the destination is a
node, it also checks the backup store, which is the service that serves backups from that node.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import partial
from itertools import takewhile

from msgspec.structs import replace

from swarmbus.dispatcher.core.base.object_lookup import find_node
from swarmbus.dispatcher.core.base.rules_part import find_volume_owner
from swarmbus.dispatcher.core.base.volume_protection import Recovery
from swarmbus.dispatcher.core.local_volumes.affinity import is_lost_since_restore
from swarmbus.dispatcher.core.local_volumes.requests import list_local_volumes
from swarmbus.dispatcher.core.orchestrator.jobs import get_cron_schedule
from swarmbus.features.volume_backups.core.backup_loop import is_for_current_repository, is_last_snapshot_lost
from swarmbus.features.volume_backups.core.restore_target import choose_backup_job
from swarmbus.features.volume_backups.core.stored_policies import read_policy
from swarmbus.features.volume_backups.core.stores import (
    Outage,
    backup_uses_store,
    find_store_node_outage,
    iter_backup_stores,
)
from swarmbus.features.volume_backups.records import (
    RESTORE_TEST_LABEL,
    UNREACHABLE_EXIT_CODE,
    format_branch_remedy,
    format_consistency_remedy,
    select_job,
)
from swarmbus.features.volume_backups.system_tasks import (
    Backup,
    get_backup,
    get_snapshots,
    is_cluster_job,
    list_backup_jobs,
)
from swarmbus.features.volume_backups.task_messages import (
    EARLIER_INSTANT,
    parse_conflicting_snapshot,
    reports_earlier_instant,
    reports_inconsistency,
)
from swarmbus.kit.errors import FailedPrecondition, NotFound
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.messages.volumes import (
    BACKUP_FAILED,
    BACKUP_INCONSISTENT,
    BACKUP_LOST,
    BACKUP_UNREACHABLE,
    BACKUP_UNVERIFIED,
    BACKUP_WARNING,
    BACKUPS_UNUSABLE,
    LocalVolumeEntry,
    VolumeProblem,
)
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Service, Task, TaskStatus, format_node_name, get_job_iteration
from swarmbus.kit.model.previous_release.backup_results import parse_restore_test_failure
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.status.remedy import Placeholder, Remedy, suggest, swarmctl
from swarmbus.kit.model.storage.local_volumes import VolumeKey, get_volume_key, get_volume_reference_names
from swarmbus.kit.model.syntax.cron import parse_cron, parse_zone
from swarmbus.kit.model.text import format_names
from swarmbus.kit.model.workloads.system_tasks import find_system_volume, is_system_volume
from swarmbus.kit.state.view import StoreView

LISTED_MAX = 10
BACKUP_OVERDUE_S = 86400.0
"""A backup is overdue this many seconds after its scheduled time, or earlier if the next backup is also due."""
AWAIT_UPLOAD = suggest("wait for the new upload, and check it with ", swarmctl("backup status"))
_CONCLUSIVE = frozenset({TaskState.COMPLETE, TaskState.FAILED, TaskState.REJECTED})


def backup_jobs_by_volume(view: StoreView) -> dict[VolumeKey, Service]:
    """Return the job that a restore of each volume would use."""
    jobs: dict[VolumeKey, list[Service]] = {}
    for job, backup in list_backup_jobs(view.services.values()):
        jobs.setdefault(backup.volume, []).append(job)

    return {key: choose_backup_job(each, partial(get_backup_state, view)) for key, each in jobs.items()}


def get_backup_state(view: StoreView, job: Service) -> str:
    """Return the state of a job's most serious problem, or an empty string."""
    problem = find_worst_backup_problem(view, job)
    return "" if problem is None else problem.backup_state


def add_backup_statuses(view: StoreView, entries: Iterable[LocalVolumeEntry]) -> tuple[LocalVolumeEntry, ...]:
    """Return local volumes with the time of their last backup and the result of their last restore test."""
    jobs = backup_jobs_by_volume(view)
    return tuple(
        _add_backup_status(view, entry, jobs[key])
        if entry.volume.kept and (key := get_volume_key(entry.volume.held)) in jobs
        else entry
        for entry in entries
    )


def _add_backup_status(view: StoreView, entry: LocalVolumeEntry, job: Service) -> LocalVolumeEntry:
    entry = replace(entry, backup_state=get_backup_state(view, job))
    if entry.backup_state in BACKUPS_UNUSABLE:
        return entry
    restore_test = job.spec.annotations.labels.get(RESTORE_TEST_LABEL, "")
    if entry.backup_state == BACKUP_INCONSISTENT and not parse_restore_test_failure(restore_test):
        restore_test = ""  # The test passed on another snapshot, or in a release that didn't check for live files.
    # The job of an archive reports the time of its data, which a later run doesn't advance if the archiver has stalled.
    saved_at = latest_backup_time(job) if read_policy(view, job).is_archive else get_backed_up_time(view, job)
    return replace(entry, saved_at=saved_at, restore_test=restore_test)


def find_backup_problems(view: StoreView) -> Iterator[VolumeProblem]:
    """Yield backup problems: volumes without a backup, failed backups, and failed restore tests."""
    covered = {backup.volume for _, backup in list_backup_jobs(view.services.values())}
    data = [each for each in list_local_volumes(view, Filters()) if each.volume.kept and each.used_by]
    system = {find_system_volume(service.spec) for service in view.services.values()}
    unprotected = [
        each
        for each in data
        if (key := get_volume_key(each.volume.held)) not in covered
        and not is_system_volume(each.volume, system)
        and find_volume_owner(view, key) is None  # A managed database has its own backups and issues.
    ]
    if unprotected:
        names = [f"{each.volume.name} ({', '.join(each.used_by)})" for each in unprotected]
        first = unprotected[0].volume.name
        yield VolumeProblem(
            volume=first,
            node="",
            what=f"never backed up: {format_names(names, LISTED_MAX)}",
            **suggest(
                "run ",
                swarmctl("volume backup", first, "--to", Placeholder("NODE:/DIRECTORY"), "--schedule", "0 3 * * *"),
                "; if the volume is a cache, set volume-pin=no on its mount",
            ).fields,
        )
    for job, _ in list_backup_jobs(view.services.values()):
        problem = find_worst_backup_problem(view, job)
        if problem is not None:
            yield problem


def find_worst_backup_problem(view: StoreView, job: Service) -> VolumeProblem | None:
    """Return the most serious problem with a job's backups.

    A failed attempt counts as a problem until a later attempt succeeds.
    """
    backup = get_backup(job.spec)
    name, ref = backup.volume.name, format_volume_reference(view, backup.volume)
    is_cluster = is_cluster_job(job.spec)

    def build_problem(state: str, description: str, remedy: Remedy, since: float = 0.0) -> VolumeProblem:
        return VolumeProblem(
            volume=name, node="", what=description, **remedy.fields, since=since, backup_job=job.id, backup_state=state
        )

    def build_warning(status: TaskStatus, remedy: Remedy) -> VolumeProblem:
        state = BACKUP_INCONSISTENT if reports_inconsistency(status.error) else BACKUP_WARNING
        description = f"the last backup of {name} succeeded, but {status.error}"
        return build_problem(state, description, remedy, status.applied_at)

    outage, started_at = _inspect_store(view, backup, ref)
    if outage is not None and outage.is_permanent:
        description = f"{name} has no backup: the node of its destination, {backup.to}, was removed from the cluster"
        return build_problem(BACKUP_LOST, description, outage.remedy)
    if outage is not None:
        description = f"the backups of {name} at {backup.to} are unreachable: {outage.cause}"
        return build_problem(BACKUP_UNREACHABLE, description, outage.remedy, outage.since)
    attempts = _list_backup_attempts(view, job)
    failures = list(takewhile(lambda task: task.status.state is not TaskState.COMPLETE, attempts))
    rerun = suggest(
        "fix the cause, then run ", swarmctl("volume backup", ref, *select_job("--to", is_cluster=is_cluster))
    )
    if failures:
        last = failures[0].status
        # Report the backup store as unreachable only if it hasn't started since the backup failed to reach it.
        is_unreachable = last.exit_code == UNREACHABLE_EXIT_CODE and max(started_at, default=0.0) <= last.applied_at
        description = f"the last backup of {name} failed: {last.error or f'its task is {last.state.name.lower()}'}"
        state = BACKUP_UNREACHABLE if is_unreachable else BACKUP_FAILED
        return build_problem(state, description, rerun, failures[-1].status.applied_at)
    if is_last_snapshot_lost(job, policy := read_policy(view, job)):
        upload = swarmctl("volume backup", ref, *select_job("--to", is_cluster=True))
        remedy = suggest("to upload it before its schedule, run ", upload) if policy.copy.stop else AWAIT_UPLOAD
        return build_problem(BACKUP_FAILED, f"the lost backup of {name} has not been replaced yet", remedy)
    # A run that uploaded nothing hasn't seen the repository.
    uploaded = next((each.status for each in attempts if each.status.saved), None)
    if uploaded is not None and (other := parse_conflicting_snapshot(uploaded.error)):
        return build_warning(uploaded, format_branch_remedy(ref, other, backup.repository, is_cluster=is_cluster))
    newest = attempts[0].status if attempts else TaskStatus()
    if reports_inconsistency(newest.error):
        return build_warning(newest, format_consistency_remedy(ref, job.spec.task, newest.error))
    restore_test = job.spec.annotations.labels.get(RESTORE_TEST_LABEL, "")
    if failure := parse_restore_test_failure(restore_test):
        description = f"the last restore test of {name} failed, {failure}"
        retest = swarmctl("volume test-restore", ref, *select_job("--from", is_cluster=is_cluster))
        return build_problem(BACKUP_UNVERIFIED, description, retest)
    return None if newest.error in {"", EARLIER_INSTANT} else build_warning(newest, rerun)


def _inspect_store(view: StoreView, backup: Backup, ref: str) -> tuple[Outage | None, list[float]]:
    """Return the outage of a job's backup store, and the start times of the store's running tasks."""
    store = next((each for each in iter_backup_stores(view) if backup_uses_store(backup, *each)), None)
    outage = (
        _find_missing_store_outage(view, backup, ref) if store is None else find_store_node_outage(view, *store, ref)
    )
    host = None if store is None else view.nodes.get(NodeId(store[1].node_id))
    if outage and host and host.backed_up_at is not None and is_lost_since_restore(view, backup.volume):
        # Without the volume, there is nothing to back up to a new destination.
        join = suggest(f"join {format_node_name(host)} to this cluster with its state directory")
        outage = Outage(cause=outage.cause, remedy=join)
    store_tasks = () if store is None else view.tasks_of_service(store[0].id).values()
    started_at = [task.status.applied_at for task in store_tasks if task.status.state is TaskState.RUNNING]
    if outage is None and store is not None and not started_at:
        outage = Outage(
            cause=f"service {store[0].name} is not running", remedy=suggest(f"fix the issue of {store[0].name}")
        )
    return outage, started_at


def latest_backup_time(job: Service) -> float:
    """Return the time of the newest backup, or 0 if there is none."""
    saved = get_snapshots(job)
    return saved[-1].at if saved else 0.0


def get_backed_up_time(view: StoreView, job: Service) -> float:
    """Return the time up to which a job's backups have the data, or 0 if there is no backup.

    A cluster job that finds its volume unchanged reports the earlier snapshots again, which then count for that run.
    """
    attempts = _list_backup_attempts(view, job) if is_cluster_job(job.spec) else ()
    checks = (
        each.meta.created_at
        for each in attempts
        if each.status.state is TaskState.COMPLETE
        and each.status.saved
        and not reports_earlier_instant(each.status.error)
    )
    return max(latest_backup_time(job), next(checks, 0.0))


def find_earlier_instant_run(view: StoreView, job: Service) -> float:
    """Return the start of a job's last run if that run had to wait for the next pause, and otherwise 0."""
    attempts = _list_backup_attempts(view, job)
    return attempts[0].meta.created_at if attempts and reports_earlier_instant(attempts[0].status.error) else 0.0


def find_missed_backup_time(view: StoreView, job: Service, now: float) -> float:
    """Return the scheduled time of a job's overdue backup, or 0 if none is overdue."""
    schedule = get_cron_schedule(job)
    if schedule is None or schedule.suspended:
        return 0.0
    cron, zone = parse_cron(schedule.cron), parse_zone(schedule.time_zone)
    covered_until = max(get_backed_up_time(view, job), find_earlier_instant_run(view, job))
    due = cron.next_due_time(covered_until or job.meta.created_at, zone)
    following = None if due is None else cron.next_due_time(due, zone)
    return due if due is not None and now > min(due + BACKUP_OVERDUE_S, following or now) else 0.0


def _find_missing_store_outage(view: StoreView, backup: Backup, ref: str) -> Outage | None:
    """Return the outage for a backup job whose backup store service doesn't exist.

    Returns None if the job's destination is outside the cluster, because it then needs no store.
    """
    if len(backup.destination) != 2:
        return None
    location = backup.to
    try:
        find_node(view, location.partition(":")[0])
    except NotFound, FailedPrecondition:
        remedy = suggest(
            "choose a new destination with ", swarmctl("volume backup", ref, "--to", Placeholder("DESTINATION"))
        )
        return Outage(cause="its node was removed from the cluster", remedy=remedy, is_permanent=True)
    remedy = suggest("run ", swarmctl("volume backup", ref, "--to", location), ", or choose another destination")
    return Outage(cause="the service that served them was removed", remedy=remedy)


def _list_backup_attempts(view: StoreView, job: Service) -> list[Task]:
    """Return the finished attempts to back up to the job's current repository, the newest first.

    A task that was shut down counts only if nothing has replaced it.
    """
    tasks = [task for task in view.tasks_of_service(job.id).values() if is_for_current_repository(view, job, task)]
    tasks.sort(
        key=lambda task: (
            task.job_iteration,
            task.status.state is TaskState.COMPLETE,
            task.meta.created_at,
            task.attempt,
        )
    )
    current = get_job_iteration(job)
    return [
        task
        for task in reversed(tasks)
        if task.status.state in _CONCLUSIVE
        or (task is tasks[-1] and task.status.state.terminal and task.job_iteration == current)
    ]


def format_volume_reference(view: StoreView, key: VolumeKey) -> str:
    """Return a volume's name for a command, with its engine if another engine has a volume of that name."""
    is_ambiguous = any(each.name == key.name and each.held.engine != key.engine for each in view.local_volumes.values())
    return get_volume_reference_names(key)[is_ambiguous]


def find_recovery(view: StoreView, key: VolumeKey) -> Recovery | None:
    job = backup_jobs_by_volume(view).get(key)
    if job is None:
        return None
    state = get_backup_state(view, job)
    has_data = bool(latest_backup_time(job)) and state != BACKUP_LOST
    return Recovery(job_name=job.name, has_data=has_data, is_unreachable=state == BACKUP_UNREACHABLE)
