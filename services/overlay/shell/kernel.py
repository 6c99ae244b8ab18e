"""Configures the node's kernel for overlay networks: the overlay namespace, its network ports, and the node's bridges.

Each operation adopts existing state, whether it is from an earlier run or incomplete, so it can be repeated at any
time. Packets keep flowing without this process.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import json
from collections.abc import Iterable, Mapping, Sequence
from ipaddress import IPv4Interface, IPv6Interface, ip_address, ip_interface, ip_network
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from swarmbus.kit.messages.overlay import (
    NAMESPACE_ADDRESS_RANGE,
    Bridge,
    JoinNetworks,
    OverlayNetwork,
    OverlayPeer,
    SubnetPlan,
    WatchOverlays,
)
from swarmbus.kit.model.ids import NetworkId, NodeId
from swarmbus.kit.model.networking.ip_addresses import derive_uplink_addresses
from swarmbus.kit.runtime.host.overlay_support import overlay_namespace_path
from swarmbus.kit.runtime.host.system_commands import SystemCommandFailed, find_command_path, run
from swarmbus.overlay.core import nftables_rules
from swarmbus.overlay.core.forwarded_ports import ForwardedPort
from swarmbus.overlay.core.kernel_state import (
    SITE_TUNNEL,
    TUNNEL,
    KernelState,
    KernelStateDiff,
    format_unencrypted_route,
    is_remote_route,
    network_device_name,
)
from swarmbus.overlay.shell import namespaces, ndp_proxy
from swarmbus.overlay.shell.forwarding import IpForwarding
from swarmbus.overlay.shell.vxlan import VxlanDevice
from swarmbus.overlay.shell.wireguard import (
    KEEPALIVE_S,
    NAT_KEEPALIVE_S,
    KernelTunnel,
    UserspaceTunnel,
    WireGuardDeviceState,
    WireGuardTunnel,
    list_device_peers,
    wait_until_ready,
)

Interface = IPv4Interface | IPv6Interface

TASK_ROUTE, NETWORK_ROUTE = "83", "84"
"""The route protocol numbers that identify the overlay's routes."""
TIME_WAIT_S = "10"
"""Seconds for which conntrack retains a closed connection.

With the default of two minutes, a busy published port would fill the table.
"""
HEADERS_BYTES = 80
"""Tunnel overhead per packet over IPv6. Over IPv4, it is 60 bytes."""
MTU_MIN, MTU_MAX = 1280, 8920
_UNKNOWN_BRIDGE_PORTS = {"": ""}
_UNKNOWN_PORTS = {0: ForwardedPort(address="", port=0, router="")}
"""Placeholders for unknown bridge ports and forwarded ports.

They match no desired state, which forces a rule rewrite.
"""


