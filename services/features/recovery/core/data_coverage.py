"""States for each volume and database whether its data is off the server. The dashboard shows only this answer.

It presents the report of ``swarmctl backup status``, and where that has no copy, a user's own backup job.

Invariant: data counts as off the server only with a usable copy outside the cluster.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from msgspec.structs import replace

from swarmbus.features.databases.core.definitions import find_database_by_volume
from swarmbus.features.databases.core.history import get_backed_up_volume
from swarmbus.features.databases.records import Database
from swarmbus.features.recovery.messages import STATE_KIND, BackedUpItem, BackupReport, CopyState
from swarmbus.features.recovery.records import INACTIVE_MODES, Mode
from swarmbus.features.volume_backups.core.status import latest_backup_time
from swarmbus.features.volume_backups.system_tasks import is_cluster_job, list_backup_jobs
from swarmbus.kit.messages.volumes import BACKUP_LOST, BACKUP_WARNING, LocalVolumeEntry
from swarmbus.kit.model.attachments import list_attachments
from swarmbus.kit.model.objects import Service, get_stack_name
from swarmbus.kit.model.status.health_summary import DONE, GOOD, WAIT, WARN
from swarmbus.kit.model.status.issues import Issue
from swarmbus.kit.model.storage.local_volumes import (
    VolumeKey,
    can_mount_volume,
    get_volume_key,
    get_volume_reference_names,
)
from swarmbus.kit.model.text import format_names
from swarmbus.kit.model.value import Value
from swarmbus.kit.model.workloads.system_tasks import find_system_volume, is_system_volume

_LABELS: Final = {
    CopyState.CURRENT: (GOOD, "off the server"),
    CopyState.COPYING: (WAIT, "being copied off the server"),
    CopyState.HAS_GAP: (WARN, "off the server, with a gap"),
    CopyState.FAILING: (WARN, "backup failing"),
    CopyState.NOT_COVERED: (DONE, "not off the server"),
}
_S3_HINT: Final = ". For S3, first export `AWS_ACCESS_KEY_ID` and `AWS_SECRET_ACCESS_KEY`"


class Coverage(Value):
    standing: str
    label: str
    subject: str = ""
    """The data that this describes, such as ``database shop``."""
    as_of: float = 0.0
    """The time of the last copy, even if later ones have failed."""
    problem: str = ""
    remedy: str = ""


def _build(state: CopyState, problem: str = "", remedy: str = "", as_of: float = 0.0) -> Coverage:
    standing, label = _LABELS[state]
    return Coverage(standing=standing, label=label, as_of=as_of, problem=problem, remedy=remedy)


def _present(item: BackedUpItem) -> Coverage:
    return _build(item.state, item.problem, item.remedy, item.as_of)


class DataCoverage:
    """The coverage of the objects that one user sees. A user who is limited to stacks has no ``report``."""

    def __init__(
        self,
        report: BackupReport | None,
        services: Sequence[Service],
        volumes: Sequence[LocalVolumeEntry],
        databases: Sequence[Database],
        issues: Sequence[Issue],
    ) -> None:
        self._services, self._databases, self._issues = services, databases, issues
        system = {find_system_volume(each.spec) for each in services}
        self._volumes = [each for each in volumes if not is_system_volume(each.volume, system)]
        self._pinned = {get_volume_key(each.volume.held): each for each in volumes if each.volume.kept}
        self._jobs = {x.volume: (job, x) for job, x in list_backup_jobs(services) if not is_cluster_job(job.spec)}
        self._gaps = {(gap.kind, gap.name): gap for gap in (report.gaps if report else ())}
        self._items: dict[tuple[str, str], BackedUpItem] = {}
        self._is_known = report is not None
        if report is None:
            problem = "you cannot read the report of cluster backups, which covers all stacks"
            remedy = "ask an admin to run `swarmctl backup status`"
            self._default = Coverage(standing=DONE, label="backup unknown", problem=problem, remedy=remedy)
        elif report.mode == Mode.ENABLED:
            self._items = {(item.kind, item.name): item for item in report.items}
            self._default = _build(CopyState.NOT_COVERED, "cluster backups skip temporary and unused data")
        else:
            problem, remedy = INACTIVE_MODES.get(report.mode, (f"cluster backups are {report.mode}", ""))
            self._default = _build(CopyState.NOT_COVERED, problem, remedy + _S3_HINT * (report.mode == Mode.DISABLED))

    def describe_cluster(self) -> Coverage:
        """Return the state of the worst copy, and the time up to which every copy has the data."""
        items = self._items.values()
        if not items:
            return replace(self._default, subject="the cluster")
        ranks = (CopyState.FAILING, CopyState.HAS_GAP, CopyState.COPYING, CopyState.CURRENT)
        found = _present(min(items, key=lambda item: ranks.index(item.state)))
        if self._gaps and not found.problem:
            names = format_names(sorted({name for _, name in self._gaps}), 3)
            remedy = "to list these gaps, run `swarmctl backup status`"
            found = replace(found, problem=f"a recovery may not restore {names}", remedy=remedy)
        return replace(found, subject="the cluster", as_of=min(item.as_of for item in items))

    def describe_new_database(self) -> Coverage:
        if not self._items:
            return replace(self._default, subject="the new database")
        state = next(item for item in self._items.values() if item.kind == STATE_KIND)
        planned = Coverage(standing=GOOD, label="will be copied off the server")
        return replace(_present(state) if state.is_failing else planned, subject="the new database", as_of=0.0)

    def describe_databases(self) -> dict[str, Coverage]:
        return {database.name: self._describe_database(database) for database in self._databases}

    def describe_volumes(self) -> dict[str, Coverage]:
        return {entry.id: self._describe_volume(entry) for entry in self._volumes}

    def describe_stack(self, stack: str) -> list[Coverage]:
        """Return the coverage of a stack's databases and volumes, or else of the cluster, and its other gaps."""
        members = [each for each in self._services if get_stack_name(each) == stack]
        attached = {*(x.name for x in list_attachments(each.spec)) for each in members}
        found = [self._describe_database(x) for x in self._databases if x.stack == stack or x.name in attached]
        for entry in self._volumes:
            key = get_volume_key(entry.volume.held)
            is_live = entry.volume.kept or (entry.used_by and key not in self._pinned)
            if is_live and entry.volume.held.made_at and any(can_mount_volume(x.spec.task, key) for x in members):
                found.append(self._describe_volume(entry))
        return [*dict.fromkeys((*found, *self._describe_gaps(members)))] or [self.describe_cluster()]

    def _describe_gaps(self, services: Sequence[Service]) -> Iterator[Coverage]:
        for service in services:
            keys = [("files", service.name)]
            for mount in service.spec.task.container.mounts:
                kinds = (
                    ("host-directory", "network-volume", "cluster-volume") if mount.source else ("anonymous-volume",)
                )
                keys += ((kind, mount.source or mount.target) for kind in kinds)
            for gap in filter(None, map(self._gaps.get, keys)):
                yield replace(_build(CopyState.NOT_COVERED, gap.problem, gap.remedy), subject=gap.name)

    def _describe_database(self, database: Database) -> Coverage:
        item = self._items.get(("database", database.name))
        key = VolumeKey(engine="", name=get_backed_up_volume(database))
        return replace(_present(item) if item else self._describe_own_job(key), subject=f"database {database.name}")

    def _describe_volume(self, entry: LocalVolumeEntry) -> Coverage:
        key = get_volume_key(entry.volume.held)
        if entry.volume.kept and not key.engine and (database := find_database_by_volume(self._databases, key.name)):
            return self._describe_database(database)
        names = [("volume", name) for name in get_volume_reference_names(key)]
        if not entry.volume.kept:
            gap = next(filter(None, map(self._gaps.get, names)), None)
            found = _build(
                CopyState.NOT_COVERED, *((gap.problem, gap.remedy) if gap else ("this copy isn't pinned", ""))
            )
        elif item := next(filter(None, map(self._items.get, names)), None):
            found = _present(item)
        else:
            found = self._describe_own_job(key)
        return replace(found, subject=f"volume {key.name}")

    def _describe_own_job(self, key: VolumeKey) -> Coverage:
        entry = self._pinned.get(key)
        if key not in self._jobs:
            # A user who is limited to stacks sees the result of a job, but not whether its destination still works.
            if self._is_known or entry is None or not entry.backup_state:
                return self._default
            problem = f"the backup is in the state {entry.backup_state!r}"
            return _build(CopyState.FAILING, problem, self._default.remedy, entry.saved_at)
        job, backup = self._jobs[key]
        state = entry.backup_state if entry else ""
        saved_at = 0.0 if state == BACKUP_LOST else latest_backup_time(job)
        if issue := next((each for each in self._issues if each.object_id == job.id), None):
            is_minor = state == BACKUP_WARNING and len(backup.destination) == 1
            return _build(CopyState.HAS_GAP if is_minor else CopyState.FAILING, issue.text, issue.remedy, saved_at)
        if len(backup.destination) == 1:
            return _build(CopyState.CURRENT if saved_at else CopyState.COPYING, as_of=saved_at)
        label = "backed up within the cluster" if saved_at else self._default.label
        return replace(self._default, label=label, as_of=saved_at)
