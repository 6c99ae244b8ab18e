"""Tests the checks and the listed changes of ``swarmctl import docker --rollback``, and leaving the cluster after it."""

from __future__ import annotations

import asyncio
import base64
import json
import socket
import subprocess
import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.control import nodes
from swarmbus.dispatcher.core.control.secrets_configs import CONFIGS, SECRETS, rotate_secret_or_config
from swarmbus.features.swarm_migration.core import standby
from swarmbus.features.swarm_migration.core.responses import PortCheck, list_failures
from swarmbus.features.swarm_migration.workflows import cutover, probes
from swarmbus.features.swarm_migration.workflows.cutover import Cutover
from swarmbus.kit.errors import FailedPrecondition, Unavailable
from swarmbus.kit.messages.control import DepartRequest, RemoveNodeRequest
from swarmbus.kit.model import specs
from swarmbus.kit.model.ids import NodeId, SecretId
from swarmbus.kit.model.objects import Secret
from swarmbus.kit.model.port_responses import HttpResult, Reach
from swarmbus.kit.model.published_addresses import PublishedAddress
from swarmbus.kit.model.scaling_specs import Autoscale, ScaleStatus, ScaleTarget
from swarmbus.kit.model.specs import PortConfig
from swarmbus.kit.model.states import NodeState
from swarmbus.kit.state.transaction import build_remove_op, build_update_op, create
from swarmbus.releases.workflows.rollout import http_check
from tests.shell.swarm_migration.test_stack_migration import (
    APPLY,
    BIND,
    PORT,
    ROLLBACK,
    VOLUME,
    Clusters,
    _act_before,
    both,
)
from tests.support.running import run_async

__all__ = ["both"]

N2 = NodeId("n2")
RESUMED = "stack shop was not returned, and runs in swarmbus as before"


class Site(ThreadingHTTPServer):
    """The published port of shop_web in Docker Swarm. With the status 0, it closes each connection."""

    status = 200

    def __init__(self) -> None:
        site, self.paths = self, list[str]()

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                site.paths.append(self.path)
                if site.status:
                    self.send_response(site.status)
                    self.end_headers()

            def log_message(self, *_: Any) -> None:
                return

        super().__init__(("127.0.0.1", 0), Handler)


