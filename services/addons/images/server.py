"""A read-only image registry on each node, which serves the local Docker Engine and other nodes by digest only.

The registry runs as a task of the ``images`` service, or of the ``stack-images`` service, where the first component of
a repository's name selects a stack's blobs. Its ports listen only on 127.0.0.1, and the gateways forward them between
nodes. Docker Engine uses it like any other registry, through the OCI distribution specification.

Invariant: requests from other nodes are served only from local data, so requests can't loop.
"""

from __future__ import annotations

import hashlib
import os
import re
import socket
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from http import HTTPStatus
from json import dumps
from pathlib import Path
from random import Random
from typing import Final, NamedTuple
from weakref import WeakValueDictionary

from swarmbus.addons.images.peer_downloads import FAILED_ATTEMPTS_HEADER, BlobDownload, PeerBlobDownloader
from swarmbus.addons.images.space_requests import AgentSocket
from swarmbus.addons.images.stack_store import StackBlobStore, open_directory, read_configured_limit
from swarmbus.addons.images.store import DIGEST, BlobStore, RequestSpace, StoreFull, request_nothing
from swarmbus.addons.loopback_server import USER, LoopbackServer, RangeRequestHandler, drop_privileges
from swarmbus.kit.errors import NotFound, ResourceExhausted, SwarmError, Unavailable
from swarmbus.kit.model.grouping import release_count
from swarmbus.kit.model.syntax.image_names import STACK_PEERS_PORT, decode_stack_name
from swarmbus.kit.model.workloads.image_manifests import MANIFEST, compute_digest
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.files import READ_BYTES, read_chunks
from swarmbus.kit.runtime.heap import trim_memory
from swarmbus.kit.runtime.host.process_capabilities import can_switch_users

IDLE_S: Final = 60.0
COOLDOWN_S: Final = 600.0
"""How long a node rejects requests for a blob after sending that blob to a peer.

The rejected requests then reach the recipient, which hasn't sent the blob to any node yet. The period is long because a
rollout takes minutes.
"""
FAILED_ATTEMPTS_MAX: Final = 100
"""A peer that reports this many failed attempts is served even during the cooldown, because the node that last received
the blob is assumed to be gone.
"""
SMALL_BYTES: Final = 1 << 17
"""Blobs up to this size are sent to any node immediately, without a cooldown or a limit on concurrent uploads."""
MANIFEST_BYTES_MAX: Final = 4 << 20
TLS_HANDSHAKE_BYTE: Final = b"\x16"
_PATH: Final = re.compile(r"/v2/(.+)/(manifests|blobs)/([^/]+)")
_JSON: Final = {"Content-Type": "application/json"}
DIGEST_REQUIRED_MESSAGE: Final = (
    "cluster images are pulled by digest: use the full name that `swarmctl image push` prints"
)


class ServableBlob(NamedTuple):
    """A blob that can be served."""

    size: int
    bytes_available: int
    """Number of bytes that are available now."""
    source: BlobDownload | None
    """The download that is still receiving the blob, or None if the blob is already in the store."""


FindRepository = Callable[[str], PeerBlobDownloader]
"""Returns the downloads and the store for a repository's name. Raises NotFound."""


class StackRepositories:
    """Maps each repository to the blobs of the stack that its name starts with."""

    def __init__(self, root: Path, others: int, clock: Clock, request_space: RequestSpace = request_nothing) -> None:
        self._request_space = request_space
        self._root = root
        self._others = others
        self._clock = clock
        self._in_use: WeakValueDictionary[str, PeerBlobDownloader] = WeakValueDictionary()
        self._lock = threading.Lock()

    def __call__(self, repository: str) -> PeerBlobDownloader:
        component = repository.partition("/")[0]
        if not (stack := decode_stack_name(component)):
            raise NotFound("the name of a stack's image must start with the stack")
        store = StackBlobStore(
            self._root, stack, limit_bytes=read_configured_limit(), request_space=self._request_space
        )
        with self._lock:
            return self._in_use.setdefault(
                stack, PeerBlobDownloader(store, self._others, self._clock, Random(), component)
            )


