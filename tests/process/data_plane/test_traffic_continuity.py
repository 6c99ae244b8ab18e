"""Tests traffic on hosts with their own network namespaces: planned changes lose no request, and a request to a failed
host ends.
"""

from __future__ import annotations

import contextlib
import shutil
import socket
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO

import pytest

from tests.support.clients.http_load import HttpLoad
from tests.support.clients.stream_load import Http2Connection, StreamLoad, open_websocket
from tests.support.hosts.netns import BridgedHosts
from tests.support.hosts.overlay_hosts import missing
from tests.support.hosts.own_network import in_network
from tests.support.nodes.installed_nodes import export_previous_release
from tests.support.nodes.swarm import Swarm, SwarmNode, command_of, processes_of, run_supervisor
from tests.support.paths import ROOT
from tests.support.programs import traffic_task
from tests.support.waiting import scaled, wait_until

pytestmark = [pytest.mark.netns, pytest.mark.timeout(600)]

PREVIOUS_RELEASE = "b60dbb0e"
HTTP_PORT, TCP_PORT = 8080, 8081
CALLS_PER_STEP = 15
TIMEOUT_S = 90


class Hosts:
    """A manager and workers, with an overlay network."""

    def __init__(self, cables: BridgedHosts, swarm: Swarm, directory: Path, count: int, source: Path) -> None:
        self.cables, self.directory = cables, directory
        self.addresses = [cables.address(number) for number in range(count)]
        self.nodes: list[SwarmNode] = []
        for number, address in enumerate(self.addresses):
            node = (swarm.joining if number else swarm.node)(f"n{number + 1}")
            node.remote_api, node.source = f"{address}:4242", source
            node.wrapper = ("nsenter", f"--net=/run/netns/{cables.namespace(number)}")
            self.nodes.append(node.start())
        self.swarmctl = self.nodes[0].swarmctl
        self.swarmctl("network", "create", "--driver", "overlay", "back")

    def create(self, name: str, mode: str, *options: str) -> None:
        common = ("--name", name, "--driver", "process", "--network", "back", "--env", "NODE={{.Node.Hostname}}")
        common += ("--user", "root")  # The task writes to the directory of the test.
        command = (sys.executable, "-I", "-S", traffic_task.__file__, mode, str(self.directory))
        self.swarmctl("service", "create", *common, *options, "--", *command)

    def create_web(self, *options: str) -> None:
        health = ("--health-tcp", str(traffic_task.PORT), "--health-interval", "1s", "--health-retries", "60")
        port = f"published={HTTP_PORT},target={traffic_task.PORT},http"
        self.create("web", "serve", *health, "--publish", port, *options)

    def list_web_nodes(self) -> list[str]:
        """Return the node of each process of the service ``web``."""
        serving = f"{traffic_task.__file__} serve"
        return [each.name for each in self.nodes for pid in processes_of(each.state_dir) if serving in command_of(pid)]


@contextlib.contextmanager
def start_hosts(directory: Path, count: int, source: Path = ROOT) -> Iterator[Hosts]:
    if reason := missing():
        pytest.skip(reason)
    with BridgedHosts(count) as cables, Swarm(directory) as swarm:
        yield Hosts(cables, swarm, directory, count, source)


