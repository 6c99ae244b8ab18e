"""Downloads missing image blobs from the registries on other nodes. A blob can be read while it is downloading.

Nodes don't track which peer has which blob. Instead, a node repeats its request, and the gateways (the cluster's
per-node proxies) route each attempt to a different peer, until a peer has more of the blob than the requesting node.

A node can serve a blob that it is still downloading. After a node has sent a blob, it rejects further requests for that
blob for a while, so that the recipient serves the next node. As a result, the node that first had the blob sends little
more than one copy, regardless of cluster size.

Invariants:

- A blob is stored only if its content matches its digest.
- If a peer fails during a transfer, the download resumes from another peer at the same offset.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import threading
import time
import weakref
from collections.abc import Iterator
from functools import partial
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from random import Random
from typing import Final

from swarmbus.addons.images.store import DIGEST, FULL, BlobStore, StoreFull
from swarmbus.kit.errors import Internal, InvalidArgument, NotFound, ResourceExhausted, SwarmError, Unavailable
from swarmbus.kit.runtime.blocking_http import open_response
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.files import READ_BYTES
from swarmbus.kit.runtime.host.local_address import LOOPBACK

NOT_FOUND_TIMEOUT_S: Final = 15.0
"""A blob is considered lost if no node reports having it for this long. This is enough to query a few hundred nodes."""
STALL_TIMEOUT_S: Final = 300.0
"""How long to wait for nodes that have the blob but are busy serving other nodes."""
READ_TIMEOUT_S: Final = 15.0
"""A transfer is abandoned if the peer sends nothing for this long."""
PAUSE_FIRST_S: Final = 0.005
PAUSE_LONGEST_S: Final = 0.03
DOWNLOADS_MAX: Final = 16
PARALLEL_DOWNLOADS: Final = 4
"""Number of an image's blobs to fetch concurrently. Finding a small blob takes longer than transferring it."""
DIGEST_MISMATCHES_MAX: Final = 3
"""A blob's download fails after the received content has mismatched its digest this many times."""
FAILED_ATTEMPTS_HEADER: Final = "Swarmbus-In-Vain"
"""Request header that carries the number of consecutive failed attempts to download the blob.

On a busy host, this count is a more reliable measure of how long a node has been searching than elapsed time.
"""
_RANGE: Final = re.compile(r"bytes (\d+)-\d+/(\d+)")


