"""One socket serves the whole Docker API: the cluster handles swarm requests, and the node's engine handles the rest."""

from __future__ import annotations

import json
import shutil
import socket
from collections.abc import Iterator
from pathlib import Path

import docker
import pytest
from docker.errors import APIError, NotFound
from msgspec.structs import replace

from swarmbus.kit.model.objects import EngineDescription
from swarmbus.kit.model.typed_data.report_types import NodeCapability
from swarmbus.kit.state.transaction import build_update_op
from tests.support.components.web_harness import WebHarness
from tests.support.fakes.engine_stub import NETWORK, EngineStub, engine_stub
from tests.support.hosts.file_ownership import (
    as_unprivileged_user,
    needs_root,
    traversable_dir,  # noqa: F401 - a fixture
)
from tests.support.waiting import scaled

CHUNK = b"x" * 100_000
needs_docker = pytest.mark.skipif(
    shutil.which("docker") is None, reason="the docker command is not installed (docker.io)"
)


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[EngineStub]:
    with engine_stub(tmp_path / "engine.sock") as engine:
        yield engine


@pytest.fixture
def web(tmp_path: Path, engine: EngineStub) -> Iterator[WebHarness]:
    made = WebHarness(tmp_path, docker_socket=str(tmp_path / "engine.sock"))
    yield made
    made.close()


@pytest.fixture
def client(web: WebHarness) -> Iterator[docker.DockerClient]:
    made = docker.DockerClient(base_url=f"unix://{web.docker_socket}", timeout=scaled(20), version="auto")
    yield made
    made.close()


def dial(web: WebHarness) -> socket.socket:
    connected = socket.socket(socket.AF_UNIX)
    connected.settimeout(scaled(20))
    connected.connect(web.docker_socket)
    return connected


def read_all(connected: socket.socket) -> bytes:
    return b"".join(iter(lambda: connected.recv(65536), b""))


@needs_docker
def test_docker_cli_sees_containers_and_services_on_one_socket(web: WebHarness) -> None:
    assert "box" in web.docker("ps").stdout
    assert web.docker("service", "create", "-d", "-q", "--name", "web", "nginx").returncode == 0
    assert "web" in web.docker("service", "ls").stdout
    assert json.loads(web.docker("inspect", "web").stdout)[0]["Spec"]["Name"] == "web"
    assert json.loads(web.docker("volume", "inspect", "files").stdout)[0]["Driver"] == "local"


def test_info_and_version_combine_engine_and_cluster(client: docker.DockerClient) -> None:
    assert client.api.api_version == "1.41", "the API version must be limited to the engine's"
    info = client.info()
    assert (info["Containers"], info["Driver"], info["Swarm"]["LocalNodeState"]) == (3, "overlay2", "active")
    assert client.version()["Version"] == "20.10.24"


def test_stalled_engine_does_not_block_cluster_commands(web: WebHarness, engine: EngineStub) -> None:
    for engine.is_stalled in (False, True):
        with dial(web) as connected:
            connected.settimeout(scaled(5))
            connected.sendall(b"HEAD /_ping HTTP/1.1\r\nHost: x\r\n\r\n")
            assert b"Api-Version: 1.41" in read_all(connected)


def test_network_is_created_in_docker_engine_unless_swarm_scope_is_requested(
    engine: EngineStub, client: docker.DockerClient
) -> None:
    made = client.networks.create("back", scope="swarm", driver="bridge")
    assert sorted(each.name for each in client.networks.list()) == ["back", "lan"], "task networks must not be listed"
    assert client.networks.create("lan", driver="bridge").attrs["Scope"] == "local"
    assert engine.requests.count("POST /networks/create") == 1
    for name, scope in (("back", "local"), ("lan", "swarm")):
        with pytest.raises(APIError, match="already exists"):
            client.networks.create(name, scope=scope)
    with pytest.raises(NotFound):
        client.api.inspect_network("back", scope="local")
    for name in ("back", made.id):
        with pytest.raises(APIError, match=r"Could not attach to network .*back not manually attachable.*--attachable"):
            client.api.create_container("busybox", host_config=client.api.create_host_config(network_mode=name))
        with pytest.raises(APIError, match=f"docker run --network {name}"):
            client.api.connect_container_to_network("box", name)
    assert client.api.create_container("busybox", host_config=client.api.create_host_config(network_mode="lan"))["Id"]
    assert client.networks.prune() == {"NetworksDeleted": ["back", "old"]}