class Traffic:
    """HTTP/1.1, HTTP/2, and WebSocket clients of every host, and a task on every host that calls ``web`` by name."""

    def __init__(self, hosts: Hosts) -> None:
        self._hosts = hosts
        self.http1 = HttpLoad(hosts.addresses, HTTP_PORT, pause_s=0.1)
        self.streams = StreamLoad(hosts.addresses, HTTP_PORT)
        self.callers = [node.name for node in hosts.nodes]

    def read_outcomes(self, node: str) -> str:
        path = self._hosts.directory / f"calls-{node}"
        return path.read_text() if path.exists() else ""

    def read_calls(self, node: str) -> Counter[str]:
        return Counter(self.read_outcomes(node).split("\n")[:-1])

    def check(self, step: str) -> None:
        """Wait until every client has received more responses, and check that nothing has failed so far."""
        before = self._count_responses()

        def is_done() -> bool:
            self._assert_no_failure(step)
            return all(now >= then + CALLS_PER_STEP for then, now in zip(before, self._count_responses(), strict=True))

        wait_until(is_done, lambda: f"{step}: all clients progress: {before}, {self._count_responses()}", TIMEOUT_S)
        self._assert_no_failure(step)

    def _count_responses(self) -> list[int]:
        calls = (self.read_calls(node)["ok"] for node in self.callers)
        return [self.http1.response_count, *self.streams.responses.values(), *calls]

    def _assert_no_failure(self, step: str) -> None:
        assert not self.http1.failures, step
        assert set(self.http1.responses.copy()) <= {"n1", "n2", "n3"}, step
        assert not self.streams.failures, step
        for node in self._hosts.nodes:
            calls = self.read_calls(node.name)
            assert calls.keys() <= {"ok", "lookup failed"}, f"{step}: calls from {node.name}: {calls}"
            assert not calls["lookup failed"], f"{step}: on {node.name}"


@contextlib.contextmanager
def run_traffic(hosts: Hosts) -> Iterator[Traffic]:
    traffic = Traffic(hosts)
    hosts.create("caller", "call", "--mode", "global")
    with contextlib.ExitStack() as stack:
        in_network(hosts.cables.namespace(0), lambda: stack.enter_context(traffic.http1))
        in_network(hosts.cables.namespace(0), traffic.streams.start)
        stack.callback(traffic.streams.stop)
        yield traffic


def has_dns_standby(node: SwarmNode) -> bool:
    return any("overlay.shell.dns_standby" in command_of(pid) for pid in processes_of(node.state_dir))


def upgrade(node: SwarmNode, traffic: Traffic) -> None:
    node.stop()
    node.source = ROOT
    node.start()

    size = len(traffic.read_outcomes(node.name))
    wait_until(lambda: "ok\nok\n" in traffic.read_outcomes(node.name)[size:], "lookups work", TIMEOUT_S)
    traffic.check(f"upgrade of {node.name}")


def test_no_request_fails_during_upgrade_restart_drain_and_scale_in(tmp_path: Path) -> None:
    previous = tmp_path / "previous"
    previous.mkdir()
    if error := export_previous_release(previous, PREVIOUS_RELEASE):
        pytest.skip(f"needs commit {PREVIOUS_RELEASE}, so run `git fetch --unshallow`: {error}")
    with start_hosts(tmp_path, 3, previous) as hosts:
        manager, second, third = hosts.nodes
        hosts.create_web("--replicas", "3", "--update-order", "start-first")
        with run_traffic(hosts) as traffic:
            traffic.check("start")
            for node in (third, second, manager):
                upgrade(node, traffic)

            second.stop()
            manager.stop()
            traffic.check("two nodes are stopped")
            second.start(wait=False).wait_log("node identity loaded")
            traffic.check("a node has started without a leader")
            manager.start()
            second.wait_ready()
            wait_until(lambda: not any(map(has_dns_standby, hosts.nodes)), "the nodes serve DNS again", TIMEOUT_S)
            traffic.check("restart")
            assert not traffic.streams.closed_websockets, "WebSockets must stay open through upgrades and restarts"

            traffic.callers.remove("n3")
            hosts.swarmctl("node", "drain", "n3")
            wait_until(lambda: "n3" not in hosts.list_web_nodes(), "the drained node's task has exited", TIMEOUT_S)
            assert len(hosts.list_web_nodes()) == 3
            traffic.check("drain")

            # The tasks drain for 30 seconds, and then close their WebSockets with a close frame.
            hosts.swarmctl("service", "scale", "--detach", "web=1")
            wait_until(lambda: len(hosts.list_web_nodes()) == 1, "the surplus tasks have exited", TIMEOUT_S)
            traffic.check("scale-in")


