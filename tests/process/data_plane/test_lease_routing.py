"""Tests the routes to slots and to a lease holder on hosts with their own network namespaces."""

from __future__ import annotations

import contextlib
import shutil
import socket
import sys
from pathlib import Path

import pytest

from swarmbus.client.client import Client
from swarmbus.kit.model.ids import NodeId, ServiceId
from swarmbus.kit.model.states import Availability
from swarmbus.kit.model.storage.local_volumes import SLOT_SUFFIX
from swarmbus.operations.context import CallbackReporter, Context, ProgressCallback, ProgressEvent, Workflow
from swarmbus.operations.upgrade import lease_services
from tests.support.hosts.netns import BridgedHosts
from tests.support.hosts.overlay_hosts import missing
from tests.support.hosts.own_network import in_network
from tests.support.nodes.swarm import Swarm, SwarmNode
from tests.support.programs import holder_task
from tests.support.waiting import scaled, wait_until

pytestmark = [pytest.mark.netns, pytest.mark.timeout(600)]

HOLDER_PORT = 8080
"""The port of each slot is this number plus the slot."""
TIMEOUT_S = 60


class Group:
    """Three hosts, each with one task of the service ``group``. Clients connect to the first host, the manager."""

    def __init__(self, stack: contextlib.ExitStack, directory: Path) -> None:
        self._stack, self.directory = stack, directory / "shared"
        self.directory.mkdir()
        self.cables = stack.enter_context(BridgedHosts(3))
        swarm = stack.enter_context(Swarm(directory))
        self.nodes: list[SwarmNode] = []
        for number in range(3):
            node = (swarm.joining if number else swarm.node)(f"n{number + 1}")
            node.remote_api = f"{self.cables.address(number)}:4242"
            node.wrapper = ("nsenter", f"--net=/run/netns/{self.cables.namespace(number)}")
            self.nodes.append(node.start())
            if not number:
                # Clients must be reset because the holder changes, and not because its node is marked as down.
                node.set_heartbeat(60)
        self.swarmctl = self.nodes[0].swarmctl
        stack.callback((self.directory / "exit").touch)

    def create_service(self) -> None:
        (self.directory / "turn").touch()
        self.swarmctl("network", "create", "--driver", "overlay", "back")
        options = (
            "--detach --name group --driver process --network back --user root --replicas 3 --replicas-max-per-node 1"
            " --env SLOT={{.Task.Slot}} --container-label swarmbus.lease=2s --label swarmbus.route-to=lease-holder"
            " --stop-grace-period 10m --health-interval 1s --health-start-period 10m"
            f" --publish {HOLDER_PORT}:{holder_task.PORT}"
        ).split()
        for slot in (1, 2, 3):
            options += ("--publish", f"published={HOLDER_PORT + slot},target={holder_task.PORT},slot={slot}")
        options += ("--health-cmd", f"test -e {self.directory}/healthy")
        options += ("--mount", f"type=volume,target=/data,source=data{SLOT_SUFFIX}")
        command = (sys.executable, "-I", "-S", holder_task.__file__, str(self.directory))
        self.swarmctl("service", "create", *options, "--", *command)

    def list_tasks(self) -> list[list[str]]:
        """Return the node, name, and state of each task that should run."""
        arguments = ("--filter", "desired-state=running", "--format", "{{.Node}} {{.Name}} {{.CurrentState}}")
        return sorted(line.split()[:3] for line in self.swarmctl("service", "ps", *arguments, "group").splitlines())

    def connect(self, port: int, slot: str, name: str = "") -> socket.socket:
        """Return a connection as soon as a port leads to a slot. With ``name``, the port's task connects to that name."""
        found: list[socket.socket] = []

        def try_to_connect() -> bool:
            in_network(self.cables.namespace(0), lambda: found.append(socket.socket()))
            sock = self._stack.enter_context(found[-1])
            sock.settimeout(scaled(TIMEOUT_S))
            with contextlib.suppress(ConnectionError):
                sock.connect((self.cables.address(0), port))
                greeting = read_line(sock)
                if greeting and name:
                    sock.sendall(f"{name}\n".encode())
                    greeting = read_line(sock)
                if greeting == slot:
                    return True
            sock.close()
            return False

        wait_until(try_to_connect, f"port {port} {name} leads to slot {slot}", TIMEOUT_S)
        return found[-1]


@Workflow
async def find_holder_nodes(client: Client) -> frozenset[NodeId]:
    return await lease_services.find_holder_nodes(Context(client, CallbackReporter(None)))


@Workflow
async def count_running_slots(client: Client) -> dict[ServiceId, int]:
    return await lease_services.count_running_slots(Context(client, CallbackReporter(None)))


@Workflow
async def wait_for_members(client: Client, before: dict[ServiceId, int], progress: ProgressCallback) -> None:
    node = await client.nodes.get("n2")
    await lease_services.wait_for_members(Context(client, CallbackReporter(progress)), node, before)


def activate_during_upgrade_wait(manager: SwarmNode, running: dict[ServiceId, int]) -> None:
    """Wait for the drained node's task as an upgrade does, and activate the node once the wait is reported."""
    with manager.client() as client, manager.client() as other:

        def activate(_: ProgressEvent) -> None:
            other.nodes.set_availability("n2", Availability.ACTIVE)

        wait_for_members(client, running, activate)
        assert list(count_running_slots(client).values()) == [3]


def read_line(sock: socket.socket) -> str:
    return sock.recv(99).decode().strip()


def test_routes_follow_lease_holder_through_drain_and_host_failure(tmp_path: Path) -> None:
    if reason := missing() or ("" if shutil.which("conntrack") else "needs conntrack"):
        pytest.skip(reason)
    with contextlib.ExitStack() as stack:
        group = Group(stack, tmp_path)
        group.create_service()
        ports = {str(slot): HOLDER_PORT + slot for slot in (1, 2, 3)}
        for slot, port in ports.items():
            group.connect(port, slot)
        near, drained, lost = (name.rpartition(".")[2] for _, name, _ in group.list_tasks())

        def connect_to_holder(slot: str) -> tuple[socket.socket, socket.socket]:
            (group.directory / "turn").write_text(slot)
            return group.connect(HOLDER_PORT, slot), group.connect(ports[near], slot, "group")

        # A task is reachable before it is healthy, and while it stops.
        connect_to_holder(drained)
        assert {state for *_, state in group.list_tasks()} == {"Starting"}
        (group.directory / "healthy").touch()
        wait_until(lambda: {state for *_, state in group.list_tasks()} == {"Running"}, "all are healthy", TIMEOUT_S)
        with group.nodes[0].client() as client:
            assert find_holder_nodes(client) == {group.nodes[1].status().node_id}
            running = count_running_slots(client)
        group.swarmctl("node", "drain", "--detach", "n2")
        wait_until((group.directory / f"stopping-{drained}").exists, "the holder is stopping", TIMEOUT_S)
        connect_to_holder(drained)
        group.connect(ports[drained], drained)
        group.connect(ports[near], drained, f"group.{drained}")
        (group.directory / "exit").touch()
        group.swarmctl("node", "drain", "n2")
        assert "needs 2 of its 3 slots" in group.swarmctl("node", "drain", "n3", code=1)
        activate_during_upgrade_wait(group.nodes[0], running)

        gateway, virtual_ip = connect_to_holder(lost)
        member = group.connect(ports[near], near)
        group.cables.disconnect(2)
        connect_to_holder(near)
        with pytest.raises(ConnectionResetError):
            read_line(gateway)
        assert read_line(virtual_ip) == "ConnectionResetError"
        member.sendall(b"group\n")
        assert read_line(member) == near
