"""Deploys a shop on one node, backs it up to the test's own MinIO, and destroys that node."""

from __future__ import annotations

import http.client
import json
import shutil
import socket
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from tests.support.fakes.pki import web_certificate
from tests.support.hosts.ports import free_port
from tests.support.nodes.swarm import Swarm, SwarmNode, run_swarmctl
from tests.support.nodes.timers import SHORT_CRASH_WATCH
from tests.support.third_party.minio import CREDENTIALS, SECRETS
from tests.support.waiting import scaled

MARKS = [
    pytest.mark.timeout(600),
    pytest.mark.skipif(shutil.which("minio") is None, reason="minio is not installed"),
]
HOST = "shop.example.org"
_STACK = """
services:
  migrate:
    x-driver: process
    build: app
    command: [sh, -c, 'echo migrated >> $$SWARMBUS_VOLUME_DATA/log']
    volumes: [data:/data]
    deploy: {mode: replicated-job}
  web:
    x-driver: process
    build: app
    command: python3 web.py
    ports: [{target: 80, published: PORT, x-ingress: {host: shop.example.org, tls-secret: certificate}}]
    secrets: [greeting]
    volumes: [data:/data]
    depends_on: {migrate: {condition: service_completed_successfully}}
  worker:
    x-driver: process
    command: sleep 100000
volumes:
  data:
secrets:
  greeting: {external: true}
"""
_WEB = """
import os
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        log = Path(os.environ["SWARMBUS_VOLUME_DATA"], "log")
        if self.path != "/":
            log.write_text(f"{log.read_text()} {self.path[1:]} ")
        body = Path(os.environ["SWARMBUS_SECRETS_DIR"], "greeting").read_bytes() + b" " + log.read_bytes()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
"""


class Shop:
    def __init__(self, directory: Path) -> None:
        self.directory, self.kit, self.port = directory, str(directory / "recovery.kit"), free_port()
        self._certificate = web_certificate(HOST).decode()

    @contextmanager
    def start_node(self, name: str) -> Iterator[SwarmNode]:
        """Start a new cluster. Afterward, its processes are killed and its files are deleted."""
        with Swarm(self.directory / name, timers=SHORT_CRASH_WATCH) as swarm:
            node = swarm.start(name)
            yield node
            node.kill()

    def write(self, name: str, text: str) -> str:
        path = self.directory / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)
        return str(path)

    def create(self, node: SwarmNode, bucket: str) -> None:
        """Deploy the shop with one order and a user, and wait for the first backup."""
        self.create_site(node)
        run(node, "backup", "enable", bucket, "--kit", self.kit, *SECRETS)

    def create_site(self, node: SwarmNode) -> None:
        for name, value in {**CREDENTIALS, "greeting": "hello", "certificate": self._certificate}.items():
            node.swarmctl("secret", "create", name, self.write(name, value))
        node.swarmctl("user", "create", "olga", "--role", "operator", "--output", str(self.directory / "olga"))
        self.write("app/web.py", _WEB)
        self.deploy(node)
        assert self.visit("/order1") == "hello migrated order1"

    def deploy(self, node: SwarmNode) -> None:
        run(node, "stack", "deploy", "-c", self.write("stack.yaml", _STACK.replace("PORT", str(self.port))), "shop")

    def visit(self, path: str = "/") -> str:
        """Return the secret and the content of the volume. Any path but the root is appended to that content."""
        tls = ssl.create_default_context(cafile=self.directory / "certificate")
        with closing(http.client.HTTPConnection(HOST, self.port)) as connection:
            plain = socket.create_connection(("127.0.0.1", self.port), scaled(10))
            connection.sock = tls.wrap_socket(plain, server_hostname=HOST)
            connection.request("GET", path)
            return " ".join(connection.getresponse().read().decode().split())

    def list_bucket(self) -> dict[Path, int]:
        """Return modification times. Those of directories also reveal a lock that was removed again."""
        return {each: each.stat().st_mtime_ns for each in (self.directory / "s3" / "shop").rglob("*")}


def run(node: SwarmNode, *arguments: str, code: int = 0) -> subprocess.CompletedProcess[str]:
    done = run_swarmctl("-s", node.control_socket, *arguments, timeout_s=120)
    print("$ swarmctl", *arguments, f"\n{done.stderr}{done.stdout}", flush=True)  # noqa: T201 - shown after a failure
    assert done.returncode == code, done.stderr + run_swarmctl("-s", node.control_socket, "why").stdout
    return done


def is_backed_up(node: SwarmNode) -> bool:
    status = json.loads(run_swarmctl("-s", node.control_socket, "backup", "status", "--json").stdout)
    return bool(status["enabled"]) and all(each["as_of"] and not each["problem"] for each in status["items"])
