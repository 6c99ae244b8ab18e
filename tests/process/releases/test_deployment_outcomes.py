"""Tests that a deployment changes nothing if it is rejected, runs in order, and succeeds only if the result works."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from swarmbus import (
    BlockingClient,
    Conflict,
    DeadlineExceeded,
    DeployFailed,
    ProgressEvent,
    deploy_directory,
    deploy_stack,
)
from tests.support.hosts.netns import BridgedHosts, unavailable_reason
from tests.support.nodes.swarm import Swarm, SwarmNode
from tests.support.waiting import scaled, wait_until

pytestmark = [
    pytest.mark.timeout(300),
    pytest.mark.skipif(bool(unavailable_reason()), reason=unavailable_reason() or "network namespaces can be made"),
]
FAST = "deploy: {update_config: {monitor: 0s}, rollback_config: {monitor: 0s}}"
SLEEP = f"x-driver: process, command: 'sleep ${{TIME:-1000}}', {FAST}"
ONCE = "deploy: {mode: replicated-job, restart_policy: {condition: none}}"
SERVER = """
import http.server, os
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(302 if self.path == "/" else int(os.environ["STATUS"]))
        self.send_header("Location", "/login")
        self.end_headers()
http.server.HTTPServer(("", int(os.environ["PORT"])), Handler).serve_forever()
"""


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SwarmNode]:
    with BridgedHosts(1) as hosts, Swarm(tmp_path_factory.mktemp("outcomes")) as swarm:
        node = swarm.node("n1")
        node.remote_api, node.wrapper = f"{hosts.address(0)}:4242", hosts.wrapper(0)
        yield node.start()


@pytest.fixture
def client(node: SwarmNode) -> Iterator[BlockingClient]:
    with node.client() as client:
        yield client


def deploy(client: BlockingClient, name: str, *services: str, **options: Any) -> None:
    deploy_stack(client, content=f"services: {{{', '.join(services)}}}", name=name, **{"stable_s": 0, **options})


def get_specs(client: BlockingClient, stack: str) -> dict[str, Any]:
    return {each.name: each.spec for each in client.services.list() if each.name.startswith(f"{stack}_")}


@pytest.mark.parametrize("job", ["release", "migrate"])
def test_stack_deploy_runs_migration_job_after_database_starts_and_before_other_updates(
    client: BlockingClient, job: str
) -> None:
    needs = "depends_on: {migrate: {condition: service_completed_successfully}}" if job == "migrate" else ""
    services = (
        f"web: {{{SLEEP}, {needs}}}",
        f"{job}: {{x-driver: process, command: [sh, -c, '${{RUN:-true}}'], depends_on: [db], {ONCE}}}",
        "db: {x-driver: process, command: sleep 1000}",
    )
    deploy(client, job, *services)
    web = get_specs(client, job)[f"{job}_web"]
    with pytest.raises(DeployFailed, match="exited with code 3") as failed:
        deploy(client, job, *services, environment={"RUN": "echo no such table; exit 3", "TIME": "2000"})
    assert "no such table" in failed.value.__notes__[0]
    assert get_specs(client, job)[f"{job}_web"] == web


def test_deployment_fails_when_concurrent_deployment_overwrites_its_service(
    client: BlockingClient, node: SwarmNode
) -> None:
    others = ["2000"]

    def deploy_another(event: ProgressEvent) -> None:
        if event.message.startswith("race_web:") and others:
            with node.client() as other:
                deploy(other, "race", f"web: {{{SLEEP}}}", environment={"TIME": others.pop()})

    with pytest.raises(Conflict, match=r"superseded|race_web"):
        deploy(client, "race", f"web: {{{SLEEP}}}", stable_s=3600, progress=deploy_another)


def test_application_is_rolled_back_after_server_error_or_early_crash(client: BlockingClient, tmp_path: Path) -> None:
    (tmp_path / "server.py").write_text(SERVER)
    process = f"x-driver: process, build: ., {FAST}"
    (tmp_path / "stack.yaml").write_text(
        f"name: shop\nservices:\n"
        f"  web: {{{process}, command: python3 server.py, ports: ['80'], environment: {{STATUS: '${{STATUS:-200}}'}}}}\n"
        f"  worker: {{{process}, command: [sh, -c, '${{WORK:-exec sleep 1000}}']}}\n"
    )
    events: list[ProgressEvent] = []
    deploy_directory(client, tmp_path, stable_s=0, progress=events.append)
    assert ProgressEvent(message="shop_web: GET /login returned 200 OK") in events
    working = get_specs(client, "shop")
    with pytest.raises(DeployFailed, match="GET /login returned 500"):
        deploy_directory(client, tmp_path, stable_s=0, environment={"STATUS": "500", "WORK": "exec sleep 2000"})
    assert get_specs(client, "shop") == working
    # This deployment only scales the worker, so undoing it must not restore the worker's earlier, failed version.
    scaled_worker = client.services.scale("shop_worker", 2).spec
    with pytest.raises(DeployFailed, match="GET /login returned 500"):
        deploy_directory(client, tmp_path, stable_s=0, environment={"STATUS": "500"})
    assert get_specs(client, "shop")["shop_worker"] == scaled_worker
    client.services.scale("shop_worker", 1)
    with pytest.raises(DeployFailed, match=r"shop_worker: failed after \d+ s"):
        deploy_directory(client, tmp_path, stable_s=60, environment={"WORK": "sleep 2; exit 1"})
    assert get_specs(client, "shop") == working


def test_old_service_is_removed_when_its_process_is_renamed_in_procfile(client: BlockingClient, tmp_path: Path) -> None:
    (tmp_path / "data").touch()
    for process in ("worker", "jobs"):
        (tmp_path / "Procfile").write_text(f"{process}: sleep 1000\n")
        deploy_directory(client, tmp_path, name="mailer", stable_s=0)
        assert list(get_specs(client, "mailer")) == [f"mailer_{process}"]


def test_deployment_fails_while_its_port_is_taken(client: BlockingClient, node: SwarmNode, tmp_path: Path) -> None:
    (tmp_path / "stack.yaml").write_text(f"services: {{db: {{{SLEEP}, ports: ['7000:7000']}}}}")
    listen = "import socket, sys; s = socket.create_server(('', 7000)); print(flush=True); sys.stdin.read()"
    command = (*node.wrapper, sys.executable, "-c", listen)
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        holder.stdout.readline()
        deploy_directory(client, tmp_path, name="blocked", wait=False)
        wait_until(lambda: any(each.port for each in client.why("blocked_db").findings), "the gateway reports the port")
        with pytest.raises(DeadlineExceeded, match="waits for port 7000"):
            deploy_directory(client, tmp_path, name="blocked", stable_s=0, timeout_s=scaled(1))
