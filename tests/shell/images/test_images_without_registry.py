"""Tests the per-node image servers over loopback. Each server fetches directly from the next, without a gateway."""

from __future__ import annotations

import asyncio
import hashlib
import io
import json
import os
import socket
import ssl
import tarfile
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, nullcontext
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import pytest

from swarmbus.addons.images.archive import find_image, load_archive, stream_archive_without_blobs
from swarmbus.addons.images.peer_downloads import FAILED_ATTEMPTS_HEADER
from swarmbus.addons.images.server import FAILED_ATTEMPTS_MAX
from swarmbus.addons.images.store import BlobStore
from swarmbus.cli.framework.command_context import Context
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, ResourceExhausted
from swarmbus.kit.model.ids import ServiceId, TaskId
from swarmbus.kit.model.objects import Task
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.operations.images import push
from swarmbus.operations.images.docker_command import run_docker
from tests.support.components.image_nodes import ImageNode, served
from tests.support.waiting import scaled

LAYERS = (b"first" * 1000, b"second" * 300_000)
CONTENT = bytes(range(256)) * 10_000
DIGEST = f"sha256:{hashlib.sha256(CONTENT).hexdigest()}"


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Callable[[int], ImageNode]]:
    with ExitStack() as stack:

        def start_node(others: int) -> ImageNode:
            node = ImageNode(tmp_path / os.urandom(4).hex(), others, SystemClock())
            stack.enter_context(served(node.for_engine, node.for_nodes))
            return node

        yield start_node


class Source(ThreadingHTTPServer):
    """A fake peer node that serves each request with a scripted response, starting at the requested offset."""

    daemon_threads = True

    def __init__(self, *responses: Callable[[int], Iterator[bytes]]) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.responses = list(responses)
        self.offsets: list[int] = []


class _Handler(BaseHTTPRequestHandler):
    server: Source

    def do_GET(self) -> None:
        start = int(self.headers["Range"].removeprefix("bytes=").rstrip("-"))
        self.server.offsets.append(start)
        chunks = self.server.responses.pop(0)(start)
        self.send_response(206)
        self.send_header("Content-Range", f"bytes {start}-{len(CONTENT) - 1}/{len(CONTENT)}")
        self.end_headers()
        for chunk in chunks:
            self.wfile.write(chunk)

    def log_message(self, format: str, *arguments: object) -> None:  # noqa: A002 - the parameter name comes from http.server
        """Suppress request logging."""


def rest(start: int) -> Iterator[bytes]:
    yield CONTENT[start:]


def archive(names: Mapping[str, bytes], links: Mapping[str, str] = {}) -> io.BytesIO:
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as tar:
        for name, data in names.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(data)
            tar.addfile(entry, io.BytesIO(data))
        for name, target in links.items():
            entry = tarfile.TarInfo(name)
            entry.type, entry.linkname = tarfile.SYMTYPE, target
            tar.addfile(entry)
    packed.seek(0)
    return packed


def contents(config: str, *layers: str) -> bytes:
    return json.dumps([{"Config": config, "RepoTags": ["shop:latest"], "Layers": layers}]).encode()


OLDER = archive(
    {
        "a/layer.tar": LAYERS[0],
        "b/layer.tar": LAYERS[1],
        "c.json": b"{}",
        "manifest.json": contents("c.json", "a/layer.tar", "b/layer.tar", "d/layer.tar"),
    },
    {"d/layer.tar": "../a/layer.tar"},
).getvalue()
NEWER = archive(
    {
        "blobs/sha256/a": LAYERS[0],
        "blobs/sha256/b": LAYERS[1],
        "blobs/sha256/c": b"{}",
        "index.json": b"{}",
        "manifest.json": contents("blobs/sha256/c", "blobs/sha256/a", "blobs/sha256/b", "blobs/sha256/a"),
    }
).getvalue()