class ImageServer(LoopbackServer):
    def __init__(self, port: int, find_repository: FindRepository, clock: Clock, *, for_nodes: bool) -> None:
        """If ``for_nodes`` is true, the server handles requests from other nodes instead of the local engine."""
        super().__init__(port, _RegistryRequestHandler)
        self.for_nodes = for_nodes
        self.find_repository = find_repository
        self._clock = clock
        self._uploads: Counter[str] = Counter()
        self._cooldown_until: dict[str, float] = {}
        """For each recently sent blob, the time until which this node rejects requests for it so that other nodes serve
        them.
        """
        self._lock = threading.Lock()

    @contextmanager
    def reserve_upload_slot(self, digest: str, content: ServableBlob, failed_attempts: int) -> Iterator[None]:
        """Reserve an upload of a large blob to a peer. Raises ResourceExhausted if the peer should try another node.

        ``failed_attempts`` is the number of the peer's previous failed attempts.
        """
        limit, clock = 1 if content.source is None else 2, self._clock
        with self._lock:
            in_cooldown = self._cooldown_until.get(digest, 0.0) > clock.monotonic()
            if in_cooldown and failed_attempts >= FAILED_ATTEMPTS_MAX:
                # The peer has waited too many times, so the node that last received this blob is probably gone. Clear
                # the cooldowns of all blobs, so that the peer doesn't wait again for each other blob that was sent to
                # that node.
                self._cooldown_until.clear()
                in_cooldown = False
            if (in_cooldown or self._uploads[digest] >= limit) and content.size > SMALL_BYTES:
                raise ResourceExhausted(
                    f"cannot serve image blob {digest} now: too many other nodes are downloading it"
                )
            self._uploads[digest] += 1
        try:
            yield
            if content.source is None:
                with self._lock:
                    now = clock.monotonic()
                    self._cooldown_until = {each: until for each, until in self._cooldown_until.items() if until > now}
                    self._cooldown_until[digest] = now + COOLDOWN_S
        finally:
            with self._lock:
                release_count(self._uploads, digest)


def serve(store: BlobStore, clock: Clock, *, engines: int, nodes: int, others: int) -> None:
    """Run a node's registry.

    It serves the local engine on port ``engines`` and other nodes on port ``nodes``. Port ``others`` routes to the
    registries of other nodes.
    """
    store.open()
    store.remove_stale_temp_files()
    if can_switch_users():
        for path in (store.directory, *store.directory.iterdir()):
            os.chown(path, USER, USER)
    store = BlobStore(drop_privileges(store.directory), store.request_space)
    downloads = PeerBlobDownloader(store, others, clock, Random())
    _serve_forever(lambda _: downloads, clock, engines=engines, nodes=nodes)


def serve_stacks(root: Path, clock: Clock, *, engines: int, nodes: int) -> None:
    """Run a node's registry for the images of stacks, like ``serve``."""
    open_directory(root)
    agent = AgentSocket(root.parent)
    repositories = StackRepositories(drop_privileges(root), STACK_PEERS_PORT, clock, agent.request_space)
    _serve_forever(repositories, clock, engines=engines, nodes=nodes)


def _serve_forever(find_repository: FindRepository, clock: Clock, *, engines: int, nodes: int) -> None:
    with (
        ImageServer(nodes, find_repository, clock, for_nodes=True) as for_nodes,
        ImageServer(engines, find_repository, clock, for_nodes=False) as for_engine,
    ):
        threading.Thread(target=for_nodes.serve_forever, daemon=True).start()
        for_engine.serve_forever()


