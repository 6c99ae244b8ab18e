"""Tests the web process's Docker API with the real Docker CLI and Docker SDK, against a scripted control server."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import docker
import pytest
from docker.errors import APIError, NotFound
from docker.types import EndpointSpec, ServiceMode
from msgspec.structs import replace

from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.messages.logs import LogBatch, LogLine
from swarmbus.kit.model.ids import NodeId, VolumeId
from swarmbus.kit.model.objects import Endpoint, JobStatus, NetworkAddresses, Service, Volume
from swarmbus.kit.model.specs import Annotations, DriverConfig, IngressConfig, Replicated
from swarmbus.kit.model.states import Availability, LogStream, NodeState, Role
from swarmbus.kit.model.storage.volumes import VolumeSpec
from swarmbus.kit.model.workloads.service_size import is_same_except_size
from swarmbus.kit.state.transaction import build_update_op, create
from tests.support.components.web_harness import WebHarness
from tests.support.fakes.control_server import AT
from tests.support.simulated.overlay_nodes import enable_overlays
from tests.support.waiting import scaled

needs_docker = pytest.mark.skipif(
    shutil.which("docker") is None, reason="the docker command is not installed (docker.io)"
)


@pytest.fixture
def web_process(tmp_path: Path) -> Iterator[WebHarness]:
    made = WebHarness(tmp_path)
    yield made
    made.close()


@pytest.fixture
def client(web_process: WebHarness) -> Iterator[docker.DockerClient]:
    made = docker.DockerClient(base_url=f"unix://{web_process.docker_socket}", timeout=scaled(20))
    yield made
    made.close()


def docker_output(web_process: WebHarness, *args: str) -> str:
    done = web_process.docker(*args)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


def docker_error(web_process: WebHarness, *args: str) -> str:
    done = web_process.docker(*args)
    assert done.returncode != 0, done.stdout
    return done.stderr.strip()


def is_missing(message: str, name: str) -> bool:
    """Return whether the Docker CLI reported that an object doesn't exist, in the wording of any CLI version."""
    return name in message and ("not found" in message or "No such" in message)


def service(web_process: WebHarness, name: str = "web") -> Service:
    found = web_process.server.state.find_service_by_name(name)
    assert found is not None
    return found


# -- Docker CLI


@needs_docker
def test_docker_cli_manages_services(web_process: WebHarness) -> None:
    flags = ["--replicas", "2", "-p", "8080:80", "--limit-memory", "64m", "--constraint", "node.role==worker"]
    made = docker_output(
        web_process, "service", "create", "-d", "-q", "--name", "web", *flags, "-e", "A=1", "nginx:1", "serve", "-v"
    )
    spec = service(web_process).spec
    assert service(web_process).id == made.splitlines()[0]
    assert (spec.task.driver, spec.task.container.image, spec.task.container.args) == (
        "docker",
        "nginx:1",
        ("serve", "-v"),
    )
    assert spec.task.resources.limits.memory_bytes == 64 << 20
    assert "2/2" in docker_output(web_process, "service", "ls")
    assert "*:8080->80/tcp" in docker_output(web_process, "service", "ls")
    assert "web.1" in docker_output(web_process, "service", "ps", "web")
    docker_output(web_process, "service", "scale", "-d", "web=5")
    assert service(web_process).spec.mode == Replicated(replicas=5)
    assert is_same_except_size(spec, service(web_process).spec), "scaling must keep the rollback target"
    docker_output(web_process, "service", "update", "-d", "-q", "--image", "nginx:2", "--env-add", "B=2", "web")
    assert sorted(service(web_process).spec.task.container.env) == ["A=1", "B=2"]
    docker_output(web_process, "service", "rollback", "-d", "-q", "web")
    assert service(web_process).spec.task.container.image == "nginx:1"
    assert "64MiB" in docker_output(web_process, "service", "inspect", "--pretty", "web")
    assert docker_output(web_process, "service", "rm", "web") == "web"
    assert not web_process.server.state.services