@pytest.mark.parametrize("saved", [OLDER, NEWER], ids=["before 25", "since 25"])
def test_engine_pulls_image_uploaded_to_another_node(start: Callable[[int], ImageNode], saved: bytes) -> None:
    source = start(1)
    node = start(source.for_nodes.server_port)
    digest = load_archive(source.store, io.BytesIO(saved))
    response, body = node.get(f"/v2/shop/manifests/{digest}")
    manifest = json.loads(body)
    assert (response.status, response.getheader("Content-Type")) == (200, manifest["mediaType"])
    assert node.get(f"/v2/shop/blobs/{manifest['config']['digest']}")[1] == b"{}"
    layers = [node.get(f"/v2/shop/blobs/{layer['digest']}")[1] for layer in manifest["layers"]]
    assert layers == [LAYERS[0], LAYERS[1], LAYERS[0]]
    assert node.get(f"/v2/shop/blobs/{manifest['layers'][1]['digest']}", {"Range": "bytes=6-11"})[1] == b"second"


def test_download_resumes_at_same_offset_when_source_dies(start: Callable[[int], ImageNode]) -> None:
    def half(offset: int) -> Iterator[bytes]:
        yield CONTENT[offset:1_000_000]

    with served(source := Source(half, rest)):
        assert start(source.server_port).get(f"/v2/shop/blobs/{DIGEST}")[1] == CONTENT
    assert source.offsets == [0, 1_000_000]


def test_blob_is_served_to_other_nodes_while_it_is_still_downloading(start: Callable[[int], ImageNode]) -> None:
    passed = threading.Event()

    def slowly(offset: int) -> Iterator[bytes]:
        yield CONTENT[offset:1_000_000]
        assert passed.wait(scaled(30)), "the next node must receive the first bytes"
        yield CONTENT[1_000_000:]

    with served(source := Source(slowly)):
        middle = start(source.server_port)
        download = middle.downloads.get_or_start(DIGEST)
        download.wait(whole=False)
        last = start(middle.for_nodes.server_port).downloads.get_or_start(DIGEST)
        last.wait(whole=False)
        assert b"".join(last.stream_range(0, 1_000_000)) == CONTENT[:1_000_000]
        passed.set()
        assert last.wait(whole=True) == len(CONTENT)
    assert source.offsets == [0], "the source must send the blob only once"


def test_image_server_rejects_repeat_blob_download_while_another_node_can_serve_it(
    start: Callable[[int], ImageNode],
) -> None:
    source = start(1)
    digest = source.store.put([CONTENT])

    def request_status(node: ImageNode, failed_attempts: int = 0) -> int:
        connection = HTTPConnection("127.0.0.1", node.for_nodes.server_port, timeout=scaled(30))
        try:
            connection.request(
                "GET",
                f"/v2/images/blobs/{digest}",
                headers={"Range": "bytes=0-", FAILED_ATTEMPTS_HEADER: str(failed_attempts)},
            )
            response = connection.getresponse()
            response.read()
            return response.status
        finally:
            connection.close()

    first = start(source.for_nodes.server_port)
    first.downloads.get_or_start(digest).wait(whole=True)
    assert (request_status(source), request_status(first)) == (503, 206)
    assert request_status(source, FAILED_ATTEMPTS_MAX) == 206, (
        "the source must serve the blob once the recipient is gone"
    )


def test_blob_with_wrong_digest_is_discarded(start: Callable[[int], ImageNode]) -> None:
    def forged(offset: int) -> Iterator[bytes]:
        yield bytes(len(CONTENT) - offset)

    with served(source := Source(forged, rest)):
        node = start(source.server_port)
        node.downloads.get_or_start(DIGEST).wait(whole=True)
        found = node.store.find_blob_path(DIGEST)
        assert found is not None
        assert found.read_bytes() == CONTENT


def test_pull_by_tag_is_rejected_with_hint_to_use_image_push(start: Callable[[int], ImageNode]) -> None:
    response, body = start(1).get("/v2/shop/manifests/latest")
    assert response.status == 404
    assert "swarmctl image push" in json.loads(body)["errors"][0]["message"]


