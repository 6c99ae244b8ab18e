"""Tests the state store's program with restic and an image registry. A directory takes the place of the bucket."""

from __future__ import annotations

import fcntl
import os
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path
from random import Random
from unittest.mock import Mock

import pytest

from swarmbus.addons.images.peer_downloads import PeerBlobDownloader
from swarmbus.addons.images.server import ImageServer
from swarmbus.addons.images.store import BlobStore, store_for_task
from swarmbus.features.recovery.core import store_service as store
from swarmbus.features.recovery.core.store_service import IMAGES
from swarmbus.features.recovery.programs.requests import run_request
from swarmbus.features.recovery.workflows import state_store
from swarmbus.features.volume_backups.core.listings import Listing, ListingFailure
from swarmbus.features.volume_backups.programs.restic import ResticRepository
from swarmbus.features.volume_backups.records import RECOVERY_KEY
from swarmbus.kit.errors import DataLoss, FailedPrecondition
from swarmbus.kit.model.workloads.image_manifests import BlobDescriptor, encode_manifest
from swarmbus.kit.runtime.clock import SystemClock
from tests.shell.volume_backups.test_backup_job import add_unreadable_snapshot
from tests.support.components.image_nodes import served
from tests.support.fakes.state_store import SERVER, UploadingCluster
from tests.support.running import run_async
from tests.support.third_party import restic_repository
from tests.support.third_party.restic_versions import find_restic

pytestmark = pytest.mark.system
_CREATE = (
    "import sys, runpy, pathlib; runpy.run_path(sys.argv[1])['create_repository'](pathlib.Path(sys.argv[2]), 'key')"
)


class Cluster(UploadingCluster):
    def __init__(self, directory: Path) -> None:
        super().__init__(run_request)
        self.bucket, self.to, self.blobs = directory / "bucket", self.destination.to, BlobStore(directory / "source")
        self.blobs.open()
        downloads = PeerBlobDownloader(self.blobs, 1, SystemClock(), Random())
        self.registry = ImageServer(0, lambda _: downloads, SystemClock(), for_nodes=True)

    def push(self, *contents: bytes) -> str:
        config, *layers = (BlobDescriptor(self.blobs.put([each]), len(each)) for each in contents)
        return f"127.0.0.1:{self.registry.server_address[1]}/app@{self.blobs.put([encode_manifest(config, layers)])}"

    def locate(self, content: bytes) -> Path:
        return self.blobs.directory / self.blobs.put([content])

    def request(self, request: store.AnyStoreRequest) -> store.StoreReply:
        return run_async(state_store.run_request(self.context, self.destination, request))

    def list_packs(self) -> set[Path]:
        return set(self.bucket.glob("*/*/data/*/*"))


