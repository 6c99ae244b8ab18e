"""A real restic uses the state store's server as a worker, in front of MinIO and OpenSSH's SFTP server."""

from __future__ import annotations

import os
import shutil
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, nullcontext, suppress
from pathlib import Path
from unittest.mock import patch

import msgspec
import pytest

from swarmbus.features.recovery.core.store_service import GRANTS_FILE, Grant, Verify
from swarmbus.features.recovery.programs import inspection
from swarmbus.features.recovery.programs.access_server import AccessServer
from swarmbus.features.recovery.records import derive_node_token
from swarmbus.features.volume_backups.core.listings import ListingFailure
from swarmbus.features.volume_backups.programs import change_detection, cluster_login, uploading
from swarmbus.features.volume_backups.programs.restic import ResticRepository
from swarmbus.features.volume_backups.records import ACCESS, RECOVERY_KEY, ClusterAccess
from swarmbus.kit.errors import FailedPrecondition, SwarmError, Unavailable
from swarmbus.kit.model.storage.volume_copies import CACHE, MESSAGE_FILE, RESULT
from tests.support.hosts.ports import free_port
from tests.support.third_party.minio import CREDENTIALS, run_minio
from tests.support.third_party.restic_versions import find_restic

pytestmark = pytest.mark.system
SFTP_SERVER = "/usr/lib/openssh/sftp-server"
KEEP = ("--keep-last=2", "--keep-daily=3")


class Cluster:
    def __init__(self, directory: Path, to: str, server: AccessServer) -> None:
        self.directory, self.to, self.server = directory, to, server
        self.volume = directory / "data"
        self.volume.mkdir()
        self.grant(Grant(node_id="w1", to=to, name="data", can_append=True, keep=KEEP))

    def grant(self, *grants: Grant) -> None:
        (self.directory / GRANTS_FILE).write_bytes(msgspec.json.encode(grants))

    def open(self, node: str = "w1", name: str = "data", token_of: str = "") -> ResticRepository:
        token, secrets = derive_node_token("key", token_of or node), self.directory / node
        secrets.mkdir(exist_ok=True)
        access = ClusterAccess(node_id=node, token=token, port=self.server.server_port)
        (secrets / ACCESS).write_bytes(msgspec.json.encode(access))
        environment = {**os.environ, "SWARMBUS_SECRETS_DIR": str(secrets), CACHE: str(secrets / "cache")}
        return ResticRepository(name, self.to, None, environment)

    def save(self, content: bytes, weeks_later: int = 0) -> str:
        (self.volume / "file").write_bytes(content)
        now = time.time() + weeks_later * 7 * 86400
        saved = uploading.back_up_volume(self.open(), self.volume, KEEP, now, is_quiesced=True)
        assert not (self.directory / MESSAGE_FILE).exists(), (self.directory / MESSAGE_FILE).read_text()
        return saved.id