class BlobDownload:
    """A blob download in progress."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.file = os.open(path, os.O_RDWR)
        """The file descriptor, which stays open so that existing readers can continue after the file is renamed to its
        digest.
        """
        weakref.finalize(self, os.close, self.file)
        self.size: int | None = None
        self.bytes_received = 0
        self.is_stored = False
        self.failure: SwarmError | None = None
        self._changed = threading.Condition()

    def update_progress(
        self, *, size: int | None = None, bytes_received: int | None = None, is_stored: bool = False
    ) -> None:
        """Notify readers of progress."""
        with self._changed:
            self.size = self.size if size is None else size
            self.bytes_received = self.bytes_received if bytes_received is None else bytes_received
            self.is_stored = is_stored
            self._changed.notify_all()

    def fail(self, error: SwarmError) -> None:
        """Mark the download as failed and wake its readers."""
        with self._changed:
            self.failure = error
            self._changed.notify_all()

    def wait(self, *, whole: bool) -> int:
        """Wait until the blob's size is known, and return it. If ``whole`` is true, also wait for the download to
        complete.

        Raises the SwarmError that caused the download to fail.
        """
        with self._changed:
            self._changed.wait_for(lambda: self.failure or self.is_stored or (self.size is not None and not whole))
            if self.failure is not None:
                raise self.failure
            assert self.size is not None, "the size must be set before the download completes"
            return self.size

    def stream_range(self, start: int, end: int) -> Iterator[bytes]:
        """Yield a byte range as it is downloaded. Raises Unavailable if the download stalls or fails."""
        while start < end:
            with self._changed:
                if not self._changed.wait_for(partial(self._has_data_after, start), READ_TIMEOUT_S) or self.failure:
                    raise Unavailable("cannot read an image blob from other nodes: the download stalled or failed")
                available = min(self.bytes_received, end)
            chunk = os.pread(self.file, min(READ_BYTES, available - start), start)
            start += len(chunk)
            yield chunk

    def _has_data_after(self, byte: int) -> bool:
        """Return whether data past this offset is available or the download has failed."""
        return self.bytes_received > byte or self.failure is not None


class PeerBlobDownloader:
    """Tracks a node's blob downloads."""

    def __init__(self, store: BlobStore, nodes: int, clock: Clock, rng: Random, repository: str = "images") -> None:
        """``nodes`` is a local port.

        The gateway forwards each connection on it to the image registry of one of the nodes.
        """
        self.store = store
        self._repository = repository
        self._nodes = nodes
        self.clock = clock
        self._rng = rng
        self._lock = threading.Lock()
        self._active: dict[str, BlobDownload] = {}

    def find_active_download(self, digest: str) -> BlobDownload | None:
        """Return the blob's download, if one is in progress."""
        return self._active.get(digest)

    def get_or_start(self, digest: str) -> BlobDownload:
        """Start downloading a blob, or return its current download.

        Raises ResourceExhausted if too many are running.
        """
        with self._lock:
            existing = self._active.get(digest)
            if existing is not None:
                return existing
            if len(self._active) >= DOWNLOADS_MAX:
                raise ResourceExhausted(
                    f"{DOWNLOADS_MAX} image blobs are already being downloaded, "
                    "which is the limit on concurrent downloads"
                )
            download = self._active[digest] = BlobDownload(self.store.create_temp_file())
        threading.Thread(target=self._download_and_store_blob, args=(digest, download), daemon=True).start()
        return download

    def download_image(self, digest: str) -> None:
        """Download and lease all blobs of the image with this manifest digest. Raises SwarmError on failure."""
        from concurrent.futures import ThreadPoolExecutor  # noqa: PLC0415 - the server never calls this method

        manifest = json.loads(self._ensure_blob(digest).read_bytes())
        parts = dict.fromkeys(part["digest"] for part in (manifest["config"], *manifest["layers"]))
        with ThreadPoolExecutor(PARALLEL_DOWNLOADS) as pool:
            list(pool.map(self._ensure_blob, parts))
        if not all(map(self.store.find_blob_path, parts)):
            raise StoreFull(f"not enough disk space for all blobs of image {digest}")

    def _ensure_blob(self, digest: str) -> Path:
        if not DIGEST.fullmatch(digest):
            raise InvalidArgument.at("image", "must reference each blob by its digest", digest)
        path = self.store.lease_blob(digest)
        if path is None:
            self.get_or_start(digest).wait(whole=True)
            path = self.store.lease_blob(digest)
        if path is None:
            raise ResourceExhausted(f"image blob {digest} was just deleted to free disk space")
        return path

    def _download_and_store_blob(self, digest: str, download: BlobDownload) -> None:
        started_at = self.clock.monotonic()
        try:
            self._fetch_and_verify_blob(digest, download)
            self.store.commit_blob(download.path, digest)
            download.update_progress(is_stored=True)
            print(
                f"downloaded {digest}: {download.bytes_received} bytes in {self.clock.monotonic() - started_at:.1f} s",
                flush=True,
            )
        except (SwarmError, OSError) as error:
            download.path.unlink(missing_ok=True)
            download.fail(_as_swarm_error(error, digest))
            print(f"failed to download {digest}: {error}", flush=True)
        finally:
            with self._lock:
                del self._active[digest]

    def _fetch_and_verify_blob(self, digest: str, download: BlobDownload) -> None:
        """Query peers until the blob is complete and its digest matches."""
        for _ in range(DIGEST_MISMATCHES_MAX):
            self._fetch_until_complete(digest, download)
            with download.path.open("rb") as file:
                if f"sha256:{hashlib.file_digest(file, 'sha256').hexdigest()}" == digest:
                    return
            download.update_progress(bytes_received=0)
        raise Unavailable(f"the content that other nodes sent does not match the digest {digest}")

    def _fetch_until_complete(self, digest: str, download: BlobDownload) -> None:
        last_found_at = last_progress_at = self.clock.monotonic()
        pause, failed_attempts = PAUSE_FIRST_S, 0
        while download.size is None or download.bytes_received < download.size:
            before = download.bytes_received
            is_known = self._request_remaining_bytes(digest, download, failed_attempts)
            failed_attempts += 1
            now = self.clock.monotonic()
            if download.bytes_received > before:
                last_progress_at, pause, failed_attempts = now, PAUSE_FIRST_S, 0
            if is_known:
                last_found_at = now
            if now - last_found_at > NOT_FOUND_TIMEOUT_S:
                raise NotFound(f"no node has image data {digest}: push the image again")
            if now - last_progress_at > STALL_TIMEOUT_S:
                raise Unavailable(f"timed out waiting for the nodes that have image data {digest}")
            time.sleep(pause * self._rng.uniform(0.5, 1.0))  # noqa: TID251 - backoff in a download thread
            pause = min(PAUSE_LONGEST_S, pause * 1.5)

    def _request_remaining_bytes(self, digest: str, download: BlobDownload, failed_attempts: int) -> bool:
        """Request the rest of the blob from one peer. Return whether the peer has more data, even if it is busy."""
        connection = HTTPConnection(LOOPBACK, self._nodes, timeout=READ_TIMEOUT_S)
        try:
            headers = {"Range": f"bytes={download.bytes_received}-", FAILED_ATTEMPTS_HEADER: str(failed_attempts)}
            with open_response(connection, f"/v2/{self._repository}/blobs/{digest}", headers=headers) as response:
                content_range = _RANGE.fullmatch(response.getheader("Content-Range", ""))
                if content_range is None or int(content_range[1]) != download.bytes_received:
                    return response.status == 503
                size = int(content_range[2])
                if download.size is None:
                    self.store.reserve_space(download.path, size, digest)
                    download.update_progress(size=size)
                elif size != download.size:
                    return False
                while chunk := response.read1(min(READ_BYTES, size - download.bytes_received) or 1):
                    os.pwrite(download.file, chunk, download.bytes_received)
                    download.update_progress(bytes_received=download.bytes_received + len(chunk))
        except ConnectionError, TimeoutError, HTTPException:
            return False
        return True


def _as_swarm_error(error: SwarmError | OSError, digest: str) -> SwarmError:
    if isinstance(error, SwarmError):
        return error
    return (StoreFull if error.errno in FULL else Internal)(f"cannot store {digest}: {error.strerror}")
