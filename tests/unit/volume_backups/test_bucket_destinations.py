"""Whether ``s3://NAME/PATH`` names a host or a bucket, and which SFTP servers are trusted.

Neither restic nor a DNS query runs.
"""

from __future__ import annotations

import socket
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from swarmbus.features.volume_backups.programs import restic
from swarmbus.kit.model.storage.volume_copies import CACHE

AWS = {"AWS_ACCESS_KEY_ID": "AKIAEXAMPLE"}


def open_repository(cache: Path, where: str, variables: dict[str, str], *, is_host: bool) -> str:
    """Return the repository that restic is given."""
    with (
        patch.object(socket, "getaddrinfo", side_effect=None if is_host else socket.gaierror),
        patch.object(restic, "ResticProcess", return_value=Mock(code=0, output=["[]"], errors=[])) as process,
    ):
        restic.ResticRepository("data", where, None, {**variables, CACHE: str(cache)}).open()
    return process.call_args.args[1]["RESTIC_REPOSITORY"]


@pytest.mark.parametrize(
    ("where", "variables", "is_host", "expected"),
    [
        ("s3://shop/a/", AWS, False, "https://s3.amazonaws.com/shop/a"),
        ("s3://shop/a", {"AWS_DEFAULT_REGION": "eu-west-1"}, False, "https://s3.amazonaws.com/shop/a"),
        ("s3://shop/a", {"AWS_ENDPOINT_URL": "http://nas:9000/"}, False, "http://nas:9000/shop/a"),
        ("s3://shop.example/a", {"AWS_ENDPOINT_URL": "http://nas"}, False, "http://nas/shop.example/a"),
        ("s3://nas.example/a", {"AWS_ENDPOINT_URL": "https://nas.example:443"}, False, "https://nas.example/a"),
        ("s3://minio/shop", AWS, True, "https://minio/shop"),
        ("s3://minio/shop", {"AWS_ACCESS_KEY_ID": "admin", "AWS_DEFAULT_REGION": "a"}, False, "https://minio/shop"),
        ("s3://minio/shop", {}, False, "https://minio/shop"),
        ("s3://host:9000/shop", AWS, False, "https://host:9000/shop"),
        ("s3://s3.example.org/shop", AWS, False, "https://s3.example.org/shop"),
        ("s3:https://minio/shop", AWS, False, "https://minio/shop"),
    ],
)
def test_s3_destination_keeps_its_meaning_when_dns_changes(
    tmp_path: Path, where: str, variables: dict[str, str], is_host: bool, expected: str
) -> None:
    assert open_repository(tmp_path, where, variables, is_host=is_host) == f"s3:{expected}/data"
    assert open_repository(tmp_path, where, variables, is_host=not is_host) == f"s3:{expected}/data"


@pytest.mark.parametrize(("file", "check"), [(restic.KNOWN_HOSTS, "yes"), ("known_hosts", "accept-new")])
def test_sftp_destination_verifies_host_key(tmp_path: Path, file: str, check: str) -> None:
    (tmp_path / file).touch(0o600)
    (tmp_path / file).write_text("host key\n")
    variables = {CACHE: str(tmp_path), "SWARMBUS_SECRETS_DIR": str(tmp_path)}
    command = restic.ResticRepository("data", "sftp://127.0.0.1/b", None, variables)._build_command(["backup"])
    assert {f"UserKnownHostsFile={tmp_path / file}", f"StrictHostKeyChecking={check}"} <= {*command[2].split()}