def test_container_is_created_with_cluster_network_attachment(
    web: WebHarness, engine: EngineStub, client: docker.DockerClient
) -> None:
    client.networks.create("shop", driver="overlay", attachable=True)
    node = web.server.state.nodes[web.server.node]
    able = replace(node.description, engine=EngineDescription(plugins=(NodeCapability.OVERLAY,)))
    web.server.commit(build_update_op(replace(node, description=able)))

    def create(image: str) -> None:
        config = client.api.create_host_config(network_mode="shop")
        client.api.create_container(image, host_config=config, name="dump")

    create("busybox")
    create_request = json.loads(engine.bodies["POST /containers/create"])
    (network,), (task,) = web.server.state.networks.values(), web.server.state.tasks.values()
    assert create_request["HostConfig"]["NetworkMode"] == f"swarmbus-{network.id}"
    assert create_request["HostConfig"]["Dns"] == ["10.0.0.254"]
    assert create_request["Labels"]["swarmbus.guest.id"] == task.id
    assert not client.services.list(), "the placeholder service must be hidden"
    engine.rejects_containers = True
    with pytest.raises(NotFound, match="No such image"):
        create("missing")
    assert len(web.server.state.services) == 1, "a failed creation must release its attachment"


@needs_docker
@pytest.mark.parametrize("has_engine", [True, False])
def test_service_can_use_builtin_engine_network(web: WebHarness, tmp_path: Path, has_engine: bool) -> None:
    if not has_engine:
        (tmp_path / "engine.sock").unlink()
    done = web.docker("service", "create", "-d", "-q", "--name", "web", "--network", "host", "nginx")
    assert done.returncode == 0, done.stderr
    (service,) = web.server.state.services.values()
    assert service.spec.task.driver_options == {"network": "host"}


@needs_docker
def test_stack_can_use_engine_bridge_as_external_network(web: WebHarness, tmp_path: Path) -> None:
    (tmp_path / "stack.yaml").write_text(
        "version: '3.9'\nservices: {a: {image: nginx}}\nnetworks: {default: {external: true, name: lan}}\n"
    )
    done = web.docker("stack", "deploy", "--resolve-image", "never", "-c", str(tmp_path / "stack.yaml"), "app")
    assert done.returncode == 0, done.stderr
    assert [each.spec.annotations.name for each in web.server.state.networks.values()] == ["lan"]


@needs_docker
def test_service_on_local_bridge_network_gets_separate_bridge_on_each_node(web: WebHarness, engine: EngineStub) -> None:
    for name in ("web", "more"):
        done = web.docker("service", "create", "-d", "-q", "--name", name, "--network", "lan", "nginx")
        assert done.returncode == 0, done.stderr
        assert "on network lan, only tasks on the same node can reach each other" in done.stderr
    (network,) = web.server.state.networks.values()
    assert (network.spec.annotations.name, network.spec.driver.name) == ("lan", "bridge")
    assert {each.spec.task.networks[0].target for each in web.server.state.services.values()} == {network.id}
    assert "is in use by service" in web.docker("network", "rm", "lan").stderr
    assert not [each for each in engine.requests if each.startswith("DELETE")], "neither network may be removed"
    assert web.docker("service", "rm", "web", "more").returncode == 0
    assert web.docker("network", "rm", NETWORK["Id"]).returncode == 0
    assert f"DELETE /networks/{NETWORK['Id']}" in engine.requests
    assert not web.server.state.networks, "both networks must be removed"


def test_volume_requests_are_proxied_to_docker_engine_except_for_cluster_volumes(
    engine: EngineStub, client: docker.DockerClient
) -> None:
    assert client.volumes.create("more").name == "more"
    assert [each.name for each in client.volumes.list()] == ["files"]
    assert client.volumes.get("files").attrs["Driver"] == "local"
    with pytest.raises(NotFound):
        client.volumes.get("nope")