@pytest.fixture
def cluster(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    for name in ("bin", "secrets", "worker/process/task/work"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "secrets" / RECOVERY_KEY).write_text("key")
    (tmp_path / "bin/restic").write_text(f"""#!/bin/sh
RESTIC_REPOSITORY={tmp_path}${{RESTIC_REPOSITORY#{SERVER}}}
[ "$1" = init ] && exec {sys.executable} -c "{_CREATE}" {restic_repository.__file__} "$RESTIC_REPOSITORY"
exec {find_restic(getattr(request, "param", "newest"))} "$@"
""")
    (tmp_path / "bin/restic").chmod(0o755)
    monkeypatch.setenv("SWARMBUS_RUNTIME_RESTIC", str(tmp_path))
    monkeypatch.setenv("SWARMBUS_SECRETS_DIR", str(tmp_path / "secrets"))
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    monkeypatch.setattr("swarmbus.addons.images.peer_downloads.NOT_FOUND_TIMEOUT_S", 0.0)
    monkeypatch.chdir(tmp_path / "worker/process/task/work")
    created = Cluster(tmp_path)
    with served(created.registry):
        yield created


def test_damaged_state_falls_back_to_previous_without_writing(cluster: Cluster, tmp_path: Path) -> None:
    cluster.upload_after(0)
    first, packs = cluster.time, cluster.list_packs()
    cluster.create_service()
    cluster.upload_after(30, 30)
    assert cluster.status.state.as_of == cluster.time
    max(cluster.list_packs() - packs, key=lambda each: each.stat().st_size).unlink()
    before = {each: each.stat().st_mtime_ns for each in cluster.bucket.rglob("*")}
    (saved,) = run_async(state_store.list_clusters(cluster.context, cluster.destination))
    loaded = run_async(state_store.load_state(cluster.context, cluster.destination, saved))
    assert (loaded.at, len(loaded.warnings)) == (first, 1)
    (tmp_path / "secrets" / RECOVERY_KEY).write_text("other")
    with pytest.raises(FailedPrecondition, match="another recovery kit"):
        cluster.request(store.Probe(to=cluster.to))
    assert before == {each: each.stat().st_mtime_ns for each in cluster.bucket.rglob("*")}


def test_outage_is_not_reported_as_damaged_state(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ResticRepository, "run", Mock(side_effect=FailedPrecondition("connection refused")))
    monkeypatch.setattr(ResticRepository, "read_listing", lambda _: Listing(failure=ListingFailure.UNREACHABLE))
    with pytest.raises(state_store.DestinationUnreachable):
        cluster.request(store.ReadState(to=cluster.to, snapshot_id="0" * 64))


@pytest.mark.parametrize("lost", ["*", "*/*/data/*"])
def test_lost_state_is_uploaded_again(cluster: Cluster, lost: str) -> None:
    cluster.inspect_after(0)
    for path in list(cluster.bucket.glob(lost)):
        shutil.rmtree(path)
    cluster.inspect_after(30, is_requested=True)
    assert store.STATES in cluster.status.losses
    cluster.inspect_after(30, 30)
    assert not cluster.status.losses
    (saved,) = run_async(state_store.list_clusters(cluster.context, cluster.destination))
    loaded = run_async(state_store.load_state(cluster.context, cluster.destination, saved))
    assert (loaded.at, loaded.warnings) == (cluster.status.state.as_of, ())


def test_storage_that_fails_to_read_loses_no_state(cluster: Cluster) -> None:
    cluster.inspect_after(0)
    states = set(cluster.bucket.glob("*/*/snapshots/*"))
    program = cluster.bucket.with_name("bin") / "restic"
    outage = """[ "$1" = check ] && { echo "repository contains errors" >&2; exit 1; }
[ "$1 $2" = "repair snapshots" ] && { echo "Load(<data/0123456789>, 0, 0) failed: does not exist" >&2; exit 0; }
exec /"""
    program.write_text(program.read_text().replace("\nexec /", f"\n{outage}"))
    for each in Path().glob("*.inspection"):
        each.unlink()
    cluster.inspect_after(30, is_requested=True)
    assert (cluster.status.losses, set(cluster.bucket.glob("*/*/snapshots/*"))) == ({}, states)
    assert "Load(" in cluster.status.verification.error


def test_images_are_read_once_and_kept_while_state_needs_them(cluster: Cluster) -> None:
    base = Random(1).randbytes(300_000)
    first, corrupt, second = cluster.push(b"1", base), cluster.push(b"2", b"layer"), cluster.push(b"3", base, b"new")
    unused, lost = cluster.push(b"4", b"unused"), first[:-64] + "0" * 64
    cluster.locate(b"layer").write_bytes(b"LAYER")
    assert cluster.request(store.SaveImages(to=cluster.to, images=(corrupt, lost, first))).problems.keys() == {
        corrupt,
        lost,
    }
    cluster.locate(base).unlink()
    current = cluster.push(b"5", b"current")
    for image in (second, unused, current):
        assert not cluster.request(store.SaveImages(to=cluster.to, images=(image,))).problems
    with pytest.raises(DataLoss, match="damaged or missing"):
        cluster.request(store.Prune(to=cluster.to, images=()))
    bundles = set(cluster.bucket.glob("*/*/snapshots"))
    with Path(f"{IMAGES}.lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # A request for images doesn't block the state.
        cluster.request(store.SaveState(to=cluster.to, record=b"r", content=b"c", images=(second,)))
    unreadable = add_unreadable_snapshot(*set(cluster.bucket.glob("*/*/snapshots")) - bundles)
    with pytest.raises(DataLoss, match="damaged or missing"):
        cluster.request(store.Prune(to=cluster.to, images=()))
    unreadable.unlink()
    cluster.request(store.Prune(to=cluster.to, images=(current,)))
    assert current in cluster.request(store.MeasureImages(to=cluster.to, images=(current,))).sizes
    foreign = f"127.0.0.1:4252/team/app@{second.partition('@')[2]}"
    restored = cluster.request(store.RestoreImages(to=cluster.to, images=(second, unused, corrupt, foreign)))
    assert restored.problems.keys() == {unused, corrupt, foreign}
    directory = store_for_task(Path.cwd()).directory
    assert {x.read_bytes() for x in directory.iterdir() if not second.endswith(x.name)} == {b"3", base, b"new"}

    shutil.rmtree(directory)
    max(cluster.list_packs(), key=lambda each: each.stat().st_size).unlink()
    assert "damaged" in cluster.request(store.RestoreImages(to=cluster.to, images=(second,))).problems[second]
    verify = store.Verify(to=cluster.to, snapshots={IMAGES: ""}, images=(second,))
    assert cluster.request(verify).problems.keys() == {IMAGES}
    cluster.blobs.put([base])
    assert not cluster.request(store.SaveImages(to=cluster.to, images=(second,))).problems
    assert not cluster.request(verify).problems


def test_stack_image_restore_needs_no_cluster_store(cluster: Cluster) -> None:
    image = f"127.0.0.1:4252/team/app@sha256:{'0' * 64}"
    assert cluster.request(store.RestoreImages(to=cluster.to, images=(image,))).problems.keys() == {image}


@pytest.mark.system
@pytest.mark.parametrize("cluster", ["system"], indirect=True)
def test_state_and_intact_images_are_saved_with_restic_of_distribution(cluster: Cluster) -> None:
    cluster.request(store.SaveState(to=cluster.to, record=b"r", content=b"state", images=()))
    (snapshot_id,) = cluster.request(store.ListStates(to=cluster.to)).records
    assert cluster.request(store.ReadState(to=cluster.to, snapshot_id=snapshot_id)).content == b"state"
    corrupt, _ = images = cluster.push(b"1", b"layer"), cluster.push(b"2", b"intact")
    cluster.locate(b"layer").write_bytes(b"LAYER")
    assert cluster.request(store.SaveImages(to=cluster.to, images=images)).problems.keys() == {corrupt}
    assert cluster.request(store.RestoreImages(to=cluster.to, images=images)).problems.keys() == {corrupt}