class KernelNetworking:
    def __init__(self, node: NodeId, port: int, address: str = "") -> None:
        """``address`` is the local address at which the other nodes reach this one."""
        self.mtu = MTU_MIN
        self.underlay_mtu = 0
        self._address = address
        self.public_key = b""
        self.port = port
        self._node = node
        self.netns = Path(overlay_namespace_path(node)).name
        self._tunnel_name = self._make_device_name("w")
        self._table = f"swarmbus_{node}_overlay"
        self._tunnel: WireGuardTunnel | None = None
        self._tunnel_kind = ""
        self._plain = VxlanDevice(self._make_device_name("x"), port + 1, self.netns)
        self._forwarding = IpForwarding()

    def _make_device_name(self, kind: str, *of: str) -> str:
        """Return a short name for a device on the node that is unique even if several nodes share a host."""
        return f"sb{kind}" + hashlib.sha256("/".join((self._node, *of)).encode()).hexdigest()[:11]

    def get_bridge_name(self, network: NetworkId) -> str:
        """Return the name of the bridge to which an engine attaches a network's tasks."""
        return self._make_device_name("b", network)

    async def get_bridge(self, network: NetworkId) -> Bridge:
        """Return a network's bridge and its MTU, which is fixed for the bridge's lifetime because its tasks use it too."""
        name = self.get_bridge_name(network)
        return Bridge(network_id=network, name=name, mtu=await _read_device_mtu(name) or self.mtu)

    @property
    def encapsulation(self) -> str:
        """The encapsulation used for packets to other nodes: ``vxlan``, ``wireguard``, or ``wireguard-go``."""
        return "vxlan" if self._plain.port else self._tunnel_kind

    @property
    def endpoint(self) -> WatchOverlays:
        """The public key, ports, and tunnel type that other nodes use to reach this node."""
        return WatchOverlays(
            public_key=self.public_key, port=self.port, plain_port=self._plain.port, tunnel=self._tunnel_kind
        )

    # -- the overlay namespace

    async def start(self) -> None:
        """Set up the overlay namespace and its tunnel. Raises SystemCommandFailed or OSError on failure."""
        path = await namespaces.ensure_namespace(self.netns)
        self.underlay_mtu = await _detect_underlay_mtu(self._address)
        self.mtu = max(MTU_MIN, min(MTU_MAX, self.underlay_mtu - HEADERS_BYTES))
        if self._tunnel_name not in await self._run_in_namespace("ip", "-o", "link", "show"):
            await self._create_tunnel_device()
        socket_path = _wireguard_socket_path(self._tunnel_name)
        if socket_path.exists():
            self._tunnel, self._tunnel_kind = UserspaceTunnel(socket_path), "wireguard-go"
        else:
            inside = lambda make: namespaces.call_in_namespace(path, make)  # noqa: E731
            self._tunnel = await asyncio.to_thread(KernelTunnel, self._tunnel_name, inside)
            self._tunnel_kind = "wireguard"
        await asyncio.to_thread(self._load_or_generate_tunnel_key, self._tunnel)
        await self._plain.adopt_existing_device(self.mtu)
        await self._run_ip_batch("link set lo up", f"link set {self._tunnel_name} mtu {self.mtu} up")
        await self._set_sysctls(
            {
                "ipv4/ip_forward": "1",
                "ipv6/conf/all/forwarding": "1",
                "ipv4/conf/all/send_redirects": "0",
                "ipv4/conf/all/rp_filter": "0",
                "ipv4/conf/default/send_redirects": "0",
                "ipv4/conf/default/rp_filter": "0",
                f"ipv4/conf/{self._tunnel_name}/send_redirects": "0",
            }
        )
        # IPv6 needs an MTU of 1280, so on a narrower path, the host fragments the largest packets. TCP can avoid that.
        unfragmented = self.underlay_mtu - HEADERS_BYTES
        rules = nftables_rules.build_namespace_rules(
            self._tunnel_name, self._plain.name, unfragmented if unfragmented < self.mtu else 0
        )
        await self._run_in_namespace("nft", "-f", "-", stdin=rules)
        await self._set_sysctls({"netfilter/nf_conntrack_tcp_timeout_time_wait": TIME_WAIT_S})
        # Make the addresses of unknown overlay namespaces unreachable, so that they aren't routed through the uplink.
        await self._run_ip_batch(
            f"route replace unreachable {NAMESPACE_ADDRESS_RANGE} table local proto {NETWORK_ROUTE}"
        )
        if await _device_exists(self._make_device_name("u")):
            await self.connect_namespace_to_host()

    async def _create_tunnel_device(self) -> None:
        """Create the tunnel device in the node's namespace, where its UDP socket stays, and move it to the overlay
        namespace.

        The device may already exist if a previous process exited between the two steps.
        """
        name = self._tunnel_name
        if not await _device_exists(name):
            try:
                await run("ip", "link", "add", name, "type", "wireguard")
            except SystemCommandFailed as error:
                if find_command_path("wireguard-go") is None:
                    raise SystemCommandFailed(
                        f"WireGuard is not available: {error}; install wireguard-go or a kernel with WireGuard support"
                    ) from None
                await run("wireguard-go", name)
        if _wireguard_socket_path(name).exists():
            await wait_until_ready(_wireguard_socket_path(name))
        await run("ip", "link", "set", name, "netns", self.netns)

    def _load_or_generate_tunnel_key(self, tunnel: WireGuardTunnel) -> None:
        """Use the device's existing key, or generate a new one."""
        device = tunnel.read()
        if device.private_key == bytes(32) or device.port != self.port:
            fresh = device.private_key if any(device.private_key) else X25519PrivateKey.generate().private_bytes_raw()
            tunnel.configure(fresh, self.port)
            device = tunnel.read()
        self.port = device.port
        self.public_key = X25519PrivateKey.from_private_bytes(device.private_key).public_key().public_bytes_raw()

    async def read_tunnel_peers(self) -> dict[bytes, OverlayPeer]:
        return {} if self._tunnel is None else list_device_peers(await asyncio.to_thread(self._tunnel.read))

    async def read(self) -> KernelState:
        """Read the current kernel state.

        The returned networks have no names, so they differ from the desired networks and are all set up again.
        """
        assert self._tunnel is not None, "start() was called"
        device: WireGuardDeviceState = await asyncio.to_thread(self._tunnel.read)
        routes: dict[str, str] = {}
        for family in ("-4", "-6"):
            output = await self._run_in_namespace(
                "ip", family, "-j", "route", "show", "table", "local", "proto", TASK_ROUTE
            )
            for each in json.loads(output, object_pairs_hook=_parse_route):
                if each.get("type", "unicast") == "unicast" and each["dst"] != "default" and "/" not in each["dst"]:
                    tunnel = SITE_TUNNEL if each.get("metrics") else TUNNEL
                    targets = {self._tunnel_name: tunnel, self._plain.name: format_unencrypted_route(each["node"])}
                    routes[each["dst"]] = targets.get(each["dev"], each["dev"])
        balanced: dict[str, tuple[str, ...]] = {}
        for family in nftables_rules.FAMILIES:
            listing = json.loads(
                await self._run_in_namespace("nft", "-j", "list", "map", family, nftables_rules.TABLE, "services")
            )
            for entry in listing["nftables"]:
                balanced.update((key, ("",)) for key, _ in entry.get("map", {}).get("elem", ()))
        return KernelState(
            networks=await self._read_networks(),
            routes=routes,
            ends=device.ends,
            allowed=device.allowed,
            balanced=balanced,
            ports=_UNKNOWN_BRIDGE_PORTS,
            namespace_address=await self._read_namespace_address(),
            forwarded_ports=_UNKNOWN_PORTS,
            is_open=self._plain.port != 0,
        )

    async def _read_namespace_address(self) -> str:
        """Return the overlay namespace's address for gateways, or an empty string if it has none."""
        output = json.loads(await self._run_in_namespace("ip", "-4", "-j", "addr", "show", "dev", "lo"))
        found = (address["local"] for device in output for address in device.get("addr_info", ()))
        return next((each for each in found if ip_address(each) in ip_network(NAMESPACE_ADDRESS_RANGE)), "")

    async def _read_networks(self) -> dict[NetworkId, OverlayNetwork]:
        """Return the networks that have a bridge on this node, with the addresses of the bridge and the overlay
        namespace.
        """
        bridges = json.loads(await run("ip", "-j", "link", "show", "type", "bridge"))
        node_addresses = _parse_device_addresses(await run("ip", "-j", "addr", "show"))
        namespace_addresses = _parse_device_addresses(
            await self._run_in_namespace("ip", "-j", "addr", "show", may_fail=True) or "[]"
        )
        return {
            number: OverlayNetwork(
                id=number,
                subnets=tuple(
                    _build_subnet_plan(each, namespace_addresses.get(network_device_name(number), ()))
                    for each in node_addresses.get(bridge["ifname"], ())
                ),
            )
            for bridge in bridges
            if (number := NetworkId(bridge.get("ifalias", ""))) and bridge["ifname"] == self.get_bridge_name(number)
        }

    async def is_intact(self, held: KernelState) -> bool:
        """Return whether the tunnel and bridges are intact, because other programs can flush rules and remove devices.

        This also restores the uplink's forwarding rules. Reloading the node's firewall can drop those rules, although
        it doesn't affect the tunnel and bridges.
        """
        try:
            output = await self._run_in_namespace("ip", "-o", "link", "show")
            if self._tunnel_name not in output or (self._plain.port and self._plain.name not in output):
                return False
            devices = {each["ifname"]: each for each in json.loads(await run("ip", "-j", "link", "show"))}
            if (uplink := self._make_device_name("u")) in devices:
                await self._allow_forwarding(uplink)
            output = await run("nft", "list", "table", "bridge", self._table)
        except SystemCommandFailed:
            return False
        return all(
            devices.get(self._make_device_name("p", name), {}).get("master") == self.get_bridge_name(name)
            and f"chain {network_device_name(name)} " in output
            for name in held.networks
        )

    # -- changes

    async def apply(self, change: KernelStateDiff, wanted: KernelState) -> None:
        """Apply a change. Its new networks must already be set up (``add_network``)."""
        assert self._tunnel is not None, "start() was called"
        await self._prepare_routes(change, wanted)
        if change.ends or change.allowed:
            keepalive_s = NAT_KEEPALIVE_S if wanted.is_behind_nat else KEEPALIVE_S
            await asyncio.to_thread(self._tunnel.add, change.ends, change.allowed, keepalive_s)
        await self._add_routes(change.routes, wanted.namespace_address)
        script = nftables_rules.build_load_balancing_rules(change.balanced, change.unbalanced)
        if change.forwarded_ports is not None:
            script = (
                f"{nftables_rules.forwarded_port_rules(wanted.namespace_address, change.forwarded_ports)}\n{script}"
            )
        if not all(map(is_remote_route, change.routes.values())) or change.gone_routes:
            own = (address for address, device in wanted.routes.items() if not is_remote_route(device))
            script = f"{nftables_rules.local_task_rules(own)}\n{script}"
        if script:
            await self._run_in_namespace("nft", "-f", "-", stdin=script)
        await self._remove_routes(change.gone_routes)
        await ndp_proxy.apply(namespaces.get_namespace_path(self.netns), change, wanted)
        if change.gone_ends:
            await asyncio.to_thread(self._tunnel.remove_peers, change.gone_ends)
        await self._remove_networks(change.gone_networks, wanted.networks.values())
        if change.closes:
            await self._plain.close()
        if change.ports is not None:
            await run("nft", "-f", "-", input_text=nftables_rules.build_port_binding_rules(self._table, change.ports))

    async def _prepare_routes(self, change: KernelStateDiff, wanted: KernelState) -> None:
        """Set up the rules, devices, and addresses that the new routes depend on."""
        if change.new_networks or change.gone_networks:
            await self._run_in_namespace(
                "nft", "-f", "-", stdin=nftables_rules.build_network_rules(wanted.networks.values())
            )
        if change.opens:
            await self._plain.open(self.mtu)
        if change.forwarded_ports is not None and wanted.namespace_address:
            await self._run_ip_batch(f"addr replace {wanted.namespace_address}/32 dev lo")

    async def find_task_bridge_ports(self, request: JoinNetworks) -> dict[str, str]:
        """Return the bridge port of each of a task's addresses. Empty if the task has no process."""
        if not request.pid or request.makes_namespace:
            return {}
        bridges = {self.get_bridge_name(each.network.id): each.addresses for each in request.networks}
        try:
            inside = json.loads(await run("ip", "-j", "addr", "show", namespace=f"/proc/{request.pid}/ns/net"))
            devices = {each["ifindex"]: each for each in json.loads(await run("ip", "-j", "link", "show"))}
        except SystemCommandFailed:
            return {}  # The task exited in the meantime.
        return {
            address["local"]: port["ifname"]
            for device in inside
            if (port := devices.get(device.get("link_index"))) is not None
            for address in device["addr_info"]
            if address["local"] in bridges.get(port.get("master", ""), ())
        }

    async def _add_routes(self, routes: Mapping[str, str], source_address: str) -> None:
        """Add routes to tasks and to other nodes' overlay namespaces.

        A route to another namespace uses ``source_address``, because that namespace accepts no other source address.
        """
        namespace_range = ip_network(NAMESPACE_ADDRESS_RANGE)
        lines = [
            f"route replace {address} {self._format_route_target(device)} table local proto {TASK_ROUTE}"
            + (f" src {source_address}" if ip_address(address) in namespace_range else "")
            for address, device in routes.items()
        ]
        if lines:
            await self._run_ip_batch(*lines)

    async def _remove_routes(self, addresses: Iterable[str]) -> None:
        lines = [f"route del {address} table local proto {TASK_ROUTE}" for address in addresses]
        if lines:
            await self._run_in_namespace("ip", "-force", "-batch", "-", stdin="\n".join(lines) + "\n", may_fail=True)

    def _format_route_target(self, device: str) -> str:
        if device == SITE_TUNNEL:
            return f"dev {self._tunnel_name} mtu {MTU_MIN}"
        if device == TUNNEL:
            return f"dev {self._tunnel_name}"
        return self._plain.format_ip_route_args(device.split()[1]) if is_remote_route(device) else f"dev {device}"

    # -- the uplink for tasks that run without a container engine

    @property
    def host_address(self) -> str:
        """The node's address on the uplink."""
        return derive_uplink_addresses(self._node)[0]

    async def connect_namespace_to_host(self) -> None:
        """Connect the overlay namespace to the node, so that tasks without an engine and the node's networks can reach
        each other.
        """
        device = self._make_device_name("u")
        mine, theirs = derive_uplink_addresses(self._node)
        if not await _device_exists(device):
            await run(
                "ip", "link", "add", device, "type", "veth", "peer", "name", nftables_rules.UPLINK, "netns", self.netns
            )
        await run("ip", "addr", "replace", f"{mine}/31", "dev", device)
        await run("ip", "link", "set", device, "up")
        await self._run_ip_batch(
            f"addr replace {theirs}/31 dev {nftables_rules.UPLINK}",
            f"link set {nftables_rules.UPLINK} up",
            f"route replace default via {mine} dev {nftables_rules.UPLINK}",
        )
        await run("nft", "-f", "-", input_text=nftables_rules.build_masquerade_rules(self._table, device))
        await self._forwarding.start()
        await self._allow_forwarding(device)

    async def _allow_forwarding(self, device: str, *, remove: bool = False) -> None:
        """Allow forwarding to and from a device, even if the node's firewall denies it by default.

        ``remove`` removes the rules.
        """
        for direction in ("-i", "-o"):
            rule = ("FORWARD", direction, device, "-j", "ACCEPT")
            with contextlib.suppress(SystemCommandFailed):
                if remove:
                    await run("iptables", "-w", "-D", *rule)
                    continue
                try:
                    await run("iptables", "-w", "-C", *rule)
                except SystemCommandFailed:
                    await run("iptables", "-w", "-I", *rule)

    async def route_from_node(self, addresses: Iterable[str], *, remove: bool = False) -> None:
        """Add host routes to a task that runs without a container engine, so that the gateway can connect to it.

        With ``remove``, delete the routes instead.
        """
        _, theirs = derive_uplink_addresses(self._node)
        verb, next_hop = ("del", "") if remove else ("replace", f" via {theirs} dev {self._make_device_name('u')}")
        lines = [f"route {verb} {address}{next_hop}\n" for address in addresses if ":" not in address]
        if lines:
            with contextlib.suppress(SystemCommandFailed):
                await run("ip", "-force", "-batch", "-", input_text="".join(lines))

    # -- networks

    async def add_network(self, network: OverlayNetwork) -> None:
        """Set up a network's bridge on the node, with one port in the overlay namespace."""
        port, plug, bridge = (
            network_device_name(network.id),
            self._make_device_name("p", network.id),
            self.get_bridge_name(network.id),
        )
        mtu = (await self.get_bridge(network.id)).mtu
        if not await _device_exists(bridge):
            await _check_default_gateway_overlap(network)
            await run("ip", "link", "add", bridge, "mtu", str(mtu), "type", "bridge")
        if any(":" in each.subnet for each in network.subnets):
            # Enable IPv6 on the bridge even if the node has it disabled.
            await asyncio.to_thread(_write_sysctl, f"ipv6/conf/{bridge}/disable_ipv6", "0")
        for each in network.subnets:
            await run("ip", "addr", "replace", f"{each.gateway}/{ip_network(each.subnet).prefixlen}", "dev", bridge)
        # Give the bridge a fixed MAC address. Otherwise, it uses the address of a task's port and changes it when that
        # task exits, and the other tasks can't reach their gateway for a minute.
        mac = nftables_rules.derive_mac_address(network.subnets[0].gateway)
        await run("ip", "link", "set", bridge, "address", mac, "mtu", str(mtu), "alias", network.id, "up")
        if not await _device_exists(plug):
            await run("ip", "link", "add", plug, "type", "veth", "peer", "name", port, "netns", self.netns)
        await self._run_ip_batch(
            f"link set {port} address {nftables_rules.derive_mac_address(network.subnets[0].router)} mtu {mtu}",
            # Skip duplicate address detection (nodad). Otherwise, DNS can't listen on an IPv6 address until the bridge
            # has been up for a moment.
            *(
                f"addr replace {each.router} dev {port}{' nodad' if ':' in each.router else ''}"
                for each in network.subnets
            ),
        )
        await self._set_sysctls(
            {
                f"ipv4/conf/{port}/proxy_arp": "1",
                f"ipv4/neigh/{port}/proxy_delay": "0",
                f"ipv4/conf/{port}/rp_filter": "0",
                f"ipv4/conf/{port}/send_redirects": "0",
                # Disable duplicate address detection, which would keep DNS from binding to the addresses for a second.
                f"ipv6/conf/{port}/accept_dad": "0",
                f"ipv6/conf/{port}/proxy_ndp": "1",
                f"ipv6/neigh/{port}/proxy_delay": "0",
            }
        )
        await self._run_ip_batch(f"link set {port} up")
        await self._run_ip_batch(
            *(f"route replace local {each.subnet} dev lo table local proto {NETWORK_ROUTE}" for each in network.subnets)
        )
        await self._run_ip_batch(
            *(f"route replace {each.gateway} dev {port} table local proto {NETWORK_ROUTE}" for each in network.subnets)
        )
        await run("nft", "-f", "-", input_text=nftables_rules.build_bridge_rules(self._table, network, bridge, plug))
        await run("ip", "link", "set", plug, "mtu", str(mtu), "master", bridge, "up")

    async def remove_network(self, network: OverlayNetwork) -> None:
        """Remove a network that no local task uses. Idempotent."""
        for device in (self._make_device_name("p", network.id), self.get_bridge_name(network.id)):
            if await _device_exists(device):
                await run("ip", "link", "del", device)
        await run("nft", "-f", "-", input_text=nftables_rules.build_bridge_cleanup_rules(self._table, network))
        gone = [f"route del local {each.subnet} dev lo table local proto {NETWORK_ROUTE}" for each in network.subnets]
        await self._run_in_namespace("ip", "-force", "-batch", "-", stdin="\n".join(gone) + "\n", may_fail=True)

    async def _remove_networks(self, networks: Sequence[OverlayNetwork], remaining: Iterable[OverlayNetwork]) -> None:
        for network in networks:
            await self.remove_network(network)
        for network in remaining:
            if any(nftables_rules.has_overlapping_subnets(network, gone) for gone in networks):
                # Set this network up again, because removing an overlapping old network also removed their shared
                # state.
                await self.add_network(network)

    async def remove(self) -> None:
        """Remove all of this node's overlay state from the kernel, even if another process created it.

        Deleting the namespace also deletes its tunnel, routes, and rules.
        """
        for network in (await self._read_networks()).values():
            await self.remove_network(network)
        # A process can keep the namespace alive, and forwarding stays enabled while the uplink exists.
        with contextlib.suppress(SystemCommandFailed):
            await run("ip", "link", "del", self._make_device_name("u"))
        await namespaces.remove(self.netns)
        # Remove the control socket, which wireguard-go leaves behind when it exits along with its device.
        _wireguard_socket_path(self._tunnel_name).unlink(missing_ok=True)
        await self._allow_forwarding(self._make_device_name("u"), remove=True)
        script = "".join(
            f"add table {kind} {self._table}\ndelete table {kind} {self._table}\n" for kind in ("bridge", "ip", "ip6")
        )
        await run("nft", "-f", "-", input_text=script)
        await self._forwarding.stop()

    # -- commands in the overlay namespace

    async def _run_in_namespace(self, program: str, *arguments: str, stdin: str = "", may_fail: bool = False) -> str:
        try:
            return await run(program, *arguments, input_text=stdin, namespace=namespaces.get_namespace_path(self.netns))
        except SystemCommandFailed:
            if may_fail:
                return ""
            raise

    async def _run_ip_batch(self, *lines: str) -> None:
        """Run a batch of ``ip`` commands in the overlay namespace, in one process."""
        await self._run_in_namespace("ip", "-batch", "-", stdin="\n".join(lines) + "\n")

    async def _set_sysctls(self, values: Mapping[str, str]) -> None:
        """Set sysctls in the overlay namespace, in one thread."""

        def write_sysctls() -> None:
            for name, value in values.items():
                _write_sysctl(name, value)

        await namespaces.call_in_namespace_async(namespaces.get_namespace_path(self.netns), write_sysctls)