def test_engine_and_cluster_events_share_one_stream(client: docker.DockerClient) -> None:
    events = client.events(decode=True)
    try:
        assert next(events)["Type"] == "container"
        client.services.create("nginx", name="web")
        assert next(events)["Type"] == "service"
    finally:
        events.close()


@pytest.mark.parametrize("filters", [{"type": ["service", "node"]}, {"scope": "swarm"}])
def test_event_stream_filtered_to_cluster_events_does_not_contact_docker_engine(
    engine: EngineStub, client: docker.DockerClient, filters: dict[str, object]
) -> None:
    engine.is_stalled = True
    events = client.events(decode=True, filters=filters)
    try:
        client.services.create("nginx", name="web")
        assert next(events)["Type"] == "service"
    finally:
        events.close()


def test_hijacked_connection_relays_both_directions_until_closed(web: WebHarness) -> None:
    with dial(web) as connected:
        connected.sendall(
            b"POST /v1.41/containers/box/attach?stream=1 HTTP/1.1\r\nHost: x\r\n"
            b"Connection: Upgrade\r\nUpgrade: tcp\r\nContent-Length: 0\r\n\r\n"
        )
        seen = b""
        while not seen.endswith(b"$ "):
            seen += connected.recv(1024)
        assert seen.startswith(b"HTTP/1.1 101 ")
        connected.sendall(b"ls\n")
        assert connected.recv(1024) == b"LS\n"
        connected.shutdown(socket.SHUT_WR)
        assert read_all(connected) == b"bye"


def test_chunked_upload_reaches_engine_intact(web: WebHarness) -> None:
    with dial(web) as connected:
        connected.sendall(b"POST /build HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n")
        for _ in range(20):
            connected.sendall(f"{len(CHUNK):x}\r\n".encode() + CHUNK + b"\r\n")
        connected.sendall(b"0\r\n\r\n")
        assert b"2000000 bytes" in read_all(connected)


def test_connection_closes_after_each_request(web: WebHarness) -> None:
    for path in ("/containers/json", "/services"):
        with dial(web) as connected:
            connected.sendall(f"GET {path} HTTP/1.1\r\nHost: x\r\nConnection: keep-alive\r\n\r\n".encode())
            assert read_all(connected).startswith(b"HTTP/1.1 200 "), "the connection must close after the response"


@needs_root
@pytest.mark.usefixtures("traversable_dir")
def test_user_without_permission_on_docker_socket_cannot_reach_engine_through_proxy(
    web: WebHarness, engine: EngineStub, tmp_path: Path
) -> None:
    (tmp_path / "engine.sock").chmod(0o600)
    Path(web.docker_socket).chmod(0o666)

    def get_as_other_user(path: str) -> str:
        with as_unprivileged_user():
            connected = dial(web)
        with connected:
            connected.sendall(f"GET {path} HTTP/1.1\r\nHost: x\r\n\r\n".encode())
            return read_all(connected).decode()

    assert "HTTP/1.1 200" in get_as_other_user("/services")
    assert "HTTP/1.1 501" in get_as_other_user("/containers/json")
    assert '"Containers":0' in get_as_other_user("/info")
    assert "files" not in get_as_other_user("/volumes")
    assert "HTTP/1.1 404" in get_as_other_user("/containers/box/json")
    assert engine.requests == []
    (tmp_path / "engine.sock").chmod(0o666)
    assert "HTTP/1.1 200" in get_as_other_user("/containers/json")


def test_container_request_suggests_engine_addr_flag_when_docker_engine_is_missing(tmp_path: Path) -> None:
    web = WebHarness(tmp_path, docker_socket=str(tmp_path / "none.sock"))
    try:
        with dial(web) as connected:
            connected.sendall(b"GET /containers/json HTTP/1.1\r\nHost: x\r\n\r\n")
            response = read_all(connected)
    finally:
        web.close()
    assert response.startswith(b"HTTP/1.1 501 ")
    assert b"--engine-addr" in response
