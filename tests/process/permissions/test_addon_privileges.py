"""The image registry and the backup store drop root privileges, and import nothing afterward."""

from __future__ import annotations

import hashlib
import http.client
import os
import subprocess
from base64 import b64encode
from collections.abc import Collection, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from swarmbus.addons.images.stack_store import StackBlobStore
from swarmbus.addons.images.store import store_for_task
from swarmbus.addons.loopback_server import USER
from swarmbus.features.volume_backups.records import BACKUP_SERVER_SECRET
from tests.support.hosts.ports import free_port
from tests.support.nodes.swarm import SWARMCTL, clean_environment
from tests.support.paths import ROOT
from tests.support.waiting import DEADLINE_S, scaled, wait_until

pytestmark = [pytest.mark.ci, pytest.mark.skipif(os.geteuid() != 0, reason="needs root to change users")]

SITECUSTOMIZE = """
import os, sys
sys.addaudithook(lambda event, args: event == "import" and os.geteuid() and print("late import", args[0], flush=True))
sys.addaudithook(lambda event, _: event == "socket.bind" and print("loaded", *filter(sys.modules.get, list(sys.modules)), flush=True))
"""
CONTENT = b"content"
SUM = hashlib.sha256(CONTENT).hexdigest()
AUTHORIZATION = {"Authorization": f"Basic {b64encode(b'swarm:secret').decode()}"}


def request(port: int, method: str, path: str, body: bytes | None = None) -> int:
    """Return the status of the response, or 0 if the server isn't listening."""
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=scaled(DEADLINE_S))) as connection:
        try:
            connection.request(method, path, body, AUTHORIZATION)
        except ConnectionRefusedError:
            return 0
        response = connection.getresponse()
        response.read()
        return response.status


@contextmanager
def unprivileged_server(directory: Path, port: int, *arguments: object, unused: Collection[str] = ()) -> Iterator[None]:
    (directory / "sitecustomize.py").write_text(SITECUSTOMIZE)
    command = [*SWARMCTL, *map(str, arguments)]
    environment = {**clean_environment(), "SWARMBUS_SECRETS_DIR": str(directory), "PYTHONPATH": f"{ROOT}:{directory}"}
    with subprocess.Popen(command, cwd=directory, env=environment, stdout=subprocess.PIPE, text=True) as process:
        try:
            wait_until(lambda: request(port, "GET", "/"), "the server listens")
            status = Path(f"/proc/{process.pid}/status").read_text()
            assert all(f"{kind}:\t{USER}\t{USER}\t{USER}" in status for kind in ("Uid", "Gid"))
            assert request(port, "PATCH", "/") == 501
            yield
        finally:
            process.kill()
        output = process.communicate()[0]
        assert "swarmbus.addons.loopback_server" in output, "the audit hooks run in the server"
        assert "late import" not in output
        assert not set(output.split()).intersection(unused)


def test_backup_store_imports_nothing_after_dropping_privileges(tmp_path: Path) -> None:
    (tmp_path / BACKUP_SERVER_SECRET).write_text("secret")
    port = free_port()
    with unprivileged_server(tmp_path, port, "volume", "store", port, tmp_path / "backups"):
        assert request(port, "POST", f"/data/data/{SUM}", CONTENT) == 500
        assert request(port, "POST", "/data/?create=true") == 200
        assert request(port, "POST", f"/data/data/{SUM}", CONTENT) == 200
        for method, path in (("GET", "/data/data/"), ("GET", f"/data/data/{SUM}"), ("DELETE", f"/data/data/{SUM}")):
            assert request(port, method, path) == 200


def test_image_registry_imports_nothing_after_dropping_privileges(tmp_path: Path) -> None:
    first, second = (tmp_path / name / "tasks" / "id" / "work" for name in ("first", "second"))
    for directory in (first, second):
        directory.mkdir(parents=True)
    store_for_task(first).open()
    digest = store_for_task(first).put([CONTENT])
    first_port, first_peer_port, second_port, second_peer_port = (free_port() for _ in range(4))
    with (
        unprivileged_server(first, first_port, "image", "serve", first_port, first_peer_port, second_peer_port),
        unprivileged_server(second, second_port, "image", "serve", second_port, second_peer_port, first_peer_port),
    ):
        assert request(second_port, "GET", f"/v2/app/manifests/{digest}") == 200
        assert request(second_port, "GET", f"/v2/app/blobs/{digest}") == 200
    assert store_for_task(second).find_blob_path(digest).read_bytes() == CONTENT


def test_stack_image_registry_runs_without_commands_or_client(tmp_path: Path) -> None:
    work, port, peer_port = tmp_path / "tasks" / "id" / "work", free_port(), free_port()
    work.mkdir(parents=True)
    store = StackBlobStore(tmp_path / "stack-images", "shop")
    store.open()
    digest = store.put([CONTENT])
    unused = ("asyncio", "ssl", "swarmbus.cli", "swarmbus.client", "swarmbus.kit.model.specs")
    with unprivileged_server(work, port, "image", "serve-stacks", port, peer_port, unused=unused):
        assert request(port, "GET", f"/v2/shop/web/blobs/{digest}") == 200
        assert request(peer_port, "GET", f"/v2/blog/web/blobs/{digest}") == 404
