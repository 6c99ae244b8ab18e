"""Tests that services on different nodes reach each other by name, using three nodes with real engines on a private
network.
"""

from __future__ import annotations

import signal
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from swarmbus.kit.runtime.host.overlay_support import missing_overlay_requirement
from tests.support.clients.task_client import fetch, names_in
from tests.support.hosts.engine_hosts import EngineHosts
from tests.support.hosts.netns import unavailable_reason
from tests.support.nodes.timers import SHORT_CRASH_WATCH
from tests.support.third_party import docker_engine
from tests.support.third_party.docker_engine import IMAGE
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.docker, pytest.mark.netns, pytest.mark.timeout(300)]
SERVE = "echo {} >/tmp/index.html; exec httpd -f -p 80 -h /tmp"


@pytest.fixture(scope="module")
def hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EngineHosts]:
    if reason := docker_engine.missing() or unavailable_reason() or missing_overlay_requirement():
        pytest.skip(reason)
    with EngineHosts(tmp_path_factory.mktemp("hosts"), 3, timers=SHORT_CRASH_WATCH) as hosts:
        manager = hosts.nodes[0]
        manager.swarmctl("network", "create", "--driver", "overlay", "back")
        both = ("--ipv6", "--subnet", "fd05::/64", "--subnet", "10.55.0.0/24")
        manager.swarmctl("network", "create", "--driver", "overlay", *both, "other")
        create(hosts, "web", "n1", "sleep 1000000", "--hostname", "web")
        create(hosts, "stranger", "n1", "sleep 1000000", network="other")
        create(hosts, "db", "n2", SERVE.format("one"))
        wait_until(lambda: _serves(hosts, "web", "db", 80), "db listens, and n1 has its address")
        yield hosts


def create(hosts: EngineHosts, name: str, node: str, command: str, *options: str, network: str = "back") -> None:
    args = ("--name", name, "--network", network, "--constraint", f"node.hostname=={node}", *options)
    hosts.nodes[0].swarmctl("service", "create", *args, IMAGE, "sh", "-c", command)


def test_service_on_other_node_is_reachable_by_name(hosts: EngineHosts) -> None:
    web = hosts.container_namespace(0, "web")
    assert fetch(web, "db") == "one\n"
    virtual, tasks = names_in(web, "db"), names_in(web, "tasks.db")
    assert len(virtual) == len(tasks) == 1
    assert virtual != tasks, "the service name must resolve to a virtual IP, not to task addresses"
    assert fetch(web, tasks[0]) == "one\n", "a task must also be reachable at its own address"
    assert names_in(web, "db", kind=28) == [], "an AAAA query must immediately return no records"


def test_service_name_resolves_to_virtual_ip_when_local_task_has_same_hostname(hosts: EngineHosts) -> None:
    web, db = hosts.container_namespace(0, "web"), hosts.container_namespace(1, "db")
    virtual = names_in(db, "web")
    assert virtual != names_in(db, "tasks.web")
    wait_until(lambda: names_in(web, "web") == virtual, "the engine's DNS address returns the virtual IP", 30)


def test_overlay_encryption_can_be_disabled_and_enabled(hosts: EngineHosts) -> None:
    web, manager = hosts.container_namespace(0, "web"), hosts.nodes[0]
    address = names_in(web, "tasks.db")[0]
    show = ["ip", "-n", f"swarmbus-{manager.status().node_id}", "route", "show", "table", "local", address]

    def local_route() -> str:
        return subprocess.run(show, capture_output=True, text=True, check=True).stdout

    for setting, device in (("off", " dev sbx"), ("on", " dev sbw")):
        manager.swarmctl("cluster", "update", "--overlay-encryption", setting)
        wait_until(lambda device=device: device in local_route(), f"packets are routed with encryption {setting}", 30)
        assert fetch(web, "db") == "one\n"


STACK = f"""
services:
  front:
    image: {IMAGE}
    command: sh -c "echo front >/tmp/index.html; exec httpd -f -p 80 -h /tmp"
    ports: ["{{port}}:80"]
    deploy: {{{{placement: {{{{constraints: [node.hostname==n1]}}}}}}}}
  cache:
    image: {IMAGE}
    command: sh -c "echo cached >/tmp/index.html; exec httpd -f -p 6379 -h /tmp"
    deploy: {{{{placement: {{{{constraints: [node.hostname==n2]}}}}}}}}
"""


