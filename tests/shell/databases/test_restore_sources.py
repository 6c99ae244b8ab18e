"""Tests which backup a restore uses, against an in-memory cluster whose archives and repository are fakes."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from unittest.mock import AsyncMock, Mock, patch

import msgspec
import pytest
from msgspec.structs import replace

from swarmbus.features.databases.core import definitions, history, specs
from swarmbus.features.databases.core.archive_manifest import MANIFEST_FILE, BaseBackup, History, Manifest
from swarmbus.features.databases.core.remote_copies import CopyTags, RemoteCopy, format_periods_tag, parse_copy_tags
from swarmbus.features.databases.programs.archive import uploads
from swarmbus.features.databases.records import Database, Engine, RemoteBackup, Term
from swarmbus.features.databases.task_contract import Period
from swarmbus.features.databases.workflows import (
    downloads,
    lifecycle,
    management,
    operations,
    records,
    remote_backup,
    restore,
    restore_sources,
)
from swarmbus.features.databases.workflows.restore_sources import RestoreSource, SourceRequest
from swarmbus.features.volume_backups.programs.upload_plans import UploadPlan
from swarmbus.features.volume_backups.records import JobSettings
from swarmbus.features.volume_backups.workflows.repositories import BackupRepository
from swarmbus.kit.errors import DataLoss, FailedPrecondition, Unimplemented
from swarmbus.kit.model.objects import Meta, Service
from swarmbus.operations.context import Context
from tests.support.inputs.stored_databases import build_labeled_server
from tests.support.inputs.task_input import write_input
from tests.support.running import run_async
from tests.unit.databases.test_database_safeguards import Cluster

FIRST = definitions.build_instance("shop", Engine.POSTGRES, 17, "0a0a0a0a")
SECOND = definitions.build_instance("rescued", Engine.POSTGRES, 18, "1b1b1b1b")
TERMS = (Term(volume=FIRST.archive_volume), Term(volume=SECOND.archive_volume, since=500.0))
SHOP = Database(name="shop", engine=Engine.POSTGRES, instance=SECOND, port=30500, terms=TERMS)
OLD = Database(name="shop-old", engine=Engine.POSTGRES, instance=FIRST, port=30501, former_name="shop", is_stopped=True)
TAGS = CopyTags(engine=Engine.POSTGRES, major_version=17, volume=FIRST.archive_volume, since=0.0, is_confined=False)
EMPTY = Manifest(format=1, major_version=17, history=History(system_identifier="1", timeline=1, segment_bytes=1 << 24))
BASES = tuple(
    BaseBackup(id=f"2027010{x}T000000", start_lsn=x << 24, end_lsn=x << 24, finished_at=x * 100.0, size_bytes=1)
    for x in (1, 2, 3)
)
FULL = replace(EMPTY, backups=BASES)


@pytest.fixture(autouse=True)
def archives(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every archive is available, and covers every time from 100 on."""
    monkeypatch.setattr(lifecycle, "describe_volume_outage", AsyncMock(return_value=""))
    monkeypatch.setattr(restore_sources, "_fetch_periods", AsyncMock(return_value=(Period(start=100.0, end=4e9),)))


def store_copies(monkeypatch: pytest.MonkeyPatch, *manifests: Manifest, tags: CopyTags = TAGS, **fields: bool) -> None:
    """Store snapshots of the first instance, a second apart from 490 on. The default tags are those of 0.4.0."""
    copies = {
        RemoteCopy(snapshot_id=str(n), at=490.0 + n, tags=tags, **fields): each for n, each in enumerate(manifests)
    }
    repository = downloads.Repository("s3://host/bucket", BackupRepository("shop.database", (), ()), "")

    @asynccontextmanager
    async def open_manifests(*_: object) -> AsyncIterator[AsyncMock]:
        yield AsyncMock(side_effect=lambda copy: msgspec.json.encode(copies[copy]))

    monkeypatch.setattr(downloads, "find_copies", AsyncMock(return_value=dict.fromkeys(copies, repository)))
    monkeypatch.setattr(downloads, "open_manifests", open_manifests)


