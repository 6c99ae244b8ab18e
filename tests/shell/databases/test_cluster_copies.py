"""Tests the copies of databases at the cluster's destination, against an in-memory cluster."""

from __future__ import annotations

import os
from pathlib import Path
from unittest.mock import AsyncMock

import msgspec
import pytest
from msgspec.structs import replace

from swarmbus.features.databases.core import cluster_backups, definitions
from swarmbus.features.databases.core.archive_manifest import FORMAT, MANIFEST_FILE, BaseBackup, Manifest
from swarmbus.features.databases.core.archive_progress import PROGRESS_FILE, ArchiveProgress, Heartbeat, extend_idle_run
from swarmbus.features.databases.core.remote_copies import RemoteCopy, build_copy_tags
from swarmbus.features.databases.programs.archive import uploads
from swarmbus.features.databases.records import Database, Engine, RemoteBackup, Term
from swarmbus.features.databases.task_contract import APPEND_DIRECTORY, Period
from swarmbus.features.databases.workflows import downloads, remote_backup, restore_sources
from swarmbus.features.databases.workflows.status import fetch_statuses
from swarmbus.features.volume_backups.core.cluster_location import ClusterDestination
from swarmbus.features.volume_backups.core.data_items import RecoverySource
from swarmbus.features.volume_backups.records import BackupRun, JobSettings
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.objects import JobStatus, SavedVolume
from swarmbus.kit.model.paused_activities import with_all_paused
from swarmbus.kit.model.storage.volume_copies import HOOK_STARTED_FILE, RESULT
from swarmbus.kit.state.transaction import build_update_op
from tests.shell.databases.test_archiver_moves import ARCHIVER, SINGLE, Cluster
from tests.shell.databases.test_restore_sources import FULL, TAGS
from tests.support.inputs.task_input import write_input
from tests.support.simulated.backup_policies import create_cluster_job, list_wanted_jobs
from tests.unit.databases import test_database_safeguards as safeguards
from tests.unit.databases.test_database_members import CONFINED, DATABASE, INSTANCE, NAME

DESTINATION = ClusterDestination(to="s3://storage.example/bucket/cluster", secrets=(), image="")
CACHE = Database(
    name="cache", engine=Engine.VALKEY, instance=definitions.build_instance("cache", Engine.VALKEY, 9, "0a"), port=30600
)


def list_copied(cluster: Cluster) -> list[str]:
    return [each.task.copies.name for each in list_wanted_jobs(cluster.state, DESTINATION)]


def add_job(cluster: Cluster, as_of: float) -> str:
    job = cluster.service(create_cluster_job(cluster, DESTINATION))
    cluster.write(build_update_op(replace(job, job_status=JobStatus(saved=(SavedVolume(id="abcd", at=as_of),)))))
    return job.name


@pytest.mark.parametrize("database", [SINGLE, DATABASE, CONFINED], ids=["single", "members", "confined"])
def test_cluster_job_copies_only_archive_and_outlasts_commands(database: Database) -> None:
    cluster = Cluster(database)
    assert list_copied(cluster) == [INSTANCE.archive_volume]
    name = add_job(cluster, cluster.now)
    cluster.run(lambda context: remote_backup.apply_backups(context, database))
    assert list_wanted_jobs(cluster.state, DESTINATION) == [cluster.service(name).spec]
    assert cluster.run(fetch_statuses)[0].has_cluster_backup


def test_definition_of_operator_does_not_select_archive_without_their_archiver() -> None:
    cluster = Cluster(CONFINED)
    archiver = cluster.service(ARCHIVER)
    task = replace(archiver.spec.task, container=replace(archiver.spec.task.container, mounts=()))
    cluster.write(build_update_op(replace(archiver, spec=replace(archiver.spec, task=task))))
    assert not list_copied(cluster)
    assert "is not copied" in next(cluster_backups.list_database_coverage(cluster.state, cluster.now + 600)).problem


def test_shared_instance_has_one_job_and_preview_has_none() -> None:
    cluster = safeguards.Cluster()
    cluster.add(replace(CACHE, name="cache-old", port=30601, is_stopped=True))
    (stopped,) = cluster_backups.list_database_policies(cluster.state)
    cluster.add(CACHE)
    instance = definitions.build_instance("pr_db", Engine.VALKEY, 9, "0b")
    cluster.add(replace(CACHE, name="pr_db", stack="pr", port=30602, instance=instance, is_preview=True))
    (running,) = cluster_backups.list_database_policies(cluster.state)
    assert running.repository == "cache.database"
    assert (stopped.copy.before, running.copy.before, running.copy.after) == ("", "swarmctl db task write-copy", "")


@pytest.mark.parametrize("lag_s", [10, 400])
def test_copy_of_stalled_archive_is_stale_although_job_succeeds(monkeypatch: pytest.MonkeyPatch, lag_s: int) -> None:
    cluster = Cluster()
    cluster.advance_time(600)
    add_job(cluster, as_of := cluster.now - lag_s)
    monkeypatch.setattr(cluster_backups, "get_backed_up_time", lambda *_: cluster.now)
    (item,) = cluster_backups.list_database_coverage(cluster.state, cluster.now - lag_s / 2)
    assert (item.as_of, "no later commit" in item.problem) == (as_of, lag_s == 400)