@pytest.fixture
def cluster(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    program = shutil.which("minio" if request.param == "s3" else SFTP_SERVER)
    if program is None:
        pytest.skip("the storage server is not installed")
    secrets = tmp_path / "secrets"
    secrets.mkdir()
    (secrets / RECOVERY_KEY).write_text("key")
    (secrets / "AWS_ACCESS_KEY_ID").write_text(CREDENTIALS["s3-id"])
    (secrets / "AWS_SECRET_ACCESS_KEY").write_text(CREDENTIALS["s3-key"])
    (tmp_path / "ssh").write_text(f"#!/bin/sh\nexec {SFTP_SERVER}\n")
    (tmp_path / "ssh").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{find_restic('newest').parent}:{os.environ['PATH']}")
    monkeypatch.setenv(RESULT, str(tmp_path / "saved"))
    monkeypatch.setattr(change_detection, "sync_file_system", lambda _: None)
    monkeypatch.setattr(cluster_login, "LOGIN_TIMEOUT_S", 0.2)
    with ExitStack() as stack:
        stack.enter_context(patch.dict(os.environ))
        to = f"sftp://host{tmp_path}/s3/shop"
        if request.param == "s3":
            (tmp_path / "s3/shop").mkdir(parents=True)
            to = stack.enter_context(run_minio(tmp_path, f"127.0.0.1:{free_port()}"))
        server = stack.enter_context(AccessServer(0, tmp_path, {**os.environ, "SWARMBUS_SECRETS_DIR": str(secrets)}))
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        stack.callback(server.shutdown)
        yield Cluster(tmp_path, f"{to}/my%20backups/./c1", server)


@pytest.mark.parametrize("cluster", ["s3", "sftp"], indirect=True)
def test_worker_backs_up_and_prunes_what_the_kit_opens(cluster: Cluster) -> None:
    assert cluster.open().read_listing().failure is ListingFailure.NO_REPOSITORY
    contents = [os.urandom(each) for each in (20 << 20, 1, 3 << 20)]
    ids = [cluster.save(each, weeks_later=index) for index, each in enumerate(contents)]
    direct = cluster.server.open_directly(cluster.to, "data")
    assert direct.destination_id == cluster.open().destination_id  # The bookmarks of 0.5.0 have it.
    listing = direct.list_all_snapshots()
    assert ([each.id[:8] for each in listing.backups], listing.leftovers) == (ids[1:], [])
    assert sum(each.stat().st_size for each in (cluster.directory / "s3/shop").rglob("*")) < 10 << 20
    direct.verify_all_data(0.0)
    cluster.grant(Grant(node_id="w2", to=cluster.to, name="data"))
    with cluster.open("w2").stream_restic_output("dump", ids[-1], "/data/file") as output:
        assert output.read() == contents[-1]


@pytest.mark.parametrize("cluster", ["sftp"], indirect=True)
def test_worker_reads_only_its_repository_and_deletes_no_backup(cluster: Cluster) -> None:
    direct = cluster.server.open_directly(cluster.to, "data")
    direct.open()  # As 0.5.0 creates a repository.
    saved = cluster.save(b"rows")
    for login in ({"name": "other"}, {"node": "w2"}, {"token_of": "w2"}):
        with pytest.raises(Unavailable, match="may not use"):
            cluster.open(**login)

    def list_files() -> dict[Path, bytes]:
        return {
            x: x.read_bytes() for x in (cluster.directory / "s3").rglob("*") if x.is_file() and "locks" not in x.parts
        }

    before, own = list_files(), cluster.open()
    (cluster.directory / "password").write_text("other")
    full = direct.list_complete_snapshots()[0].id
    forged = ("backup", "--host", "data", str(cluster.volume / "file"), "--time")
    for command in (
        ("forget", saved),
        ("key", "add", "--new-password-file", str(cluster.directory / "password")),
        ("repair", "index", "--read-all-packs"),
        ("tag", "--add", "swarmbus-pending", saved),
        ("backup", "--host=data:markers", f"--tag=swarmbus-complete-{full},swarmbus-instant-1", str(cluster.volume)),
        (*forged, "2020-01-01 00:00:00"),
        (*forged, "2099-01-01 00:00:00"),
    ):
        with suppress(SwarmError):  # Some of these exit with code 0 although they have failed.
            own.run(*command)
        assert before.items() <= list_files().items(), command
    assert [each.id[:8] for each in direct.list_complete_snapshots()] == [saved]

    cluster.grant(Grant(node_id="w1", to=cluster.to, name="data"))
    with pytest.raises(FailedPrecondition, match="may only read"):
        cluster.save(b"more")
    cluster.grant()
    assert own.read_listing().failure is ListingFailure.REJECTED_CREDENTIALS


@pytest.mark.parametrize("cluster", ["sftp"], indirect=True)
def test_verification_clears_all_damage_before_it_passes(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    def verify(saved: str) -> dict[str, str]:
        checker = inspection.Inspection(lambda name, _: open_directly(name), lambda _: nullcontext())
        return checker.verify(Verify(to="", snapshots={"data": saved}))[0]

    def open_directly(name: str) -> ResticRepository:
        shutil.rmtree(cluster.directory / "cache", ignore_errors=True)
        return cluster.server.open_directly(cluster.to, name)

    monkeypatch.chdir(cluster.directory)
    first = cluster.save(b"old")
    saved = cluster.save(content := os.urandom(5000))
    top = cluster.directory / "s3/shop"
    next(top.glob(f"**/snapshots/{first}*")).write_bytes(b"damaged" * 9)
    assert not verify(saved)
    assert not open_directly("data").read_listing().is_partial, "that would stop a recovery"

    pack = max(top.glob("**/data/*/*"), key=lambda each: each.stat().st_size)
    pack.write_bytes(bytes(100) + pack.read_bytes()[100:])
    next(Path().glob("*.inspection")).unlink()
    assert verify(saved)
    saved = cluster.save(content)
    with patch.object(ResticRepository, "attempt", autospec=True, side_effect=ResticRepository.attempt) as attempt:
        assert not verify(saved)
    assert "--read-data" in attempt.call_args_list[0].args, "a sample can miss more damage"
