"""The leader maintains the services of cluster backups, and reports what the backups lack."""

from __future__ import annotations

from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from swarmbus.cli.framework.command_registry import build_command_parser, list_command_groups
from swarmbus.dispatcher.core.control.secrets_configs import remove_secret_or_config, rotate_secret_or_config
from swarmbus.dispatcher.core.local_volumes.requests import pin_volume
from swarmbus.dispatcher.core.versions.secret_rotation import SECRETS
from swarmbus.features.recovery import records
from swarmbus.features.recovery.core.access import adapt_access_secret, plan_grants
from swarmbus.features.recovery.core.evidence import is_suspect, list_copies, record_lost_state, record_verification
from swarmbus.features.recovery.core.settings import find_resource, get_status
from swarmbus.features.recovery.core.status import CHANGE_DELAY_MAX_S, STATE_AGE_MAX_S, build_report, find_issues
from swarmbus.features.recovery.core.store_service import STATES, is_store_service
from swarmbus.features.recovery.kit_file import Kit
from swarmbus.features.recovery.messages import READ_KIT_SECRETS, BackupReport, KitSecretsRequest
from swarmbus.features.recovery.records import Loss, Mode, Settings, Status, UploadStatus
from swarmbus.features.recovery.workflows import enable
from swarmbus.features.volume_backups.core.cluster_jobs import override_settings
from swarmbus.features.volume_backups.core.policy_import import import_policy
from swarmbus.features.volume_backups.records import UNREACHABLE_EXIT_CODE
from swarmbus.features.volume_backups.spec.options import BackupOptions
from swarmbus.features.volume_backups.system_tasks import is_cluster_job
from swarmbus.features.volume_backups.task_messages import format_inconsistency
from swarmbus.kit.errors import FailedPrecondition, PermissionDenied
from swarmbus.kit.messages import control, secrets_configs
from swarmbus.kit.messages.volumes import KeepVolumeRequest
from swarmbus.kit.model.objects import EngineDescription, Extension, Resource, SavedVolume, Secret, Service, Task
from swarmbus.kit.model.security.stored_logins import SYSTEM_SECRET_LABEL
from swarmbus.kit.model.security.system_secrets import build_secret_reference
from swarmbus.kit.model.security.users import User, UserRole
from swarmbus.kit.model.specs import (
    Annotations,
    ContainerSpec,
    DriverConfig,
    Global,
    Mount,
    NodeSpec,
    SecretSpec,
    TaskSpec,
)
from swarmbus.kit.model.states import MountType, Role, TaskState
from swarmbus.kit.model.typed_data.report_types import NodeCapability
from swarmbus.kit.model.validation.validate import find_service_errors
from swarmbus.kit.state.transaction import build_remove_op, build_update_op, create
from tests.support.components.user_requests import build_spec, list_objects, send
from tests.support.running import run_async
from tests.support.simulated.backup_policies import change_policy
from tests.support.simulated.convergence import MemorySwarm, a_node, a_service_spec
from tests.unit.dispatcher.test_issues import issues
from tests.unit.dispatcher.test_volume_pinning import with_volume

KIT = Kit(to="s3://s3.example.org/hidden", master_key="master", credentials={"AWS_ACCESS_KEY_ID": "id"})
VALUES = {
    records.MASTER_KEY_SECRET: KIT.master_key,
    records.DATA_KEY_SECRET: records.derive_data_key(KIT.master_key),
    "s3-id": "id",
}


