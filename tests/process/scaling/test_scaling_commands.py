"""Tests the output and exit codes of commands on autoscaled, sleeping, and canary services, on a real node."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from swarmbus import deploy_directory
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.workloads.scaling import is_asleep
from tests.support.hosts.netns import BridgedHosts, unavailable_reason
from tests.support.nodes.swarm import SWARMCTL, Swarm, SwarmNode, clean_environment
from tests.support.nodes.timers import SHORT_CRASH_WATCH
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.timeout(300),
    pytest.mark.skipif(bool(unavailable_reason()), reason=unavailable_reason() or "network namespaces can be made"),
]
STACK = """
services:
  web:
    x-driver: process
    command: [sh, -c, "COMMAND"]
    deploy:
      x-autoscale: {min: 2, max: 4, target: {cpu: 1}}
      update_config: {monitor: 0s, x-canary: ["25%:manual", "50%:manual"]}
      rollback_config: {monitor: 0s}
"""
APP = """
import http.server, os
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(int(os.environ["STATUS"]) if self.path == "/" else 200)
        self.end_headers()
http.server.ThreadingHTTPServer(("", int(os.environ["PORT"])), Handler).serve_forever()
"""


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SwarmNode]:
    with BridgedHosts(1) as hosts, Swarm(tmp_path_factory.mktemp("scaling"), timers=SHORT_CRASH_WATCH) as swarm:
        node = swarm.node("n1")
        node.remote_api, node.wrapper = f"{hosts.address(0)}:4242", hosts.wrapper(0)
        yield node.start()


def run(node: SwarmNode, command: str, code: int = 0) -> str:
    """Run swarmctl, check its exit code, and return all of its output."""
    arguments = (*SWARMCTL, "-s", node.control_socket, *command.split())
    done = subprocess.run(arguments, env=clean_environment(), capture_output=True, text=True, check=False)
    output = done.stdout + done.stderr
    print(f"$ swarmctl {command}\n{output}")  # noqa: T201 - pytest shows this transcript if the test fails
    assert done.returncode == code, output
    return output


def test_stack_commands_follow_canary_release_of_autoscaled_service(node: SwarmNode, tmp_path: Path) -> None:
    def write_stack(command: str) -> str:
        (tmp_path / "shop.yaml").write_text(STACK.replace("COMMAND", command))
        return f"-c {tmp_path}/shop.yaml shop"

    assert "2 out of 2 tasks, converged" in run(node, f"stack deploy {write_stack('exec sleep 1000')}")
    assert "pinned at 3" in run(node, "service scale shop_web=3")
    assert "3/3 (pinned)" in run(node, "stack services shop")
    plan = run(node, f"stack plan {write_stack('exec sleep 2000')}")
    assert all(text in plan for text in ("keeps its 3 replicas", "up to 2 extra tasks", "replaces 3 tasks", "undone"))
    output = run(node, f"stack deploy {write_stack('exec sleep 2000')}")
    assert "swarmctl service promote shop_web" in output
    assert "converged" not in output
    assert "3/3 (auto 2..4, +1 canary at 25%)" in run(node, "service ls")
    assert run(node, "service ps shop_web").count("(canary)") == 1
    assert "25%:manual, 50%:manual" in run(node, "service inspect --pretty shop_web")
    assert "the update continues" in run(node, "service scale shop_web=4..4")
    assert "(step 2 of 2) is waiting for promotion" in run(node, "service promote shop_web")
    assert "4 out of 4 tasks, converged" in run(node, "service promote shop_web")
    run(node, "service abort shop_web", code=1)
    run(node, "service update --env-add A=1 shop_web")
    assert "converged" in run(node, "service abort shop_web")
    assert "the canary failed" in run(node, f"stack deploy --stable 5s {write_stack('exit 3')}", code=1)


def test_update_waits_through_timed_canary_step(node: SwarmNode) -> None:
    run(node, "service create --name api --update-canary 50%:3s --update-monitor 0s --driver process -- sleep 1000")
    output = run(node, "service update api -- sleep 2000")
    assert "canary at 50%" in output
    assert "1 out of 1 tasks, converged, canary judged only by its tasks" in output.splitlines()[-1]


def test_update_checks_canary_without_traffic(node: SwarmNode, tmp_path: Path) -> None:
    (tmp_path / "app.py").write_text(APP)
    options = "-p published=8098,target=80,http --health-http /healthz --update-canary 50%:1s --env STATUS=200"
    run(node, f"service create --name idle {options} --driver process -- python3 {tmp_path}/app.py")
    assert "GET / returned 500" in run(node, "service update --env-add STATUS=500 idle", code=1)
    assert "its check: GET / returned 204" in run(node, "service update --env-add STATUS=204 idle")
    run(node, "service rm idle")


def test_update_fails_when_canary_fails_its_only_request(node: SwarmNode, tmp_path: Path) -> None:
    (tmp_path / "app.py").write_text(APP)
    options = "-p published=8099,target=80,http --health-http /healthz --update-canary 100%:manual --env STATUS=200"
    run(node, f"service create --name few {options} --driver process -- python3 {tmp_path}/app.py")
    run(node, "service update --env-add STATUS=500 few")

    def fetch_status() -> str:
        url = f"http://{node.remote_api.partition(':')[0]}:8099/"
        command = (*node.wrapper, "curl", "-so", "/dev/null", "-w", "%{http_code}", url)
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout

    wait_until(lambda: fetch_status() == "500", "the canary gets a request")
    with node.client() as client:
        wait_until(lambda: "paused" in str(client.services.get("few").update_status), "a pause", timeout_s=90)
        with pytest.raises(FailedPrecondition, match="1 of 1 requests failed"):
            client.services.wait("few")
    wait_until(lambda: fetch_status() == "200", "the stable version gets all requests")
    run(node, "service rm few")


def test_procfile_deployment_keeps_scaling_settings_and_rollback_skips_canary(
    node: SwarmNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "Procfile").write_text("web: exec python3 -m http.server $PORT\n")
    deploy = "deploy --name wiki --stable 1s"
    run(node, deploy)
    run(node, "service update --replicas 0..1 --scale-down-delay 1s --update-canary 50%:manual wiki_web")
    with node.client() as client:
        first = client.services.get("wiki_web").spec
        wait_until(lambda: is_asleep(client.services.get("wiki_web")), "the service sleeps", timeout_s=60)
        assert "0/0 (asleep)" in run(node, "service ls")
        assert "asleep" in run(node, "exec wiki_web true", code=1)
        assert "asleep" in run(node, "stats --no-stream wiki_web", code=1)
        assert "GET /" in run(node, "logs wiki_web")
        assert "is asleep" in run(node, deploy)

        (tmp_path / "index.html").write_text("new")
        assert "is running" not in run(node, deploy)
        result = deploy_directory(client, tmp_path, name="wiki", stable_s=0)
        assert (result.converged, result.awaiting_promotion) == (False, ("wiki_web",))
        run(node, "service promote --full wiki_web")
        assert "service promote" not in run(node, f"{deploy} --rollback")
        restored = client.services.get("wiki_web").spec
        assert (restored.task, restored.autoscale, restored.update) == (first.task, first.autoscale, first.update)
        assert "swarmctl service promote wiki_web" in run(node, "env set wiki A=1")
        run(node, "service promote wiki_web")

        (tmp_path / "Procfile").write_text("web: timeout 5 python3 -m http.server $PORT\n")
        output = run(node, "deploy --name wiki --stable 15s", code=1)
        assert "code 124" in output
        assert "service promote" not in output
