"""Serves a private Git repository over HTTP, at far less cost than Gitea."""

from __future__ import annotations

import base64
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from threading import Thread

from tests.support.hosts.netns import BridgedHosts
from tests.support.nodes.build_cluster import enter_host

TOKEN = "reader:not-to-be-seen"


@contextmanager
def serve_repository(directory: Path, hosts: BridgedHosts, host: int) -> Iterator[str]:
    """Yield the URL from which a client with ``TOKEN`` can fetch."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.respond("advertisement", b"", "--advertise-refs")

        def do_POST(self) -> None:
            self.respond("result", self.rfile.read(int(self.headers["Content-Length"])))

        def respond(self, kind: str, request: bytes, *flags: str) -> None:
            is_allowed = self.headers["Authorization"] == f"Basic {base64.b64encode(TOKEN.encode()).decode()}"
            self.send_response(200 if is_allowed else 401)
            self.send_header("WWW-Authenticate", 'Basic realm="git"')
            self.send_header("Content-Type", f"application/x-git-upload-pack-{kind}")
            self.end_headers()
            if is_allowed:
                command = ("env", "GIT_PROTOCOL=version=2", "git", "upload-pack", "--stateless-rpc", *flags, directory)
                self.wfile.write(subprocess.check_output(command, input=request))

    with enter_host(hosts, host) as thread:
        server = thread.submit(HTTPServer, (hosts.address(host), 0), Handler).result()
    with server:
        Thread(target=server.serve_forever).start()
        try:
            yield f"http://{hosts.address(host)}:{server.server_port}/shop.git"
        finally:
            server.shutdown()
