"""A user's call produces one trace across all the processes involved."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest

from tests.support.nodes.swarm import Swarm
from tests.support.waiting import scaled, wait_until

Span = tuple[str, str, bytes]
"""The process, span name, and trace ID."""


class Collector(ThreadingHTTPServer):
    """Receives spans over HTTP."""

    daemon_threads = True

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.spans: list[Span] = []

    @property
    def endpoint(self) -> str:
        return f"http://127.0.0.1:{self.server_port}/v1/traces"


class _Handler(BaseHTTPRequestHandler):
    server: Collector

    def do_POST(self) -> None:
        request = ExportTraceServiceRequest()
        request.ParseFromString(self.rfile.read(int(self.headers["Content-Length"])))
        for group in request.resource_spans:
            process = next(each.value.string_value for each in group.resource.attributes if each.key == "service.name")
            self.server.spans += [
                (process, span.name, span.trace_id) for scope in group.scope_spans for span in scope.spans
            ]
        self.send_response(200)
        self.end_headers()

    def log_request(self, code: int | str = "-", size: int | str = "-") -> None:
        """Suppress the access log."""


@pytest.fixture
def collector() -> Iterator[Collector]:
    server = Collector()
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    yield server
    server.shutdown()
    server.server_close()
    thread.join()


def test_command_produces_one_trace_from_swarmctl_to_store(tmp_path: Path, collector: Collector) -> None:
    with Swarm(tmp_path) as swarm:
        node = swarm.start("n1", "--trace-endpoint", collector.endpoint)
        command = [sys.executable, "-m", "swarmbus.cli.swarmctl", "-s", str(node.control_socket)]
        arguments = ["service", "create", "-d", "--name", "nap", "--driver", "process", "--", "sleep", "1000"]
        environment = {**os.environ, "SWARMBUS_TRACE_ENDPOINT": collector.endpoint}
        subprocess.run([*command, *arguments], env=environment, check=True, capture_output=True, timeout=scaled(60))

        def parts() -> dict[str, str]:
            whole = next((trace for _, name, trace in collector.spans if name == "swarmctl service create"), b"")
            return {process: name for process, name, trace in collector.spans if trace == whole}

        wait_until(
            lambda: {"swarmctl", "gateway", "dispatcher", "raft"} <= parts().keys(),
            "every process has reported its spans",
        )
        assert parts()["gateway"] == parts()["dispatcher"] == "control.create_service"
        assert not [name for _, name, _ in collector.spans if "heartbeat" in name]


def test_trace_endpoint_must_be_url(tmp_path: Path) -> None:
    command = [
        sys.executable,
        "-m",
        "swarmbus.cli.supervisor",
        "up",
        "--state-dir",
        str(tmp_path),
        "--trace-endpoint",
        "here",
    ]
    done = subprocess.run(command, capture_output=True, text=True, timeout=scaled(60), check=False)
    assert done.returncode == 64
    assert "--trace-endpoint: must be a URL" in done.stderr