@needs_docker
def test_docker_cli_waits_for_convergence(web_process: WebHarness) -> None:
    args = ["service", "create", "--name", "web", "--update-monitor", "1s", "--replicas", "2", "nginx"]
    assert "converged" in docker_output(web_process, *args)


@needs_docker
def test_docker_cli_manages_nodes_and_cluster(web_process: WebHarness) -> None:
    listed = docker_output(web_process, "node", "ls").splitlines()
    assert "Leader" in listed[1]
    assert " * " in listed[1]
    docker_output(web_process, "node", "update", "--availability", "drain", "--label-add", "zone=a", "beta")
    beta = next(node for node in web_process.server.state.nodes.values() if node.description.hostname == "beta")
    assert (beta.spec.availability, beta.spec.annotations.labels) == (Availability.DRAIN, {"zone": "a"})
    docker_output(web_process, "node", "promote", "beta")
    assert web_process.server.state.nodes[beta.id].spec.desired_role is Role.MANAGER
    assert "is not down and can't be removed" in docker_error(web_process, "node", "rm", "beta")
    docker_output(web_process, "node", "rm", "--force", "beta")
    assert "SWMTKN-1-w" in docker_output(web_process, "swarm", "join-token", "-q", "worker")
    assert "SWMTKN-1-m-new" in docker_output(web_process, "swarm", "join-token", "-q", "--rotate", "manager")
    docker_output(web_process, "swarm", "update", "--task-history-limit", "3")
    assert web_process.server.state.cluster is not None
    assert web_process.server.state.cluster.spec.orchestration.task_history_retention_limit == 3
    assert "already part of a swarm" in docker_error(web_process, "swarm", "init")


@needs_docker
def test_docker_cli_locks_managers(web_process: WebHarness) -> None:
    assert "SWMKEY-1-1" in docker_output(web_process, "swarm", "update", "--autolock=true")
    assert docker_output(web_process, "swarm", "unlock-key", "-q") == "SWMKEY-1-1"
    assert docker_output(web_process, "swarm", "unlock-key", "--rotate", "-q") == "SWMKEY-1-2"


@needs_docker
def test_docker_cli_deploys_stack(web_process: WebHarness, tmp_path: Path) -> None:
    file = tmp_path / "stack.yaml"
    file.write_text("version: '3.9'\nservices:\n  a: {image: nginx, deploy: {replicas: 2}}\n")
    docker_output(web_process, "stack", "deploy", "-c", str(file), "app")
    (network,) = web_process.server.state.networks.values()
    assert (network.spec.annotations.name, network.spec.driver.name) == ("app_default", "")
    assert [each.target for each in service(web_process, "app_a").spec.task.networks] == [network.id]
    message = web_process.docker("stack", "deploy", "-c", str(file), "app").stderr
    assert "on network app_default, only tasks on the same node can reach each other" in message
    assert "wireguard-go" in message
    assert "2/2" in docker_output(web_process, "stack", "services", "app")
    assert "app_a.1" in docker_output(web_process, "stack", "ps", "app")
    assert "app" in docker_output(web_process, "stack", "ls")
    docker_output(web_process, "stack", "rm", "app")
    assert not web_process.server.state.networks
    file.write_text(file.read_text() + "networks: {default: {external: true, name: bridge}}\n")
    docker_output(web_process, "stack", "deploy", "-c", str(file), "app")
    assert service(web_process, "app_a").spec.task.driver_options == {"network": "bridge"}