def test_dns_standby_exits_after_restart_and_when_tasks_are_stopped(tmp_path: Path) -> None:
    with start_hosts(tmp_path, 1) as hosts:
        (node,) = hosts.nodes
        hosts.create_web()
        hosts.create("caller", "call")
        calls = tmp_path / "calls-n1"

        wait_until(calls.exists, "the caller has started")
        node.stop()
        assert has_dns_standby(node)
        node.start()
        wait_until(lambda: not has_dns_standby(node), "the standby has exited", TIMEOUT_S)
        size = calls.stat().st_size
        wait_until(lambda: "ok\nok\nok\n" in calls.read_text()[size:], "lookups work", TIMEOUT_S)
        node.stop()
        state_dir = ("--state-dir", str(node.state_dir))
        assert "temporary DNS server" in "".join(run_in_host(hosts, "status", *state_dir))
        run_in_host(hosts, "down", "--tasks", *state_dir)
        assert not has_dns_standby(node)


def run_in_host(hosts: Hosts, *arguments: str) -> list[str]:
    """Run the supervisor command on the first host, and return its output and errors."""
    output: list[str] = []

    def run() -> None:
        done = run_supervisor(*arguments, timeout_s=TIMEOUT_S)
        output.extend((done.stdout, done.stderr))

    in_network(hosts.cables.namespace(0), run)
    return output


def test_waiting_clients_are_retried_or_failed_when_host_is_marked_as_down(tmp_path: Path) -> None:
    if shutil.which("conntrack") is None:
        pytest.skip("needs conntrack")
    with start_hosts(tmp_path, 2) as hosts, contextlib.ExitStack() as stack:

        def connect(port: int = HTTP_PORT) -> tuple[socket.socket, BinaryIO]:
            found: list[socket.socket] = []
            address = hosts.addresses[0], port
            in_network(hosts.cables.namespace(0), lambda: found.append(socket.create_connection(address)))
            found[0].settimeout(scaled(TIMEOUT_S))
            return stack.enter_context(found[0]), stack.enter_context(found[0].makefile("rb"))

        def request(method: str, name: str, port: int = HTTP_PORT) -> BinaryIO:
            sock, reader = connect(port)
            sock.sendall(f"{method} /hang/n2/{name} HTTP/1.1\r\nHost: web\r\n\r\n".encode())
            return reader

        def wait_for_requests(*names: str) -> None:
            wait_until(lambda: all((tmp_path / f"hang-{each}").exists() for each in names), f"n2 has received {names}")

        hosts.create_web("--constraint", "node.hostname==n2", "--publish", f"{TCP_PORT}:{traffic_task.PORT}")
        hosts.create("waiter", "wait", "--constraint", "node.hostname==n1")
        get, post, tcp = request("GET", "get"), request("POST", "post"), request("GET", "tcp", TCP_PORT)
        streams = {method: Http2Connection(*connect()) for method in ("GET", "POST")}
        for method, stream in streams.items():
            stream.send(method, f"/hang/n2/{method}2")
        websocket = connect()
        open_websocket(*websocket)
        wait_for_requests("get", "post", "tcp", "GET2", "POST2", "task")
        hosts.swarmctl("service", "update", "--constraint-rm", "node.hostname==n2", "--replicas", "2", "web")
        assert sorted(hosts.list_web_nodes()) == ["n1", "n2"]

        hosts.cables.disconnect(1)
        hosts.nodes[1].kill()

        assert get.readline().startswith(b"HTTP/1.1 200 ")
        assert post.readline().startswith(b"HTTP/1.1 502 ")
        assert {method: stream.receive() for method, stream in streams.items()} == {"GET": "200", "POST": "502"}
        for reader in (tcp, websocket[1]):
            with pytest.raises(ConnectionResetError):
                reader.read(1)
        outcome = tmp_path / "wait"
        wait_until(lambda: outcome.exists() and outcome.read_text() == "ConnectionResetError", "the task is reset")