class _RegistryRequestHandler(RangeRequestHandler):
    server: ImageServer
    timeout = IDLE_S
    _downloads: PeerBlobDownloader
    """The downloads and the store of the current request's repository."""

    def handle(self) -> None:
        """Handle a connection.

        Docker Engine always tries TLS first. With the containerd image store, it falls back to plain HTTP only if the
        TLS attempt gets an HTTP response.
        """
        if self.connection.recv(1, socket.MSG_PEEK) != TLS_HANDSHAKE_BYTE:
            super().handle()
            return
        self.connection.recv(READ_BYTES)
        self.wfile.write(b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\nContent-Length: 0\r\n\r\n")

    def finish(self) -> None:
        super().finish()
        trim_memory()  # The server may now be idle for days.

    def do_GET(self) -> None:  # noqa: N802
        """Handle a request from the engine or another node."""
        if self.path == "/v2/":
            self.reply(HTTPStatus.OK, b"{}", _JSON)
            return
        path_match = _PATH.fullmatch(self.path)
        try:
            if path_match is None or not DIGEST.fullmatch(path_match[3]):
                raise NotFound(DIGEST_REQUIRED_MESSAGE)
            self._downloads = self.server.find_repository(path_match[1])
            if self.headers.get("Cache-Control") == "only-if-cached":
                self._get_local_blob(path_match[3])
            if self.server.for_nodes:
                self._serve_blob_to_peer(path_match[3])
            elif path_match[2] == "manifests":
                self._serve_manifest(path_match[3])
            else:
                self._send_blob(path_match[3], self._get_or_download(path_match[3], whole=False))
        except NotFound as error:
            self._send_error(HTTPStatus.NOT_FOUND, "MANIFEST_UNKNOWN", error)
        except StoreFull as error:
            self._send_error(HTTPStatus.INSUFFICIENT_STORAGE, "DENIED", error)
        except SwarmError as error:
            self._send_error(HTTPStatus.SERVICE_UNAVAILABLE, "UNAVAILABLE", error)

    def _serve_blob_to_peer(self, digest: str) -> None:
        """Send the local data to another node, if it extends past the requested offset."""
        content = self._get_local_blob(digest)
        start, _ = self.parse_requested_range(content.size)
        if content.bytes_available <= start:
            raise NotFound(f"this node doesn't have the requested byte range of image blob {digest}")
        with self.server.reserve_upload_slot(
            str(self._downloads.store.directory / digest),
            content,
            _parse_failed_attempts(self.headers.get(FAILED_ATTEMPTS_HEADER, "")),
        ):
            self._send_blob(digest, content)
        if content.size > SMALL_BYTES:
            print(f"sent {digest} to a node, starting at byte {start}", flush=True)

    def _serve_manifest(self, digest: str) -> None:
        self._get_or_download(digest, whole=True)
        path = self._downloads.store.find_blob_path(digest)
        if path is None or path.stat().st_size > MANIFEST_BYTES_MAX:
            raise NotFound(f"{digest} is not an image manifest")
        manifest = path.read_bytes()
        if compute_digest(manifest) != digest:
            self._downloads.store.remove_corrupt_blob(path)
            raise Unavailable(f"image blob {digest} is corrupt on this node")
        self.reply(HTTPStatus.OK, manifest, {"Content-Type": MANIFEST, "Docker-Content-Digest": digest})

    def _get_local_blob(self, digest: str) -> ServableBlob:
        """Return the blob's local content. Raises NotFound if there is none."""
        download = self._downloads.find_active_download(digest)
        path = self._downloads.store.find_blob_path(digest)
        if path is not None:
            size = path.stat().st_size
            return ServableBlob(size, size, None)
        if download is None or download.size is None:
            raise NotFound(f"image blob {digest} is not on this node")
        return ServableBlob(download.size, download.bytes_received, download)

    def _get_or_download(self, digest: str, *, whole: bool) -> ServableBlob:
        """Return the blob, and download it from other nodes if needed. Raises SwarmError if it is unavailable."""
        try:
            content = self._get_local_blob(digest)
        except NotFound:
            download = self._downloads.get_or_start(digest)
            content = ServableBlob(download.wait(whole=whole), 0, download)
        if whole and content.source is not None:
            content.source.wait(whole=True)
        return content

    def _send_blob(self, digest: str, content: ServableBlob) -> None:
        start, end = self.parse_requested_range(content.size)
        if start >= end and content.size:
            raise NotFound(f"the requested byte range is invalid: image blob {digest} has {content.size} bytes")
        # If the data becomes unavailable, end the response early. The client resumes the download from another node.
        with suppress(Unavailable):
            self.send_requested_range(
                content.size, partial(self._read_chunks, digest, content), {"Docker-Content-Digest": digest}
            )

    def _read_chunks(self, digest: str, content: ServableBlob, start: int, end: int) -> Iterator[bytes]:
        if content.source is not None:
            yield from content.source.stream_range(start, end)
            if end == content.size and not self.server.for_nodes:
                with suppress(SwarmError):  # The agent checks for its copy as soon as the connection closes.
                    content.source.wait(whole=True)
            return
        path = self._downloads.store.find_blob_path(digest)
        if path is None:
            raise Unavailable(f"image blob {digest} was just deleted to free disk space")
        found, is_whole = hashlib.sha256(), start == 0 and end == content.size
        with path.open("rb") as file:
            file.seek(start)
            for chunk in read_chunks(file, end - start):
                start += len(chunk)
                found.update(chunk)
                if start >= end and is_whole and f"sha256:{found.hexdigest()}" != digest:
                    self._downloads.store.remove_corrupt_blob(path)
                    raise Unavailable(f"image blob {digest} is corrupt on this node")
                yield chunk

    def _send_error(self, status: HTTPStatus, code: str, error: SwarmError) -> None:
        body = {"errors": [{"code": code, "message": error.message}]}
        self.reply(status, dumps(body).encode(), _JSON)


def _parse_failed_attempts(header: str) -> int:
    """Parse a peer's count of failed attempts.

    A missing or invalid header counts as the maximum, which skips the cooldown.
    """
    return int(header[:9]) if header.isdecimal() else FAILED_ATTEMPTS_MAX
