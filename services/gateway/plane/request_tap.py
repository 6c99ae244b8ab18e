"""Logs the HTTP/1 requests on a TCP port, while a user reads the service's request log.

The tap only sees the start of each read, so it misses pipelined requests. A duration ends when the response starts.

Invariant: the connection's data is never changed, whatever its protocol.
"""

from __future__ import annotations

import re
from collections.abc import Callable

from swarmbus.gateway.plane.load_balancing.connections import ConnectionTracker
from swarmbus.gateway.plane.load_balancing.published_port import PublishedPort

_REQUEST = re.compile(rb"([A-Z]{3,16}) (/[^ ?\r\n]*)(?:\?[^ \r\n]*)?(?: (HTTP/1\.[01])\r?\n|\Z)")
_HOST = re.compile(rb"\nhost:[ \t]*([^\r\n]*)", re.IGNORECASE)
_FINAL_STATUS = re.compile(rb"(?:HTTP/1\.1 100 [^\r]*\r\n\r\n)?HTTP/1\.[01] (101|[2-9][0-9][0-9])")


class RequestTap:
    def __init__(
        self,
        connections: ConnectionTracker,
        published: PublishedPort,
        client: str,
        task: str,
        on_first_response: Callable[[bytes | None], None],
    ) -> None:
        self._connections = connections
        self._published = published
        self._service_id = published.scaling.service_id
        self._client = client
        self._task = task
        self._on_first_response: Callable[[bytes | None], None] | None = on_first_response
        self._request: re.Match[bytes] | None = None
        self._started_at = 0.0

    def on_client_data(self, start: bytes | None) -> None:
        if start and self._request is None:
            self._request, self._started_at = _REQUEST.match(start), self._connections.loop.now

    def on_task_data(self, start: bytes | None) -> None:
        if self._on_first_response is not None:
            self._on_first_response(start)
            self._on_first_response = None
        if (request := self._request) is None:
            return
        if start and (found := _FINAL_STATUS.match(start)):
            self._write(request, {"status": int(found[1])})
        elif not start and request[3]:
            self._write(request, {"status": 502, "broke_off": True})

    def _write(self, request: re.Match[bytes], outcome: dict[str, object]) -> None:
        self._request, published = None, self._published
        if not published.settings.logged_as or published.scaling.service_id != self._service_id:
            return
        host = _HOST.search(request.string.partition(b"\r\n\r\n")[0])
        fields = {
            "client": self._client,
            "method": request[1].decode(),
            "host": host[1].decode("latin-1") if host else "",
            "path": request[2].decode(errors="backslashreplace"),
            "duration_s": round(self._connections.loop.now - self._started_at, 4),
            "task": self._task,
        }
        self._connections.log_request(published.settings.logged_as, self._service_id, fields | outcome)
