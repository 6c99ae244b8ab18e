"""``swarmctl app rm`` deletes what belongs to an application, and nothing else, in virtual time."""

from __future__ import annotations

import shlex
from contextlib import nullcontext
from io import StringIO
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from swarmbus.cli.formatting.output import CommandOutput
from swarmbus.cli.framework import command_context
from swarmbus.cli.framework.parser import CommandParser
from swarmbus.dispatcher.core.orchestrator.stack_expiry import StackExpiryLoop
from swarmbus.features.applications.cli.app.remove import COMMANDS
from swarmbus.features.applications.workflows import removal as app_removal
from swarmbus.features.databases.workflows import remote_backup, removal
from swarmbus.features.databases.workflows.attachments import attach_database
from swarmbus.features.volume_backups.spec.options import BackupOptions
from swarmbus.features.volume_backups.workflows.policies import apply_volume_options
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, NotFound, PermissionDenied
from swarmbus.kit.model.apps.app import App, AppChange, AttachmentRequest, Trust
from swarmbus.kit.model.objects import JobStatus, Resource, SavedVolume, Secret, Service
from swarmbus.kit.model.security.certificates import ORDERED_FROM
from swarmbus.kit.model.security.users import KIND_SPEC, User, UserRole, encode_user_resource
from swarmbus.kit.model.spec_edits import add_labels, replace_container, replace_task
from swarmbus.kit.model.specs import Annotations, Mount, SecretSpec
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.storage.local_volumes import VolumeKey
from swarmbus.kit.state.transaction import build_update_op, create
from swarmbus.operations.apps import fetch_app, store_app_change
from tests.shell.databases.test_database_guards import (
    ADMIN,
    OPERATOR,
    SHOP,
    build_cluster,
    define,
    make_preview,
    to_step,
)
from tests.shell.databases.test_database_operations import Cluster
from tests.shell.databases.test_database_operations import replace_programs as replace_programs
from tests.support.components.user_requests import build_spec


def create_process(cluster: Cluster, name: str, *volumes: str) -> None:
    mounts = tuple(Mount(type=MountType.VOLUME, source=each, target=f"/{each}") for each in volumes)
    spec = replace_container(build_spec(name), image="", command=("run",), mounts=mounts)
    cluster.create_service(add_labels(replace_task(spec, driver="process"), {"swarmbus.program": "laptop:/src"}))
    cluster.advance_time(30)


@pytest.fixture
def cluster() -> Cluster:
    cluster = build_cluster(SHOP, define("shop_db-old"), define("prod"))
    create_process(cluster, "shop_web", "shop_files", "shop_media_files", "shop_shared", "external")
    create_process(cluster, "blog_web", "shop_shared", "blog_files")
    create_process(cluster, "gone_web", "shop_eu_files", "shop_unused")
    cluster.run(
        lambda context: context.client.services.remove("gone_web"),
        lambda context: store_app_change(context.client, "shop", AppChange.of_variables({"KEY": "value"})),
    )
    return cluster


def remove(cluster: Cluster, arguments: str = "shop --confirm shop", caller=ADMIN) -> str:
    async def run_command(context) -> str:
        (command,), parser, messages = COMMANDS, CommandParser("rm", ""), StringIO()
        command.arguments(parser)
        own = command_context.Context(context.client, CommandOutput(messages, messages), context.clock)
        assert not await command.run(own, parser.read(shlex.split(arguments)))
        return messages.getvalue()

    return cluster.run(run_command, caller=caller)


def list_objects(cluster: Cluster) -> set[str]:
    state = cluster.state
    objects = (*state.services.values(), *state.secrets.values(), *state.networks.values())
    return {each.name for each in objects} | cluster.volumes


def assert_only_shop_is_gone(cluster: Cluster, before: set[str]) -> None:
    others = {name for name in before if not name.startswith("shop_")}
    assert list_objects(cluster) == others | {"shop_shared", "shop_eu_files", "shop_unused"}
    assert not cluster.run(lambda context: fetch_app(context.client, "shop")).entries