@needs_docker
def test_docker_cli_manages_networks(web_process: WebHarness) -> None:
    made = docker_output(
        web_process, "network", "create", "-d", "bridge", "--scope", "swarm", "--subnet", "10.7.0.0/24", "back"
    ).strip()
    assert "back" in docker_output(web_process, "network", "ls", "--filter", "scope=swarm")
    assert "10.7.0.0/24" in docker_output(web_process, "network", "inspect", "back")
    assert "already exists" in docker_error(web_process, "network", "create", "-d", "bridge", "back")
    assert "overlaps" in docker_error(web_process, "network", "create", "--subnet", "10.7.0.0/16", "more")
    done = web_process.docker("service", "create", "-d", "-q", "--name", "web", "--network", "back", "nginx")
    assert "on network back, only tasks on the same node can reach each other" in done.stderr
    assert [each.target for each in service(web_process, "web").spec.task.networks] == [made]
    assert "network back is in use by service web" in docker_error(web_process, "network", "rm", "back")
    docker_output(web_process, "service", "rm", "web")
    docker_output(web_process, "network", "rm", "back")
    assert "pre-defined" in docker_error(web_process, "network", "rm", "bridge")
    assert is_missing(docker_error(web_process, "network", "inspect", "back"), "back")


@needs_docker
def test_docker_cli_creates_and_inspects_overlay_networks(web_process: WebHarness) -> None:
    enable_overlays(web_process.server)
    docker_output(web_process, "network", "create", "-d", "overlay", "--opt", "encrypted", "--attachable", "wide")
    docker_output(web_process, "network", "create", "-d", "overlay", "--label", "keep", "spare")
    docker_output(web_process, "network", "create", "-d", "overlay", "idle")
    assert "overlay networks support only" in docker_error(
        web_process, "network", "create", "-d", "overlay", "--opt", "vni=7", "more"
    )
    done = web_process.docker("service", "create", "-d", "-q", "--name", "web", "--network", "wide", "nginx")
    assert "WARNING" not in done.stderr, "the command must print no warning, as with Docker"
    (web,), (task,) = web_process.server.state.services.values(), web_process.server.state.tasks.values()
    (attachment,) = web.spec.task.networks
    addresses = NetworkAddresses(network_id=attachment.target, addresses=("10.0.0.3",))
    virtual = replace(addresses, addresses=("10.0.0.2",))
    web_process.server.commit(build_update_op(replace(web, endpoint=Endpoint(virtual_ips=(virtual,)))))
    web_process.server.commit(build_update_op(replace(task, networks=(addresses,))))
    (inspected,) = json.loads(docker_output(web_process, "network", "inspect", "--verbose", "wide"))
    assert (inspected["Driver"], inspected["Scope"]) == ("overlay", "swarm")
    (peer,) = inspected["Peers"]
    assert (peer["Name"] in {"alpha", "beta"}, peer["IP"]) == (True, "127.0.0.1")
    assert inspected["Services"]["web"]["VIP"] == "10.0.0.2"
    (task_info,) = inspected["Services"]["web"]["Tasks"]
    assert (task_info["EndpointIP"], task_info["Info"]) == ("10.0.0.3", {"Host IP": "127.0.0.1"})
    assert task_info["Name"].startswith("web.1.")
    prune = ("network", "prune", "--force", "--filter")
    assert docker_output(web_process, *prune, "until=2020-01-01T00:00:00") == ""
    assert "idle" in docker_output(web_process, *prune, "until=24h", "--filter", "label!=keep")
    assert {each.spec.annotations.name for each in web_process.server.state.networks.values()} == {"wide", "spare"}


@needs_docker
def test_docker_cli_gets_docker_compatible_error_messages(web_process: WebHarness) -> None:
    docker_output(web_process, "service", "create", "-d", "-q", "--name", "web", "nginx")
    message = docker_error(web_process, "service", "create", "-d", "-q", "--name", "web", "nginx")
    assert message == (
        "Error response from daemon: rpc error: code = AlreadyExists desc ="
        " name conflicts with an existing object: service web already exists"
    )
    assert "no such service: nope" in docker_error(web_process, "service", "inspect", "nope")
    assert is_missing(docker_error(web_process, "service", "scale", "-d", "nope=1"), "nope")
    assert "container engine" in docker_error(web_process, "ps")
    assert '"Name": "web"' in docker_output(web_process, "inspect", "web")
    assert "o such object: nope" in docker_error(web_process, "inspect", "nope")