def test_blob_that_can_never_fit_is_rejected_without_request_for_space(tmp_path: Path) -> None:
    store = BlobStore(tmp_path, lambda _: pytest.fail("a blob that can never fit must not cause deletions"))
    with pytest.raises(ResourceExhausted, match="no room"):
        store.reserve_space(store.create_temp_file(), 1 << 60)


def test_tls_client_hello_gets_http_error_response(start: Callable[[int], ImageNode]) -> None:
    """Engines with the containerd image store fall back to HTTP only after an HTTP response.

    A ClientHello has no newline.
    """
    greeting = ssl.MemoryBIO()
    client = ssl.create_default_context().wrap_bio(ssl.MemoryBIO(), greeting, server_hostname="x")
    with pytest.raises(ssl.SSLWantReadError):
        client.do_handshake()
    with socket.create_connection(("127.0.0.1", start(1).for_engine.server_port), timeout=scaled(30)) as line:
        line.sendall(greeting.read())
        assert line.makefile("rb").read().startswith(b"HTTP/1.1 400 ")


@pytest.mark.parametrize("saved", [OLDER, NEWER], ids=["before 25", "since 25"])
def test_upload_sends_only_missing_layers(tmp_path: Path, saved: bytes) -> None:
    far = BlobStore(tmp_path)
    digest = load_archive(far, io.BytesIO(saved))
    names = {name: f"blobs/sha256/{hashlib.sha256(data).hexdigest()}" for name, data in zip("ab", LAYERS, strict=True)}
    for name, real in names.items():  # the names that engines use
        saved = repacked(saved, f"blobs/sha256/{name}", real)
    sent = b"".join(stream_archive_without_blobs(io.BytesIO(saved), set(far.list_digests())))
    assert len(sent) < 20_000 < len(saved)
    assert load_archive(far, io.BytesIO(sent)) == digest
    assert (
        load_archive(
            BlobStore(tmp_path / "whole"),
            io.BytesIO(b"".join(stream_archive_without_blobs(io.BytesIO(saved), ()))),
        )
        == digest
    )
    with pytest.raises(InvalidArgument, match="a layer or the image configuration is missing"):
        load_archive(BlobStore(tmp_path / "other"), io.BytesIO(sent))


def repacked(saved: bytes, name: str, other: str) -> bytes:
    """Return a copy of an archive with one file renamed."""
    with tarfile.open(fileobj=io.BytesIO(saved)) as tar:
        files = {each.name: file.read() for each in tar if (file := tar.extractfile(each)) and each.isfile()}
        links = {each.name: each.linkname for each in tar if each.issym()}
    files = {other if each == name else each: data for each, data in files.items()}
    return archive(
        {each: data.replace(name.encode(), other.encode()) for each, data in files.items()}, links
    ).getvalue()


def test_stored_image_is_found_by_engine_image_id(tmp_path: Path) -> None:
    store = BlobStore(tmp_path)
    layers = [f"sha256:{hashlib.sha256(layer).hexdigest()}" for layer in LAYERS]
    config = json.dumps({"rootfs": {"diff_ids": layers}}).encode()
    image_id = f"sha256:{hashlib.sha256(config).hexdigest()}"
    files = {"a/layer.tar": LAYERS[0], "b/layer.tar": LAYERS[1], "c.json": config}
    saved = archive({**files, "manifest.json": contents("c.json", "a/layer.tar", "b/layer.tar")})
    digest = load_archive(store, saved)
    assert find_image(store, image_id) == digest
    assert find_image(store, digest) == find_image(store, layers[0]) == find_image(store, "shop") == ""
    (tmp_path / layers[1]).unlink()
    assert find_image(store, image_id) == ""


class FakeImageTask:
    """A fake image server task that returns arbitrary digests and manifests."""

    def __init__(self, reported_digest: str, manifest: bytes) -> None:
        self._outputs = {"swarmctl": f"{reported_digest}\n".encode(), "cat": manifest}

    async def run(self, _: str, argv: Sequence[str]) -> tuple[int, bytes, bytes]:
        return 0, self._outputs[argv[0]], b""


