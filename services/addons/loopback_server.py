"""The HTTP server and request handler that the image registry and the backup store share.

Both servers listen only on 127.0.0.1, and other nodes reach them through the gateways. If a server starts as root, it
switches to an unprivileged user before it serves requests. That user may be unable to read the Python installation, so
no module may be imported after the switch. For example, use ``from json import dumps`` instead of ``import json``,
because ``swarmctl`` defers a plain ``import`` until the module is first used.
"""

from __future__ import annotations

import atexit  # noqa: F401 - weakref.finalize imports this module lazily
import encodings.idna  # noqa: F401 - the socket module loads this codec lazily, possibly after privileges are dropped
import glob  # noqa: F401 - pathlib imports this module lazily
import os
import re
import sys
import threading
from collections.abc import Callable, Iterable, Mapping
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from io import BytesIO
from pathlib import Path
from typing import Any, Final

from swarmbus.kit.runtime.host.local_address import LOOPBACK
from swarmbus.kit.runtime.host.process_capabilities import can_switch_users

USER: Final = 0x6FFF_FFFF
"""The user ID that the servers switch to from root. Nothing else uses it: the user IDs of tasks start after it."""
CLIENTS_MAX: Final = 128
HEADERS_BYTES_MAX: Final = 64 << 10
_RANGE: Final = re.compile(r"bytes=(\d{1,20})-(\d{0,20})")
Headers = Mapping[str, str]
_NONE: Final[Headers] = {}


class LoopbackServer(ThreadingHTTPServer):
    daemon_threads = True
    request_queue_size = 128

    def __init__(self, port: int, handler: type[RangeRequestHandler]) -> None:
        super().__init__((LOOPBACK, port), handler)
        self._client_slots = threading.BoundedSemaphore(CLIENTS_MAX)

    def process_request(self, request: Any, client_address: object) -> None:
        """Serve a client in a thread, or close the connection if there are too many clients."""
        if self._client_slots.acquire(blocking=False):
            super().process_request(request, client_address)
        else:
            self.shutdown_request(request)

    def process_request_thread(self, request: Any, client_address: object) -> None:
        try:
            super().process_request_thread(request, client_address)
        finally:
            self._client_slots.release()

    def handle_error(self, request: object, client_address: object) -> None:
        """Log errors other than client disconnects and timeouts."""
        error = sys.exc_info()[1]
        if not isinstance(error, (ConnectionError, TimeoutError)):
            # Don't print a traceback: formatting it could import modules that are unreadable after dropping privileges.
            print(f"failed to handle request: {error!r}", flush=True)


class RangeRequestHandler(BaseHTTPRequestHandler):
    """Sends replies and streams byte ranges. A subclass implements ``do_GET``, which also serves HEAD requests."""

    protocol_version = "HTTP/1.1"
    do_GET: Callable[[], None]  # noqa: N815 - http.server requires this method name

    def parse_request(self) -> bool:
        """Close the connection if the headers exceed ``HEADERS_BYTES_MAX``. The base class accepts 6 MiB of them."""
        source, headers = self.rfile, bytearray()
        while (line := source.readline(HEADERS_BYTES_MAX - len(headers))) not in {b"\r\n", b"\n"}:
            if not line:
                raise ConnectionError("the request's headers are incomplete or too large")
            headers += line
        self.rfile = BytesIO(headers)
        try:
            return super().parse_request()
        finally:
            self.rfile = source

    def do_HEAD(self) -> None:
        self.do_GET()

    def match_range_header(self) -> re.Match[str] | None:
        """The groups are the first and the last requested byte. The last can be empty."""
        return _RANGE.fullmatch(self.headers.get("Range", ""))

    def parse_requested_range(self, size: int) -> tuple[int, int]:
        """Return the start and the exclusive end of the requested bytes. They are equal if no such bytes exist."""
        found = self.match_range_header()
        start = min(int(found[1]), size) if found else 0
        return start, max(start, min(int(found[2]) + 1, size)) if found and found[2] else size

    def reply(self, status: HTTPStatus, body: bytes = b"", headers: Headers = _NONE, reason: str | None = None) -> None:
        self.respond(status, reason, {"Content-Type": "text/plain", **headers}, len(body), (body,))

    def send_requested_range(
        self, size: int, read: Callable[[int, int], Iterable[bytes]], headers: Headers = _NONE
    ) -> None:
        """Send the requested range of content of this size. ``read`` takes the range and yields its bytes."""
        start, end = self.parse_requested_range(size)
        status, headers = HTTPStatus.OK, {"Content-Type": "application/octet-stream", **headers}
        if self.match_range_header():
            status, headers["Content-Range"] = HTTPStatus.PARTIAL_CONTENT, f"bytes {start}-{end - 1}/{size}"
        self.respond(status, None, headers, end - start, read(start, end))

    def respond(
        self, status: HTTPStatus, reason: str | None, headers: Headers, size: int, body: Iterable[bytes]
    ) -> None:
        self.send_response(status, reason)
        for name, value in {**headers, "Content-Length": str(size)}.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            # The status line has already been sent, so closing the connection is the only way to signal an incomplete
            # body. Keep the connection marked for closing until the whole body is written.
            must_close, self.close_connection = self.close_connection, True
            self.close_connection = sum(map(self.wfile.write, body)) != size or must_close

    def log_message(self, *_: object) -> None:
        """Disable the request log."""


def drop_privileges(directory: Path) -> Path:
    """If running as root, change into ``directory`` and switch to the user that owns it.

    The working directory is changed because that user may lack access to the parent directories. Returns the path that
    the process must use for the directory from now on.
    """
    if not can_switch_users():
        return directory
    owner = directory.stat()
    os.chdir(directory)
    os.setgroups(())
    os.setgid(owner.st_gid)
    os.setuid(owner.st_uid)
    return Path()