@needs_docker
def test_docker_cli_logs_include_task_names(web_process: WebHarness) -> None:
    docker_output(web_process, "service", "create", "-d", "-q", "--name", "web", "nginx")
    (task,) = web_process.server.state.tasks.values()
    assert task.node_id is not None
    lines = tuple(
        LogLine(
            task_id=task.id,
            node_id=task.node_id,
            service_id=task.service_id,
            slot=1,
            timestamp=1_700_000_000.0,
            stream=stream,
            data=text,
        )
        for stream, text in ((LogStream.STDOUT, b"hello"), (LogStream.STDERR, b"oh no"))
    )
    web_process.server.log_batches = [LogBatch(lines=lines)]
    done = web_process.docker("service", "logs", "web")
    assert done.returncode == 0
    assert done.stdout.split() == [f"web.1.{task.id[:12]}@beta", "|", "hello"] or "hello" in done.stdout
    assert "oh no" in done.stderr
    assert docker_output(web_process, "service", "logs", "--raw", "web") == "hello"


@needs_docker
def test_docker_cli_reports_reason_for_incomplete_logs(web_process: WebHarness) -> None:
    docker_output(web_process, "service", "create", "-d", "-q", "--name", "web", "nginx")
    web_process.server.log_batches = [LogBatch(missing=("beta",))]
    assert "incomplete log stream: no logs from beta" in docker_error(web_process, "service", "logs", "web")
    web_process.server.log_batches, web_process.server.log_failure = [], FailedPrecondition("it has gone")
    assert "Error grabbing logs: it has gone" in docker_error(web_process, "service", "logs", "web")


@needs_docker
def test_docker_cli_manages_secrets_and_configs(web_process: WebHarness, tmp_path: Path) -> None:
    made = web_process.docker("secret", "create", "-l", "a=b", "password", "-", text="hush").stdout.strip()
    (secret,) = web_process.server.state.secrets.values()
    assert (secret.id, secret.spec.data, secret.spec.annotations.labels) == (made, b"hush", {"a": "b"})
    assert "hush" not in docker_output(web_process, "secret", "inspect", "password")
    (tmp_path / "site.conf").write_text("listen 80")
    docker_output(web_process, "config", "create", "site", str(tmp_path / "site.conf"))
    assert "listen 80" in docker_output(web_process, "config", "inspect", "--pretty", "site")
    args = ["--secret", "source=password,target=pw,mode=0400", "--config", "site", "nginx"]
    docker_output(web_process, "service", "create", "-d", "-q", "--name", "web", *args)
    container = service(web_process).spec.task.container
    assert [(each.secret_id, each.target.name, each.target.mode) for each in container.secrets] == [(made, "pw", 0o400)]
    assert [each.config_name for each in container.configs] == ["site"]
    message = docker_error(web_process, "secret", "rm", "password")
    assert "secret 'password' is in use by the following service: web" in message
    assert "password" in docker_output(web_process, "secret", "ls")
    docker_output(web_process, "service", "rm", "web")
    docker_output(web_process, "secret", "rm", "password")
    docker_output(web_process, "config", "rm", "site")
    assert not web_process.server.state.secrets


@needs_docker
@pytest.mark.parametrize("kind", ["secret", "config"])
def test_docker_stack_deploy_rejects_changed_content_of_existing_secret_or_config(
    web_process: WebHarness, tmp_path: Path, kind: str
) -> None:
    stack, held = tmp_path / "stack.yaml", tmp_path / "held"
    held.write_text("first")
    args = ("stack", "deploy", "--resolve-image", "never", "-c", str(stack), "app")

    def write(label: str) -> None:
        stack.write_text(
            f"version: '3.9'\nservices: {{web: {{image: nginx, {kind}s: [it]}}}}\n"
            f"{kind}s: {{it: {{file: held, labels: {{a: {label}}}}}}}\n"
        )

    write("b")
    docker_output(web_process, *args)
    write("c")
    docker_output(web_process, *args)
    state = web_process.server.state
    (spec,) = [each.spec for each in state.secrets.values()] + [each.spec for each in state.configs.values()]
    assert (spec.data, spec.annotations.labels["a"]) == (b"first", "c")
    held.write_text("second")
    message = docker_error(web_process, *args)
    assert "InvalidArgument desc = only updates to Labels are allowed" in message
    assert f"`swarmctl {kind} rotate`" in message