def resolve(*databases: Database, at: float | None, instance: str = "") -> RestoreSource:
    cluster, request = Cluster(), SourceRequest(source=databases[0].name, name="new", at=at, instance=instance)
    for each in databases:
        cluster.add(each)
    found = cluster.run(lambda context: restore_sources.resolve_source(context, request))
    return msgspec.json.decode(msgspec.json.encode(found), type=RestoreSource)


@pytest.mark.parametrize(("at", "expected"), [(499.0, OLD), (500.0, SHOP), (None, SHOP)])
def test_restore_uses_archive_that_served_name(at: float | None, expected: Database) -> None:
    found, instance = resolve(SHOP, OLD, at=at), expected.instance
    assert (found.origin.archive_volume, found.major_version) == (instance.archive_volume, instance.major_version)


@pytest.mark.parametrize(
    "databases",
    [
        (SHOP,),
        (replace(SHOP, is_confined=True, has_network=True), OLD),
        (SHOP, replace(OLD, is_confined=True, has_network=True)),
        (SHOP, replace(OLD, name="blog_db", stack="blog")),
    ],
    ids=["removed", "forged term", "forged archive", "other stack"],
)
def test_restore_is_rejected_when_same_users_lack_earlier_archive(databases: tuple[Database, ...]) -> None:
    with pytest.raises(FailedPrecondition, match=f"archive {FIRST.archive_volume} was removed"):
        resolve(*databases, at=400.0)


def test_restore_takes_older_copy_only_when_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lifecycle, "describe_volume_outage", AsyncMock(return_value="its node is down"))
    store_copies(monkeypatch, FULL, may_be_outdated=True)
    database, instance = replace(OLD, name="shop", former_name=""), f"{FIRST.archive_volume}@0"
    with pytest.raises(FailedPrecondition, match=f"(?s)unreadable.*--instance {instance} "):
        resolve(database, at=None)
    assert resolve(database, at=None, instance=instance).download.snapshot_id == "0"


def test_restore_needs_choice_before_first_term() -> None:
    shop = replace(SHOP, terms=TERMS[1:])
    with pytest.raises(FailedPrecondition, match="no record") as raised:
        resolve(shop, OLD, at=400.5)
    command = f"db restore shop --instance {FIRST.archive_volume} --at 1970-01-01T00:06:40.500000Z --as new`"
    assert any(command in each for each in raised.value.__notes__)
    assert resolve(shop, OLD, at=400.5, instance=FIRST.archive_volume).origin.archive_volume == FIRST.archive_volume
    assert resolve(shop, OLD, at=3e9).origin.archive_volume == SECOND.archive_volume


def test_history_before_promotion_is_unknown_when_leader_of_0_5_0_has_not_recorded_it() -> None:
    cluster = Cluster()
    references = specs.References(image="", secret_ids={x: x for x in specs.list_secret_files(SHOP)})
    server = Service(
        id="s", meta=Meta(updated_at=500.0), spec=build_labeled_server(replace(SHOP, terms=()), references)
    )

    async def read(context: Context) -> Database:
        context.client.services.list = AsyncMock(return_value=[server])
        with patch.object(records, "call_method", side_effect=Unimplemented("unknown method")):
            return await lifecycle.get_database(context, SHOP.name)

    terms = history.read_terms(cluster.run(read))
    assert [history.find_serving_volume(terms, at) for at in (400.5, 3e9)] == ["", SECOND.archive_volume]


def test_remote_restore_downloads_one_base_backup_of_removed_instance(monkeypatch: pytest.MonkeyPatch) -> None:
    store_copies(monkeypatch, FULL, tags=replace(TAGS, is_confined=True))
    found = resolve(SHOP, at=250.0)
    assert [each for each in found.download.patterns if "base" in each] == [f"server/base/{BASES[1].id}"]
    assert found.is_confined


