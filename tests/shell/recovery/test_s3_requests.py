"""Tests the state store's requests to MinIO, through a proxy that counts them and can deny one permission."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from swarmbus.features.recovery.core import store_service as store
from swarmbus.features.recovery.programs.requests import run_request
from swarmbus.features.volume_backups.records import RECOVERY_KEY
from tests.support.components.image_nodes import served
from tests.support.hosts.ports import free_port
from tests.support.third_party.minio import CREDENTIALS, run_minio
from tests.support.third_party.restic_versions import find_restic

pytestmark = [pytest.mark.system, pytest.mark.skipif(shutil.which("minio") is None, reason="minio is not installed")]
DENIAL = b"<Error><Code>AccessDenied</Code><Message>Access Denied.</Message></Error>"


class Proxy(ThreadingHTTPServer):
    def __init__(self, minio: str) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.minio, self.denied, self.requests = minio, "", list[str]()
        self.to = f"s3:http://127.0.0.1:{self.server_address[1]}/shop/cluster"

    def run(self, request: store.AnyStoreRequest) -> store.StoreReply:
        self.requests.clear()
        return run_request(request)


class Handler(BaseHTTPRequestHandler):
    server: Proxy

    def do_GET(self) -> None:
        content = self.rfile.read(int(self.headers.get("Content-Length", "0")))
        permission = {"PUT": "write", "DELETE": "delete"}.get(self.command, "list" if "?" in self.path else "read")
        self.server.requests.append(permission)
        status, headers, body = 403, [("Content-Length", str(len(DENIAL)))], DENIAL
        if permission != self.server.denied:
            with closing(HTTPConnection(self.server.minio)) as connection:
                connection.request(self.command, self.path, content, dict(self.headers))
                response = connection.getresponse()
                status, headers, body = response.status, response.getheaders(), response.read()
        self.send_response_only(status)
        for name, value in (*(each for each in headers if each[0] != "Transfer-Encoding"), ("Connection", "close")):
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    do_HEAD = do_PUT = do_DELETE = do_GET  # noqa: N815


@pytest.fixture
def proxy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Proxy]:
    (secrets := tmp_path / "secrets").mkdir()
    names = (RECOVERY_KEY, "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
    for name, value in zip(names, ("key", *CREDENTIALS.values()), strict=True):
        (secrets / name).write_text(value)
    monkeypatch.setenv("SWARMBUS_RUNTIME_RESTIC", str(find_restic("newest").parents[1]))
    monkeypatch.setenv("SWARMBUS_SECRETS_DIR", str(secrets))
    monkeypatch.chdir(tmp_path)
    created = Proxy(f"127.0.0.1:{free_port()}")
    with run_minio(tmp_path, created.minio), served(created):
        yield created


def test_probe_names_missing_permission_and_poll_takes_one_request(proxy: Proxy, tmp_path: Path) -> None:
    for proxy.denied in ("write", "delete", "list", "read"):
        assert f"the permission to {proxy.denied} files" in proxy.run(store.Probe(to=proxy.to)).error.message
    proxy.denied, poll = "", store.Poll(to=proxy.to, has_catalog=False)
    assert proxy.run(store.Probe(to=proxy.to)).error is None
    proxy.run(store.SaveState(to=proxy.to, record=b"r", content=b"state", images=()))
    assert proxy.run(poll).records == proxy.run(poll).records != {}
    assert proxy.requests == ["list"]
    shutil.rmtree(tmp_path / "s3/shop/cluster")
    assert proxy.run(poll) == store.StoreReply()
    (tmp_path / "secrets/AWS_SECRET_ACCESS_KEY").write_text("wrong")
    assert "permission" not in proxy.run(store.Probe(to=proxy.to)).error.message
