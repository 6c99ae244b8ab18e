"""A two-node cluster to inject faults into, and a reader for every view of its health.

The manager m1 has a private Docker engine and the dashboard. The worker w1 has its state on a small disk.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import socket
import subprocess
import sys
import threading
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import cached_property
from http.client import HTTPConnection, HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import count
from pathlib import Path
from typing import Any

from swarmbus.kit.model.status.issues import Issue
from tests.support.fakes.pki import web_certificate
from tests.support.hosts.ports import free_port
from tests.support.hosts.small_disk import SmallDisk
from tests.support.nodes.swarm import Swarm, SwarmNode, run_swarmctl
from tests.support.third_party.docker_engine import DockerEngine, SwarmEngine, docker_engine
from tests.support.waiting import scaled, wait_until

HOST = "127.0.0.1"
DISK_BYTES, LEFT_BYTES = 256 << 20, 3 << 20
SERVER = """
import http.server, os, sys
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200 if os.path.exists(sys.argv[1]) else 500)
        self.end_headers()
http.server.ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
"""
"""Responds with status 500 until a file exists."""
Json = dict[str, Any]


class FaultyCluster:
    def __init__(self, stack: ExitStack, directory: Path) -> None:
        self._directory = directory
        self._ports: dict[str, int] = defaultdict(free_port)
        self._occupied: dict[str, socket.socket] = {}
        self._requested: set[str] = set()
        self._commands: list[Future[subprocess.CompletedProcess[str]]] = []
        self._round = ExitStack()
        self._alert_numbers = count(1)
        self.alerts: list[Json] = []
        """The issues that the webhook has received."""
        self._receiver = stack.enter_context(run_receiver(self.alerts))
        self.engine: DockerEngine = stack.enter_context(docker_engine(SwarmEngine))
        self._values = {"python": sys.executable, "registry": self._receiver, "image": f"{self._receiver}/busybox:1"}
        self.engine.derive_image(self._values["image"], "CMD sleep 1000000")
        for name, data in (
            ("server", SERVER.encode()),
            ("certificate", web_certificate("localhost")),
            ("expiring_certificate", web_certificate("localhost", days=0.1)),
        ):
            (directory / name).write_bytes(data)
            self._values[name] = str(directory / name)
        swarm = stack.enter_context(Swarm(directory))
        self.dashboard = f"{HOST}:{free_port()}"
        self.manager = swarm.start(
            "m1", "--engine-addr", f"unix://{self.engine.socket}", "--listen-http", self.dashboard
        )
        self.worker: SwarmNode = swarm.joining("w1", "--engine-addr", f"unix://{directory}/no-engine.sock")
        self.worker_disk = stack.enter_context(SmallDisk(self.worker.state_dir, DISK_BYTES))
        stack.callback(self.worker.end)
        self.worker.start()
        self.client = stack.enter_context(self.manager.client())
        self._threads = stack.enter_context(ThreadPoolExecutor(16))

    @contextmanager
    def start_round(self) -> Iterator[None]:
        """Remove the round's services, alert, and listeners afterward."""
        with self._round:
            self._round.callback(self._requested.clear)
            self._round.callback(self._remove_services)
            yield

    def _remove_services(self) -> None:
        self.manager.swarmctl("service", "rm", *(each.name for each in self.client.services.list()))
        wait_until(lambda: not self.client.tasks.list(), "the tasks are removed")

    def create_alert(self) -> None:
        """Create a new alert, because each name gets at most one notification per minute."""
        name = f"ops-{next(self._alert_numbers)}"
        self.alerts.clear()
        self.manager.swarmctl("alert", "create", name, "--to", f"http://{self._receiver}/", "--after", "0s")
        self._round.callback(self.manager.swarmctl, "alert", "rm", name)

    def get_file(self, name: str) -> Path:
        """Return the path of a file that a service's script can check for."""
        return self._directory / f"{name}.fixed"

    def _expand(self, command: str, name: str) -> list[str]:
        ports = {"port": self._ports[name], "other_port": self._ports[f"{name}.other"]}
        return shlex.split(command.format(name=name, file=self.get_file(name), **ports, **self._values))

    def run_command(self, command: str, name: str) -> None:
        self.manager.swarmctl(*self._expand(command, name))

    def start_command(self, command: str, name: str) -> None:
        """Start a command that may wait for its service to converge."""
        arguments = ("-s", self.manager.control_socket, *self._expand(command, name))
        self._commands.append(self._threads.submit(run_swarmctl, *arguments, timeout_s=120))

    def wait_for_commands(self) -> None:
        results, self._commands = [each.result() for each in self._commands], []
        assert not [each for each in results if each.returncode]

    def occupy_port(self, name: str) -> None:
        self._occupied[name] = self._round.enter_context(socket.create_server((HOST, self._ports[name])))

    def release_port(self, name: str) -> None:
        self._occupied.pop(name).close()
        self.send_requests(name)

    def send_requests(self, name: str) -> None:
        """Send requests to a service with each later reading of the views."""
        self._requested.add(name)

    def request_websites(self) -> None:
        for name in sorted(self._requested) * 3:
            self.fetch_status(name)

    def fetch_status(self, name: str) -> int:
        connection = HTTPConnection(HOST, self._ports[name], timeout=scaled(10))
        with closing(connection), suppress(OSError, HTTPException):
            connection.request("GET", "/")
            return connection.getresponse().status
        return 0

    def is_serving(self, name: str) -> bool:
        """Return whether a service has its tasks and responds, without relying on the leader's issues."""
        (status,) = self.client.services.statuses((self.client.services.get(name).id,))
        has_tasks = status.running + status.completed == status.desired > 0
        return has_tasks and (name not in self._requested or self.fetch_status(name) == 200)

    def fill_worker_disk(self) -> None:
        """Leave too little space for new work, but enough for the node to record its state."""
        self.worker_disk.fill()
        ballast = self.worker_disk.directory / "ballast"
        os.truncate(ballast, ballast.stat().st_size - LEFT_BYTES)


