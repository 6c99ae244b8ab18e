"""Hosts on a private network whose kernels run real overlay networks, with tasks attached as an engine would. Requires
root.

The test acts as the leader: ``Machines.publish_table`` sends the same table to every host.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import socket
import subprocess
from collections.abc import Callable, Coroutine, Iterable, Mapping
from contextlib import ExitStack
from types import TracebackType
from typing import Any, Self

from msgspec.structs import replace

from swarmbus.kit.messages.overlay import (
    JoinedNetwork,
    JoinNetworks,
    OverlayNetwork,
    OverlayNode,
    OverlayService,
    OverlayTable,
    OverlayTask,
    SubnetPlan,
)
from swarmbus.kit.model.ids import NetworkId, NodeId, ServiceId, TaskId
from swarmbus.kit.model.networking.ip_addresses import overlay_namespace_address
from swarmbus.kit.model.objects import NetworkAddresses
from swarmbus.overlay.core.kernel_state import KernelState, diff_kernel_states
from swarmbus.overlay.core.known_networks import KnownNetworks
from swarmbus.overlay.shell import conntrack, task_namespaces
from swarmbus.overlay.shell.cleanup import remove_node_networking
from swarmbus.overlay.shell.kernel import KernelNetworking
from swarmbus.overlay.shell.namespaces import call_in_namespace, get_namespace_path
from tests.support.hosts.netns import BridgedHosts, unavailable_reason
from tests.support.hosts.own_network import in_network

PORT = 4245
PROGRAMS = ("ip", "nft", "nsenter")


def missing() -> str:
    """Return the reason that this host can't run overlay networks, or an empty string if it can."""
    missing_commands = [each for each in PROGRAMS if shutil.which(each) is None]
    if missing_commands:
        return f"needs {', '.join(missing_commands)}"
    if reason := unavailable_reason():
        return reason
    name = f"swb{os.getpid()}wg"
    if (
        subprocess.run(["ip", "link", "add", name, "type", "wireguard"], capture_output=True, check=False).returncode
        == 0
    ):
        subprocess.run(["ip", "link", "del", name], check=True)
        return ""
    return "" if shutil.which("wireguard-go") and os.path.exists("/dev/net/tun") else "needs WireGuard"


def network(number: int, *, has_ipv6: bool = False) -> OverlayNetwork:
    """Return a network with the subnet 10.0.NUMBER.0/24, and optionally fd05:NUMBER::/64."""
    four, six = f"10.0.{number}.", f"fd05:{number}::"
    subnets = [SubnetPlan(subnet=f"{four}0/24", gateway=f"{four}1", router=f"{four}254")]
    if has_ipv6:
        subnets.append(SubnetPlan(subnet=f"{six}/64", gateway=f"{six}1", router=f"{six}fffe"))
    return OverlayNetwork(id=NetworkId(f"{number}network{os.getpid()}"), name=f"net{number}", subnets=tuple(subnets))


def task_id(name: str) -> TaskId:
    """Return a task ID that is unique to this process, because concurrent tests name namespaces after tasks."""
    return TaskId(f"{name}{os.getpid()}")


def _joined(task: OverlayTask, networks: Iterable[OverlayNetwork]) -> tuple[JoinedNetwork, ...]:
    addresses_by_network = {each.network_id: each.addresses for each in task.networks}
    return tuple(
        JoinedNetwork(network=each, addresses=addresses_by_network[each.id])
        for each in networks
        if each.id in addresses_by_network
    )


