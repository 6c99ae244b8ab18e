"""Tests responses that third-party Docker clients depend on, with the Docker SDK and raw requests against a scripted
control server.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import docker
import pytest
from docker.errors import APIError, NotFound
from docker.types import EndpointSpec, Placement, ServiceMode
from msgspec.structs import replace

from swarmbus.kit.model.objects import UpdateStatus
from swarmbus.kit.state.transaction import build_update_op
from tests.support.clients.docker_calls import make_sender
from tests.support.components.web_harness import WebHarness
from tests.support.fakes.control_server import AT, ControlServer
from tests.support.waiting import scaled


@pytest.fixture
def web(tmp_path: Path) -> Iterator[WebHarness]:
    made = WebHarness(tmp_path)
    yield made
    made.close()


@pytest.fixture
def client(web: WebHarness) -> Iterator[docker.DockerClient]:
    made = docker.DockerClient(base_url=f"unix://{web.docker_socket}", timeout=scaled(20))
    yield made
    made.close()


def create(client: docker.DockerClient, **template: object) -> Any:
    """Create a service with the low-level API, whose response includes the warnings."""
    return client.api.create_service({"ContainerSpec": {"Image": "nginx"}, **template}, name="web")


@pytest.mark.parametrize("since", [None, int(AT)])
def test_event_stream_resumes_without_gaps_after_leader_change(
    web: WebHarness, client: docker.DockerClient, since: int | None
) -> None:
    service = client.services.create("nginx", name="web")
    events = client.events(decode=True, since=since, filters={"type": "service"})
    received = (event["Action"] for event in events)

    def lead(server: ControlServer) -> None:
        server.break_watches()
        server.commit(build_update_op(replace(server.state.services[service.id], update_status=UpdateStatus())))

    try:
        assert since is None or next(received) == "create"
        web.call(lead)
        assert next(received) == "update"
        service.remove()
        assert next(received) == "remove"
    finally:
        events.close()


def test_service_update_accepts_all_valid_rollback_values(web: WebHarness, client: docker.DockerClient) -> None:
    """Docker clients send "none" since version 29, and earlier versions omit the parameter."""
    service = client.services.create("nginx:1", name="web")
    send_request = make_sender(client.api)

    def updated(image: str, rollback: str) -> int:
        service.reload()
        template = {"Name": "web", "TaskTemplate": {"ContainerSpec": {"Image": image}}}
        path = f"/services/{service.id}/update?version={service.version}&rollback={rollback}"
        return send_request("POST", path, template)[0]

    assert (updated("nginx:2", "none"), updated("nginx:3", "")) == (200, 200)
    assert updated("", "previous") == 200
    assert web.server.state.services[service.id].spec.task.container.image == "nginx:2"
    assert updated("nginx:4", "sideways") == 400


def test_events_include_changed_attributes(web: WebHarness, client: docker.DockerClient) -> None:
    service = client.services.create("nginx:1", name="web", mode=ServiceMode("replicated", 1))
    node = client.nodes.list(filters={"name": "beta"})[0]
    events = client.events(decode=True)
    received = (event["Actor"]["Attributes"] for event in events)
    try:
        service.scale(2)
        assert next(received) == {"name": "web", "replicas.old": "1", "replicas.new": "2"}
        service.reload()
        service.update(image="nginx:2")
        assert next(received) == {"name": "web", "image.old": "nginx:1", "image.new": "nginx:2"}
        found = web.server.state.services[service.id]
        web.call(lambda server: server.commit(build_update_op(replace(found, update_status=UpdateStatus()))))
        assert next(received) == {"name": "web", "updatestate.new": "updating"}
        node.update({"Role": "worker", "Availability": "drain"})
        assert next(received) == {"name": "beta", "availability.old": "active", "availability.new": "drain"}
    finally:
        events.close()


def test_unknown_constraint_key_is_accepted_with_warning(client: docker.DockerClient) -> None:
    made = create(client, Placement=Placement(constraints=["foo==bar"], preferences=[("spread", "com.example.rack")]))
    assert "no node has the key 'foo'" in made["Warnings"][0]
    assert "com.example.rack" in made["Warnings"][1]
    assert client.services.get("web").attrs["Spec"]["TaskTemplate"]["Placement"]["Constraints"] == ["foo==bar"]


def test_service_inspect_returns_spec_as_submitted_and_adds_defaults_only_on_request(
    client: docker.DockerClient,
) -> None:
    policy = {"Condition": "on-failure", "Delay": 5_000_000_000, "MaxAttempts": 5}
    service = create(client, RestartPolicy=policy)
    plain = client.api.inspect_service(service)["Spec"]
    assert plain["TaskTemplate"]["RestartPolicy"] == policy
    assert not {"UpdateConfig", "RollbackConfig"} & plain.keys()
    assert "StopGracePeriod" not in plain["TaskTemplate"]["ContainerSpec"]
    full = client.api.inspect_service(service, insert_defaults=True)["Spec"]
    assert full["TaskTemplate"]["RestartPolicy"] == {**policy, "Window": 0}
    assert full["UpdateConfig"]["Parallelism"] == full["RollbackConfig"]["Parallelism"] == 1


def test_task_filter_for_missing_service_or_node_fails(client: docker.DockerClient) -> None:
    for kind in ("service", "node"):
        with pytest.raises(NotFound, match=f"{kind} nosuch not found"):
            client.api.tasks(filters={kind: "nosuch"})


def test_unlock_key_rotation_keeps_managers_locked(client: docker.DockerClient) -> None:
    client.swarm.reload()
    client.swarm.update(autolock_managers=True)
    first = client.swarm.get_unlock_key()
    client.swarm.reload()
    assert client.api.update_swarm(client.swarm.version, rotate_manager_unlock_key=True)
    assert client.swarm.get_unlock_key() != first


def test_service_update_removes_protection_only_if_label_names_it(client: docker.DockerClient) -> None:
    labels = {"swarmbus.ingress.80.allow": "10.0.0.0/8", "swarmbus.ingress.80.forward-auth": "login:80"}
    service = client.services.create("nginx", name="web", labels=labels, endpoint_spec=EndpointSpec(ports={8080: 80}))
    for wanted in {"tier": "front"}, {"swarmbus.drop-settings": "tls"}, {"swarmbus.drop-settings": "allow"}:
        with pytest.raises(APIError, match=r"would remove allow=10\.0\.0\.0/8.* swarmbus\.drop-settings=allow"):
            service.update(labels=wanted)
    service.update(labels={"swarmbus.drop-settings": "allow,forward-auth"})
    service.reload()
    assert not service.attrs["Spec"]["Labels"]


def test_new_service_takes_protected_port_only_if_label_names_protection(client: docker.DockerClient) -> None:
    def create(name: str, labels: dict[str, str]) -> docker.models.services.Service:
        labels = {"com.docker.stack.namespace": "shop", **labels}
        return client.services.create("nginx", name=name, labels=labels, endpoint_spec=EndpointSpec(ports={8080: 80}))

    create("shop_old", {"swarmbus.ingress.80.allow": "10.0.0.0/8"}).remove()
    for wanted in {}, {"swarmbus.drop-settings": "tls"}:
        with pytest.raises(APIError, match=r"of shop_old, which moves to shop_new.* swarmbus\.drop-settings=allow"):
            create("shop_new", wanted)
    assert (
        "swarmbus.drop-settings" not in create("shop_new", {"swarmbus.drop-settings": "allow"}).attrs["Spec"]["Labels"]
    )
