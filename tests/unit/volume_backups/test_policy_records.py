"""A backup job follows its record, and a job of 0.5.0 gets one without any effect on its backups."""

from __future__ import annotations

import asyncio

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.control.services import remove_service, update_service
from swarmbus.features.volume_backups import controller
from swarmbus.features.volume_backups.core.policy_import import import_policy
from swarmbus.features.volume_backups.core.stored_policies import POLICIES, read_policy, update_policy
from swarmbus.features.volume_backups.policies import BackupPolicy, JobOverrides, UpdatePolicyRequest
from swarmbus.features.volume_backups.programs.upload_plans import read_job_settings
from swarmbus.features.volume_backups.records import BackupRun, JobSettings
from swarmbus.features.volume_backups.spec.options import BackupOptions, build_backup_schedule
from swarmbus.features.volume_backups.workflows import policies
from swarmbus.features.volume_backups.workflows.backup import get_backup_job, run_backup
from swarmbus.kit.errors import Conflict, FailedPrecondition, InvalidArgument, NotFound
from swarmbus.kit.messages.control import RemoveServiceRequest, UpdateServiceRequest
from swarmbus.kit.model.objects import SavedVolume, Secret
from swarmbus.kit.model.ownership import get_owner_id
from swarmbus.kit.model.security.system_secrets import build_secret_reference
from swarmbus.kit.model.spec_edits import replace_container
from swarmbus.kit.model.specs import Annotations, ReplicatedJob, SecretSpec, VolumeCopy
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.text import parse_assignments
from swarmbus.kit.model.typed_data.report_types import NodeCapability
from swarmbus.kit.model.workloads.constraints import HELD
from swarmbus.kit.model.workloads.task_input import INPUT_VARIABLE, encode_input
from swarmbus.kit.state.transaction import build_remove_op, build_update_op, create
from swarmbus.operations.context import CallbackReporter, Context
from swarmbus.operations.scaling import with_forced_update
from tests.shell.databases.test_database_guards import ADMIN
from tests.support.simulated.backup_policies import build_job, change_policy, record_migration, reopen_migration
from tests.support.simulated.simulated_control import client_of
from tests.unit.databases.test_task_input import report_capabilities
from tests.unit.dispatcher.test_volume_pinning import a_database
from tests.unit.recovery import test_enabled_backups as enabled
from tests.unit.recovery.test_recovery_plan import Recovered, save
from tests.unit.volume_backups.test_backup_state import job_spec

# The names are spelled out, because the jobs of 0.5.0 have exactly these.
SECRETS = {"AWS_ACCESS_KEY_ID": "s3-id", "backup-key": "backup-key"}
ARGUMENTS = ("--keep-daily=7", "shop.database", "s3://host/bucket")
ENVIRONMENT = (
    "SWARMBUS_BACKUP_TAGS=a=1,b=2",
    "SWARMBUS_BACKUP_IS_ARCHIVE=yes",
    "GOMAXPROCS=1",
    "SWARMBUS_RETENTION_TAG=swarmbus-job-{{.Service.ID}}",
    "SWARMBUS_BACKUP_KEEP_CURRENT=5.5",
)
POLICY = BackupPolicy(
    copy=VolumeCopy(name="data"),
    repository="shop.database",
    destination=("s3://host/bucket",),
    secrets={"AWS_ACCESS_KEY_ID": "s3-id"},
    keep=("--keep-daily=7",),
    retention_tag="swarmbus-job-{{.Service.ID}}",
    tags=("a=1", "b=2"),
    is_archive=True,
    run=BackupRun(keep_current="5.5"),
)


@pytest.fixture
def swarm():
    """A cluster that 0.5.0 may still lead, with an unscheduled job that has one snapshot and is running again."""
    swarm, _ = a_database()
    swarm.write(reopen_migration(swarm.state))
    references = []
    for file, name in SECRETS.items():
        secret = Secret(id=name, spec=SecretSpec(annotations=Annotations(name=name), data=b"value"))
        swarm.write(create(secret))
        references.append(build_secret_reference(secret, file))
    command = ("swarmctl", "volume", "save", *ARGUMENTS)
    swarm.create_service(
        replace_container(job_spec(), command=command, env=ENVIRONMENT, secrets=tuple(references), isolation="none")
    )
    swarm.advance_time(1)
    swarm.end_task(swarm.tasks("job")[0], TaskState.COMPLETE, saved=(SavedVolume(id="a", at=swarm.now),))
    swarm.settle()
    swarm.update_service("job", with_forced_update(swarm.service("job").spec))
    swarm.advance_time(1)
    return swarm


@pytest.fixture
def migrated(swarm):
    swarm.write(record_migration(swarm.state))
    swarm.advance_time(1)
    return swarm


