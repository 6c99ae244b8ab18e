"""The settings of cluster jobs survive recoveries."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmbus.features.recovery.core.catalog import StateDetails
from swarmbus.features.recovery.core.settings import find_settings
from swarmbus.features.recovery.core.state_capture import CapturedState
from swarmbus.features.recovery.records import Mode
from swarmbus.features.volume_backups.core.cluster_jobs import collect_overrides
from swarmbus.features.volume_backups.spec.options import BackupOptions, build_backup_schedule
from swarmbus.features.volume_backups.workflows.cluster_copies import override_settings
from swarmbus.features.volume_backups.workflows.settings import get_job_settings
from swarmbus.kit.model.objects import Object
from swarmbus.kit.model.specs import ReplicatedJob, VolumeCopy
from swarmbus.kit.state.transaction import build_update_op
from tests.unit.recovery.test_enabled_backups import Cluster
from tests.unit.volume_backups.test_backup_state import job_spec


def list_saved(cluster: Cluster) -> tuple[Object, ...]:
    return (*cluster.state.services.values(), *cluster.state.local_volumes.values())


def compute_digest(cluster: Cluster) -> str:
    details = StateDetails(cluster_id="cluster", at=0.0)
    state = CapturedState(version=1, groups=(list_saved(cluster),), details=details, optional_images=frozenset())
    return state.compute_digest("key")


def check_recoveries(lost: Cluster) -> None:
    expected = get_job_settings(lost.jobs[0].spec)
    for to in ("s3://host/second", "s3://host/third"):
        new = Cluster(None)
        settings = replace(new.settings, to=to, job_overrides=collect_overrides(list_saved(lost), {}, ()))
        new.store(replace(settings, mode=Mode.REHEARSAL))
        assert not new.jobs
        new.store(settings)
        [job] = new.jobs
        assert (get_job_settings(job.spec), job.spec_version) == (replace(expected, to=f"{to}/cluster"), 1)
        assert bool(new.state.tasks_of_service(job.id)) != expected.stop
        assert not find_settings(new.state).job_overrides
        lost = new


@pytest.mark.parametrize(
    "options", [{"before": "dump", "after": "clean"}, {"stop": True}, {"cron": "@weekly"}, {"keep": ()}]
)
def test_settings_of_admin_are_uploaded_and_recovered(options: dict[str, object]) -> None:
    lost = Cluster()
    [job], digest = lost.jobs, compute_digest(lost)
    lost.write(build_update_op(replace(job, spec=override_settings(job.spec, BackupOptions(**options)))))
    assert compute_digest(lost) != digest
    check_recoveries(lost)


def test_inherited_hooks_are_recovered_when_job_of_user_is_dropped() -> None:
    lost, own = Cluster(), job_spec("s3://host/own")
    task = replace(own.task, copies=VolumeCopy(name="data", before="dump"))
    lost.create_service(replace(own, mode=ReplicatedJob(schedule=build_backup_schedule("@daily", "UTC")), task=task))
    lost.advance_time(5)
    assert lost.jobs[0].spec.task.copies.before == "dump"
    assert not collect_overrides(list_saved(lost), {}, lost.state.services.values())
    check_recoveries(lost)
