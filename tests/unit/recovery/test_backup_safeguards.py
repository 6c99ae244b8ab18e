"""Tests that operators, restored clusters, rehearsals, and bugs can't harm a cluster's backups."""

from __future__ import annotations

from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.control.secrets_configs import remove_secret_or_config
from swarmbus.dispatcher.core.versions.secret_rotation import SECRETS
from swarmbus.features.recovery.core import settings
from swarmbus.features.recovery.core.cluster_policies import list_plain_volumes
from swarmbus.features.recovery.core.progress import Progress, RecoveryRequest, list_system_secrets
from swarmbus.features.recovery.records import MASTER_KEY_SECRET, Mode, encode_record
from swarmbus.features.recovery.workflows import settings as stored_settings
from swarmbus.features.volume_backups.spec.options import BackupOptions
from swarmbus.features.volume_backups.workflows import stack_jobs
from swarmbus.kit.errors import InvalidArgument, PermissionDenied
from swarmbus.kit.messages import control
from swarmbus.kit.model.objects import Config, Meta, Resource, Service
from swarmbus.kit.model.paused_activities import with_all_paused
from swarmbus.kit.model.security.system_secrets import build_secret_reference
from swarmbus.kit.model.security.users import User, UserRole
from swarmbus.kit.model.specs import Annotations, ConfigSpec
from swarmbus.kit.model.storage.local_volumes import get_volume_reference_names
from swarmbus.kit.model.workloads.stack_expiry import StackEnd, group_record_name
from swarmbus.kit.state.transaction import create
from swarmbus.operations.system_services import with_secrets
from tests.support.components.user_requests import build_spec, list_objects, send
from tests.support.running import run_async
from tests.unit.dispatcher.test_cluster_restores import NewCluster, back_up
from tests.unit.dispatcher.test_issues import issues
from tests.unit.dispatcher.test_volume_pinning import DATA, pinned_volume
from tests.unit.recovery.test_enabled_backups import Cluster
from tests.unit.recovery.test_recovery_plan import a_backup_job, a_task


def mount_credential_as_operator(cluster: Cluster) -> None:
    user = User(name="bob", role=UserRole.OPERATOR, public_key=bytes(32), ends_at=4e9)
    spec = build_spec("a_b", secrets=(build_secret_reference(cluster.state.secrets["s3-id"], "file"),))
    send(user, control.CREATE_SERVICE, control.CreateServiceRequest(spec=spec), *list_objects(cluster.state))


@pytest.mark.parametrize("mode", [Mode.DISABLED, Mode.RESTORED])
def test_credentials_stay_protected_without_jobs(mode: Mode) -> None:
    with pytest.raises(PermissionDenied, match="credentials for backups"):
        mount_credential_as_operator(Cluster(mode))


def test_rehearsal_protects_credentials_of_omitted_job() -> None:
    cluster = Cluster(None)
    cluster.store(replace(cluster.settings, mode=Mode.REHEARSAL, secrets={}))
    mount_credential_as_operator(cluster)
    secret = build_secret_reference(cluster.state.secrets["s3-id"], "KEY")
    names = list_system_secrets([Service(id="job", spec=with_secrets(a_backup_job("s3://own/b"), (secret,)))])
    progress = Progress(request=RecoveryRequest(), predecessors=(), state_at=0.0, system_secrets=names)
    cluster.write(create(Resource(id="progress", spec=encode_record(progress))))
    with pytest.raises(PermissionDenied, match="credentials for backups"):
        mount_credential_as_operator(cluster)


def test_master_key_is_not_rotated_into_secret_of_operator(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, context = Cluster(None), AsyncMock()
    secret = cluster.state.secrets[MASTER_KEY_SECRET]
    cluster.create_service(task=a_task({"secrets": (build_secret_reference(secret, "file"),)}))
    context.client.secrets.list.return_value = [secret]
    context.client.secrets.remove.side_effect = lambda key: remove_secret_or_config(cluster.state, SECRETS, key)
    monkeypatch.setattr(stored_settings, "store_secrets", store := AsyncMock())
    with pytest.raises(InvalidArgument, match="web"):
        run_async(stored_settings.store_keys(context, "key"))
    store.assert_not_called()


@pytest.mark.parametrize(("age_s", "is_mounted", "is_copied"), [(0, False, False), (0, True, True), (900, False, True)])
def test_expiry_record_excludes_only_volumes_that_expire(age_s: int, is_mounted: bool, is_copied: bool) -> None:
    cluster = Cluster()
    volume = pinned_volume(cluster)
    end = StackEnd(stack="", group=DATA.name, at=4e9, volumes=(get_volume_reference_names(DATA)[1],))
    spec = ConfigSpec(annotations=Annotations(name=group_record_name(DATA.name), labels=end.labels), data=b"x")
    record = Config(id="end", meta=Meta(created_at=volume.held.made_at + age_s), spec=spec)
    services = cluster.state.services.values() if is_mounted else cluster.jobs
    assert (DATA in list_plain_volumes([*services, volume, record])) is is_copied


def test_bug_in_job_planning_is_issue_and_keeps_jobs(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster()
    before = cluster.jobs
    monkeypatch.setattr(settings, "list_wanted_policies", Mock(side_effect=AssertionError))
    cluster.become_leader()
    cluster.advance_time(5)
    assert cluster.jobs == before
    assert ["internal error (AssertionError)" in each.text for each in issues(cluster)] == [True]
    assert cluster.report.items[0].is_failing


def test_settings_of_another_cluster_start_no_job() -> None:
    cluster = Cluster(None)
    cluster.store(replace(cluster.settings, cluster_id="original"))
    assert (cluster.jobs, [each.id for each in issues(cluster)]) == ([], ["cluster:paused"])


def test_restore_from_file_runs_no_service_of_cluster_backups() -> None:
    old, new = Cluster(), NewCluster()
    # All in-memory clusters have the same ID, so the backup gets another one of the same length.
    own, other = b'"cluster_id":"cluster"', b'"cluster_id":"earlier"'
    new.restore(
        replace(part, objects=tuple(replace(x, object=x.object.replace(own, other)) for x in part.objects))
        for part in back_up(old)
    )
    assert {task.service_id for task in new.state.tasks.values()} == set(new.state.services) == {"id-db"}


def test_deployment_in_rehearsal_skips_backup_jobs() -> None:
    context, cluster = Mock(), Cluster(None).state.cluster
    context.client.clusters.get = AsyncMock(return_value=replace(cluster, spec=with_all_paused(cluster.spec)))
    run_async(stack_jobs.apply_steps(context, stack_jobs.encode_backups([(DATA, BackupOptions(to="s3://own/b"))])))
    assert "rehearsal" in context.output.print_to_stderr.call_args.args[0]
    assert not context.client.services.mock_calls