def test_restore_of_idle_time_after_last_snapshot_uses_its_end(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster()
    add_job(cluster, 900.0)
    cluster.lose_node(cluster.archive_node)
    tags = build_copy_tags(SINGLE, [Term(volume=INSTANCE.archive_volume)], since=0.0, history=cluster.server.id)
    copy = RemoteCopy(snapshot_id="abcdef", at=505.0, tags=replace(tags, periods="100-500"))
    sources, reader = [RecoverySource(destination=DESTINATION)], AsyncMock()
    base = BaseBackup(id="20270101T000000", start_lsn=1, end_lsn=2, finished_at=100.0, size_bytes=1)
    manifest = Manifest(format=FORMAT, major_version=INSTANCE.major_version, backups=(base,))
    reader.__aenter__.return_value = AsyncMock(return_value=msgspec.json.encode(manifest))
    monkeypatch.setattr(downloads, "fetch_cluster_sources", AsyncMock(return_value=sources))
    monkeypatch.setattr(downloads, "list_remote_copies", AsyncMock(return_value=[copy]))
    monkeypatch.setattr(downloads, "open_manifests", lambda *_: reader)

    def resolve(at: float | None) -> float | None:
        request = restore_sources.SourceRequest(source=NAME, name="new", at=at)
        return cluster.run(lambda context: restore_sources.resolve_source(context, request)).origin.at

    assert [resolve(at) for at in (400.0, 900.0, None)] == [400.0, 500.0, None]
    with pytest.raises(FailedPrecondition, match="covers only"):
        resolve(901.0)
    sources[0] = replace(sources[0], until=504.0)
    with pytest.raises(FailedPrecondition, match="no complete backup"):
        resolve(400.0)
    monkeypatch.setattr(downloads, "download_copy", AsyncMock())
    monkeypatch.setattr(downloads, "select_download_nodes", lambda nodes, *_: nodes)
    assert cluster.run(lambda context: downloads.download_archive(context, SINGLE, "new", [cluster.server_node]))
    assert downloads.download_copy.call_args.args[1].repository.to == DESTINATION.to
    downloads.list_remote_copies.return_value = []
    with pytest.raises(FailedPrecondition, match="has uploaded are missing"):
        cluster.run(lambda context: downloads.download_archive(context, SINGLE, "new", [cluster.server_node]))


def test_rehearsal_neither_creates_nor_runs_job() -> None:
    database = replace(SINGLE, remote_backup=RemoteBackup(to="s3://storage.example/own"))
    cluster = Cluster(database)
    add_job(cluster, cluster.now)
    cluster.write(build_update_op(replace(cluster.state.cluster, spec=with_all_paused(cluster.state.cluster.spec))))
    before = [each.spec for each in cluster.state.services.values()]
    cluster.run(lambda context: remote_backup.apply_backups(context, database))
    cluster.run(lambda context: remote_backup.probe_destination(context, database, None))
    assert cluster.run(lambda context: remote_backup.reveal_branch(context, database))
    with pytest.raises(FailedPrecondition, match="rehearsal"):
        cluster.run(lambda context: remote_backup.back_up_everywhere(context, database))
    assert [each.spec for each in cluster.state.services.values()] == before


def test_idle_run_ends_at_other_transaction_and_lost_session() -> None:
    base = Heartbeat(transaction_id=0, oldest_transaction_id=0, at=0, lsn=0, is_slot_active=True, safe_wal_bytes=None)
    run, starts = None, []
    for ids in ((1, 1), (2, 2), (4, 4), (6, 5), (7, 5), (8, 8), None, (9, 9)):
        run = extend_idle_run(run, ids and replace(base, transaction_id=ids[0], oldest_transaction_id=ids[1]))
        starts.append(run and run.first.transaction_id)
    assert starts == [1, 1, 4, None, None, 8, None, 9]


def test_outdated_or_malformed_progress_has_no_fingerprint(tmp_path: Path) -> None:
    settings = JobSettings(tags=TAGS.format(), run=BackupRun(upload="1"))
    environment, path = write_input(tmp_path / "input", settings=settings), tmp_path / PROGRESS_FILE

    def plan_upload() -> tuple[str | None, float | None]:
        plan = uploads.plan_upload(tmp_path, environment)
        return plan.fingerprint, plan.as_of

    (tmp_path / MANIFEST_FILE).write_bytes(msgspec.json.encode(FULL))
    os.utime(tmp_path / MANIFEST_FILE, (300, 300))
    assert plan_upload() == (None, 300)
    progress = ArchiveProgress(periods=(Period(start=100, end=500),), fingerprint="idle", as_of=499)
    path.write_bytes(msgspec.json.encode(progress))
    assert plan_upload() == ("idle", 499)
    os.utime(path, (500, 500))
    assert plan_upload() == (None, 499)
    for content in (b"", b"\xff", msgspec.json.encode(replace(progress, periods=(Period(start=-1, end=1e99),)))):
        path.write_bytes(content)
        assert plan_upload() == (None, 300)


def test_valkey_fingerprint_ignores_dump_but_no_write_after_it(tmp_path: Path) -> None:
    volume, tags = tmp_path / "volume", replace(TAGS, engine=Engine.VALKEY)
    settings = JobSettings(tags=tags.format(), run=BackupRun(upload="1"))
    environment = {**write_input(tmp_path / "input", settings=settings), RESULT: str(tmp_path / "result")}
    log = volume / "valkey" / APPEND_DIRECTORY / "appendonly.aof.1.incr.aof"
    log.parent.mkdir(parents=True)
    log.write_text("a")
    assert uploads.plan_upload(volume, environment).fingerprint is None

    def dump(after_s: float) -> str | None:
        log.parent.with_suffix(".consistent").write_text(str(after_s))
        (tmp_path / HOOK_STARTED_FILE).touch()
        os.utime(tmp_path / HOOK_STARTED_FILE, (0, log.stat().st_ctime + after_s))
        return uploads.plan_upload(volume, environment).fingerprint

    assert dump(-1) == ""
    assert (first := dump(10)) == dump(300) != ""
    log.write_text("ab")
    assert dump(10) != first
