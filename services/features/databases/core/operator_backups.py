"""Decides when the leader changes the backup job of a confined database, because an operator can't.

``controller.py`` starts the operation in ``workflows/operator_backups.py`` for these decisions.

Invariant: the leader gives a database only the job that an admin's command would. Until a definition has settled, it
leaves the job to that command, which can be a recovery that continues the history of a lost job.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from swarmbus.features.databases.core import stored
from swarmbus.features.databases.core.archiver_moves import must_wait
from swarmbus.features.databases.core.label_records import DEFINITION
from swarmbus.features.databases.core.member_replacement import is_serving
from swarmbus.features.databases.core.remote_copies import parse_copy_tags
from swarmbus.features.databases.records import Engine
from swarmbus.features.volume_backups.core.stored_policies import list_policies
from swarmbus.features.volume_backups.records import DATABASE_REPOSITORY_SUFFIX
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.paused_activities import Activity, is_paused
from swarmbus.kit.model.specs import VolumeCopy
from swarmbus.kit.model.value import Value
from swarmbus.kit.state.view import StoreView

JOB_KIND: Final = "database.update-backup-job"
SETTLE_S: Final = 15.0
RETRY_S: Final = 300.0


class JobRequest(Value):
    """The stored arguments of the operation."""

    name: str

    @property
    def subject(self) -> str:
        """Not the database, whose commands would otherwise fail while the operation runs."""
        return f"backup-{self.name}"


def list_due_job_updates(view: StoreView, now: float) -> Iterator[tuple[str, JobRequest]]:
    """Yield the kind and the arguments of each operation to start."""
    if is_paused(view.cluster, Activity.BACKUPS):
        return
    jobs: dict[str, list[VolumeCopy]] = {}
    for policy in (each.policy for each in list_policies(view)):
        if not policy.is_cluster and (tags := parse_copy_tags(policy.tags)) and tags.is_confined:
            jobs.setdefault(policy.repository.removesuffix(DATABASE_REPOSITORY_SUFFIX), []).append(policy.copy)
    servers = {
        each.name: each
        for each in view.services.values()
        if DEFINITION.is_set(each.spec) or stored.read_record(view, each)
    }
    for name in sorted({*jobs, *servers}):
        is_due = name not in servers or _needs_other_job(view, servers[name], jobs.get(name, []), now)
        request = JobRequest(name=name)
        if is_due and not must_wait(view, {name, request.subject}, JOB_KIND, now - RETRY_S):
            yield JOB_KIND, request


def _needs_other_job(view: StoreView, server: Service, jobs: list[VolumeCopy], now: float) -> bool:
    if (record := stored.read_record(view, server)) is None:
        return False
    database = record.spec
    if not database.is_confined or database.engine is not Engine.VALKEY or database.is_temporary:
        return False
    is_changing = database.unfinished is not None or record.status.origin is not None or record.status.is_removing
    if is_changing or now < server.meta.updated_at + SETTLE_S:
        return False
    if not (jobs if database.is_stopped else is_serving(view, server)):
        return False
    # The hook that writes the dump needs a running server.
    copies = [(copy.name, bool(copy.before)) for copy in jobs]
    return copies != [(database.instance.data_volume, not database.is_stopped)]