def test_one_command_deletes_only_objects_of_application(cluster: Cluster) -> None:
    before, printed = list_objects(cluster), remove(cluster)
    assert_only_shop_is_gone(cluster, before)
    assert "database shop_db-old: no backup was found" in printed
    assert "alone: volume external, volume shop_eu_files, volume shop_shared, volume shop_unused" in printed
    assert "stack" not in printed
    with pytest.raises(NotFound):
        remove(cluster)


def test_interrupted_removal_is_finished_by_same_command(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    before = list_objects(cluster)
    with monkeypatch.context() as patched, pytest.raises(TypeError):  # noqa: PT012 - the patch causes the error
        patched.setattr(removal, "remove_volume", None)
        remove(cluster)
    assert cluster.state.find_service_by_name("shop_web") is None
    assert cluster.run(lambda context: fetch_app(context.client, "shop")).entries
    remove(cluster)
    assert_only_shop_is_gone(cluster, before)


def test_teammates_do_not_get_next_application_with_same_name(cluster: Cluster) -> None:
    access = {"ana": ("shop",), "ben": ("blog", "shop"), "cleo": ("sh*",), "dan": ()}
    cluster.run(lambda context: context.client.extensions.create(KIND_SPEC))
    for name, stacks in access.items():
        user = User(name=name, role=UserRole.OPERATOR, stacks=stacks, public_key=name.encode().ljust(32), ends_at=4e9)
        cluster.write(create(Resource(id=name, spec=encode_user_resource(user))))
    assert "user ana, who has no other access\n  the access of ben\n" in remove(cluster)
    users = cluster.run(lambda context: context.client.users.list())
    assert {each.name: each.stacks for each in users} == {"ben": ("blog",), "cleo": ("sh*",), "dan": ()}


@pytest.mark.parametrize("expires", [True, False])
def test_removal_waits_for_database_of_preview(monkeypatch: pytest.MonkeyPatch, expires: bool) -> None:
    cluster = build_cluster(*[make_preview] * expires, define("shop_db", is_preview=True))
    monkeypatch.setattr(StackExpiryLoop, "_has_expired", lambda *_: False)
    with pytest.raises(FailedPrecondition, match="shop_db has not stopped") if expires else nullcontext():
        remove(cluster)
    assert bool(cluster.databases) == expires


@pytest.mark.parametrize("is_repeated", [False, True])
def test_restore_of_database_attaches_it_as_before(cluster: Cluster, monkeypatch, is_repeated: bool) -> None:
    cluster.run(to_step("attach shop_db shop --as MAIN -e DB_HOST -d"))
    key = VolumeKey(engine="", name=SHOP.instance.archive_volume)
    back_up(cluster, key)
    if is_repeated:
        with monkeypatch.context() as patched, pytest.raises(FailedPrecondition):  # noqa: PT012 - the patch causes it
            patched.setattr(remote_backup, "back_up_everywhere", AsyncMock(side_effect=FailedPrecondition("it failed")))
            remove(cluster)
    attach = "db attach shop_db shop '--env=DB_HOST={host}' --as MAIN"
    assert f"--app shop --instance {key.name} --from s3://host/bucket && swarmctl {attach}`" in remove(cluster)


def test_restore_does_not_approve_request_of_operator(cluster: Cluster) -> None:
    request = AttachmentRequest(
        noun="database", name="shop_db", prefix="X", templates={"LD_PRELOAD": "/x.so"}, trust=Trust.OPERATOR
    )
    back_up(cluster, VolumeKey(engine="", name=SHOP.instance.archive_volume))
    plan = cluster.run(lambda context: app_removal.plan_removal(context, "shop"))
    requests = (request, replace(request, prefix="Y", templates={}, trust=Trust.APPROVED))
    printed = str([*app_removal.describe_removal(plan._replace(record=App(attachments=requests)), cluster.now)])
    assert ("LD_PRELOAD" in printed, "db attach shop_db shop --as Y" in printed) == (False, True)


def test_certificates_are_removed_although_last_backup_fails(cluster: Cluster, monkeypatch) -> None:
    monkeypatch.setattr(app_removal, "get_acme_hosts_by_secret", lambda _: {"shop-certificate": ()})
    annotations = Annotations(name="shop-certificate", labels={ORDERED_FROM: "https://ca.example"})
    cluster.write(create(Secret(id="certificate", spec=SecretSpec(annotations=annotations, data=b"key"))))
    monkeypatch.setattr(remote_backup, "back_up_everywhere", AsyncMock(side_effect=FailedPrecondition("it failed")))
    with pytest.raises(FailedPrecondition):
        remove(cluster)
    remove(cluster, "shop --no-backup --confirm shop")
    assert "shop-certificate" not in list_objects(cluster)


def back_up(cluster: Cluster, key: VolumeKey) -> Service:
    options = BackupOptions(to="s3://host/bucket", cron="@daily")
    job = cluster.run(lambda context: apply_volume_options(context, key, options)).job
    status = JobStatus(saved=(SavedVolume(id="a", at=cluster.now),))
    cluster.write(build_update_op(replace(cluster.state.services[job.id], job_status=status)))
    return job


def test_backup_is_named_and_runs_once_more_before_its_job_is_removed(cluster: Cluster) -> None:
    job = back_up(cluster, VolumeKey(engine="", name="shop_files"))
    printed = remove(cluster)
    assert "`swarmctl volume restore node/shop_files --as shop_files --from s3://host/bucket`" in printed
    assert printed.index("backed up shop_files to") < printed.index("deleting the files in shop_files")
    assert job.id not in cluster.state.services


@pytest.mark.parametrize(("module", "step"), [(app_removal, "wait_for_run"), (remote_backup, "back_up_everywhere")])
def test_failed_last_backup_deletes_no_data(cluster: Cluster, monkeypatch: pytest.MonkeyPatch, module, step) -> None:
    before, volumes = list_objects(cluster), set(cluster.volumes)
    back_up(cluster, VolumeKey(engine="", name="shop_files"))
    with monkeypatch.context() as patched:
        patched.setattr(module, step, AsyncMock(side_effect=FailedPrecondition("the bucket is full")))
        with pytest.raises(FailedPrecondition, match="no data was deleted: the bucket is full"):
            remove(cluster)
    assert volumes <= cluster.volumes
    assert "backed up shop_files to" in remove(cluster)
    assert_only_shop_is_gone(cluster, before | {"backup-key"})


def test_hint_of_failed_last_backup_finishes_removal(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    before = list_objects(cluster)
    back_up(cluster, VolumeKey(engine="", name="shop_files"))
    monkeypatch.setattr(app_removal, "wait_for_run", AsyncMock(side_effect=FailedPrecondition("the bucket is gone")))
    with pytest.raises(FailedPrecondition) as raised:
        remove(cluster)
    arguments = raised.value.__notes__[0].partition("`swarmctl app rm ")[2].rstrip("`")
    assert "a last backup precedes" not in remove(cluster, f"{arguments} --confirm shop")
    assert_only_shop_is_gone(cluster, before | {"backup-key"})


@pytest.mark.parametrize(
    ("arguments", "caller", "error"),
    [
        ("shop", ADMIN, InvalidArgument),
        ("shop --confirm blog", ADMIN, InvalidArgument),
        ("'' --confirm ''", ADMIN, NotFound),
        ("shop_eu --confirm shop_eu", ADMIN, NotFound),
        ("shop --confirm shop", OPERATOR, PermissionDenied),
    ],
)
def test_rejected_removal_changes_nothing(cluster: Cluster, arguments: str, caller, error: type[Exception]) -> None:
    before = list_objects(cluster)
    with pytest.raises(error):
        remove(cluster, arguments, caller)
    assert list_objects(cluster) == before


def test_database_of_other_application_prevents_removal(cluster: Cluster) -> None:
    cluster.run(lambda context: attach_database(context, "shop_db", "blog_web"))
    before = list_objects(cluster)
    with pytest.raises(FailedPrecondition, match="attached to blog_web"):
        remove(cluster)
    assert list_objects(cluster) == before


def test_retained_service_prevents_removal(cluster: Cluster) -> None:
    cluster.create_service(add_labels(build_spec("shop_queue"), {"swarmbus.retained": "true"}))
    with pytest.raises(FailedPrecondition, match="shop_queue is retained"):
        remove(cluster)
