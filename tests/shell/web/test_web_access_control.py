"""Tests access control on the web process's listeners, with raw HTTP requests against a scripted control server."""

from __future__ import annotations

import base64
import http.client
import json
import re
import shutil
import socket
import ssl
import subprocess
import urllib.request
from collections import deque
from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmbus import BlockingClient, service_spec
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument
from swarmbus.kit.model.objects import ManagerStatus
from swarmbus.kit.model.specs import (
    Annotations,
    ConfigSpec,
    ContainerSpec,
    DriverConfig,
    HealthCheck,
    ServiceSpec,
    TaskSpec,
)
from swarmbus.kit.model.states import Reachability, Role
from swarmbus.kit.state.transaction import build_update_op
from tests.support.components.web_harness import WebHarness
from tests.support.fakes.control_server import ControlServer
from tests.support.hosts.ports import free_remote_api
from tests.support.waiting import scaled, wait_until


def fetch(port: int, method: str, path: str, body: str | None = None, **headers: str) -> tuple[int, str]:
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=scaled(10))
    connection.request(method, path, body, {key.replace("_", "-"): value for key, value in headers.items()})
    response = connection.getresponse()
    status, message = response.status, response.read().decode()
    connection.close()
    return status, message


@pytest.fixture
def plain(tmp_path: Path) -> Iterator[tuple[WebHarness, int]]:
    port = int(free_remote_api().rpartition(":")[2])
    (tmp_path / "token").write_text("open sesame\n")
    made = WebHarness(tmp_path, f"127.0.0.1:{port}", http_token_file=str(tmp_path / "token"))
    yield made, port
    made.close()


@pytest.fixture
def tcp(plain: tuple[WebHarness, int]) -> int:
    return plain[1]


PUBLIC_READS = re.compile(
    r"/(|_ping|version|info|metrics|events|swarm|(nodes|services|tasks|secrets|configs|networks|volumes)(/\{ref\})?"
    r"|containers/\{ref\}/json|ui/(login|me|pictures|\{name\}|shell/\{ticket\}|(why|metrics)/\{ref\}))"
)


def test_every_route_requires_access_token_except_public_reads(plain: tuple[WebHarness, int]) -> None:
    web, tcp = plain
    with BlockingClient(web.directory / "control.sock") as client:
        client.services.create(service_spec("web", image="nginx"))
        (task,) = client.tasks.list()
    routes = {(each.method, each.resource.canonical) for each in web._app._runners[0].app.router.routes()}
    for method, pattern in routes:
        if pattern.startswith(("/{", "/ui/login")) or (method in {"GET", "HEAD"} and PUBLIC_READS.fullmatch(pattern)):
            continue
        path = re.sub(r"\{\w+\}", task.id if "/tasks/" in pattern else "web", pattern.replace("{number}", "1"))
        for prefix in ("", "/v1.44"):
            status, text = fetch(tcp, method, f"{prefix}{path}?service=web&stdout=1")
            assert (status, "this listener is read-only" in text) == (403, True), (method, path)
    for token, status in (("wrong", 403), ("open", 403), ("open sesame 2", 403), ("open sesame", 200)):
        assert fetch(tcp, "DELETE", "/nodes/beta?force=1", Authorization=f"Bearer {token}")[0] == status


def test_api_socket_replaces_empty_directory_left_by_docker_bind_mount(tmp_path: Path) -> None:
    (tmp_path / "docker.sock").mkdir()
    web = WebHarness(tmp_path)
    assert (tmp_path / "docker.sock").is_socket()
    web.close()