class Cluster(MemorySwarm):
    """One node with a pinned volume, and the secrets for backups."""

    def __init__(self, mode: Mode | None = Mode.ENABLED) -> None:
        super().__init__(0)
        engine = EngineDescription(name="fake", plugins=tuple(NodeCapability))
        description = replace(a_node("n1").description, engine=engine)
        self.add_node("n1", description=description, role=Role.MANAGER, spec=NodeSpec(desired_role=Role.MANAGER))
        self.create_service(with_volume())
        self.write(create(Extension(id="kind", spec=records.RECOVERY_KIND_SPEC)))
        for name, value in VALUES.items():
            labels = {SYSTEM_SECRET_LABEL: ""} if mode and records.is_recovery_secret_name(name) else {}
            annotations = Annotations(name=name, labels=labels)
            self.write(create(Secret(id=name, spec=SecretSpec(annotations=annotations, data=value.encode()))))
        self.settings = Settings(
            mode=Mode.ENABLED,
            to=KIT.to,
            cluster_id="cluster",
            key_id=KIT.key_id,
            secrets={"AWS_ACCESS_KEY_ID": "s3-id"},
            enabled_at=self.now,
            kit_digest=KIT.digest,
        )
        self.advance_time(5)
        if mode is not None:
            self.store(replace(self.settings, mode=mode))

    def running(self, name: str = "web") -> list[Task]:
        tasks = self.state.tasks_of_service(self.service(name).id).values()
        return [each for each in tasks if each.status.state is TaskState.RUNNING]

    def store(self, record: Settings | Status) -> None:
        spec = records.encode_record(record)
        old = find_resource(self.state, spec.annotations.name)
        new = Resource(id=spec.annotations.name, spec=spec)
        self.write(create(new) if old is None else build_update_op(replace(old, spec=spec)))
        self.advance_time(5)

    def record_upload(self, **fields: Any) -> None:
        upload = UploadStatus(as_of=self.now, **fields)
        self.store(replace(get_status(self.state, self.settings), state=upload, images=upload, poll=upload))

    def finish_jobs(self, state: TaskState = TaskState.COMPLETE, **status: object) -> None:
        for job in self.jobs:
            [task] = self.running(job.name)
            self.end_task(task, state, **(status or {"saved": (SavedVolume(id="a", at=self.now),)}))
        self.advance_time(1)

    @property
    def jobs(self) -> list[Service]:
        return [each for each in self.state.services.values() if is_cluster_job(each.spec)]

    @property
    def stores(self) -> list[Service]:
        return [each for each in self.state.services.values() if is_store_service(each.spec)]

    @property
    def report(self) -> BackupReport:
        """Return the report, and check that swarmctl accepts each of its commands."""
        report, groups = build_report(self.state, self.now), {each.name: each for each in list_command_groups()}
        for _, name, *rest in (x.argv for entry in (*report.items, *report.gaps) for x in entry.commands):
            command, arguments = groups[name].find_command(rest)
            assert command is not None, rest
            build_command_parser(groups[name], command).parse_args(arguments)
        return report


def test_later_volume_gets_job_that_runs_immediately() -> None:
    cluster = Cluster()
    cluster.create_service(with_volume("web", "uploads"))
    cluster.advance_time(5)
    for service in (*cluster.jobs, *cluster.stores):
        assert cluster.running(service.name)
        assert not find_service_errors(service.spec, None)
        expected = {"s3-id", records.DATA_KEY_SECRET} if service in cluster.stores else {records.ACCESS_SECRET}
        assert {each.secret_name for each in service.spec.task.container.secrets} == expected
    assert not any(each.as_of for each in cluster.report.items)
    cluster.finish_jobs()
    cluster.record_upload()
    assert [(bool(each.as_of), each.problem) for each in cluster.report.items] == [(True, "")] * 4
    assert not issues(cluster)
    before = cluster.jobs, cluster.stores
    cluster.become_leader()
    cluster.settle()
    assert (cluster.jobs, cluster.stores) == before


def test_removed_services_return_even_if_their_names_are_taken() -> None:
    cluster = Cluster()
    names = [each.name for each in (*cluster.jobs, *cluster.stores)]
    for name in names:
        cluster.write(build_remove_op(cluster.service(name)))
        cluster.create_service(a_service_spec(name))
    cluster.advance_time(5)
    assert (len(cluster.jobs), len(cluster.stores)) == (1, 1)
    assert {cluster.service(name).spec.task.driver for name in names} == {"fake"}