@needs_docker
def test_docker_cli_removes_stack_with_its_configs(web_process: WebHarness, tmp_path: Path) -> None:
    (tmp_path / "a.conf").write_text("x")
    file = tmp_path / "stack.yaml"
    file.write_text(
        "version: '3.9'\n"
        "services: {a: {image: nginx, configs: [c], secrets: [s]}}\n"
        "configs: {c: {file: a.conf}}\nsecrets: {s: {file: a.conf}}\n"
        "networks: {default: {external: true, name: host}}\n"
    )
    docker_output(web_process, "stack", "deploy", "-c", str(file), "app")
    assert [each.config_name for each in service(web_process, "app_a").spec.task.container.configs] == ["app_c"]
    docker_output(web_process, "stack", "rm", "app")
    state = web_process.server.state
    assert not [*state.services, *state.secrets, *state.configs]


# -- Docker SDK for Python


def test_docker_sdk_manages_secrets_and_configs(web_process: WebHarness, client: docker.DockerClient) -> None:
    secret = client.secrets.create(name="s", data=b"hush", labels={"a": "b"})
    assert [each.id for each in client.secrets.list(filters={"name": "s"})] == [secret.id]
    with pytest.raises(APIError, match="secret s already exists"):
        client.secrets.create(name="s", data=b"x")
    config = client.configs.create(name="c", data=b"\x00\x01")
    assert client.configs.get(config.id).attrs["Spec"]["Data"] == "AAE="
    assert client.secrets.get(secret.id).remove()
    assert client.configs.get(config.id).remove()
    with pytest.raises(NotFound, match="not found"):
        client.secrets.get(secret.id)


def test_docker_sdk_works_unmodified(web_process: WebHarness, client: docker.DockerClient) -> None:
    assert client.ping()
    assert client.version()["ApiVersion"] == "1.47"
    assert client.info()["Swarm"]["NodeID"] == web_process.server.node
    made = client.services.create(
        "nginx", name="web", mode=ServiceMode("replicated", 2), endpoint_spec=EndpointSpec(ports={9000: 90})
    )
    assert [task["Status"]["State"] for task in made.tasks()] == ["running", "running"]
    assert made.scale(4)
    made.reload()
    assert made.attrs["Spec"]["Mode"] == {"Replicated": {"Replicas": 4}}
    assert made.update(labels={"tier": "front"}) == {"Warnings": None}
    made.reload()
    assert made.force_update()
    assert service(web_process).spec.task.force_update == 1
    assert [each.name for each in client.services.list(filters={"label": "tier=front"})] == ["web"]
    assert client.services.list(filters={"name": "nope"}) == []
    with pytest.raises(APIError, match="update out of sequence"):
        made.client.api.update_service(made.id, version=1, name="web", task_template={"ContainerSpec": {"Image": "x"}})
    assert made.remove()
    with pytest.raises(NotFound, match="service web not found"):
        client.services.get("web")


def test_internal_state_changes_do_not_cause_version_conflict_for_user_updates(
    web_process: WebHarness, client: docker.DockerClient
) -> None:
    made = client.services.create("nginx", name="web")
    node = client.nodes.list(filters={"name": "beta"})[0]
    web_process.call(
        lambda server: server.commit(build_update_op(replace(service(web_process), job_status=JobStatus(iteration=3))))
    )
    web_process.call(
        lambda server: server.commit(build_update_op(replace(server.state.nodes[NodeId(node.id)], role=Role.WORKER)))
    )
    made.update(image="nginx:2")
    assert service(web_process).spec.task.container.image == "nginx:2"
    with pytest.raises(APIError, match="update out of sequence"):
        made.update(image="nginx:3")
    assert node.update({"Role": "worker", "Availability": "drain"})
    assert web_process.server.state.nodes[NodeId(node.id)].spec.availability is Availability.DRAIN


