"""Tests the overlay process on a simulated host, with a scripted leader. Requires root."""

from __future__ import annotations

import asyncio
import random
import subprocess
from collections.abc import AsyncIterator, Coroutine, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus.kit.bus.api import Caller, Context, LocalAddress
from swarmbus.kit.bus.connection import Connection
from swarmbus.kit.bus.rpc import Table
from swarmbus.kit.errors import ResourceExhausted, Unavailable
from swarmbus.kit.lifecycle.app import AppDependencies
from swarmbus.kit.messages import overlay
from swarmbus.kit.messages.method import MANAGER, WORKER, Empty
from swarmbus.kit.messages.overlay import (
    AckOverlays,
    JoinedNetwork,
    JoinNetworks,
    LeaveNetworks,
    OverlayNetwork,
    OverlayTable,
    OverlayTask,
    SubnetPlan,
    WatchOverlays,
)
from swarmbus.kit.messages.supervise import Facts, ShutdownNotice
from swarmbus.kit.model.ids import ClusterId, NodeId, TaskId
from swarmbus.kit.model.objects import ManagerPeer, NetworkAddresses
from swarmbus.kit.model.states import Role
from swarmbus.kit.model.validation.list_limits import STRICT_LISTS
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.overlay.config import OverlaySettings
from swarmbus.overlay.shell.app import OverlayApp
from swarmbus.overlay.shell.cleanup import remove_node_networking
from swarmbus.overlay.shell.kernel import KernelNetworking
from tests.support.components.dispatching import StubSupervisorLink
from tests.support.fakes.clock_and_ids import SeededIds
from tests.support.fakes.memory_bus import MemoryBus, MemoryListener, MemoryNetwork
from tests.support.hosts.netns import BridgedHosts
from tests.support.hosts.overlay_hosts import missing, network
from tests.support.hosts.own_network import in_network
from tests.support.running import run_async
from tests.support.waiting import eventually

pytestmark = [pytest.mark.netns, pytest.mark.timeout(180)]
HOST, PORT = "10.0.0.1", 4242
LEADER = ManagerPeer(node_id=NodeId("m1"), addr=f"{HOST}:{PORT}", certificate=b"m1")
WIDE = tuple(
    SubnetPlan(subnet=f"10.0.{number}.0/24", gateway=f"10.0.{number}.1", router=f"10.0.{number}.254")
    for number in range(2, 2 + STRICT_LISTS["ipam"])
)
NETWORKS = (network(1), replace(network(2), subnets=WIDE))


class StoppingNode(StubSupervisorLink):
    async def get_shutdown(self) -> ShutdownNotice:
        """Return a notice without a grace period, so that the process leaves no DNS server running."""
        return ShutdownNotice()


class Node:
    """A host on which the overlay process is started and stopped."""

    def __init__(self, cables: BridgedHosts, directory: Path) -> None:
        self.id = NodeId(f"{cables.namespace(0)}-node")
        self.namespace = cables.namespace(0)
        self.wires = MemoryNetwork()
        self._settings = OverlaySettings(state_dir=directory, listen_remote_api="10.77.0.1:4242")

    def run(self, work: Coroutine[Any, Any, None]) -> None:
        in_network(self.namespace, lambda: run_async(work))

    @asynccontextmanager
    async def process(self) -> AsyncIterator[Connection]:
        """Run the process, and yield the agent's connection to it."""
        bus = MemoryBus(self.wires, Caller(node_id=self.id, role=WORKER, cluster_id="c"), host="worker")
        still = StoppingNode()
        still.facts = Facts(
            node_id=self.id,
            cluster_id=ClusterId("c"),
            role=Role.WORKER,
            certificates_dir="",
            identity_serial=1,
            managers=(LEADER,),
        )
        app = OverlayApp(
            self._settings,
            AppDependencies(
                process="overlay", clock=SystemClock(), ids=SeededIds(1), rng=random.Random(1), bus=bus, node=still
            ),
        )
        async with TaskOwner("test") as tasks:
            await app.start()
            tasks.spawn("serve", app.serve())
            agent = await bus.dial(LocalAddress(path=self._settings.socket("overlay")))
            yield agent
            await agent.close()
            await app.stop()
        await bus.close()


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    if reason := missing():
        pytest.skip(reason)
    with BridgedHosts(1) as cables:
        node = Node(cables, tmp_path)
        yield node
        node.run(remove_node_networking(node.id))


