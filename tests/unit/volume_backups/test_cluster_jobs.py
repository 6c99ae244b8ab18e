"""Cluster jobs cover every pinned volume, keep an admin's settings, and stay out of the way of everything else."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from swarmbus.cli.subcommands.events import is_routine_run
from swarmbus.cli.swarmctl import main
from swarmbus.features.recovery.core.cluster_policies import list_plain_volumes
from swarmbus.features.recovery.core.coverage import list_coverage
from swarmbus.features.recovery.workflows.volume_recovery import select_item
from swarmbus.features.volume_backups.core.branches import Lineage, Snapshot
from swarmbus.features.volume_backups.core.cluster_jobs import override_settings
from swarmbus.features.volume_backups.core.cluster_location import ClusterDestination
from swarmbus.features.volume_backups.core.data_items import ProblemKind, RecoverySource
from swarmbus.features.volume_backups.core.listings import Listing, ListingFailure
from swarmbus.features.volume_backups.core.policy_changes import format_settings
from swarmbus.features.volume_backups.core.policy_import import import_policy
from swarmbus.features.volume_backups.core.snapshot_selection import SnapshotSelector
from swarmbus.features.volume_backups.core.status import find_recovery
from swarmbus.features.volume_backups.core.stored_policies import list_policies, read_policy
from swarmbus.features.volume_backups.records import (
    CONSISTENT,
    RECOVERY_KEY,
    UNREACHABLE_EXIT_CODE,
    BackupRun,
)
from swarmbus.features.volume_backups.spec.options import BackupOptions, build_backup_schedule
from swarmbus.features.volume_backups.task_messages import ALREADY_PAUSED, EARLIER_INSTANT, format_inconsistency
from swarmbus.features.volume_backups.workflows.cluster_copies import names_cluster_destination
from swarmbus.features.volume_backups.workflows.policies import find_policy
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, Unavailable
from swarmbus.kit.model.objects import Config, SavedVolume, Secret, Service
from swarmbus.kit.model.security.system_secrets import build_secret_reference
from swarmbus.kit.model.specs import Annotations, ConfigSpec, ReplicatedJob, SecretSpec, VolumeCopy
from swarmbus.kit.model.states import Availability, TaskState
from swarmbus.kit.model.storage.local_volumes import can_mount_volume
from swarmbus.kit.model.workloads.stack_expiry import StackEnd, expiry_record_name
from swarmbus.kit.state.transaction import build_update_op, create
from swarmbus.operations.scaling import with_forced_update
from tests.support.simulated.backup_policies import (
    change_policy,
    create_cluster_job,
    list_wanted_jobs,
    reopen_migration,
)
from tests.support.simulated.convergence import a_service_spec
from tests.unit.dispatcher.test_issues import issues
from tests.unit.dispatcher.test_local_volumes import add_copies, pin
from tests.unit.dispatcher.test_volume_pinning import DATA, a_database, pinned_volume
from tests.unit.volume_backups.test_backup_state import Cluster, job_spec
from tests.unit.volume_backups.test_volume_restores import complete, other_nodes, start_restore

KEY = Secret(id="key", spec=SecretSpec(annotations=Annotations(name="key"), data=b"key"))
DESTINATION = ClusterDestination(
    to="s3://host/bucket/c1", secrets=(build_secret_reference(KEY, RECOVERY_KEY),), image=""
)
JOB = "cluster-backup-data"


def add_job(swarm):
    swarm.write(create(KEY))
    create_cluster_job(swarm, DESTINATION)
    return swarm


def list_runs(swarm):
    return swarm.tasks(JOB, where=lambda task: task.status.state is TaskState.RUNNING)


def run_job(swarm, state=TaskState.COMPLETE, **status):
    swarm.update_service(JOB, with_forced_update(swarm.service(JOB).spec))
    swarm.advance_time(1)
    [task] = list_runs(swarm)
    swarm.end_task(task, state, **status)
    swarm.settle()
    [item] = list_coverage(swarm.state, swarm.now)
    return item


@pytest.fixture
def swarm():
    return add_job(a_database()[0])


def test_cluster_job_is_stable_and_is_no_user_of_its_volume(swarm):
    job = swarm.service(JOB)
    assert list_wanted_jobs(swarm.state, DESTINATION) == [job.spec]
    assert not can_mount_volume(job.spec.task, DATA)
    assert find_policy(list_policies(swarm.state), DATA) is None


def test_volumes_of_same_name_have_separate_cluster_repositories():
    swarm, node = a_database()
    add_copies(swarm, node, key=replace(DATA, engine="docker"))
    pin(swarm, node, "docker/data")
    tasks = [each.task for each in list_wanted_jobs(swarm.state, DESTINATION)]
    assert {each.copies.engine: each.container.command[-2] for each in tasks} == {
        "": "data.node",
        "docker": "data.docker",
    }


def test_cluster_job_avoids_taken_name():
    swarm, _ = a_database()
    swarm.create_service(a_service_spec(JOB.upper()))
    [spec] = list_wanted_jobs(swarm.state, DESTINATION)
    assert spec.annotations.name.startswith(f"{JOB}-")


def test_missing_volume_keeps_its_job_but_gets_no_new_one(swarm):
    for each, count in ((swarm, 1), (a_database()[0], 0)):
        each.write(build_update_op(replace(pinned_volume(each), missing=True)))
        assert len(list_wanted_jobs(each.state, DESTINATION)) == count
        assert "missing" in list_coverage(each.state, each.now)[0].problem


def test_expiring_and_unpinned_volumes_are_not_covered(swarm):
    volume, labels = pinned_volume(swarm), StackEnd(stack="data", at=1e9, volumes=("node/data",)).labels
    record = Config(id="c", spec=ConfigSpec(annotations=Annotations(name=expiry_record_name("data"), labels=labels)))
    assert list_plain_volumes([volume]) == {DATA: volume}
    assert list_plain_volumes([volume, record]) == list_plain_volumes([replace(volume, kept=False)]) == {}


@pytest.mark.parametrize(
    ("copy", "cron", "expected"),
    [
        ({"stop": True}, "@daily", "* * * * *"),
        ({"before": "dump"}, "@daily", "@daily"),
        ({"after": "x"}, "", "0 * * * *"),
    ],
)
def test_cluster_job_inherits_hooks_but_not_stop(swarm, copy, cron, expected):
    own, copied = job_spec("s3://host/own"), VolumeCopy(name="data", **copy)
    mode = ReplicatedJob(schedule=build_backup_schedule(cron, "UTC") if cron else None)
    swarm.create_service(replace(own, mode=mode, task=replace(own.task, copies=copied)))
    [spec] = list_wanted_jobs(swarm.state, DESTINATION)
    assert (spec.task.copies, spec.mode.schedule.cron) == (replace(copied, stop=False), expected)


@pytest.mark.parametrize(
    ("options", "cron"),
    [
        (BackupOptions(to="cluster", stop=True, before="", after=""), "0 3 * * *"),
        (BackupOptions(stop=True, cron="@weekly"), "@weekly"),
        (BackupOptions(before="dump"), "0 * * * *"),
        (BackupOptions(keep=()), "* * * * *"),
    ],
)
@pytest.mark.parametrize("has_record", [False, True])
def test_settings_of_admin_survive_reconciliation_and_new_destination(options, cron, has_record):
    swarm = a_database()[0]
    if not has_record:
        swarm.write(reopen_migration(swarm.state))
    add_job(swarm)
    run = BackupRun(upload="forced", keep_current="5.0")
    change_policy(swarm, JOB, lambda policy: replace(override_settings(policy, options), run=run), starts_run=True)
    spec = swarm.service(JOB).spec
    assert import_policy(spec).run.keep_current
    assert (list_wanted_jobs(swarm.state, DESTINATION), spec.mode.schedule.cron) == ([spec], cron)
    [moved] = list_wanted_jobs(swarm.state, replace(DESTINATION, to="s3://host/new/c1"))
    assert not import_policy(moved).run.keep_current
    assert ("--still" in moved.task.container.command) is bool(options.stop)
    assert format_settings(import_policy(moved)) == format_settings(import_policy(spec)) | {"to": "s3://host/new/c1"}


def test_no_stop_restores_default_job(swarm):
    policy = read_policy(swarm.state, swarm.service(JOB))
    assert override_settings(override_settings(policy, BackupOptions(stop=True)), BackupOptions(stop=False)) == policy


@pytest.mark.parametrize("options", [BackupOptions(cron=""), BackupOptions(given={"A": "b"})])
def test_cluster_job_rejects_credentials_and_removal_of_schedule(swarm, options):
    with pytest.raises(InvalidArgument, match="cluster's backups"):
        override_settings(read_policy(swarm.state, swarm.service(JOB)), options)


@pytest.mark.parametrize(
    ("text", "own_to", "has_secrets", "expected"),
    [
        ("cluster", "s3://host/bucket", False, True),
        ("s3://host/bucket/c1", "s3://host/bucket", True, True),
        ("s3://host/bucket/", "s3://host/own", False, True),
        ("s3://host/bucket", "s3://host/own", True, False),
        ("s3://host/bucket", "s3://host/bucket", False, False),
        ("s3://host/other", "s3://host/own", False, False),
    ],
)
def test_destination_selects_cluster_job_unless_user_has_backups_there(text, own_to, has_secrets, expected):
    own = Service(id="own", spec=job_spec(own_to))
    assert names_cluster_destination(text, DESTINATION.to, own, has_secrets=has_secrets) is expected


def test_coverage_counts_unchanged_run_but_no_failed_or_missed_one(swarm):
    saved = (SavedVolume(id="a", at=swarm.now - 3600),)
    current = run_job(swarm, saved=saved)
    assert (current.problem, current.as_of > swarm.now - 10) == ("", True)
    assert "overdue" in list_coverage(swarm.state, swarm.now + 700)[0].problem
    assert run_job(swarm).as_of == current.as_of
    failed = run_job(swarm, TaskState.FAILED, exit_code=UNREACHABLE_EXIT_CODE)
    assert (failed.as_of, failed.is_unreachable, failed.is_warning) == (current.as_of, True, False)
    assert not issues(swarm)
    for cause, flag in (("a pause is too short", "--stop"), (ALREADY_PAUSED, "--pause")):
        torn = run_job(swarm, saved=saved, error=format_inconsistency(cause))
        assert (bool(torn.problem), torn.is_warning) == (True, False)
        assert f"`swarmctl volume backup data --to cluster {flag}`" in torn.remedy.text


def test_run_that_waits_for_next_pause_keeps_time_of_its_snapshot(swarm):
    saved, enabled_at = (SavedVolume(id="a", at=swarm.now - 3000),), swarm.now - 1
    run_job(swarm, saved=saved, error=EARLIER_INSTANT)
    [item] = list_coverage(swarm.state, swarm.now, enabled_at)
    assert (item.as_of, item.problem) == (saved[0].at, "")
    assert "overdue" in list_coverage(swarm.state, swarm.now + 700)[0].problem


def test_sqlite_hook_of_stored_job_keeps_working_and_keeps_schedule(swarm, tmp_path):
    policy, hook = read_policy(swarm.state, swarm.service(JOB)), "swarmctl volume copy-sqlite data"
    assert main(["-s", str(tmp_path / "none"), *hook.split()[1:]]) == 0
    assert override_settings(policy, BackupOptions(before=hook)).schedule == policy.schedule


def test_events_omit_only_routine_runs(swarm):
    run_job(swarm)
    job, [task] = swarm.service(JOB), swarm.tasks(JOB)
    failed = replace(task, status=replace(task.status, state=TaskState.FAILED))
    changes = ((task, None), (job, job), (job, None), (failed, None), (swarm.tasks("db")[0], None))
    hidden = [is_routine_run(Mock(object=new, old=old), {job.id}) for new, old in changes]
    assert hidden == [True, True, False, False, False]


def test_views_use_cluster_job_only_while_backups_of_user_are_unusable():
    cluster = Cluster()
    swarm = add_job(cluster.swarm)
    swarm.responsive_nodes.add(cluster.pinned_node_id)
    run_job(swarm, saved=(SavedVolume(id="b", at=swarm.now + 1),))
    assert (find_recovery(swarm.state, DATA).job_name, cluster.snapshots_on_dashboard()) == ("job", ["a"])
    cluster.set_availability(Availability.DRAIN)
    assert (find_recovery(swarm.state, DATA).job_name, cluster.snapshots_on_dashboard()) == (JOB, ["b"])
    assert [each.name for each in cluster.issues()] == ["data"]


def test_cluster_job_follows_volume_that_is_restored_after_loss_during_upload(swarm):
    swarm.advance_time(301)
    [task] = list_runs(swarm)
    swarm.lose_node(task.node_id)
    swarm.advance_time(30)
    target = other_nodes(task.node_id)[0]
    complete(swarm, start_restore(swarm, task.node_id, target))
    swarm.advance_time(301)
    assert target in {each.node_id for each in list_runs(swarm)}


def list_snapshots(*times, branch="a"):
    tags = (Lineage(token=f"{at:012}", branch=branch, number=n).format_tags() for n, at in enumerate(times, 1))
    return tuple(Snapshot(f"{at:x<64}", datetime.fromtimestamp(at, UTC).isoformat(), tags=next(tags)) for at in times)


def select(newest, until=1000, pinned=None):
    """Select from a cluster with this listing, whose predecessor continued to write after the time 25."""
    sources = (RecoverySource(destination=DESTINATION), RecoverySource(destination=DESTINATION, until=25.0))

    async def read(source, _repository):
        return Listing(snapshots=list_snapshots(10, 20, 30)) if source.until else newest

    return asyncio.run(select_item(read, sources, DATA, pinned, SnapshotSelector(until=until), deployed_at=0.0))


def test_recovery_uses_predecessor_only_up_to_its_time():
    listing = Listing(snapshots=list_snapshots(40, 50))
    assert [select(listing, until).as_of for until in (60, 45, 35, 15)] == [50, 40, 20, 10]
    assert select(Listing(failure=ListingFailure.NO_REPOSITORY)).as_of == 20
    assert select(listing, 5).problem.kind is ProblemKind.NO_COPY


def test_recovery_names_newest_consistent_copy():
    snapshots = list_snapshots(40, 50, 60, 70)
    assert "no consistent copy" in select(Listing(snapshots=snapshots)).details
    tagged = (replace(each, tags=(*each.tags, CONSISTENT)) for each in snapshots[:2])
    assert "--from cluster --at 50x" in select(Listing(snapshots=(*tagged, *snapshots[2:]))).details


def test_recovery_warns_of_copy_that_is_older_than_its_volume():
    pinned = pinned_volume(a_database()[0])
    pinned, listing = (
        replace(pinned, held=replace(pinned.held, made_at=45.0)),
        Listing(snapshots=list_snapshots(40, 50)),
    )
    assert ["before it was recreated" in select(listing, until, pinned).details for until in (46, 60)] == [True, False]


def test_recovery_never_skips_unreadable_source():
    for listing in (Listing(failure=ListingFailure.OTHER), Listing(is_partial=True)):
        assert select(listing).problem.kind is ProblemKind.UNREADABLE
    with pytest.raises(Unavailable):
        select(Listing(failure=ListingFailure.UNREACHABLE))
    with pytest.raises(FailedPrecondition):
        select(Listing(failure=ListingFailure.REJECTED_CREDENTIALS))


def test_recovery_uses_newest_branch_and_names_other_one():
    item = select(Listing(snapshots=(*list_snapshots(40), *list_snapshots(50, branch="b"))))
    assert item.as_of == 50
    assert "--from cluster --at 40x" in item.details