def test_migration_gives_job_record_and_input_without_replacing_or_starting_run(swarm):
    before, tasks = swarm.service("job"), swarm.tasks("job")
    assert before.job_status.saved
    assert POLICIES.find(swarm.state, before.id) is None
    assert (before.spec.task.container.env, before.spec.task.driver_options) == (ENVIRONMENT, {})
    swarm.write(record_migration(swarm.state))
    swarm.advance_time(1)
    after = swarm.service("job")
    assert POLICIES.read(swarm.state, after.id) == POLICY
    assert get_owner_id(after.spec) == POLICIES.find(swarm.state, after.id).id
    assert (after.job_status, swarm.tasks("job")) == (before.job_status, tasks)
    assert swarm.state.spec(after.id, after.spec_version).task == after.spec.task
    assert after.spec.task.container.env == ("GOMAXPROCS=1",)
    assert build_job("job", POLICY, after.spec) == after.spec


def test_program_reads_same_settings_from_both_forms(migrated, tmp_path):
    job = migrated.service("job")
    (tmp_path / "input").write_bytes(encode_input(job.spec.task.driver_options))
    variables = parse_assignments(each.replace("{{.Service.ID}}", job.id) for each in ENVIRONMENT)
    expected = JobSettings(retention_tag=f"swarmbus-job-{job.id}", tags=POLICY.tags, is_archive=True, run=POLICY.run)
    assert read_job_settings({INPUT_VARIABLE: str(tmp_path / "input")}) == read_job_settings(variables) == expected


def test_job_fails_without_its_file_instead_of_deleting_snapshots_of_others(tmp_path):
    with pytest.raises(FileNotFoundError):
        read_job_settings({INPUT_VARIABLE: str(tmp_path / "input")})


def test_job_has_variables_while_any_node_has_previous_release(migrated):
    tasks = migrated.tasks("job")
    report_capabilities(migrated, NodeCapability.RUNTIMES)
    task = migrated.service("job").spec.task
    assert (sorted(task.container.env), task.driver_options) == (sorted(ENVIRONMENT), {})
    report_capabilities(migrated, NodeCapability.RUNTIMES, NodeCapability.LOOPBACK_PORTS)
    assert migrated.service("job").spec.task.container.env == ("GOMAXPROCS=1",)
    assert migrated.tasks("job") == tasks


def test_change_by_previous_leader_counts_until_migration_is_recorded(swarm):
    change_policy(swarm, "job", lambda policy: replace(policy, keep=()))
    job = swarm.service("job")
    mode = ReplicatedJob(schedule=build_backup_schedule("@daily", "UTC"))
    swarm.write(build_update_op(replace(job, spec=replace(job.spec, mode=mode))), record_migration(swarm.state))
    swarm.advance_time(1)
    assert POLICIES.read(swarm.state, job.id) == replace(POLICY, keep=(), schedule=mode.schedule)


def test_migration_keeps_settings_of_cluster_job_and_starts_no_upload():
    cluster = enabled.Cluster(None)
    cluster.write(reopen_migration(cluster.state))
    cluster.store(cluster.settings)
    cluster.finish_jobs()
    overrides = JobOverrides(keep=("--keep-last=99",))
    change_policy(cluster, cluster.jobs[0].name, lambda old: replace(old, keep=overrides.keep, overrides=overrides))
    cluster.advance_time(5)
    [before] = cluster.jobs
    assert before.spec.annotations.labels == {"swarmbus.backup-overrides": "keep"}
    cluster.write(record_migration(cluster.state))
    cluster.advance_time(5)
    [after] = cluster.jobs
    assert POLICIES.read(cluster.state, after.id).overrides == overrides
    assert (import_policy(after.spec).run, after.job_status) == (import_policy(before.spec).run, before.job_status)
    assert before.spec.task.container.env
    assert not after.spec.task.container.env
    assert list(after.spec.annotations.labels) == ["swarmbus.owner"]
    cluster.store(replace(cluster.settings, mode=enabled.Mode.DISABLED))
    assert POLICIES.find(cluster.state, after.id) is None


def test_job_from_backup_of_previous_release_gets_record(migrated):
    spec = job_spec("s3://host/restored")
    migrated.create_service(replace(spec, annotations=Annotations(name="restored")))
    migrated.advance_time(1)
    assert POLICIES.read(migrated.state, migrated.service("restored").id).to == "s3://host/restored"


def test_restored_record_follows_changes_before_migration_is_recorded(swarm):
    swarm.write(*map(create, POLICIES.build(swarm.state, swarm.service("job").id, POLICY)))
    change_policy(swarm, "job", lambda policy: replace(policy, keep=()))
    assert read_policy(swarm.state, swarm.service("job")).keep == ()


