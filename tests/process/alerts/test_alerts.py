"""A failing service triggers exactly one alert, regardless of which manager is the leader."""

from __future__ import annotations

import asyncio
import json
import signal
import threading
from collections.abc import Iterator
from contextlib import aclosing, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.serialization import load_pem_private_key
from msgspec.structs import replace

from swarmbus.features.alerts.messages import DESTINATION
from swarmbus.features.alerts.records import AlertFormat
from swarmbus.kit.bus.api import LocalAddress
from swarmbus.kit.bus.node_key import KEY_FILE, load_key
from swarmbus.kit.bus.reconnect import make_local_dialer
from swarmbus.kit.bus.zmq import ZmqBus
from swarmbus.kit.errors import NotFound, Unimplemented
from swarmbus.kit.messages.control import GetRequest
from swarmbus.kit.model.objects import Cluster
from swarmbus.kit.model.security.users import UserRole, decode_user, encode_user_resource
from swarmbus.kit.model.specs import Annotations, SecretSpec
from swarmbus.kit.store.replica import StoreReplica
from tests.shell.supervisor.test_fork_server_children import memory_contains
from tests.support.nodes.swarm import CLOCK, Swarm, SwarmNode, send
from tests.support.nodes.timers import SHORT_ALERT_CHECK
from tests.support.waiting import wait_until

pytestmark = pytest.mark.timeout(240)


