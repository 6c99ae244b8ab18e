"""Sends malicious raw requests to the web listener.

Each gets a response or a closed connection, no handler crashes, and the listener stays up.
"""

from __future__ import annotations

import json
import os
import socket
import urllib.parse
from pathlib import Path

from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from tests.fuzz.examples import DOCKER_NETWORK, DOCKER_SERVICE, DOCKER_SWARM
from tests.fuzz.targets import PHASES
from tests.fuzz.values import ANYTHING, DAMAGES, SPOILS, TEXTS, damaged, spoiled
from tests.support.components.web_harness import WebHarness

EXAMPLES = int(os.environ.get("FUZZ_EXAMPLES", "60"))
RESPONSE_TIMEOUT_S = 10.0
INCOMPLETE_TIMEOUT_S = 0.5
"""Timeout for an incomplete request, which gets no response."""
NOUNS = ("nodes", "services", "tasks", "secrets", "configs", "networks", "volumes", "swarm", "events", "ui", "metrics")
VERBS = ("", "/create", "/update", "/logs", "/{ref}", "/{ref}/update", "/{ref}/logs", "/unlock", "/why/{ref}")
METHODS = st.sampled_from(["GET", "POST", "PUT", "DELETE", "HEAD", "PATCH"])
PATHS = st.builds(
    lambda api, noun, verb, ref: f"{api}/{noun}{verb}".replace("{ref}", urllib.parse.quote(ref, safe="")),
    st.sampled_from(["", "", "/v1.41", "/v9.99", "/v0"]),
    st.sampled_from(NOUNS),
    st.sampled_from(VERBS),
    TEXTS | st.just("web"),
)
QUERIES = st.dictionaries(
    st.sampled_from(["filters", "version", "force", "since", "until", "tail", "follow", "status", "rotateWorkerToken"]),
    TEXTS | ANYTHING.map(lambda value: json.dumps(value, default=repr)),
    max_size=3,
).map(urllib.parse.urlencode)
BODIES = st.builds(spoiled, st.sampled_from([DOCKER_SERVICE, DOCKER_NETWORK, DOCKER_SWARM, {}]), SPOILS).map(
    lambda tree: json.dumps(tree, default=repr).encode()
)
REQUESTS = st.builds(
    lambda method, path, query, body: (
        f"{method} {path}?{query} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(body)}\r\n\r\n".encode() + body
    ),
    METHODS,
    PATHS,
    QUERIES,
    BODIES | st.binary(max_size=20),
)


def test_web_listener_survives_malformed_requests(tmp_path: Path) -> None:
    web = WebHarness(tmp_path)

    @settings(max_examples=EXAMPLES, suppress_health_check=list(HealthCheck), database=None, phases=PHASES)
    @given(REQUESTS | st.builds(damaged, REQUESTS, DAMAGES))
    def fuzz(request: bytes) -> None:
        status = send_raw(web, request, INCOMPLETE_TIMEOUT_S)
        assert status != b"500", "a handler raised an internal error"

    try:
        assert send_raw(web, b"GET /_ping HTTP/1.1\r\nHost: localhost\r\n\r\n") == b"200"
        fuzz()
        assert send_raw(web, b"GET /_ping HTTP/1.1\r\nHost: localhost\r\n\r\n") == b"200"
    finally:
        web.close()


def send_raw(web: WebHarness, request: bytes, within_s: float = RESPONSE_TIMEOUT_S) -> bytes:
    """Send raw bytes and return the response status, or empty bytes if there is no response."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(within_s)
        connection.connect(web.docker_socket)
        try:
            connection.sendall(request)
            fields = connection.recv(100).split()
        except TimeoutError, ConnectionError:
            return b""
    return fields[1] if len(fields) > 1 else b""