@pytest.mark.parametrize("mode", [each for each in Mode if each is not Mode.ENABLED])
def test_jobs_exist_only_while_enabled(mode: Mode) -> None:
    cluster = Cluster()
    cluster.store(replace(cluster.settings, mode=mode))
    assert (cluster.jobs, bool(cluster.stores)) == ([], mode in {Mode.RECOVERING, Mode.REHEARSAL})
    assert all(each.is_failing for each in cluster.report.items)


def test_new_destination_has_no_copies_until_it_is_written() -> None:
    cluster = Cluster()
    cluster.finish_jobs()
    cluster.record_upload()
    cluster.store(replace(cluster.settings, to="s3://s3.example.org/new"))
    assert not any(each.as_of for each in cluster.report.items)
    for service in (*cluster.jobs, *cluster.stores):
        assert [each.spec_version for each in cluster.running(service.name)] == [service.spec_version]


def test_enable_does_not_wait_for_schedule_of_job_that_stops_tasks(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster()
    cluster.finish_jobs()
    [job] = cluster.jobs
    change_policy(cluster, job.name, lambda policy: override_settings(policy, BackupOptions(stop=True)))
    cluster.settings = replace(cluster.settings, to="s3://s3.example.org/new")
    cluster.store(cluster.settings)
    cluster.record_upload()
    monkeypatch.setattr(enable, "fetch_report", AsyncMock(return_value=cluster.report))
    monkeypatch.setattr(enable, "fetch_cluster_time", AsyncMock(return_value=cluster.now))
    [item] = [each for each in run_async(enable.wait_for_first_copy(Mock(), 0)).items if each.is_failing]
    assert "volume backup data --to cluster" in item.remedy


def test_unreachable_destination_is_one_issue_that_hides_it() -> None:
    cluster = Cluster()
    error = "cannot open s3:https://s3.example.org/hidden/cluster/a: lookup s3.example.org: no such host"
    cluster.finish_jobs(TaskState.FAILED, exit_code=UNREACHABLE_EXIT_CODE, error=error)
    cluster.record_upload(error=error, is_unreachable=True)
    [issue] = issues(cluster)
    assert issue.text.endswith("cannot open DESTINATION: lookup DESTINATION: no such host")
    assert "example" not in repr(cluster.report)
    assert "hidden" not in repr(cluster.report)


def test_stale_copies_are_issues() -> None:
    cluster = Cluster()
    cluster.finish_jobs()
    cluster.record_upload()
    found = list(find_issues(cluster.state, cluster.now + STATE_AGE_MAX_S))
    assert [each.name for each in found if "overdue" in each.text] == ["cluster", "data"]
    assert "last checked" in found[0].text


def test_change_that_is_not_uploaded_becomes_issue() -> None:
    cluster = Cluster()
    cluster.record_upload(pending_since=cluster.now)
    assert cluster.report.items[0].is_copying
    assert not issues(cluster)
    assert "state is overdue" in next(find_issues(cluster.state, cluster.now + CHANGE_DELAY_MAX_S)).text


def test_only_node_of_volume_is_granted_its_repository() -> None:
    cluster = Cluster()
    cluster.add_node("n2")
    _, grants = plan_grants(cluster.state)
    assert [(x.node_id, x.name, x.can_append) for x in grants] == [("n1", "data.node", True)]
    secret = cluster.state.find_secret_by_name(records.ACCESS_SECRET)
    assert len({adapt_access_secret(cluster.state, secret, each).spec.data for each in ("n1", "n2")}) == 2


def test_jobs_keep_credentials_until_no_node_has_previous_release() -> None:
    cluster = Cluster(None)
    old = replace(a_node("old").description, engine=EngineDescription(plugins=(NodeCapability.OVERLAY,)))
    cluster.add_node("old", description=old)
    cluster.store(cluster.settings)
    assert "s3-id" in SECRETS.used_by(cluster.jobs[0].spec)
    for description in (cluster.state.nodes["n1"].description, old):  # A node can't get them back by lying.
        cluster.write(build_update_op(replace(cluster.state.nodes["old"], description=description)))
        cluster.advance_time(5)
        assert "s3-id" not in SECRETS.used_by(cluster.jobs[0].spec)


def test_rotated_credentials_are_used_and_outdate_kit() -> None:
    cluster = Cluster()
    cluster.write(*rotate_secret_or_config(cluster.state, SECRETS, "s3-id", b"new", "", "new", cluster.now)[0].ops)
    cluster.advance_time(20)
    assert ["new" in SECRETS.used_by(each.spec) for each in (*cluster.jobs, *cluster.stores)] == [False, True]
    assert [each.id for each in issues(cluster)] == ["cluster:kit"]
    assert cluster.report.gaps[0].kind == "kit"


@pytest.mark.parametrize("name", [records.MASTER_KEY_SECRET, records.DATA_KEY_SECRET])
def test_keys_cannot_change_while_enabled(name: str) -> None:
    cluster = Cluster()
    with pytest.raises(FailedPrecondition, match="recovery kit"):
        rotate_secret_or_config(cluster.state, SECRETS, name, b"new", "", "new", cluster.now)
    with pytest.raises(FailedPrecondition, match="recovery kit"):
        remove_secret_or_config(cluster.state, SECRETS, name)
    cluster.store(replace(cluster.settings, mode=Mode.DISABLED))
    cluster.write(*remove_secret_or_config(cluster.state, SECRETS, name).ops)
    cluster.store(cluster.settings)
    assert not cluster.jobs
    assert "removed or replaced" in cluster.report.items[0].problem


def test_restore_from_file_pauses_backups() -> None:
    cluster = Cluster(None)
    saved = Resource(id="settings", spec=records.encode_record(replace(cluster.settings, cluster_id="original")))
    cluster.write(create(saved))
    cluster.advance_time(5)
    assert (cluster.jobs, cluster.stores, [each.id for each in issues(cluster)]) == ([], [], ["cluster:paused"])


def test_operator_cannot_use_or_change_backups() -> None:
    cluster, user = Cluster(), User(name="bob", role=UserRole.OPERATOR, public_key=bytes(32), ends_at=4e9)
    secrets = cluster.state.secrets.values()
    future = SecretSpec(annotations=Annotations(name=records.format_credential_secret_name("SSH_KEY")), data=b"x")
    specs = (build_spec("a_b", secrets=(build_secret_reference(each, "file"),)) for each in secrets)
    services = (*cluster.jobs, *cluster.stores)
    for method, request in (
        (READ_KIT_SECRETS, KitSecretsRequest()),
        (secrets_configs.CREATE_SECRET, secrets_configs.CreateSecretRequest(spec=future)),
        (secrets_configs.ROTATE_SECRET, secrets_configs.RotateSecretRequest(secret_id="s3-id", data=b"x")),
        *((control.CREATE_SERVICE, control.CreateServiceRequest(spec=each)) for each in specs),
        *((control.REMOVE_SERVICE, control.RemoveServiceRequest(service_id=each.id)) for each in services),
    ):
        with pytest.raises(PermissionDenied):
            send(user, method, request, *list_objects(cluster.state))


def test_gaps_are_listed_before_backups_are_enabled() -> None:
    cluster = Cluster(None)
    mounts = (
        Mount(source="/srv/uploads", target="/a"),
        Mount(source="/var/run/docker.sock", target="/b"),
        Mount(type=MountType.VOLUME, target="/c"),
        Mount(type=MountType.VOLUME, source="share", target="/d", volume_driver_options={"type": "nfs"}),
    )
    cluster.create_service(task=TaskSpec(driver="fake", container=ContainerSpec(image="v1", mounts=mounts)))
    spec = SecretSpec(annotations=Annotations(name="token"), driver=DriverConfig(name="vault"))
    cluster.write(create(Secret(id="token", spec=spec)))
    assert {(each.kind, each.name) for each in cluster.report.gaps if each.commands} == {
        ("host-directory", "/srv/uploads"),
        ("anonymous-volume", "/c"),
        ("network-volume", "share"),
        ("image", "v1:latest"),
        ("secret", "token"),
    }


def test_remedy_covers_unpinned_volume() -> None:
    cluster = Cluster()
    cluster.create_service(with_volume("web", "shared", keep="no"))
    cluster.advance_time(5)
    [gap] = [each for each in cluster.report.gaps if each.kind == "volume"]
    *_, name, node = gap.commands[0].argv
    cluster.write(*pin_volume(cluster.state, KeepVolumeRequest(name=name, node=node))[0].ops)
    cluster.advance_time(5)
    assert len(cluster.jobs) == 2
    assert "volume" not in {each.kind for each in cluster.report.gaps}
    cluster.add_node("n2")
    cluster.create_service(with_volume("everywhere", "shared", mode=Global()))
    cluster.advance_time(5)
    assert any("other copies are in use" in each.problem for each in cluster.report.gaps)


def test_inconsistent_copy_is_issue() -> None:
    cluster = Cluster()
    cluster.finish_jobs(saved=(SavedVolume(id="a", at=cluster.now),), error=format_inconsistency("a SQLite database"))
    cluster.record_upload()
    [issue] = issues(cluster)
    assert "--to cluster --stop" in issue.remedy


@pytest.mark.parametrize("is_archive", [False, True])
def test_unchanged_copy_is_only_as_new_as_last_poll(is_archive: bool) -> None:
    cluster = Cluster()
    uploaded = SavedVolume(id="a", at=cluster.now)
    cluster.finish_jobs(saved=(uploaded,))
    polled_at = cluster.now
    cluster.record_upload()
    cluster.advance_time(60)
    cluster.finish_jobs(
        saved=(replace(uploaded, at=cluster.now, unchanged_since=uploaded.at) if is_archive else uploaded,)
    )
    assert cluster.report.items[2].as_of == polled_at
    cluster.record_upload()
    assert cluster.report.items[2].as_of > polled_at


@pytest.mark.parametrize(
    "change",
    [
        {"poll": UploadStatus(as_of=1.0, error="no response")},
        {"verification": UploadStatus(error="timed out")},
        {"losses": {STATES: Loss(problem="is missing")}},
    ],
)
def test_no_copy_is_current_while_kit_may_recover_nothing(change: dict[str, object]) -> None:
    cluster = Cluster()
    cluster.record_upload()
    cluster.store(replace(get_status(cluster.state, cluster.settings), **change))
    cluster.finish_jobs()
    assert [each.is_failing for each in cluster.report.items] == [True] * 3


def test_lost_volume_is_uploaded_once_and_fails_until_verified() -> None:
    cluster = Cluster()
    lost = SavedVolume(id="a", at=cluster.now)
    cluster.finish_jobs(saved=(lost,))
    cluster.record_upload()
    [name] = list_copies(cluster.state, Status())
    loss, iteration = Loss(snapshot_id="a", problem="is missing"), cluster.jobs[0].job_status.iteration
    cluster.store(status := replace(get_status(cluster.state, cluster.settings), losses={name: loss}))
    cluster.become_leader()
    cluster.advance_time(5)
    [job] = cluster.jobs
    assert (job.job_status.iteration, import_policy(job.spec).run.lost_snapshot) == (iteration + 1, "a")
    assert not is_suspect(list_copies(cluster.state, status)[name], loss)
    cluster.finish_jobs(saved=(replace(lost, id="b"),))
    assert [(x.name, x.as_of) for x in cluster.report.items if x.is_failing] == [("data", 0)]
    copies = list_copies(cluster.state, status)
    assert is_suspect(copies[name], loss)
    assert record_verification(record_lost_state(status), status, copies, {}, cluster.now) == record_lost_state(status)
    cluster.store(record_verification(status, status, copies, {}, None))
    assert not issues(cluster)
    assert cluster.jobs[0].spec == job.spec