@pytest.mark.parametrize("tool", ["swarmctl", "docker"])
def test_stack_without_networks_works_across_nodes(hosts: EngineHosts, tool: str, tmp_path: Path) -> None:
    port = 8081 if tool == "docker" else 8080
    file = tmp_path / "stack.yaml"
    file.write_text(STACK.format(port=port))
    stack = f"by{tool}"
    if tool == "swarmctl":
        hosts.nodes[0].swarmctl("stack", "deploy", "-c", str(file), stack)
    else:
        hosts.docker("stack", "deploy", "-c", str(file), "--detach=true", stack)
    wait_until(lambda: _serves(hosts, f"{stack}_front", "cache", 6379), "the stack's services reach one another", 60)
    front = hosts.container_namespace(0, f"{stack}_front")
    assert fetch(front, "cache", 6379) == "cached\n", "the name from the stack file must resolve"
    assert fetch(front, f"{stack}_cache", 6379) == "cached\n", "the full service name must resolve"


def test_task_without_shared_network_cannot_resolve_or_connect(hosts: EngineHosts) -> None:
    address = names_in(hosts.container_namespace(0, "web"), "tasks.db")[0]
    isolated_task = hosts.container_namespace(0, "stranger")
    with pytest.raises(LookupError):
        names_in(isolated_task, "db")
    with pytest.raises(OSError, match=r"timed out|refused|unreachable"):
        fetch(isolated_task, address)


def test_connection_to_unassigned_address_fails_immediately(hosts: EngineHosts) -> None:
    taken = names_in(hosts.container_namespace(0, "web"), "tasks.db")[0]
    free = taken.rpartition(".")[0] + ".200"
    with pytest.raises(ConnectionRefusedError):
        fetch(hosts.container_namespace(0, "web"), free)


def test_rolling_update_loses_no_request(hosts: EngineHosts) -> None:
    manager, web = hosts.nodes[0], hosts.container_namespace(0, "web")
    create(
        hosts,
        "shop",
        "n2",
        SERVE.format("old"),
        "--replicas",
        "2",
        "--update-order",
        "start-first",
        "--health-cmd",
        "nc -w 1 127.0.0.1 80 </dev/null",
    )
    wait_until(lambda: _serves(hosts, "web", "shop", 80), "n1 has the address of shop")
    responses: list[str] = []
    failures: list[BaseException] = []
    is_over = threading.Event()

    def send_requests() -> None:
        while not is_over.is_set():
            try:
                responses.append(fetch(web, "shop"))
            except (OSError, LookupError, AssertionError) as error:
                failures.append(error)

    client = threading.Thread(target=send_requests)
    client.start()
    try:
        manager.swarmctl("service", "update", "--args", f"sh -c '{SERVE.format('new')}'", "shop")
        wait_until(lambda: "new\n" in responses[-1:] or failures, "the new version responds", 60)
    finally:
        is_over.set()
        client.join()
    assert not failures, failures[:3]
    assert {"old\n", "new\n"} == set(responses)


def test_packets_flow_while_overlay_process_is_down(hosts: EngineHosts) -> None:
    web = hosts.container_namespace(0, "web")
    address = names_in(web, "db")[0]
    node = hosts.nodes[0]
    before = node.status().pid_of("overlay")
    node.kill_process("overlay", signal.SIGKILL)
    assert fetch(web, address) == "one\n"
    wait_until(lambda: before != node.status().pid_of("overlay"), "the overlay process has restarted", 30)
    wait_until(lambda: _resolves_to(web, "db", address), "names resolve again", 30)
    assert fetch(web, "db") == "one\n"


def test_service_is_reachable_again_after_node_failure(hosts: EngineHosts) -> None:
    manager, web = hosts.nodes[0], hosts.container_namespace(0, "web")
    args = (
        "--name",
        "cache",
        "--network",
        "back",
        "--constraint",
        "node.hostname!=n1",
        "--constraint",
        "node.hostname!=n2",
    )
    manager.swarmctl("service", "create", *args, IMAGE, "sh", "-c", SERVE.format("here"))
    wait_until(lambda: _responds(web, "cache"), "the task responds")
    manager.swarmctl("service", "update", "--detach", "--constraint-rm", "node.hostname!=n2", "cache")
    hosts.nodes[2].kill()
    wait_until(lambda: _responds(web, "cache"), "the task on the other node responds", 90)


def _serves(hosts: EngineHosts, service: str, name: str, port: int) -> bool:
    try:
        return bool(fetch(hosts.container_namespace(0, service), name, port))
    except OSError, LookupError, IndexError:
        return False


def _resolves_to(namespace: str, name: str, address: str) -> bool:
    try:
        return names_in(namespace, name) == [address]
    except OSError, LookupError:
        return False


def _responds(namespace: str, name: str) -> bool:
    try:
        return fetch(namespace, name) == "here\n"
    except OSError, LookupError:
        return False
