"""A fake Docker engine, for engines that this host can't run.

It reports the info that the test sets, and records create requests.
"""

from __future__ import annotations

import json
import re
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingMixIn, UnixStreamServer
from typing import Any

API = "1.50"


class ScriptedEngine(ThreadingMixIn, UnixStreamServer):
    """An engine that has every image and creates every container, but doesn't run any."""

    daemon_threads = True

    def __init__(self, socket: Path, info: dict[str, object]) -> None:
        self.socket_path = str(socket)
        self.info = info
        self.created: list[dict[str, Any]] = []
        """Bodies of the calls that create containers."""
        self.closing = threading.Event()
        super().__init__(self.socket_path, _Handler)

    def respond(self, method: str, path: str, body: bytes) -> tuple[int, object]:
        """Return the status and body of the response to a request."""
        call = re.sub(r"^/v[\d.]+|\?.*$", "", path)
        match method, call.strip("/").split("/"):
            case "GET", ["version"]:
                return 200, {"ApiVersion": API, "MinAPIVersion": "1.24", "Version": "28.2.0", "Os": "linux"}
            case "GET", ["info"]:
                return 200, self.info
            case "GET", ["images", *_, "json"]:
                return 200, {"Id": "sha256:0"}
            case "GET", ["containers", "json"]:
                return 200, []
            case "POST", ["containers", "create"]:
                self.created.append(json.loads(body))
                return 201, {"Id": f"{len(self.created):064}", "Warnings": []}
            case _:
                return 404, {"message": f"there is no {call}"}

    def close(self) -> None:
        """Close the event streams and stop the server."""
        self.closing.set()
        self.shutdown()
        self.server_close()


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: ScriptedEngine

    def address_string(self) -> str:
        return "local"

    def log_message(self, format: str, *args: object) -> None:  # noqa: A002 - the base class uses this name
        return

    def do_HEAD(self) -> None:
        self._send(200, b"")

    def do_GET(self) -> None:
        self._reply("GET")

    def do_POST(self) -> None:
        self._reply("POST")

    def _reply(self, method: str) -> None:
        if self.path.endswith("/_ping"):
            self._send(200, b"OK")
            return
        if "/events" in self.path:
            self.send_response(200)
            self.end_headers()
            self.wfile.flush()
            self.server.closing.wait()  # no events are ever sent
            self.close_connection = True
            return
        body = self.rfile.read(int(self.headers.get("Content-Length") or 0))
        status, response = self.server.respond(method, self.path, body)
        self._send(status, json.dumps(response).encode())

    def _send(self, status: int, body: bytes) -> None:
        self.send_response(status)
        headers = {
            "Api-Version": API,
            "Ostype": "linux",
            "Content-Type": "application/json",
            "Content-Length": str(len(body)),
        }
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)


@contextmanager
def scripted_engine(
    directory: Path, kind: type[ScriptedEngine] = ScriptedEngine, **info: object
) -> Iterator[ScriptedEngine]:
    """Run a scripted engine. ``info`` is its response to ``/info``."""
    engine = kind(directory / "docker.sock", info)
    thread = threading.Thread(target=engine.serve_forever, args=(0.02,), name="scripted engine")
    thread.start()
    try:
        yield engine
    finally:
        engine.close()
        thread.join()