class Leader:
    """A scripted leader that sends overlay tables and records acknowledgments."""

    def __init__(self, wires: MemoryNetwork) -> None:
        self.bus = MemoryBus(wires, Caller(node_id=LEADER.node_id, role=MANAGER, cluster_id="c"), host=HOST)
        self.acknowledged: list[int] = []
        self.acks_to_reject = 0
        """Number of acknowledgments to reject, as an overloaded leader would."""
        self.watched = asyncio.Event()
        self.may_send = asyncio.Event()
        self.epoch = 0

    async def lead(self, epoch: int) -> MemoryListener:
        """Start a term. Its first table has this epoch, and is sent once ``may_send`` is set."""
        self.epoch, self.acknowledged = epoch, []
        self.watched.clear()
        self.may_send.clear()
        table = Table()
        table.on_feed(overlay.WATCH, self._watch)
        table.on_call(overlay.ACK, self._ack)
        return await self.bus.listen_remote(HOST, PORT, table)

    async def _watch(self, context: Context, request: WatchOverlays) -> AsyncIterator[OverlayTable]:
        self.watched.set()
        await self.may_send.wait()
        yield OverlayTable(epoch=self.epoch, full=True, networks=NETWORKS, tasks=(row(task(0)), row(task(1))))
        await asyncio.Event().wait()

    async def _ack(self, context: Context, ack: AckOverlays) -> Empty:
        if self.acks_to_reject:
            self.acks_to_reject -= 1
            raise ResourceExhausted("too much is under way")
        self.acknowledged.append(ack.epoch)
        return Empty()


def task(number: int) -> JoinNetworks:
    """Return a task on a network of its own."""
    joined = JoinedNetwork(network=NETWORKS[number], addresses=(f"10.0.{number + 1}.10",))
    return JoinNetworks(task_id=TaskId(f"task{number}"), networks=(joined,))


def row(task: JoinNetworks) -> OverlayTask:
    addresses = tuple(NetworkAddresses(network_id=each.network.id, addresses=each.addresses) for each in task.networks)
    return OverlayTask(id=task.task_id, node_id=NodeId("other"), networks=addresses)


def bridge(node: Node, overlay_network: OverlayNetwork) -> str:
    return KernelNetworking(node.id, 0).get_bridge_name(overlay_network.id)


def ip_output(node: Node, *args: str) -> str:
    """Run ``ip`` on the host and return its output."""
    return subprocess.run(["ip", "-n", node.namespace, *args], capture_output=True, text=True, check=True).stdout


def test_unusable_network_does_not_block_other_networks(node: Node) -> None:
    for args in ("addr add 10.0.1.7/16 dev eth0", "route add default via 10.0.1.8"):
        subprocess.run(["ip", "-n", node.namespace, *args.split()], check=True)

    async def scenario() -> None:
        leader = Leader(node.wires)
        listener = await leader.lead(1)
        leader.may_send.set()
        async with node.process() as agent:
            with pytest.raises(Unavailable, match=r"network net1: .* contains this host's default gateway"):
                await agent.call(overlay.JOIN, task(0))
            reply = await agent.call(overlay.JOIN, task(1))
            assert [each.name for each in reply.bridges] == [bridge(node, NETWORKS[1])]
            assert "network net1: " in (await agent.call(overlay.STATUS, Empty())).problem
        await listener.close()
        await leader.bus.close()

    node.run(scenario())


def test_networks_are_kept_when_overlay_process_exits_before_receiving_task_list(node: Node) -> None:
    async def scenario() -> None:
        leader = Leader(node.wires)
        listener = await leader.lead(1)
        leader.may_send.set()
        async with node.process() as agent:
            await agent.call(overlay.JOIN, task(0))
        await listener.close()
        async with node.process():
            pass
        assert bridge(node, NETWORKS[0]) in ip_output(node, "-o", "link")
        await leader.bus.close()

    node.run(scenario())


def test_overlay_process_acknowledges_only_current_leaders_table_and_retries_on_rejection(node: Node) -> None:
    async def scenario() -> None:
        leader = Leader(node.wires)
        leader.acks_to_reject = 1
        listener = await leader.lead(7)
        leader.may_send.set()
        async with node.process() as agent:
            await agent.call(overlay.JOIN, task(0))
            await eventually(lambda: leader.acknowledged == [7])
            await listener.close()
            await agent.call(overlay.JOIN, task(1))  # meanwhile, the kernel state follows the known tasks
            listener = await leader.lead(1)
            await leader.watched.wait()
            for _ in range(3):
                await agent.call(overlay.STATUS, Empty())
            leader.may_send.set()
            await eventually(lambda: leader.acknowledged)
            assert leader.acknowledged == [1]
        await listener.close()
        await leader.bus.close()

    node.run(scenario())


def test_old_task_cleanup_keeps_route_of_new_task_with_same_address(node: Node) -> None:
    """The next task is on a new network with the same subnet, which is created while the old network's tasks are still
    stopping.
    """
    old = replace(task(0), makes_namespace=True)
    new = replace(old, task_id=task(1).task_id)

    async def scenario() -> None:
        leader = Leader(node.wires)
        listener = await leader.lead(1)
        leader.may_send.set()
        async with node.process() as agent:
            for each in (old, new):
                await agent.call(overlay.JOIN, each)
            for each, exists in ((old, True), (new, False)):
                await agent.call(overlay.LEAVE, LeaveNetworks(task_id=each.task_id))
                assert bool(ip_output(node, "route", "show", "10.0.1.10")) is exists, (
                    "the gateway's route must exist only while a task has the address"
                )
        await listener.close()
        await leader.bus.close()

    node.run(scenario())