def test_port_in_use_does_not_block_other_listeners(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        web = WebHarness(tmp_path, f"127.0.0.1:{port}", f"unix://{tmp_path / 'docker.sock'}")
        with socket.socket(socket.AF_UNIX) as line:
            line.connect(web.docker_socket)
    try:
        wait_until(lambda: _is_serving(port), "the freed port is serving")
    finally:
        web.close()


def _is_serving(port: int) -> bool:
    try:
        return fetch(port, "GET", "/_ping")[0] == 200
    except ConnectionRefusedError:
        return False


def test_listen_backlog_holds_many_clients_while_web_process_is_busy(tmp_path: Path) -> None:
    web = WebHarness(tmp_path)
    callers = [socket.socket(socket.AF_UNIX) for _ in range(300)]

    def call(server: ControlServer) -> None:
        """Block the event loop, so that no connection is accepted until this returns."""
        for each in callers:
            each.setblocking(False)
            each.connect(web.docker_socket)

    try:
        web.call(call)
    finally:
        for each in callers:
            each.close()
        web.close()


def test_lost_quorum_error_names_managers_to_start(tmp_path: Path) -> None:
    port = int(free_remote_api().rpartition(":")[2])
    web = WebHarness(tmp_path, f"127.0.0.1:{port}", control_timeout_s=0.2)

    def lose_a_manager(server: ControlServer) -> None:
        beta = next(node for node in server.state.nodes.values() if node.description.hostname == "beta")
        server.commit(
            build_update_op(replace(beta, manager_status=ManagerStatus(reachability=Reachability.UNREACHABLE)))
        )
        server.has_leader = False

    try:
        web.call(lose_a_manager)
        status, text = fetch(port, "GET", "/services")
        assert status == 500
        assert "The swarm does not have a leader." in text
        assert "1 of 2 managers are reachable, but changes require a quorum: start beta" in text
        assert json.loads(fetch(port, "GET", "/info")[1])["Swarm"]["Managers"] == 1
    finally:
        web.close()


def test_metrics_use_swarmkit_names(tcp: int) -> None:
    status, text = fetch(tcp, "GET", "/metrics")
    assert status == 200
    samples = dict(line.rsplit(" ", 1) for line in text.splitlines() if not line.startswith("#"))
    assert samples['swarm_manager_nodes{state="ready"}'] == "2"
    assert samples["swarmbus_nodes_archived"] == "0"
    assert samples["swarm_manager_leader"] == "1"
    assert samples["swarm_manager_services_total"] == "0"
    assert samples['swarm_manager_tasks_total{state="running"}'] == "0"
    assert samples["swarm_node_manager"] == "1"


def test_streaming_response_is_aborted_without_final_chunk_on_error(plain: tuple[WebHarness, int]) -> None:
    web, tcp = plain
    connection = http.client.HTTPConnection("127.0.0.1", tcp, timeout=scaled(10))
    connection.request("GET", "/ui/pictures")
    response = connection.getresponse()
    assert response.readline().startswith(b"data: ")

    def fail(server: ControlServer) -> None:
        server.fail_before["control.list_nodes"] = deque([FailedPrecondition("no more")])
        server.commit(build_update_op(replace(server.state.nodes[server.node], role=Role.WORKER)))

    web.call(fail)
    assert response.fp is not None
    rest = response.fp.read()
    connection.close()
    assert b"HTTP/1.1" not in rest, "no second response may be sent"
    assert not rest.endswith(b"\r\n0\r\n\r\n"), "the response must not end with a final chunk"


def test_join_tokens_are_hidden_from_unauthenticated_requests(tcp: int) -> None:
    assert "JoinTokens" not in json.loads(fetch(tcp, "GET", "/swarm")[1])
    assert "JoinTokens" in json.loads(fetch(tcp, "GET", "/swarm", Authorization="Bearer open sesame")[1])


VALUE = "hush-hush"


def test_sensitive_spec_values_and_logs_require_bearer_token(plain: tuple[WebHarness, int]) -> None:
    web, tcp = plain
    container = ContainerSpec(
        image="nginx",
        env=(f"PASSWORD={VALUE}",),
        args=("--key", VALUE),
        health_check=HealthCheck(test=("CMD", "curl", VALUE)),
    )
    task = TaskSpec(container=container, log_driver=DriverConfig(name="splunk", options={"token": VALUE}))
    spec = ServiceSpec(annotations=Annotations(name="web", labels={"tier": "front"}), task=task)
    with BlockingClient(web.directory / "control.sock") as client:
        client.services.create(spec)
        client.configs.create(ConfigSpec(annotations=Annotations(name="site"), data=VALUE.encode()))
    bodies = "".join(fetch(tcp, "GET", path)[1] for path in ("/services", "/services/web", "/tasks", "/configs"))
    assert VALUE not in bodies
    assert base64.b64encode(VALUE.encode()).decode() not in bodies
    (redacted,) = json.loads(fetch(tcp, "GET", "/services")[1])
    assert redacted["Spec"]["Labels"] == {"tier": "front"}
    assert [line.partition("=")[0] for line in redacted["Spec"]["TaskTemplate"]["ContainerSpec"]["Env"]] == ["PASSWORD"]
    _, text = fetch(tcp, "GET", "/services/web", Authorization="Bearer open sesame")
    assert text.count(VALUE) == 4
    assert fetch(tcp, "GET", "/services/web/logs?stdout=1", Authorization="Bearer open sesame")[0] == 200


def test_redacted_spec_cannot_overwrite_real_values(plain: tuple[WebHarness, int]) -> None:
    web, tcp = plain
    with BlockingClient(web.directory / "control.sock") as client:
        made = client.services.create(service_spec("web", image="nginx", env={"PASSWORD": VALUE}))
    seen = json.loads(fetch(tcp, "GET", "/services/web")[1])
    path = f"/services/web/update?version={seen['Version']['Index']}"
    status, text = fetch(tcp, "POST", path, json.dumps(seen["Spec"]), Authorization="Bearer open sesame")
    assert (status, "read the object again with the token" in text) == (400, True)
    assert web.server.state.services[made.id].spec == made.spec


def test_dashboard_forbids_framing(tcp: int) -> None:
    with urllib.request.urlopen(f"http://127.0.0.1:{tcp}/", timeout=scaled(10)) as response:
        assert "frame-ancestors 'none'" in response.headers["Content-Security-Policy"]


def test_foreign_host_or_origin_header_is_rejected(tcp: int) -> None:
    assert fetch(tcp, "GET", "/nodes", Host="evil.example")[0] == 403
    assert fetch(tcp, "GET", "/nodes", Origin="http://evil.example")[0] == 403
    assert fetch(tcp, "GET", "/nodes", Origin=f"http://127.0.0.1:{tcp}")[0] == 200


@pytest.mark.parametrize(
    ("method", "path", "status"),
    [
        ("GET", "/nonsense", 404),
        ("GET", "/v1.44/containers/json", 501),
        ("GET", "/v1.99/nodes", 400),
        ("GET", "/v1.20/nodes", 400),
        ("GET", "/v1.24/containers/web/json", 404),
        ("GET", "/events?until=nan", 400),
        ("GET", "/services?filters=%7B", 400),
        ("GET", "/services/nope", 404),
        ("GET", "/services/nope/logs?stdout=1", 404),
    ],
)
def test_errors_use_docker_json_format(tcp: int, method: str, path: str, status: int) -> None:
    actual_status, text = fetch(tcp, method, path)
    assert actual_status == status
    assert set(json.loads(text)) == {"message"}


def test_stack_deploy_completes_after_client_disconnects(plain: tuple[WebHarness, int]) -> None:
    web, tcp = plain
    connection = http.client.HTTPConnection("127.0.0.1", tcp, timeout=scaled(10))
    body = json.dumps({"stack": "app", "file": "services: {a: {image: x}, b: {image: x}}"})
    connection.request("POST", "/ui/stack/deploy", body, {"Authorization": "Bearer open sesame"})
    wait_until(lambda: web.server.calls, "the command has started")
    connection.close()
    wait_until(lambda: len(web.server.state.services) == 2, "both services are deployed")


def test_node_environment_is_not_interpolated_into_stack_file(plain: tuple[WebHarness, int]) -> None:
    web, tcp = plain
    service_yaml = "image: x, environment: [HOME, 'ALSO=${HOME:-none}', 'WAY=${PATH:-none}']"
    body = json.dumps({"stack": "app", "file": f"services: {{a: {{{service_yaml}}}}}"})
    status, text = fetch(tcp, "POST", "/ui/stack/deploy", body, Authorization="Bearer open sesame")
    assert status == 200, text
    assert [each.spec.task.container.env for each in web.server.state.services.values()] == [("ALSO=none", "WAY=none")]


@pytest.mark.parametrize(("action", "expected"), [("plan", "would rebuild"), ("deploy", "no node can build")])
def test_dashboard_runs_no_build_on_manager(
    plain: tuple[WebHarness, int], tmp_path: Path, action: str, expected: str
) -> None:
    (source := tmp_path / "source").mkdir()
    (source / "page").touch()
    build = {"context": str(source), "x-command": f"touch {tmp_path}/marker"}
    file = json.dumps({"services": {"a": {"x-driver": "process", "command": "sleep 9", "build": build}}})
    body = json.dumps({"stack": "app", "file": file})
    _, text = fetch(plain[1], "POST", f"/ui/stack/{action}", body, Authorization="Bearer open sesame")
    assert not (tmp_path / "marker").exists()
    assert expected in text


def test_request_with_unencodable_value_is_rejected(tmp_path: Path) -> None:
    web = WebHarness(tmp_path)
    try:
        for method, path, body in (
            ("GET", f"/v1.{'9' * 5000}/services", ""),
            ("GET", '/services?filters=%7B"name":["%5Cud800"]%7D', ""),
            ("POST", f"/swarm/update?version={10**30}", "{}"),
            ("POST", "/services/create", '{"a":' * 5000),
            ("POST", "/services/create", '{"Name": "a", "TaskTemplate": {"ContainerSpec": {"Image": "\\ud800"}}}'),
            ("POST", "/services/create", f'{{"Name": "a", "Mode": {{"Replicated": {{"Replicas": {2**70}}}}}}}'),
            ("POST", "/ui/stack/plan", '{"stack": "a\\u0000", "file": ""}'),
        ):
            with socket.socket(socket.AF_UNIX) as line:
                line.settimeout(scaled(10))
                line.connect(web.docker_socket)
                head = f"{method} {path} HTTP/1.1\r\nHost: x\r\nContent-Length: {len(body)}\r\n\r\n"
                line.sendall((head + body).encode())
                response = b"".join(iter(lambda: line.recv(65536), b""))
            assert response.split()[1:2] in ([b"400"], [b"404"]), (path[:80], response)
            assert b'{"message":' in response
    finally:
        web.close()


def test_listening_on_all_addresses_without_authentication_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(InvalidArgument, match="open to everyone"):
        WebHarness(tmp_path, "0.0.0.0:4999")


@pytest.mark.system
def test_client_certificate_grants_full_access(tmp_path: Path) -> None:
    openssl = shutil.which("openssl")
    if openssl is None:
        pytest.skip("openssl is not installed")
    _certificates(openssl, tmp_path)
    port = int(free_remote_api().rpartition(":")[2])
    web = WebHarness(tmp_path, f"127.0.0.1:{port}", http_tls_dir=str(tmp_path))
    try:
        context = ssl.create_default_context(cafile=tmp_path / "ca.pem")
        context.check_hostname = False
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # this flag is the default from Python 3.13
        assert " 401 " in _get(context, port).split("\r\n")[0]
        context.load_cert_chain(tmp_path / "cert.pem", tmp_path / "key.pem")
        assert "JoinTokens" in _get(context, port)
        foreign = {"Origin": "https://evil.example", "Content-Type": "application/json"}
        for headers, status in (
            (foreign, 403),
            ({**foreign, "Sec-Fetch-Site": "cross-site"}, 403),
            ({"Content-Type": "text/plain"}, 400),
            ({}, 400),
            ({"Content-Type": "application/json"}, 201),
        ):
            assert _create(context, port, headers) == status, headers
        assert len(web.server.state.configs) == 1
    finally:
        web.close()


def _create(context: ssl.SSLContext, port: int, headers: dict[str, str]) -> int:
    connection = http.client.HTTPSConnection("127.0.0.1", port, timeout=scaled(10), context=context)
    connection.request("POST", "/configs/create", b'{"Name": "site", "Data": "AAE="}', headers)
    status = connection.getresponse().status
    connection.close()
    return status


def _get(context: ssl.SSLContext, port: int) -> str:
    with (
        socket.create_connection(("127.0.0.1", port), timeout=scaled(10)) as plain,
        context.wrap_socket(plain, server_hostname="localhost") as wrapped,
    ):
        wrapped.sendall(b"GET /swarm HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
        try:
            return b"".join(iter(lambda: wrapped.recv(65536), b"")).decode()
        except ssl.SSLError, ConnectionError:
            return ""


def _certificates(openssl: str, directory: Path) -> None:
    def run(*service_yaml: str) -> None:
        subprocess.run([openssl, *service_yaml], cwd=directory, check=True, capture_output=True, timeout=scaled(30))

    run("req", "-x509", "-newkey", "rsa:2048", "-nodes", "-keyout", "ca.key", "-out", "ca.pem", "-subj", "/CN=ca")
    run("req", "-newkey", "rsa:2048", "-nodes", "-keyout", "key.pem", "-out", "req.pem", "-subj", "/CN=localhost")
    run("x509", "-req", "-in", "req.pem", "-CA", "ca.pem", "-CAkey", "ca.key", "-CAcreateserial", "-out", "cert.pem")


def test_missing_socket_directory_is_created(tmp_path: Path) -> None:
    path = tmp_path / "run/api/docker.sock"
    web = WebHarness(tmp_path, f"unix://{path}")
    try:
        assert (path.stat().st_mode & 0o777, path.parent.stat().st_mode & 0o777) == (0o660, 0o700)
        assert path.parent.parent.stat().st_mode & 0o777 == 0o755
    finally:
        web.close()


def test_stack_file_error_quotes_value_unchanged(tcp: int) -> None:
    body = json.dumps({"stack": "app", "file": "services: {a: {image: x, restart: 'standard input: x'}}"})
    status, text = fetch(tcp, "POST", "/ui/stack/plan", body, Authorization="Bearer open sesame")
    assert status == 400
    assert json.loads(text)["message"].startswith(
        "stack file:1: services.a.restart: is not a valid value (got standard input: x)\n  hint: "
    )