def test_former_archive_that_outlived_its_copy_is_only_offered(monkeypatch: pytest.MonkeyPatch) -> None:
    tags = parse_copy_tags((*TAGS.format(), format_periods_tag([Period(start=100.0, end=490.0)])))
    store_copies(monkeypatch, FULL, tags=tags)
    found = resolve(SHOP, OLD, at=250.0)
    assert found.download is not None
    chosen = resolve(SHOP, OLD, at=250.0, instance=found.hints[-1].partition("--instance ")[2].split()[0])
    assert (chosen.download, chosen.origin.archive_volume) == (None, FIRST.archive_volume)


def test_terms_of_operator_do_not_select_copy_of_earlier_database(monkeypatch: pytest.MonkeyPatch) -> None:
    store_copies(monkeypatch, FULL)
    with pytest.raises(FailedPrecondition, match="no complete backup"):
        resolve(replace(SHOP, is_confined=True, has_network=True), at=250.0)


@pytest.mark.parametrize("at", [None, 480.0])
def test_empty_archive_and_its_copies_do_not_hide_good_copy(monkeypatch: pytest.MonkeyPatch, at: float | None) -> None:
    store_copies(monkeypatch, FULL, FULL, EMPTY, EMPTY)
    monkeypatch.setattr(restore_sources, "_fetch_periods", AsyncMock(return_value=()))
    assert resolve(replace(SHOP, instance=FIRST, terms=()), at=at).download.snapshot_id == "1"


def test_periods_of_name_exclude_time_under_other_name() -> None:
    periods = {TERMS[0]: [Period(start=100.0, end=490.0)], TERMS[1]: [Period(start=300.0, end=900.0)]}
    assert history.limit_to_terms(TERMS, periods.__getitem__) == (*periods[TERMS[0]], Period(start=500.0, end=900.0))


def test_job_uploads_only_archive_with_base_backup(tmp_path: Path) -> None:
    tags, manifest = replace(TAGS, is_confined=True).format(), tmp_path / MANIFEST_FILE
    environment = write_input(tmp_path / "input", settings=JobSettings(tags=tags))
    assert uploads.plan_upload(tmp_path, {}) == UploadPlan()
    assert uploads.plan_upload(tmp_path, environment).skip_reason
    manifest.write_bytes(msgspec.json.encode(EMPTY))
    assert uploads.plan_upload(tmp_path, environment).skip_reason
    manifest.write_bytes(msgspec.json.encode(FULL))
    assert parse_copy_tags([*tags, *uploads.plan_upload(tmp_path, environment).tags]).list_periods()[0].start == 100
    manifest.unlink()
    os.mkfifo(manifest)
    with pytest.raises(DataLoss, match="not a regular file"):
        uploads.plan_upload(tmp_path, environment)


def test_unusable_backup_destination_is_rejected_and_key_is_retained(monkeypatch: pytest.MonkeyPatch) -> None:
    image = f"127.0.0.1:4250/swarmbus-runtimes/postgres:18@sha256:{'0' * 64}"
    monkeypatch.setattr(remote_backup, "ensure_restic", AsyncMock(return_value=image))
    monkeypatch.setattr(remote_backup, "open_reader", Mock(side_effect=FailedPrecondition("access denied")))
    cluster, new = Cluster(), replace(SHOP, remote_backup=RemoteBackup(to="s3://storage.example/bucket"))
    cluster.run(lambda context: management.check_settings(context, new, SHOP, is_plan=True))
    with pytest.raises(FailedPrecondition, match="access denied"):
        cluster.run(lambda context: management.check_settings(context, new, SHOP))
    # The probe may have created a repository with this key.
    assert [each.name for each in cluster.state.secrets.values()] == ["backup-key"]


def test_restore_prefers_remote_copy_when_rollback_check_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    store_copies(monkeypatch, FULL)
    shop = replace(SHOP, instance=FIRST, terms=())
    assert resolve(shop, at=250.0).download is None
    monkeypatch.setattr(remote_backup, "back_up_now", AsyncMock(side_effect=TimeoutError))
    assert [resolve(shop, at=at).download is None for at in (250.0, 600.0, None)] == [False, True, True]