class Machine:
    """One node without its processes. It applies the leader's tables directly to the kernel."""

    def __init__(self, cables: BridgedHosts, number: int) -> None:
        self.id = NodeId(f"{number}node{os.getpid()}")
        self.space, self.addr = cables.namespace(number), cables.address(number)
        self.known, self.held = KnownNetworks(self.id), KernelState()
        self.kernel = KernelNetworking(self.id, PORT)
        self._do(self.kernel.start)

    @property
    def row(self) -> OverlayNode:
        """Return this host's entry in the overlay table."""
        end = self.kernel.endpoint
        return OverlayNode(
            id=self.id,
            public_key=end.public_key,
            addr=self.addr,
            port=end.port,
            plain_port=end.plain_port,
            room=overlay_namespace_address(self.id),
            is_namespace_unencrypted=bool(end.plain_port),
        )

    def take(self, table: OverlayTable) -> None:
        """Apply a table to the kernel, as the overlay process does."""
        self.known.apply(table)
        self._follow()

    def make(self, task: OverlayTask, networks: Iterable[OverlayNetwork]) -> str:
        """Create a network namespace for a task without an engine, and return its name."""
        joined = _joined(task, networks)
        request = JoinNetworks(task_id=task.id, networks=joined, makes_namespace=True)

        async def work() -> str:
            space = await task_namespaces.create_task_namespace(
                request, self.kernel.netns, self.kernel.mtu, self.kernel.host_address
            )
            await self.kernel.connect_namespace_to_host()
            await self.kernel.route_from_node([address for each in joined for address in each.addresses])
            return space

        self.known.add_local_task(request)
        return self._do(work)

    def _follow(self) -> None:
        wanted = self.known.compute_desired_kernel_state(self.held)
        step = diff_kernel_states(self.held, wanted)

        async def work() -> None:
            for each in step.new_networks:
                await self.kernel.add_network(each)
            await self.kernel.apply(step, wanted)

        self._do(work)
        self.held = wanted
        self._do(lambda: conntrack.reset_flows_to_former_holders(self.kernel.netns, step.new_holders))
        self._do(lambda: conntrack.reset_flows(self.kernel.netns, step.redirected))

    def read(self) -> KernelState:
        """Return the kernel's current state."""
        return self._do(self.kernel.read)

    def is_whole(self) -> bool:
        """Return whether the kernel state is still as it was applied."""
        return self._do(lambda: self.kernel.is_intact(self.held))

    @property
    def tunnel(self) -> str:
        """Return the name of the tunnel device to the other hosts."""
        devices = _ip("-n", self.kernel.netns, "-o", "link", "show").splitlines()
        return next(name for sock in devices if (name := sock.split()[1].rstrip(":")).startswith("sbw"))

    def attach(self, space: str, network: OverlayNetwork, addresses: Iterable[str]) -> None:
        """Connect a task's namespace to the bridge of a network, as an engine does."""
        index = len(_ip("-n", space, "-o", "link", "show").splitlines())
        name, port, bridge = f"eth{index - 1}", f"{space[-10:]}{index}", self.kernel.get_bridge_name(network.id)
        mtu = str(self.kernel.mtu)
        _ip("-n", self.space, "link", "add", port, "mtu", mtu, "type", "veth", "peer", "name", name, "netns", space)
        _ip("-n", self.space, "link", "set", port, "master", bridge, "up")
        _ip("-n", space, "link", "set", name, "mtu", mtu, "up")
        for address in addresses:
            plan = next(each for each in network.subnets if (":" in each.subnet) == (":" in address))
            bits = plan.subnet.partition("/")[2]
            _ip("-n", space, "addr", "add", f"{address}/{bits}", "dev", name, *(("nodad",) if ":" in address else ()))

    def restart(self) -> None:
        """Simulate a process restart, which recovers its state from the kernel."""
        self.known, self.kernel = KnownNetworks(self.id), KernelNetworking(self.id, PORT)
        self._do(self.kernel.start)
        self.held = self.read()

    def report_task_started(self, task: OverlayTask, networks: Iterable[OverlayNetwork], space: str) -> None:
        """Report, as an agent does, that a task's first process is running."""
        addresses_by_network = {each.network_id: each.addresses for each in task.networks}
        joined = tuple(
            JoinedNetwork(network=each, addresses=addresses_by_network[each.id])
            for each in networks
            if each.id in addresses_by_network
        )
        processes: list[subprocess.Popen[bytes]] = []
        # Start the process inside the namespace, like a container's. Before moving there, it would expose the host's
        # network.
        in_network(space, lambda: processes.append(subprocess.Popen(["sleep", "60"])))
        with processes[0] as process:
            request = JoinNetworks(task_id=task.id, networks=joined, pid=process.pid)
            ports = self._do(lambda: self.kernel.find_task_bridge_ports(request))
            process.kill()
        assert set(ports) == {address for each in joined for address in each.addresses}
        self.known.add_local_task(request, ports)
        self._follow()

    def end(self) -> None:
        """Remove this host's overlay state."""
        self._do(lambda: remove_node_networking(self.id))

    def _do[ResultT](self, work: Callable[[], Coroutine[Any, Any, ResultT]]) -> ResultT:
        found: list[ResultT] = []
        in_network(self.space, lambda: found.append(asyncio.run(work())))
        return found[0]