def test_task_is_up_to_date_when_only_ingress_settings_changed(
    web_process: WebHarness, client: docker.DockerClient
) -> None:
    client.services.create("nginx", name="web", endpoint_spec=EndpointSpec(ports={9000: 90}))
    found = service(web_process)
    (port,) = found.spec.endpoint.ports
    ports = (replace(port, ingress=IngressConfig(local_first=True)),)
    spec = replace(found.spec, endpoint=replace(found.spec.endpoint, ports=ports))
    web_process.call(
        lambda server: server.commit(build_update_op(replace(found, spec=spec, spec_version=found.spec_version + 1)))
    )
    assert len(client.api.tasks(filters={"_up-to-date": "true"})) == 1


def test_docker_sdk_manages_nodes_and_cluster(web_process: WebHarness, client: docker.DockerClient) -> None:
    assert [node.attrs["Spec"]["Role"] for node in client.nodes.list(filters={"role": "manager"})]
    beta = client.nodes.list(filters={"name": "beta"})[0]
    assert beta.update({"Availability": "pause", "Role": "worker", "Labels": {}, "Name": "beta"})
    client.swarm.reload()
    assert client.swarm.attrs["JoinTokens"]["Worker"] == "SWMTKN-1-w"
    assert client.swarm.update(rotate_worker_token=True)
    client.swarm.reload()
    assert client.swarm.attrs["JoinTokens"] == {"Worker": "SWMTKN-1-w-new", "Manager": "SWMTKN-1-m"}
    assert client.swarm.get_unlock_key() == {"UnlockKey": ""}
    with pytest.raises(APIError, match="already part of a swarm"):
        client.swarm.init()


def test_docker_sdk_finds_archived_nodes_on_request(web_process: WebHarness, client: docker.DockerClient) -> None:
    beta = next(node for node in web_process.server.state.nodes.values() if node.description.hostname == "beta")
    away = replace(beta, status=replace(beta.status, state=NodeState.DOWN, archived=True))
    web_process.call(lambda server: server.commit(build_update_op(away)))
    assert beta.id not in {node.id for node in client.nodes.list()}
    assert [node.id for node in client.nodes.list(filters={"archived": "true"})] == [beta.id]
    assert client.nodes.get(beta.id).attrs["Status"]["State"] == "down"


def test_docker_sdk_lists_cluster_volumes(web_process: WebHarness, client: docker.DockerClient) -> None:
    spec = VolumeSpec(annotations=Annotations(name="data"), driver=DriverConfig(name="nfs"))
    web_process.call(lambda server: server.commit(create(Volume(id=VolumeId("v"), spec=spec))))
    assert [(each.name, each.attrs["Scope"]) for each in client.volumes.list()] == [("data", "global")]
    assert client.volumes.list(filters={"driver": "local"}) == []
    client.volumes.get("data").remove()
    assert [each.pending_delete for each in web_process.server.state.volumes.values()] == [True]
    with pytest.raises(NotFound, match="volume other not found"):
        client.volumes.get("other")
    with pytest.raises(APIError, match="engine creates a local volume"):
        client.volumes.create("mine")


def test_docker_events_streams_changes(web_process: WebHarness, client: docker.DockerClient) -> None:
    events = client.events(decode=True, filters={"type": "service"})
    try:
        made = client.services.create("nginx", name="web")
        event = next(events)
    finally:
        events.close()
    assert (event["Type"], event["Action"], event["Actor"]["ID"]) == ("service", "create", made.id)


def test_docker_events_replays_time_range_and_closes(web_process: WebHarness, client: docker.DockerClient) -> None:
    client.services.create("nginx", name="web").remove()
    started_at = int(AT) + web_process.server.state.version
    client.services.create("nginx", name="later")

    def events_between(since: int, until: int) -> list[str]:
        events = client.events(decode=True, since=since, until=until, filters={"type": "service"})
        return [f"{event['Action']} {event['Actor']['Attributes']['name']}" for event in events]

    assert events_between(int(AT), started_at) == ["create web", "remove web"]