class Views:
    """One reading of every view. Each is fetched when it is first needed."""

    def __init__(self, cluster: FaultyCluster) -> None:
        self.cluster = cluster
        self._swarmctl = cluster.manager.swarmctl
        self._explanations: dict[str, str] = {}
        cluster.request_websites()

    @cached_property
    def _issues(self) -> list[Issue]:
        return list(self.cluster.client.issues.list())

    @cached_property
    def _ids(self) -> dict[str, str]:
        return {
            each.name: each.id for each in (*self.cluster.client.services.list(), *self.cluster.client.nodes.list())
        }

    def list_issues_of(self, name: str) -> list[Issue]:
        return [each for each in self._issues if each.object_id == self._ids[name]]

    @cached_property
    def why(self) -> str:
        return self._swarmctl("why")

    def explain(self, name: str) -> str:
        if name not in self._explanations:
            self._explanations[name] = self._swarmctl("why", name)
        return self._explanations[name]

    @cached_property
    def top(self) -> str:
        return self._swarmctl("top", "--no-stream")

    @cached_property
    def issue_columns(self) -> dict[str, str]:
        """The ISSUE column of ``service ls`` and ``node ls``, by name."""
        output = self._swarmctl("service", "ls", "--format", "{{.Name}}={{.Issue}}")
        output += self._swarmctl("node", "ls", "--format", "{{.Hostname}}={{.Issue}}")
        return dict(line.split("=", 1) for line in output.splitlines())

    @cached_property
    def _dashboard(self) -> Json:
        with closing(HTTPConnection(self.cluster.dashboard, timeout=scaled(30))) as connection:
            connection.request("GET", "/ui/pictures?use-tasks=false")
            return dict(json.loads(connection.getresponse().readline().removeprefix(b"data: ")))

    def get_dashboard_row(self, name: str) -> Json:
        found = [row for row in (*self._dashboard["services"], *self._dashboard["nodes"]) if row["name"] == name]
        assert found, f"the dashboard lacks {name}"
        return dict(found[0])

    def get_dashboard_issue(self, issue: Issue) -> Json:
        found = [each for each in self._dashboard["needs"] if each["key"] == f"{issue.kind}-{issue.id}"]
        assert found, f"the dashboard lacks {issue}"
        return dict(found[0])

    def check_headline(self) -> None:
        """Check that the headline has the worst severity in the list, and counts each object in the list once."""
        headline, issues = self._dashboard["verdict"], self._dashboard["needs"]
        if not issues:
            assert headline["standing"] not in {"bad", "warn"}, headline
            return
        assert headline["standing"] == min(each["severity"] for each in issues), headline
        counts = re.findall(r"(?:^|, )(\d+) ", headline["text"])
        assert sum(map(int, counts)) == len({each["id"] for each in issues}), (headline, issues)

    @staticmethod
    def find_root_lines(output: str, *names: str) -> str:
        """Return the lines that show an object's root causes. Effects and details are indented."""
        subject = re.compile(rf"(?! ).*(?<![\w-])({'|'.join(map(re.escape, names))})(?![\w-])")
        return "\n".join(filter(subject.match, output.splitlines()))


@contextmanager
def run_receiver(alerts: list[Json]) -> Iterator[str]:
    """Run a webhook that is also a registry without images, so that the engine contacts no other host."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            alerts.extend(json.loads(self.rfile.read(int(self.headers["Content-Length"])))["begun"])
            self.send_response(200)
            self.end_headers()

        def do_GET(self) -> None:
            self.send_response(200 if self.path == "/v2/" else 404)
            self.send_header("Content-Type", "application/json")
            self.end_headers()
            self.wfile.write(b'{"errors": [{"code": "MANIFEST_UNKNOWN", "message": "manifest unknown"}]}')

        def do_HEAD(self) -> None:
            self.send_error(404)

        def log_message(self, *args: object) -> None:
            """Suppress request logging."""

    with ThreadingHTTPServer((HOST, 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, name="webhook")
        thread.start()
        try:
            yield f"{HOST}:{server.server_address[1]}"
        finally:
            server.shutdown()
            thread.join()


@contextmanager
def faulty_cluster(directory: Path) -> Iterator[FaultyCluster]:
    with ExitStack() as stack:
        yield FaultyCluster(stack, directory)