def test_failed_remote_restore_suggests_whole_copy_and_later_copy(monkeypatch: pytest.MonkeyPatch) -> None:
    store_copies(monkeypatch, FULL, FULL, FULL)
    request = restore.RestoreRequest(source="shop", name="new")
    arguments = restore.Restore(request=request, new=SHOP, source=resolve(SHOP, at=250.0))
    monkeypatch.setattr(restore, "_store_filler", AsyncMock())
    monkeypatch.setattr(lifecycle, "apply_database", AsyncMock())
    monkeypatch.setattr(operations, "wait_until_filled", AsyncMock(side_effect=FailedPrecondition("damaged")))
    with pytest.raises(FailedPrecondition, match="damaged") as raised:
        Cluster().run(lambda context: restore.RESTORE.run(context, arguments, AsyncMock(checkpoint=None)))
    instances = (each.partition("--instance ")[2].split()[0] for each in raised.value.__notes__)
    downloads = (resolve(SHOP, at=250.0, instance=each).download for each in instances)
    assert [(each.snapshot_id, each.patterns) for each in downloads] == [("0", ()), ("2", ())]


def test_move_downloads_copy_to_able_node_once_resolved_branch_has_expired(monkeypatch: pytest.MonkeyPatch) -> None:
    context = AsyncMock(output=Mock())
    context.list_nodes.return_value = [Mock(id="unable"), Mock(id="able")]
    monkeypatch.setattr(downloads, "download_copy", AsyncMock())
    job = Mock(job_status=None)
    monkeypatch.setattr(remote_backup, "find_jobs", AsyncMock(return_value=(job, job)))
    monkeypatch.setattr(downloads, "get_backup", lambda _: RemoteBackup(to="s3://host/bucket"))
    monkeypatch.setattr(downloads, "get_backed_up_volume", lambda _: TAGS.volume)
    monkeypatch.setattr(downloads.jobs, "get_job_repository", Mock())

    def download(periods: str, is_superseded: bool) -> bool:
        rival = RemoteCopy(snapshot_id="0", at=100, tags=TAGS, is_superseded=is_superseded)
        newest = RemoteCopy(snapshot_id="1", at=900, tags=replace(TAGS, periods=periods), branch="b", branched_at=200)
        monkeypatch.setattr(downloads, "list_remote_copies", AsyncMock(return_value=[rival, newest]))
        return run_async(downloads.download_archive(context, SHOP, "download", ("able",)))

    assert download("300-900", is_superseded=True)
    assert downloads.download_copy.call_args.args[-1] == ["node.id!=unable"]
    for doubtful in (("150-900", True), ("300-900", False)):
        with pytest.raises(FailedPrecondition, match="several branches"):
            download(*doubtful)


@pytest.mark.parametrize("is_checked", [True, False])
def test_restore_offers_each_side_of_rollback_once(monkeypatch: pytest.MonkeyPatch, is_checked: bool) -> None:
    tags = replace(TAGS, volume=SECOND.archive_volume, since=500.0, first_volume=FIRST.archive_volume)
    copies = (
        RemoteCopy(snapshot_id="0" * 64, at=490, tags=TAGS),
        RemoteCopy(snapshot_id="1" * 64, at=800, tags=tags, branch="a"),
        RemoteCopy(snapshot_id="2" * 64, at=900, tags=tags, branch="b", forked_at=600, branched_at=900),
    )
    repository = downloads.Repository("s3://host/bucket", BackupRepository("shop.database", (), ()), "")
    monkeypatch.setattr(downloads, "find_copies", AsyncMock(return_value=dict.fromkeys(copies, repository)))
    monkeypatch.setattr(remote_backup, "reveal_branch", AsyncMock(return_value=is_checked))
    with pytest.raises(FailedPrecondition, match="several branches") as raised:
        resolve(replace(SHOP, remote_backup=RemoteBackup(to=repository.to)), at=700.0)
    hints = {each.partition("@")[2].partition(" --at ")[0]: each for each in raised.value.__notes__}
    assert list(hints) == (["a", "local"] if is_checked else ["a", "b", "local"])
    assert "before the rollback, up to snapshot 111111111111 of" in hints["a"]
    assert ("current data" in hints["local"]) == is_checked