def test_job_accepts_only_restart_and_is_removed_with_its_record(migrated):
    job, state = migrated.service("job"), migrated.state
    request = UpdateServiceRequest(service_id=job.id, version=job.meta.version, spec=with_forced_update(job.spec))
    assert update_service(state, request, migrated.now).ops
    with pytest.raises(FailedPrecondition, match="part of a backup policy"):
        update_service(state, replace(request, spec=replace_container(job.spec, env=())), migrated.now)
    migrated.write(*remove_service(state, RemoveServiceRequest(service_id=job.id)).ops)
    assert POLICIES.find(state, job.id) is None


def test_record_without_job_lasts_until_next_leader(migrated):
    job = migrated.service("job")
    migrated.write(build_remove_op(job))
    migrated.write(record_migration(migrated.state))
    migrated.advance_time(1)
    assert POLICIES.find(migrated.state, job.id) is not None
    migrated.become_leader()
    migrated.advance_time(1)
    assert POLICIES.find(migrated.state, job.id) is None


@pytest.mark.parametrize("base", [None, replace(POLICY, keep=())])
def test_update_of_outdated_policy_is_rejected(migrated, base):
    with pytest.raises(Conflict):
        update_policy(migrated.state, UpdatePolicyRequest(name="job", policy=POLICY, base=base), "new", migrated.now)


def test_command_applies_its_change_on_top_of_concurrent_one(migrated):
    def add_tag(policy):
        if policy.keep:
            change_policy(migrated, "job", lambda other: replace(other, keep=()))
        return replace(policy, tags=("new",))

    async def update():
        async with client_of(migrated, ADMIN) as client:
            await policies.update_policy(Context(client, CallbackReporter(None)), migrated.service("job"), add_tag)

    asyncio.run(update())
    assert read_policy(migrated.state, migrated.service("job")) == replace(POLICY, keep=(), tags=("new",))


def run_as_admin(swarm, workflow):
    async def scenario():
        async with client_of(swarm, ADMIN) as client:
            return await workflow(Context(client, CallbackReporter(None)))

    return asyncio.run(scenario())


def back_up(swarm, volume="data", **options):
    flags = {"detach": True, "keep_current": False, "pause": False}
    return run_as_admin(swarm, lambda context: run_backup(context, volume, BackupOptions(**options), **flags)).job


def test_remedy_starts_job_that_recovery_holds(migrated):
    new = Recovered()
    new.write(record_migration(new.state))
    new.recover(save(migrated), restore_data=new.restore_volume)
    assert new.service("job").spec.task.placement.constraints == (HELD,)
    assert "swarmctl volume backup node/data" in str(new.report)
    back_up(new, "node/data")
    new.advance_time(5)
    assert TaskState.RUNNING in {task.status.state for task in new.tasks("job")}


@pytest.mark.parametrize("typed", ["OTHER", "abcdef123456"])
def test_policy_has_exact_name_of_secret(migrated, typed):
    migrated.write(create(Secret(id="abcdef123456", spec=SecretSpec(annotations=Annotations(name="other"), data=b"v"))))
    job = back_up(migrated, given={"AWS_ACCESS_KEY_ID": typed})
    assert read_policy(migrated.state, job).secrets == {"AWS_ACCESS_KEY_ID": "other"}


def test_policies_are_read_from_jobs_under_previous_leader(swarm, monkeypatch):
    monkeypatch.setattr(controller, "register_handlers", lambda _: None)
    assert [each.policy for each in run_as_admin(swarm, policies.fetch_policies)] == [POLICY]


def test_new_schedule_resumes_suspended_job(swarm):
    mode = ReplicatedJob(schedule=replace(build_backup_schedule("@daily", "UTC"), suspended=True))
    swarm.update_service("job", replace(swarm.service("job").spec, mode=mode))
    assert back_up(swarm).spec.mode.schedule.suspended
    assert not back_up(swarm, cron="0 3 * * *").spec.mode.schedule.suspended


def test_job_gets_owner_if_its_record_exists(swarm):
    swarm.write(*map(create, POLICIES.build(swarm.state, swarm.service("job").id, POLICY)))
    swarm.write(record_migration(swarm.state))
    swarm.advance_time(1)
    assert get_owner_id(swarm.service("job").spec)


def test_errors_about_job_name_commands_that_work(migrated):
    with pytest.raises(InvalidArgument, match="swarmctl volume backup"):
        run_as_admin(migrated, lambda context: context.client.secrets.remove("s3-id"))
    with pytest.raises(NotFound, match="has no backup job"):
        run_as_admin(migrated, lambda context: get_backup_job(context, "other"))