class Machines:
    """A number of hosts, with their networks, tasks, and services."""

    def __init__(
        self, count: int, networks: Iterable[OverlayNetwork], *, mtus: Mapping[int, int] | None = None
    ) -> None:
        """``mtus`` gives the MTU of each host whose MTU is below 1,500 bytes."""
        self._mtus = mtus or {}
        self.networks = tuple(networks)
        self.machines: list[Machine] = []
        self.tasks: dict[str, OverlayTask] = {}
        self.services: dict[str, OverlayService] = {}
        self.encrypted = True
        self._count = count
        self._epoch = 0
        self._stack = ExitStack()

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            cables = stack.enter_context(BridgedHosts(self._count))
            # The first host has IPv6 disabled, but its tasks use IPv6.
            no_ipv6 = [f"net.ipv6.conf.{scope}.disable_ipv6=1" for scope in ("all", "default")]
            subprocess.run([*cables.wrapper(0), "sysctl", "-qw", *no_ipv6], check=True)
            for number in range(self._count):
                _ip("-n", cables.namespace(number), "link", "set", "eth0", "mtu", str(self._mtus.get(number, 1500)))
                self.machines.append(Machine(cables, number))
                stack.callback(self.machines[-1].end)
            self._stack = stack.pop_all()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._stack.close()

    def add_task(
        self,
        name: str,
        number: int,
        addresses_by_network: Mapping[int, tuple[str, ...]],
        *,
        has_engine: bool = True,
        forwarded_ports: Mapping[int, int] | None = None,
    ) -> str:
        """Add a task to a host, on networks given by their index in the list. Returns the task's namespace."""
        on = tuple(
            NetworkAddresses(network_id=self.networks[each].id, addresses=addresses)
            for each, addresses in addresses_by_network.items()
        )
        self.tasks[name] = OverlayTask(
            id=task_id(name), node_id=self.machines[number].id, networks=on, entrances=dict(forwarded_ports or {})
        )
        if not has_engine:
            made = self.machines[number].make(self.tasks[name], self.networks)
            self.publish_table()
            return made
        self.publish_table()
        space = f"swb{os.getpid()}-{name}"
        _ip("netns", "add", space)
        self._stack.callback(_ip, "netns", "del", space)
        _ip("-n", space, "link", "set", "lo", "up")
        for each, addresses in addresses_by_network.items():
            self.machines[number].attach(space, self.networks[each], addresses)
        return space

    def serve(self, name: str, addresses: tuple[str, ...], *tasks: str, on: int = 0, is_holder: bool = False) -> None:
        """Route virtual addresses to tasks."""
        self.services[name] = OverlayService(
            id=ServiceId(name),
            network_id=self.networks[on].id,
            names=(name,),
            addresses=addresses,
            tasks=tuple(map(task_id, tasks)),
            is_routed_to_holder=is_holder,
        )
        self.publish_table()

    def switch(self, *, encrypted: bool) -> None:
        """Turn encryption on or off.

        The first table notifies the hosts, and the second shares their updated endpoints.
        """
        self.encrypted = encrypted
        self.publish_table()
        self.publish_table()

    def publish_table(self) -> None:
        """Send the full table to every host."""
        self._epoch += 1
        table = OverlayTable(
            epoch=self._epoch,
            full=True,
            networks=tuple(replace(each, encrypted=self.encrypted) for each in self.networks),
            nodes=tuple(replace(each.row, plain_port=0) if self.encrypted else each.row for each in self.machines),
            tasks=tuple(self.tasks.values()),
            services=tuple(self.services.values()),
        )
        for machine in self.machines:
            machine.take(table)


def opened(space: str, kind: socket.SocketKind, address: str, port: int) -> socket.socket:
    """Return a socket that is bound inside a namespace."""

    def make() -> socket.socket:
        sock = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, kind)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.bind((address, port))
        return sock

    return call_in_namespace(get_namespace_path(space), make)


def _ip(*arguments: str) -> str:
    return subprocess.run(["ip", *arguments], check=True, capture_output=True, text=True).stdout
