"""Tests that a listing names the cause of its failure, against MinIO and OpenSSH, without a cluster."""

from __future__ import annotations

import os
import shutil
import socket
from pathlib import Path
from tempfile import mkdtemp

import pytest

from swarmbus.features.volume_backups.core.listings import Listing, ListingFailure
from swarmbus.features.volume_backups.programs.restic import STALL_S, ResticRepository
from swarmbus.features.volume_backups.records import RECOVERY_KEY
from swarmbus.kit.errors import Unavailable
from swarmbus.kit.model.storage.volume_copies import CACHE
from tests.support.hosts.ports import free_port
from tests.support.hosts.ssh_machine import MISSING, SshMachine
from tests.support.third_party.minio import CREDENTIALS, run_minio
from tests.support.third_party.restic_repository import create_repository
from tests.support.third_party.restic_versions import find_restic

pytestmark = pytest.mark.ci


@pytest.fixture(autouse=True)
def task_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)  # ssh leaves its socket there.


def build_repository(base: Path, where: str, secrets: dict[str, str], stall_s: float = STALL_S) -> ResticRepository:
    directory = Path(mkdtemp(dir=base))
    for name, value in {RECOVERY_KEY: "key", **secrets}.items():
        (directory / name).touch(0o600)
        (directory / name).write_text(value)
    environment = {
        "PATH": os.environ["PATH"],
        "SWARMBUS_RUNTIME_RESTIC": str(find_restic("newest").parents[1]),
        "SWARMBUS_SECRETS_DIR": str(directory),
        CACHE: mkdtemp(dir=base),
    }
    return ResticRepository("data", where, None, environment, stall_s, hides_name=False)


def test_s3_listing_reports_cause_of_failure(tmp_path: Path) -> None:
    login = dict(zip(("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"), CREDENTIALS.values(), strict=True))
    with run_minio(tmp_path, f"127.0.0.1:{free_port()}") as where:
        build_repository(tmp_path, where, login).open()
        for suffix, changed, failure in (
            ("", {}, None),
            ("", {name: f"\ufeff{value}\r\n" for name, value in login.items()}, None),
            ("-other-bucket", {}, ListingFailure.NO_REPOSITORY),
            ("/other-prefix", {}, ListingFailure.NO_REPOSITORY),
            ("", {RECOVERY_KEY: "other"}, ListingFailure.WRONG_KEY),
            ("", {"AWS_ACCESS_KEY_ID": "other"}, ListingFailure.REJECTED_CREDENTIALS),
            ("", {"AWS_SECRET_ACCESS_KEY": "other"}, ListingFailure.REJECTED_CREDENTIALS),
        ):
            listing = build_repository(tmp_path, where + suffix, login | changed).read_listing()
            assert listing.failure is failure, listing.message
    with socket.create_server(("127.0.0.1", 0)) as silent:
        where = f"s3:http://127.0.0.1:{silent.getsockname()[1]}/shop"
        listing = build_repository(tmp_path, where, login, stall_s=0.5).read_listing()
    assert listing.failure is ListingFailure.UNREACHABLE
    assert listing.message.endswith("no response")


@pytest.mark.skipif(bool(MISSING), reason=MISSING)
def test_sftp_listing_accepts_pasted_key_and_reports_cause_of_failure(tmp_path: Path) -> None:
    def read_listing(key: str) -> Listing:
        where = f"sftp://root@127.0.0.1:{nas.port}{tmp_path}/backups"
        return build_repository(tmp_path, where, {"SSH_KEY": key}).read_listing()

    with SshMachine(tmp_path / "nas", "nas") as nas:
        key = (nas.directory / "user").read_text()
        assert read_listing(key).failure is ListingFailure.NO_REPOSITORY
        create_repository(tmp_path / "backups" / "data", "key")
        assert read_listing(key.strip()) == read_listing("\ufeff" + key.replace("\n", "\r\n")) == Listing()
        assert read_listing((nas.directory / "host").read_text()).failure is ListingFailure.REJECTED_CREDENTIALS
    assert read_listing(key).failure is ListingFailure.UNREACHABLE


@pytest.mark.skipif(bool(MISSING), reason=MISSING)
def test_sftp_path_is_relative_to_home_unless_repository_has_absolute_path(tmp_path: Path) -> None:
    with SshMachine(tmp_path / "nas", "nas", user="bob") as nas:
        known = "\ufeff" + (nas.directory / "known").read_text()
        secrets = {"SSH_KEY": (nas.directory / "user").read_text(), "SSH_KNOWN_HOSTS": known}
        build_repository(tmp_path, f"sftp://bob@127.0.0.1:{nas.port}/./backups", secrets).open()
        assert nas.path("/run/home/backups/data/config").exists()
        where = f"sftp://bob@127.0.0.1:{nas.port}/./run/home/backups"
        assert build_repository(tmp_path, where, secrets).read_listing() == Listing()


@pytest.mark.skipif(bool(MISSING), reason=MISSING)
def test_sftp_failure_has_cause_when_restic_forwards_no_message(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with SshMachine(tmp_path / "nas", "nas") as nas:
        (tmp_path / "ssh").write_text(f'#!/bin/sh\nexec {shutil.which("ssh")} "$@" 2>/dev/null\n')
        (tmp_path / "ssh").chmod(0o755)
        monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
        where = f"sftp://root@127.0.0.1:{nas.port}{tmp_path}/backups"
        repository = build_repository(tmp_path, where, {"SSH_KEY": (nas.directory / "host").read_text()})
        assert repository.read_listing().failure is ListingFailure.REJECTED_CREDENTIALS
        for operation in (repository.open, repository.probe, repository.list_all_snapshots):
            with pytest.raises(Unavailable, match="Permission denied"):
                operation()