@contextmanager
def hook() -> Iterator[tuple[int, list[str]]]:
    """Run a Slack-style webhook receiver, and yield its port and the messages that it has received."""
    received: list[str] = []

    class Hook(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            received.append(json.loads(self.rfile.read(int(self.headers["Content-Length"])))["text"])
            self.send_response(200)
            self.end_headers()

        def do_GET(self) -> None:
            received.append(self.path)
            self.send_response(200)
            self.end_headers()

        def log_message(self, *args: object) -> None:
            """Suppress request logging."""

    with ThreadingHTTPServer(("127.0.0.1", 0), Hook) as server:
        thread = threading.Thread(target=server.serve_forever, name="hook")
        thread.start()
        try:
            yield server.server_address[1], received
        finally:
            server.shutdown()
            thread.join()


def alerts_pid(node: SwarmNode) -> int:
    """Return the PID of the alerts process if it is ready, and 0 otherwise."""
    return next((each.pid for each in node.status().processes if (each.process, each.state) == ("alerts", "ready")), 0)


def lists_alerts_process(node: SwarmNode) -> bool:
    return any(each.process == "alerts" for each in node.status().processes)


def is_recorded(node: SwarmNode) -> bool:
    with node.client() as client:
        return bool(client.alerts.get("ops").notified)


async def read_cluster(node: SwarmNode) -> Cluster:
    """Return the stored cluster object, which includes its keys."""
    bus = ZmqBus(clock=CLOCK)
    replica = StoreReplica(make_local_dialer(bus, str(node.state_dir / "run" / "raft.sock")))
    try:
        async with aclosing(replica.watch()) as batches:
            await anext(batches)
    finally:
        await bus.close()
    assert replica.state.cluster is not None
    return replica.state.cluster


async def request_destination(node: SwarmNode) -> None:
    bus = ZmqBus(clock=CLOCK)
    try:
        connection = await bus.dial(LocalAddress(path=node.control_socket))
        await connection.call(DESTINATION, GetRequest(ref="ops"))
    finally:
        await bus.close()


def assert_alerts_process_has_no_keys(node: SwarmNode, unrelated_secret: bytes) -> None:
    cluster = asyncio.run(read_cluster(node))
    root_key = load_pem_private_key(cluster.root_ca.ca_key, None).private_numbers().private_value.to_bytes(32)
    secrets = {
        "root key": cluster.root_ca.ca_key.splitlines()[2],
        "node key": load_key(node.state_dir / "certificates" / KEY_FILE, (cluster.unlock_key,)).secret,
        "unlock key": cluster.unlock_key,
        "manager token": cluster.root_ca.join_tokens.manager.encode(),
        "worker token": cluster.root_ca.join_tokens.worker.encode(),
        "unrelated secret": unrelated_secret,
    }
    status = node.status()
    assert all(memory_contains(status.pid_of("dispatcher"), value) for value in secrets.values()), (
        "the memory search must find the secrets in the dispatcher"
    )
    secrets |= {"decoded root key": root_key, "little-endian root key": root_key[::-1]}
    assert [name for name, value in secrets.items() if memory_contains(status.pid_of("alerts"), value)] == []


def test_alert_sender_process_runs_only_on_managers_and_only_while_alerts_exist(tmp_path: Path) -> None:
    with hook() as (port, received), Swarm(tmp_path) as swarm:
        address, unrelated_secret = f"http://127.0.0.1:{port}/T0KEN", b"the password of another service"
        first = swarm.start("m1", "--autolock")
        with first.client() as client:
            client.secrets.create(SecretSpec(annotations=Annotations(name="unrelated"), data=unrelated_secret))
            with pytest.raises(NotFound, match="there is no alert 'ops'"):
                client.alerts.test("ops")
            assert not lists_alerts_process(first)
            # The test alerts arrive while the process first starts, and while its predecessor stops.
            client.alerts.create("ops", address, payload_format=AlertFormat.SLACK)
            assert client.alerts.test("ops") == "200"
            client.alerts.remove("ops")
            client.alerts.create("ops", address, payload_format=AlertFormat.SLACK)
            assert client.alerts.test("ops") == "200"
            first.environment["SWARMBUS_UNLOCK_KEY"] = client.clusters.unlock_key()
        wait_until(lambda: alerts_pid(first), "the alerts process is ready")
        assert_alerts_process_has_no_keys(first, unrelated_secret)
        with pytest.raises(Unimplemented):
            asyncio.run(request_destination(first))

        first.stop()
        first.start()
        wait_until(lambda: alerts_pid(first), "the alerts process starts after unlocking")
        ca = first.status().pid_of("ca")
        frozen = first.kill_process("alerts", signal.SIGSTOP)
        second = swarm.join("m2", role="manager")
        send(frozen, signal.SIGKILL)
        assert "delivered: 200" in second.swarmctl("alert", "test", "ops")
        assert (first.status().state, first.status().pid_of("ca")) == ("ready", ca)
        assert received == ["this is a test: nothing is wrong"] * 3

        wait_until(lambda: alerts_pid(second), "the follower runs the alerts process")
        first.swarmctl("node", "demote", "m2")
        wait_until(lambda: not lists_alerts_process(second), "demotion stops the alerts process")
        last = wait_until(lambda: alerts_pid(first), "the alerts process is ready")
        first.swarmctl("alert", "rm", "ops")
        wait_until(lambda: not lists_alerts_process(first), "removing the last alert stops the process")
        assert not Path(f"/proc/{last}").exists()


def test_alert_is_sent_once_when_leader_dies(tmp_path: Path) -> None:
    with hook() as (port, received), Swarm(tmp_path, timers=SHORT_ALERT_CHECK) as swarm:
        first = swarm.start("m1")
        for name in ("m2", "m3"):
            swarm.join(name, role="manager")
        address = f"http://127.0.0.1:{port}/T0KEN"
        output = first.swarmctl(
            "alert", "create", "ops", "--to", address, "--format", "slack", "--after", "2s", "--kind", "service"
        )
        assert output.startswith("ops")
        assert "delivered: 200" in first.swarmctl("alert", "test", "ops")
        assert received.pop() == "this is a test: nothing is wrong"
        flags = ("--name", "web", "--driver", "process", "--restart-delay", "1s", "--detach")
        first.swarmctl("service", "create", *flags, "--", "sh", "-c", "echo no FLAG is set; exit 3")
        wait_until(lambda: received, "the receiver gets the alert")
        assert received[0].startswith("service web runs 0 of 1 task: ")
        assert "no FLAG is set" in received[0]
        leader = swarm.leader()
        wait_until(lambda: is_recorded(leader), "the delivery is recorded")
        killed = leader.kill_process("alerts")
        wait_until(lambda: alerts_pid(leader) not in {0, killed}, "the alerts process restarts")
        leader.swarmctl("alert", "test", "ops")
        assert received.pop() == "this is a test: nothing is wrong"
        leader.kill()
        other = swarm.leader()
        other.swarmctl("service", "create", *("db" if arg == "web" else arg for arg in flags), "--", "false")
        wait_until(lambda: len(received) > 1, "the next leader sends another alert")
        assert [text.split()[1] for text in received] == ["web", "db"]
        assert "T0KEN" not in other.swarmctl("alert", "ls") + other.swarmctl("alert", "inspect", "ops", "--json")
        assert "T0KEN" not in "\n".join((*leader.lines, *other.lines))


def test_only_server_sends_heartbeats_and_reports_its_downtime(tmp_path: Path) -> None:
    with hook() as (port, received), hook() as (monitor, beats), Swarm(tmp_path, timers=SHORT_ALERT_CHECK) as swarm:
        node = swarm.start("m1")
        node.swarmctl("alert", "create", "ops", "--to", f"http://127.0.0.1:{port}/")
        node.swarmctl("alert", "create", "alive", "--format", "heartbeat", "--to", f"http://127.0.0.1:{monitor}/a?b=")
        assert set(beats) == {"/a?b="}
        # An alert omits a downtime from before its creation, and the time of the return is rounded down to a second.
        created_at = CLOCK.wall()
        wait_until(lambda: int(CLOCK.wall()) > created_at, "the next second has started")
        node.kill()
        record = node.state_dir / "worker" / "last-seen.json"
        record.write_text(json.dumps(json.loads(record.read_text()) | {"seen_at": int(CLOCK.wall()) - 3 * 3600}))
        beats.clear()
        node.start()
        wait_until(lambda: beats and received, "a heartbeat and a notification")
        assert ["node m1 was off for 3 hours" in each for each in received] == [True]
        node.wait_log("node was off")
        assert "3 hours, from" in node.swarmctl("node", "inspect", "m1")
        assert "was off for 3 hours" in node.swarmctl("why", "m1")
        assert "was off" not in node.swarmctl("why")


def test_renewal_resolves_issue_of_expiring_credential(tmp_path: Path) -> None:
    with Swarm(tmp_path) as swarm, (node := swarm.start("m1")).client() as client:
        client.users.create("ci", UserRole.OPERATOR, ttl_s=3600)
        user = decode_user(client.resources.get("user:ci"))
        aged = replace(user, issued_at=user.issued_at - 90 * 86400, used_at=user.issued_at - 80 * 86400)
        client.resources.update("user:ci", lambda _: encode_user_resource(aged))
        (issue,) = (each for each in client.issues.list() if each.kind == "credential")
        renew, remove = (each.argv[1:] for each in issue.commands)
        node.swarmctl(*renew[:-1], str(tmp_path / "ci.credential"))
        assert "credential" not in node.swarmctl("why")
        node.swarmctl(*remove)
