"""The settings of cluster jobs survive recoveries."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmbus.features.recovery.core.catalog import StateDetails
from swarmbus.features.recovery.core.cluster_policies import collect_overrides
from swarmbus.features.recovery.core.settings import find_settings
from swarmbus.features.recovery.core.state_capture import CapturedState
from swarmbus.features.recovery.records import Mode
from swarmbus.features.volume_backups.core.cluster_jobs import override_settings
from swarmbus.features.volume_backups.core.policy_changes import format_settings
from swarmbus.features.volume_backups.core.policy_import import import_policy
from swarmbus.features.volume_backups.core.stored_policies import POLICIES, read_policy
from swarmbus.features.volume_backups.spec.options import BackupOptions, build_backup_schedule
from swarmbus.kit.model.objects import Object
from swarmbus.kit.model.specs import ReplicatedJob, VolumeCopy
from tests.support.simulated.backup_policies import change_policy
from tests.unit.recovery.test_enabled_backups import Cluster
from tests.unit.volume_backups.test_backup_state import job_spec


def list_saved(cluster: Cluster) -> tuple[Object, ...]:
    return (
        *cluster.state.services.values(),
        *cluster.state.local_volumes.values(),
        *filter(POLICIES.get_key, cluster.state.resources.values()),
    )


def compute_digest(cluster: Cluster) -> str:
    details = StateDetails(cluster_id="cluster", at=0.0)
    state = CapturedState(version=1, groups=(list_saved(cluster),), details=details, optional_images=frozenset())
    return state.compute_digest("key")


def check_recoveries(lost: Cluster) -> None:
    expected = read_policy(lost.state, lost.jobs[0])
    for to in ("s3://host/second", "s3://host/third"):
        new = Cluster(None)
        settings = replace(new.settings, to=to, job_overrides=collect_overrides(list_saved(lost), {}, ()))
        new.store(replace(settings, mode=Mode.REHEARSAL))
        assert not new.jobs
        new.store(settings)
        [job] = new.jobs
        assert (format_settings(import_policy(job.spec)), job.spec_version) == (
            format_settings(expected) | {"to": f"{to}/cluster"},
            1,
        )
        assert bool(new.state.tasks_of_service(job.id)) != expected.copy.stop
        assert not find_settings(new.state).job_overrides
        lost = new


@pytest.mark.parametrize(
    "options", [{"before": "dump", "after": "clean"}, {"stop": True}, {"cron": "@weekly"}, {"keep": ()}]
)
def test_settings_of_admin_are_uploaded_and_recovered(options: dict[str, object]) -> None:
    lost = Cluster()
    [job], digest = lost.jobs, compute_digest(lost)
    change_policy(lost, job.name, lambda policy: replace(policy, run=replace(policy.run, upload="forced")))
    assert compute_digest(lost) == digest
    change_policy(lost, job.name, lambda policy: override_settings(policy, BackupOptions(**options)))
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