@pytest.fixture
def site(both: Clusters, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    monkeypatch.setattr("swarmbus.features.swarm_migration.core.responses.get_deadline", lambda *_: 0.0)
    both.run_loop = run_async  # The site has a real socket.
    with Site() as server:
        both.original["shop_web"]["EndpointSpec"] = {"Ports": [{**PORT, "PublishedPort": server.server_port}]}
        both.docker.nodes[0]["Status"]["Addr"] = "127.0.0.1"
        thread = threading.Thread(target=server.serve_forever, args=(0.05,), name="site")
        thread.start()
        yield server
        server.shutdown()
        thread.join()


def respond_in_swarmbus(monkeypatch: pytest.MonkeyPatch, status: int) -> None:
    async def check_port(*_: object) -> HttpResult:
        return HttpResult("/", status)

    monkeypatch.setattr(http_check, "check_port", check_port)


def change_container(both: Clusters, name: str, **fields: Any) -> None:
    spec = both.swarm.service(name).spec
    container = replace(spec.task.container, **fields)
    both.swarm.update_service(name, replace(spec, task=replace(spec.task, container=container)))
    both.swarm.advance_time(60)


@pytest.mark.parametrize(("status", "text"), [(500, "GET /up returned 500"), (0, "GET /up got no response")])
def test_return_resumes_in_swarmbus_when_site_is_down(both: Clusters, site: Site, status: int, text: str) -> None:
    assert both.run(*APPLY), both.output
    change_container(both, "shop_web", image="app:2")
    site.status = status
    assert not both.run(*ROLLBACK, "--check-path=/up")
    assert text in both.output
    assert RESUMED in both.output
    assert "runs in Docker Swarm" not in both.output
    assert not both.docker.tasks
    assert [both.list_hosts(name) for name in both.original] == [["n1", "n2"], ["n2"], ["n1", "n2"]]
    assert both.swarm.service("shop_web").spec.task.container.image == "app:2"
    site.status = 200
    assert both.run(*ROLLBACK), both.output
    both.check_runs_in_docker()


def test_failed_return_stays_in_docker_swarm_when_site_was_down_here_too(
    both: Clusters, site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert both.run(*APPLY), both.output
    respond_in_swarmbus(monkeypatch, 500)
    site.status = 503
    for _ in "restores the services", "finds them restored":
        assert not both.run(*ROLLBACK)
        assert "stays in Docker Swarm, and doesn't work" in both.output
        both.check_runs_in_docker()
    assert both.run(*ROLLBACK, "--check-path=none"), both.output


def test_return_only_warns_about_port_that_did_not_respond_before_migration(both: Clusters, site: Site) -> None:
    site.status = 0
    assert both.run("--apply", "--stable=0s"), both.output
    assert both.run(*ROLLBACK), both.output
    assert f"warning: shop_web port {site.server_port}: GET / got no response" in both.output


def test_return_after_failed_migration_does_not_report_site_that_is_down(
    both: Clusters, site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    respond_in_swarmbus(monkeypatch, 500)
    both.hook = lambda: setattr(site, "status", 200 if both.docker.tasks and not site.paths else 500)
    assert not both.run("--apply", "--stable=0s")
    assert "stays in Docker Swarm, and doesn't work" in both.output
    both.check_runs_in_docker()


def test_migration_fails_when_host_port_gets_worse(both: Clusters, site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    both.original["shop_web"]["EndpointSpec"]["Ports"][0]["PublishMode"] = "host"
    respond_in_swarmbus(monkeypatch, 500)
    assert not both.run("--apply", "--stable=0s")
    assert f"does not work in swarmbus: shop_web port {site.server_port}: GET / returned 500" in both.output
    both.check_runs_in_docker()


def test_return_resumes_in_swarmbus_when_tasks_crash(both: Clusters, monkeypatch: pytest.MonkeyPatch) -> None:
    assert both.run(*APPLY), both.output
    both.docker.crashes["shop_db"] = -1
    original = both.docker.services["shop_db"]["Spec"]["TaskTemplate"]["ContainerSpec"]
    monkeypatch.setattr("swarmbus.features.swarm_migration.workflows.cutover.WAIT_S", 2.0)
    assert not both.run(*ROLLBACK, "--stable=100ms")
    assert RESUMED in both.output
    both.check_runs_in_swarmbus()
    assert both.docker.services["shop_db"]["Spec"]["TaskTemplate"]["ContainerSpec"] == original


def add_files(both: Clusters) -> None:
    """Give shop_web and shop_db a secret, and shop_web a config."""
    file = {"UID": "0", "GID": "0", "Mode": 0o444}
    both.docker.lists["secrets"] = [{"ID": "s", "Spec": {"Name": "password"}}]
    both.docker.lists["configs"] = [{"ID": "c", "Spec": {"Name": "page", "Data": base64.b64encode(b"one").decode()}}]
    web, db = (both.original[name]["TaskTemplate"]["ContainerSpec"] for name in ("shop_web", "shop_db"))
    for container in web, db:
        container["Secrets"] = [{"SecretID": "s", "SecretName": "password", "File": {"Name": "password", **file}}]
    web["Configs"] = [{"ConfigID": "c", "ConfigName": "page", "File": {"Name": "/etc/page", **file}}]
    spec = specs.SecretSpec(annotations=specs.Annotations(name="password"), data=b"one")
    both.swarm.write(create(Secret(id=SecretId("first"), spec=spec)))


def rotate(both: Clusters, kind: Any, name: str, data: bytes, version: str) -> None:
    result, _ = rotate_secret_or_config(both.swarm.state, kind, name, data, "", version, both.swarm.now)
    both.swarm.write(*result.ops)
    both.swarm.advance_time(60)


def test_return_lists_rotated_secret_and_config_until_they_are_copied(both: Clusters) -> None:
    add_files(both)
    rotate(both, SECRETS, "password", b"fixed before the migration", "v2")
    assert both.run(*APPLY), both.output
    rotate(both, CONFIGS, "page", b"one", "same")
    assert both.run("--rollback")
    assert "changed" not in both.output.replace("nothing was changed", "")
    rotate(both, SECRETS, "password", b"two", "v3")
    rotate(both, CONFIGS, "page", b"two", "v4")
    assert both.run("--rollback")
    update = "    docker service update --detach --secret-rm password --secret-add source=password-v3,target=password,"
    assert both.output.count("cat /run/secrets/password | docker secret create ") == 1
    assert both.output.count(update) == 2
    assert "swarmctl exec --user 0 shop_web.1 cat /etc/page | docker config create " in both.output
    for name in "shop_web", "shop_db":
        both.docker.services[name]["Spec"]["TaskTemplate"]["ContainerSpec"]["Secrets"][0]["SecretName"] = "password-v3"
    assert both.run(*ROLLBACK), both.output
    assert "secret" not in both.output
    assert "without the changes that are listed above" in both.output


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        (
            {"image": "app:2"},
            "from the image app:2 to app:1:\n    docker service update --detach --image app:2 shop_web",
        ),
        ({"image": "hub.example/app:1"}, "--with-registry-auth --image hub.example/app:1 shop_web"),
        ({"args": ("serve", "a b"), "read_only": True}, "--read-only=true shop_web"),
        ({"stop_grace_period_s": 30.0}, "--stop-grace-period=30.0s"),
        ({"shm_size_bytes": 1 << 26}, "changed settings: shm-size; if Docker Swarm supports them"),
    ],
)
def test_return_lists_changed_setting(both: Clusters, fields: dict[str, Any], text: str) -> None:
    assert both.run(*APPLY), both.output
    change_container(both, "shop_web", **fields)
    assert both.run("--rollback"), both.output
    assert text in both.output
    assert both.output.count("\nwarning: ") == 1


def test_return_lists_changed_replicas_and_ports(both: Clusters) -> None:
    assert both.run(*APPLY), both.output
    spec = both.swarm.service("shop_web").spec
    endpoint = replace(spec.endpoint, ports=(replace(spec.endpoint.ports[0], published_port=9090),))
    both.swarm.update_service("shop_web", replace(spec, mode=specs.Replicated(replicas=3), endpoint=endpoint))
    assert both.run("--rollback"), both.output
    assert "docker service scale shop_web=3" in both.output
    assert "--publish-rm published=8080,target=80,protocol=tcp,mode=ingress --publish-add published=9090" in both.output


def leave(both: Clusters) -> str:
    """Return the volumes that the cluster abandons if n2 leaves. Raises FailedPrecondition."""
    nodes.drain_and_demote_node(both.swarm.state, N2, None, last_images="")
    request = DepartRequest(is_stopped=True, keeps_volumes=True)
    return nodes.remove_stopped_node(both.swarm.state, N2, request, None, both.swarm.now)[1]


def test_node_with_data_leaves_only_after_return(both: Clusters) -> None:
    both.docker.add("shop_files", BIND)
    assert both.run(*APPLY), both.output
    with pytest.raises(FailedPrecondition, match="has the last copy of data"):
        leave(both)
    assert both.run(*ROLLBACK), both.output
    assert not leave(both)


@pytest.mark.parametrize(
    ("change", "text"),
    [
        (lambda both, spec: both.swarm.create_service(spec), "remove the services that still use it: report"),
        (lambda both, _: both.swarm.remove_service("shop_db"), "to abandon it, which deletes no Docker volume"),
    ],
)
def test_node_cannot_leave_when_volume_does_not_only_belong_to_returned_stack(
    both: Clusters, change: Callable[[Clusters, specs.ServiceSpec], object], text: str
) -> None:
    assert both.run(*APPLY), both.output
    spec = both.swarm.service("shop_db").spec
    assert both.run(*ROLLBACK), both.output
    change(both, replace(spec, annotations=specs.Annotations(name="report"), mode=specs.Replicated(replicas=0)))
    with pytest.raises(FailedPrecondition, match=text):
        leave(both)


FINISH = "`swarmctl import docker --stack shop --rollback --apply`"


def interrupt() -> None:
    raise Unavailable("the connection was lost")


@pytest.mark.parametrize("mount", [VOLUME, BIND], ids=["volume", "directory"])
def test_node_with_data_cannot_leave_after_interrupted_return(
    both: Clusters, monkeypatch: pytest.MonkeyPatch, mount: dict[str, str]
) -> None:
    both.original["shop_db"]["TaskTemplate"]["ContainerSpec"]["Mounts"] = [mount]
    if mount is BIND:
        both.swarm.write(*map(build_remove_op, both.swarm.state.local_volumes.values()))
    for _ in "first return", "a return after another migration":
        assert both.run(*APPLY), both.output
        _act_before(monkeypatch, Cutover, "_check_writers", interrupt)
        assert not both.run(*ROLLBACK)
        with pytest.raises(FailedPrecondition, match=FINISH):
            leave(both)
        assert both.run(*ROLLBACK), both.output
        assert not leave(both)


def test_node_with_data_cannot_be_removed_after_interrupted_second_migration(
    both: Clusters, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert both.run(*APPLY), both.output
    assert both.run(*ROLLBACK), both.output
    monkeypatch.setattr(Cutover, "_check_writers", lambda *_, **__: interrupt())
    assert not both.run(*APPLY)
    node = both.swarm.state.nodes[N2]
    both.swarm.change_node(N2, status=replace(node.status, state=NodeState.DOWN))
    with pytest.raises(FailedPrecondition, match=FINISH):
        nodes.remove_node(both.swarm.state, RemoveNodeRequest(node_id=N2), None, both.swarm.now)


def test_node_with_data_cannot_leave_after_interrupted_resume(
    both: Clusters, site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert both.run(*APPLY), both.output
    site.status = 500
    _act_before(monkeypatch, cutover, "roll_out_specs", interrupt)
    assert not both.run(*ROLLBACK)
    with pytest.raises(FailedPrecondition, match=FINISH):
        leave(both)


def test_repeated_return_confirms_return_of_earlier_release(both: Clusters) -> None:
    assert both.run(*APPLY), both.output
    assert both.run(*ROLLBACK), both.output
    both.swarm.update_service("shop_db", standby.to_standby(both.swarm.service("shop_db").spec, 0))
    with pytest.raises(FailedPrecondition, match=FINISH):
        leave(both)
    assert both.run(*ROLLBACK), both.output
    assert not leave(both)


def publish_closed_port(both: Clusters, closed: socket.socket, name: str = "shop_web") -> None:
    """Publish a port that gets only a connection check, and that is closed in Docker Swarm."""
    closed.bind(("127.0.0.1", 0))
    both.docker.nodes[1]["Status"]["Addr"] = "127.0.0.1"
    port = {**PORT, "TargetPort": 443, "PublishedPort": closed.getsockname()[1]}
    both.original[name]["EndpointSpec"]["Ports"].append(port)


@pytest.mark.parametrize("was_working", [True, False])
@pytest.mark.parametrize("problem", ["timeout", "refused"])
def test_return_without_baseline_fails_when_site_is_down(
    both: Clusters, site: Site, monkeypatch: pytest.MonkeyPatch, problem: str, *, was_working: bool
) -> None:
    async def time_out(*_: object) -> HttpResult:
        return HttpResult("/", detail="timed out", is_timed_out=True)

    with socket.socket() as closed:
        if problem == "refused":
            both.original["shop_web"]["EndpointSpec"]["Ports"].clear()
            publish_closed_port(both, closed)
        else:
            monkeypatch.setattr(probes, "_send_directly", time_out)
        assert both.run(*APPLY), both.output
        respond_in_swarmbus(monkeypatch, 200 if was_working else 500)
        for _ in range(2):
            assert not both.run(*ROLLBACK)
            assert (RESUMED if was_working else "stays in Docker Swarm, and doesn't work") in both.output


def test_return_uses_swarmbus_as_baseline_for_port_that_was_down_before_migration(
    both: Clusters, site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    site.status = 0
    respond_in_swarmbus(monkeypatch, 200)
    assert both.run("--apply", "--stable=0s"), both.output
    assert not both.run(*ROLLBACK)
    assert RESUMED in both.output


@pytest.mark.parametrize("name", ["shop_web", "shop_db"])
@pytest.mark.parametrize("is_used", [True, False])
def test_return_accepts_closed_port_of_working_site_unless_baseline_has_it(
    both: Clusters, site: Site, monkeypatch: pytest.MonkeyPatch, name: str, *, is_used: bool
) -> None:
    with socket.socket() as closed:
        publish_closed_port(both, closed, name)
        assert both.run(*APPLY), both.output
        if is_used:
            respond_in_swarmbus(monkeypatch, 200)
        assert both.run(*ROLLBACK) is not is_used, both.output


def test_return_checks_site_although_unrelated_service_is_unstable(
    both: Clusters, site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    both.docker.add("shop_worker")
    assert both.run(*APPLY), both.output
    both.swarm.update_service(
        "shop_worker", replace(both.swarm.service("shop_worker").spec, mode=specs.Replicated(replicas=0))
    )
    both.swarm.advance_time(60)
    both.docker.crashes["shop_worker"], site.status = -1, 500
    monkeypatch.setattr("swarmbus.features.swarm_migration.workflows.cutover.WAIT_S", 2.0)
    assert not both.run(*ROLLBACK, "--stable=100ms")
    for text in "shop_worker did not keep running", "GET / returned 500", RESUMED:
        assert text in both.output


def test_return_resumes_service_that_was_asleep(both: Clusters, site: Site) -> None:
    assert both.run(*APPLY), both.output
    autoscale = Autoscale(min_replicas=0, max_replicas=2, targets=(ScaleTarget(metric="requests", value=20),))
    spec = both.swarm.service("shop_web").spec
    both.swarm.update_service("shop_web", replace(spec, autoscale=autoscale))
    service = both.swarm.service("shop_web")
    both.swarm.write(build_update_op(replace(service, scale=ScaleStatus(replicas=0))))
    both.swarm.advance_time(60)
    assert not both.list_hosts("shop_web")
    site.status = 500
    assert not both.run(*ROLLBACK)
    assert RESUMED in both.output
    assert both.swarm.service("shop_web").spec.autoscale == autoscale


@pytest.mark.parametrize("change", ["none", "rotated", "rotated, and services removed", "recreated"])
def test_second_return_lists_secret_that_first_return_did_not_copy(both: Clusters, change: str) -> None:
    add_files(both)
    assert both.run(*APPLY), both.output
    if change.startswith("rotated"):
        rotate(both, SECRETS, "password", b"two", "v2")
    assert both.run(*ROLLBACK), both.output
    for name in () if change in {"none", "rotated"} else ("shop_web", "shop_db"):
        both.swarm.remove_service(name)
    both.swarm.advance_time(60)
    if change == "recreated":
        first = both.swarm.state.secrets[SecretId("first")]
        both.swarm.write(build_remove_op(first))
        both.swarm.write(create(Secret(id=SecretId("other"), spec=replace(first.spec, data=b"two"))))
    assert both.run(*APPLY), both.output
    assert both.run("--rollback"), both.output
    assert ("secret password has changed" in both.output) is (change != "none")


def test_return_prints_no_environment_value(both: Clusters) -> None:
    assert both.run(*APPLY), both.output
    change_container(both, "shop_web", env=("db.password=hunter2", "db_password=hunter3"))
    assert both.run("--rollback"), both.output
    assert "hunter" not in both.output
    assert "`swarmctl service inspect --json shop_web`" in both.output
    (line,) = (each for each in both.output.splitlines() if "--env-add" in each)
    command = ("/bin/sh", "-c", line.replace("docker", "printf '%s\\n'", 1))
    assert subprocess.run(command, env={}, capture_output=True, check=False).returncode
    printed = subprocess.check_output(command, env={"shop_web_db_password": "a b", "shop_web_db_password_": ""})
    assert b"\n--env-add=db.password=a b\n--env-add=db_password=\nshop_web\n" in printed


@pytest.mark.parametrize("was_refused", [False, True])
@pytest.mark.parametrize("error", [TimeoutError, ConnectionRefusedError])
def test_return_fails_for_silent_port_only_if_this_host_could_reach_it_before(
    monkeypatch: pytest.MonkeyPatch, error: type[OSError], was_refused: bool
) -> None:
    async def connect(*_: object) -> None:
        raise error

    monkeypatch.setattr(probes.asyncio, "open_connection", connect)
    address = PublishedAddress(service="web", port=PortConfig(target_port=80), host="h2", is_http=True)
    check = PortCheck(
        address=address,
        path="/",
        deadline_s=1,
        before=Reach.RESPONDED,
        was_refused=was_refused,
        endpoints=(("h2", 80),),
    )
    failures = list_failures(run_async(probes.send_checks(None, [check], 1)))
    assert bool(failures) == (error is ConnectionRefusedError or not was_refused)


@pytest.mark.parametrize(("second", "reach"), [("closed", Reach.REFUSED), ("silent", Reach.CONNECTED)])
def test_silent_port_in_docker_swarm_is_open_only_when_second_connection_stays_open(second: str, reach: Reach) -> None:
    writers: list[asyncio.StreamWriter] = []

    def accept(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Act as Docker's proxy on a busy host, which doesn't close the first connection in time."""
        writers.append(writer)
        if len(writers) == 2 and second == "closed":
            writer.close()

    async def check_port() -> HttpResult:
        address = PublishedAddress(service="web", port=PortConfig(target_port=9229), host="", is_http=False)
        async with await asyncio.start_server(accept, "127.0.0.1", 0) as server:
            check = PortCheck(address=address, path="", deadline_s=1, endpoints=(server.sockets[0].getsockname(),))
            [(_, result)] = await probes.send_checks(None, [check], 60)
            for writer in writers:
                writer.close()
        return result

    assert run_async(check_port()).reach is reach


def test_return_is_blocked_until_user_removes_protection_of_port(both: Clusters) -> None:
    assert both.run(*APPLY), both.output
    spec = both.swarm.service("shop_web").spec
    ports = tuple(replace(each, ingress=specs.IngressConfig(allow=("10.0.0.0/8",))) for each in spec.endpoint.ports)
    both.swarm.update_service("shop_web", replace(spec, endpoint=replace(spec.endpoint, ports=ports)))
    assert not both.run(*ROLLBACK)
    assert "Docker Swarm would publish it without allow=10.0.0.0/8 on port 80" in both.output
    both.swarm.update_service("shop_web", spec, knows_port_policies=True, drops_protections=True)
    assert both.run(*ROLLBACK), both.output


def test_return_is_rejected_when_replaced_image_was_pruned(both: Clusters) -> None:
    assert both.run(*APPLY), both.output
    both.docker.is_pruned = True
    assert both.run("--rollback"), both.output
    service = both.swarm.service("shop_web")
    task = replace(service.spec.task, container=replace(service.spec.task.container, image="app:2"))
    both.swarm.write(build_update_op(replace(service, spec=replace(service.spec, task=task))))
    assert not both.run(*ROLLBACK)
    assert "its old image app:1 is not on this host" in both.output
    both.check_runs_in_swarmbus()
    both.docker.is_pruned = False
    assert both.run(*ROLLBACK), both.output


@pytest.mark.parametrize(("source", "name"), [("data", "data"), ("h-{{.Node.Hostname}}", "h-n2")])
@pytest.mark.parametrize("has_slots", [True, False])
def test_return_is_rejected_when_engine_lacks_volume(both: Clusters, source: str, name: str, has_slots: bool) -> None:
    both.docker.services["shop_db"]["Spec"]["TaskTemplate"]["ContainerSpec"]["Mounts"][0]["Source"] = source
    assert both.run(*APPLY), both.output
    if not has_slots:
        labels = both.docker.services["shop_db"]["Spec"]["Labels"]
        labels[standby.RECORD_LABEL] = json.dumps(json.loads(labels[standby.RECORD_LABEL]) | {"slots": []})
    both.docker.lists["info"] = {"Name": "n2"}
    assert not both.run(*ROLLBACK)
    assert f"no host has its volume {name if has_slots else name.replace('n2', 'n1')};" in both.output
    both.check_runs_in_swarmbus()
    both.docker.lists["volumes"] = {"Volumes": [{"Name": name}]}
    assert both.run(*ROLLBACK), both.output


def test_return_is_rejected_when_docker_swarm_nodes_accept_no_tasks(both: Clusters) -> None:
    for node in both.docker.nodes:
        node["Spec"]["Availability"] = "pause"
    assert both.run(*APPLY), both.output
    assert "it cannot return to Docker Swarm if its verification fails" in both.output
    assert not both.run(*ROLLBACK)
    assert all(each in both.output for each in ("its data is on host n2", "no Docker Swarm node accepts tasks"))