def _parse_device_addresses(output: str) -> dict[str, list[Interface]]:
    """Parse the output of ``ip -j addr`` into the addresses of each device, excluding link-local ones."""
    return {
        device["ifname"]: [
            ip_interface(f"{each['local']}/{each['prefixlen']}")
            for each in device["addr_info"]
            if each["scope"] == "global"
        ]
        for device in json.loads(output)
    }


def _build_subnet_plan(gateway: Interface, namespace_addresses: Iterable[Interface]) -> SubnetPlan:
    """Return the subnet of a bridge's address. The router is the one of ``namespace_addresses`` in that subnet."""
    router = next((each.ip for each in namespace_addresses if each.ip in gateway.network), gateway.ip)
    return SubnetPlan(subnet=str(gateway.network), gateway=str(gateway.ip), router=str(router))


def _parse_route(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Parse a route in which ``ip`` uses the key ``dst`` twice: first for the task's address, then for its node's."""
    return {**dict(reversed(pairs)), "node": dict(pairs).get("dst", "")}


def _wireguard_socket_path(tunnel: str) -> Path:
    return Path(f"/var/run/wireguard/{tunnel}.sock")


def _write_sysctl(sysctl: str, value: str) -> None:
    """Set a sysctl in the current namespace. A sysctl that doesn't exist, as when IPv6 is disabled, is skipped."""
    path = Path("/proc/sys/net") / sysctl
    if path.exists():
        path.write_text(value)


async def _check_default_gateway_overlap(network: OverlayNetwork) -> None:
    """Raise SystemCommandFailed if a network's subnet would hide the host's default gateway and its neighbors."""
    for route in json.loads(await run("ip", "-j", "route", "show", "default")):
        router = route.get("gateway", "")
        if router and (
            subnet := nftables_rules.find_containing_subnet((each.subnet for each in network.subnets), router)
        ):
            raise SystemCommandFailed(
                f"{subnet} contains this host's default gateway, {router}: choose another --subnet"
            )


async def _device_exists(device: str) -> bool:
    return await _read_device_mtu(device) > 0


async def _read_device_mtu(device: str) -> int:
    """Return a device's MTU, or 0 if the device doesn't exist."""
    try:
        output = await run("ip", "-j", "link", "show", "dev", device)
    except SystemCommandFailed:
        return 0
    return int(json.loads(output)[0]["mtu"])


async def _detect_underlay_mtu(address: str) -> int:
    """Return the smallest MTU of the node's devices that connect to other hosts, excluding bridge ports.

    A device other than Ethernet, such as that of a VPN, counts only if it has the node's address.
    """
    devices = json.loads(await run("ip", "-j", "address", "show", "up"))
    ethernet = (each for each in devices if each.get("link_type") == "ether" and "master" not in each)
    uplinks = [each for each in ethernet if not each["ifname"].startswith("sb")]
    own = (each for each in devices if any(info.get("local") == address for info in each.get("addr_info", ())))
    uplinks += (each for each in own if each.get("link_type") != "loopback")
    return min((each["mtu"] for each in uplinks), default=1500)