def test_image_upload_fails_when_node_returns_digest_that_does_not_match_image() -> None:
    def digest_of(data: bytes) -> str:
        return f"sha256:{hashlib.sha256(data).hexdigest()}"

    def given(manifest: bytes, reported_digest: str, image_id: str) -> str:
        context = cast(
            "Context", SimpleNamespace(client=SimpleNamespace(exec=FakeImageTask(reported_digest, manifest)))
        )
        task = Task(id=TaskId("t"), service_id=ServiceId("s"), spec_version=1)
        named = archive({"manifest.json": contents(f"blobs/sha256/{own.removeprefix('sha256:')}")}).getvalue()
        source = push.ImageUploadSource(image_id, lambda: nullcontext(io.BytesIO(named)))
        return asyncio.run(
            push._upload_to_task(context, source, push._UploadTarget((task,), 4250), task, None, lambda _: None)
        )

    own, other = digest_of(b"own"), digest_of(b"other")
    good, bad = (json.dumps({"config": {"digest": each}}).encode() for each in (own, other))
    for image_id in (own, digest_of(b"as containerd has it")):
        assert given(good, digest_of(good), image_id) == digest_of(good)
        for manifest, reported_digest in (
            (bad, digest_of(bad)),
            (good, digest_of(bad)),
            (b"", digest_of(b"")),
            (b"[]", digest_of(b"[]")),
        ):
            with pytest.raises(push.UploadRejected, match="does not match the uploaded image"):
                given(manifest, reported_digest, image_id)
    with pytest.raises(FailedPrecondition, match="returned an invalid digest"):
        given(good, "../keys", own)


def test_archive_with_multiple_images_is_rejected(tmp_path: Path) -> None:
    """It is ambiguous which image to use."""
    images = [*json.loads(contents("c.json")), *json.loads(contents("c.json"))]
    saved = archive({"c.json": b"{}", "manifest.json": json.dumps(images).encode()})
    with pytest.raises(InvalidArgument, match="the archive has 2 images; save a single image by its tag"):
        load_archive(BlobStore(tmp_path), saved)


def test_connection_stays_alive_during_slow_docker_command(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A client that blocks its event loop is disconnected after a few seconds."""
    (tmp_path / "docker").write_text("#!/bin/sh\necho asked > asked; cat answer\n")
    (tmp_path / "docker").chmod(0o755)
    for pipe in ("asked", "answer"):
        os.mkfifo(tmp_path / pipe)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.chdir(tmp_path)

    async def main() -> str:
        thinking = asyncio.create_task(run_docker("save"))
        assert await asyncio.to_thread((tmp_path / "asked").read_text) == "asked\n"
        assert not thinking.done()
        await asyncio.to_thread((tmp_path / "answer").write_text, "done")
        return await thinking

    assert asyncio.run(main()) == "done"


def test_docker_command_stops_when_its_caller_is_canceled(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "docker").write_text(
        "#!/bin/sh\necho > started; for i in $(seq 100); do sleep 0.1; done; echo > done\n"
    )
    (tmp_path / "docker").chmod(0o755)
    os.mkfifo(tmp_path / "started")
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.chdir(tmp_path)

    async def main() -> None:
        building = asyncio.create_task(run_docker("build"))
        await asyncio.to_thread((tmp_path / "started").read_text)
        building.cancel()

    asyncio.run(main())
    assert not (tmp_path / "done").exists()


def test_invalid_image_archive_is_rejected(tmp_path: Path) -> None:
    for wrong in (b"", b"nonsense" * 1000, archive({"manifest.json": contents("there is none")}).getvalue()):
        with pytest.raises(InvalidArgument, match="docker save"):
            load_archive(BlobStore(tmp_path), io.BytesIO(wrong))


def test_server_startup_preserves_upload_in_progress(tmp_path: Path) -> None:
    store = BlobStore(tmp_path)

    def chunks() -> Iterator[bytes]:
        yield b"one"
        store.remove_stale_temp_files()
        yield b"two"

    assert store.find_blob_path(store.put(chunks())) is not None
    left = store.create_temp_file()
    os.utime(left, (1.0, 1.0))
    store.remove_stale_temp_files()
    assert not left.exists()
