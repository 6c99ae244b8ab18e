"""Tests a node's backup repository server, as restic and other clients use it."""

from __future__ import annotations

import hashlib
import http.client
import shutil
import subprocess
import threading
from base64 import b64encode
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from swarmbus.features.volume_backups.programs.restic_rest_server import RepositoryServer, prepare_backup_directory
from swarmbus.kit.errors import FailedPrecondition
from tests.support.waiting import scaled

PASSWORD = b"w0rd"


@pytest.fixture
def server(tmp_path: Path) -> Iterator[RepositoryServer]:
    directory = tmp_path / "backups"
    prepare_backup_directory(directory)
    with RepositoryServer(0, directory, PASSWORD) as found:
        thread = threading.Thread(target=found.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield found
        finally:
            found.shutdown()
            thread.join()


def send_request(
    server: RepositoryServer, method: str, path: str, body: bytes = b"", password: bytes = PASSWORD
) -> tuple[int, bytes]:
    connection = http.client.HTTPConnection("127.0.0.1", server.server_port, timeout=scaled(10))
    try:
        authorization = f"Basic {b64encode(b'swarm:' + password).decode()}"
        connection.request(method, path, body or None, {"Authorization": authorization})
        response = connection.getresponse()
        return response.status, response.read()
    finally:
        connection.close()


@pytest.mark.skipif(shutil.which("restic") is None, reason="restic is not installed")
def test_restic_backs_up_checks_prunes_and_restores(server: RepositoryServer, tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "file").write_text("one")
    environment = {
        "PATH": "/usr/bin:/bin",
        "RESTIC_CACHE_DIR": str(tmp_path / "cache"),
        "RESTIC_PASSWORD": "key",
        "RESTIC_REPOSITORY": f"rest:http://swarm:{PASSWORD.decode()}@127.0.0.1:{server.server_port}/data/",
    }

    def restic(*args: str, **changes: str) -> None:
        subprocess.run(
            ["restic", "-q", *args], env={**environment, **changes}, cwd=tmp_path, check=True, capture_output=True
        )

    restic("init")
    restic("backup", "data")
    (tmp_path / "data" / "file").write_text("two")
    restic("backup", "data")
    restic("forget", "--keep-last", "1", "--prune")
    restic("check", "--read-data")
    # restic can also open the directory directly, in case the cluster is gone.
    restic("restore", "latest", "--target", "back", RESTIC_REPOSITORY=str(server.directory / "data"))
    assert (tmp_path / "back" / "data" / "file").read_text() == "two"


def test_request_with_wrong_password_is_rejected(server: RepositoryServer) -> None:
    send_request(server, "POST", "/data/?create=true")
    for method, path in (("GET", "/data/config"), ("POST", "/other/?create=true"), ("DELETE", "/data/config")):
        for password in (b"guess", b""):
            assert send_request(server, method, path, password=password)[0] == 401
        with closing(http.client.HTTPConnection(*server.server_address, timeout=scaled(10))) as connection:
            connection.request(method, path)
            assert connection.getresponse().status == 401
    assert [path.name for path in server.directory.iterdir()] == ["data"]


def test_corrupt_upload_and_invalid_path_are_not_stored(server: RepositoryServer) -> None:
    send_request(server, "POST", "/data/?create=true")
    name = hashlib.sha256(b"whole").hexdigest()
    assert send_request(server, "POST", f"/data/data/{name}", b"damaged")[0] == 400
    assert send_request(server, "GET", f"/data/data/{name}")[0] == 404
    assert send_request(server, "POST", f"/data/data/{name}", b"whole")[0] == 200
    assert send_request(server, "GET", f"/data/data/{name}") == (200, b"whole")
    for path in ("/../etc/passwd", "/data/other/" + name, "/data/data/../../x", "/.hidden/config", "/../config"):
        assert send_request(server, "POST", path, b"x")[0] == 404
    assert not [path for path in server.directory.rglob("*") if path.name.startswith(".arriving")]


def test_backup_server_serves_range_and_head_requests_on_one_connection(server: RepositoryServer) -> None:
    send_request(server, "POST", "/data/?create=true")
    send_request(server, "POST", "/data/config", b"0123456789")
    with closing(http.client.HTTPConnection(*server.server_address, timeout=scaled(10))) as connection:
        connection.auto_open = False
        connection.connect()
        for method, wanted, expected in (
            ("HEAD", "", (200, "10", None, b"")),
            ("GET", "bytes=2-4", (206, "3", "bytes 2-4/10", b"234")),
            ("GET", "bytes=8-", (206, "2", "bytes 8-9/10", b"89")),
            ("GET", "bytes=8-99", (206, "2", "bytes 8-9/10", b"89")),
            ("GET", "bytes=" + "9" * 5000 + "-", (200, "10", None, b"0123456789")),
            ("GET", "lines=1-2", (200, "10", None, b"0123456789")),
        ):
            connection.request(method, "/data/config", None, {"Authorization": server.authorization, "Range": wanted})
            response = connection.getresponse()
            headers = map(response.getheader, ("Content-Length", "Content-Range"))
            assert (response.status, *headers, response.read()) == expected


def test_existing_repository_is_not_overwritten(server: RepositoryServer) -> None:
    send_request(server, "POST", "/data/?create=true")
    assert send_request(server, "POST", "/data/config", b"first")[0] == 200
    assert send_request(server, "POST", "/data/config", b"second")[0] == 403
    assert send_request(server, "GET", "/data/config") == (200, b"first")


def test_directory_with_unrelated_files_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("mine")
    if tmp_path.stat().st_uid == 0:
        with pytest.raises(FailedPrecondition, match="contains other files"):
            prepare_backup_directory(tmp_path)
