"""A web application that is deployed from source while a client keeps requesting its start page."""

from __future__ import annotations

import ctypes
import subprocess
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPException
from pathlib import Path

from tests.support.hosts.netns import BridgedHosts
from tests.support.nodes.swarm import SWARMCTL, Swarm, clean_environment
from tests.support.waiting import scaled

SERVER = """\
import os, wsgiref.simple_server

def respond(request, start):
    page = PAGE * int(os.environ.get("COUNT", "1"))
    start("200 OK", [])
    return [page.encode()]

wsgiref.simple_server.make_server("", int(os.environ["PORT"]), respond).serve_forever()
"""
STACK_FILE = """\
services:
  web:
    x-driver: process
    build: .
    command: python3 server
    ports: ["{port}:8000"]
    {verify}
    healthcheck: {{test: [TCP, "8000"], interval: 2s, start_period: 60s}}
    deploy: {{replicas: {replicas}, update_config: {{order: {order}, failure_action: rollback}}}}
"""
PORT = 8080
INTERVAL_S = 0.01


class ReleasedSite:
    """Starts a node on the first host. The directory's name is the application's."""

    def __init__(self, hosts: BridgedHosts, swarm: Swarm, directory: Path, order: str, replicas: int = 1) -> None:
        self.node, self._hosts, self._directory = swarm.node("n1"), hosts, directory
        self.node.remote_api, self.node.wrapper = f"{hosts.address(0)}:4242", hosts.wrapper(0)
        self.node.start()
        directory.mkdir()
        verify = f"x-verify: {{timeout: {scaled(10):.0f}s}}" if order == "start-first" else ""
        (directory / "stack.yaml").write_text(
            STACK_FILE.format(port=PORT, verify=verify, order=order, replicas=replicas)
        )

    def deploy(self, page: str, code: int = 0) -> str:
        """Deploy a version whose start page is this Python expression."""
        (self._directory / "server").write_text(SERVER.replace("PAGE", page))
        return self.run("deploy", "--stable=0s", code=code)

    def run(self, *arguments: str, code: int = 0) -> str:
        command = (*self.node.wrapper, *SWARMCTL, "-s", self.node.control_socket, *arguments)
        done = subprocess.run(
            command, cwd=self._directory, env=clean_environment(), capture_output=True, text=True, check=False
        )
        assert done.returncode == code, done.stderr
        return done.stderr

    def _fetch_page(self) -> str | None:
        try:
            with closing(HTTPConnection(self._hosts.address(0), PORT, timeout=scaled(10))) as connection:
                connection.request("GET", "/")
                with connection.getresponse() as response:
                    return response.read().decode() if response.status == 200 else None
        except OSError, HTTPException:
            return None

    @contextmanager
    def visit(self) -> Iterator[Counter[str | None]]:
        """Count the pages that a client receives during the block. A failed request counts as None."""
        responses, stopped = Counter[str | None](), threading.Event()

        def send_requests() -> None:
            with Path("/run/netns", self._hosts.namespace(0)).open("rb") as namespace:
                assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0  # This moves only the current thread.
            while not stopped.wait(INTERVAL_S):
                responses[self._fetch_page()] += 1

        (thread := threading.Thread(target=send_requests)).start()
        try:
            yield responses
        finally:
            stopped.set()
            thread.join()
