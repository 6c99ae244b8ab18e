"""Checks overlay networks: whether the node supports them, and whether it can reach other nodes and its own tasks."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Iterator
from itertools import islice
from pathlib import Path

from swarmbus.cli.doctor.findings import DiagnosticFinding, error_finding, ok_finding, warning_finding
from swarmbus.cli.doctor.forwarding import check_firewall_forwarding
from swarmbus.cli.doctor.ping import ping
from swarmbus.kit.bus.api import Bus, LocalAddress
from swarmbus.kit.errors import SwarmError, Unavailable
from swarmbus.kit.messages import overlay
from swarmbus.kit.messages.method import Empty
from swarmbus.kit.messages.overlay import OverlayPeer, OverlayStatus
from swarmbus.kit.model.firewall.rules import DEVICE_PREFIX
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.status.remedy import host_command, suggest, swarmctl
from swarmbus.kit.runtime.host.overlay_support import diagnose_overlay_support
from swarmbus.kit.runtime.host.system_commands import SystemCommandFailed, find_command_path, run
from swarmbus.overlay.shell.kernel import TASK_ROUTE, KernelNetworking
from swarmbus.overlay.shell.namespaces import get_namespace_path as place_of

PEER_TIMEOUT_S = 200.0
"""A peer counts as unreachable after this long without packets.

Connected WireGuard peers handshake every two minutes.
"""
HEADERS_BYTES = {4: 60, 6: 80}
"""The overlay tunnel's header overhead per packet, in bytes, keyed by IP version."""
TASKS_MAX = 8
"""Maximum number of local tasks to ping. One task is pinged per network."""
_BRIDGED = Path("/proc/sys/net/bridge/bridge-nf-call-iptables")


async def run_overlay_checks(
    bus: Bus, socket_path: str, node: NodeId | None, now: float
) -> AsyncIterator[DiagnosticFinding]:
    """Run all overlay checks. ``node`` is None if no node is running."""
    for each in check_overlay_support(*diagnose_overlay_support()):
        yield each
    if node is None:
        return
    try:
        connection = await bus.dial(LocalAddress(path=socket_path))
        status = await connection.call(overlay.STATUS, Empty())
    except Unavailable:
        return
    except SwarmError as error:
        yield error_finding("overlay", f"the overlay process is not responding: {error}", "check its log for the cause")
        return
    for each in check_overlay_status(status):
        yield each
    for each in check_peer_connectivity(status.peers, now, status.report.unreachable):
        yield each
    # Sites use a lower MTU.
    direct = () if status.report.is_in_site else (each for each in status.peers if not each.is_behind_nat)
    mtu_checks = (asyncio.to_thread(_check_path_mtu, peer.addr, status) for peer in direct)
    for found in await asyncio.gather(*mtu_checks):
        if found is not None:
            yield found
    async for each in _ping_local_tasks(KernelNetworking(node, status.port).netns):
        yield each


def check_overlay_support(reason: str, remedy: str) -> Iterator[DiagnosticFinding]:
    if remedy:
        yield warning_finding("overlay", f"this node cannot run tasks on overlay networks: {reason}", remedy)
    elif reason:
        yield ok_finding("overlay", f"this node cannot run tasks on overlay networks: {reason}")
    else:
        yield ok_finding("overlay", "this node supports overlay networks")


def check_overlay_status(status: OverlayStatus) -> Iterator[DiagnosticFinding]:
    if status.problem:
        yield error_finding("overlay", f"failed to configure networks: {status.problem}", "check its log for the cause")
    elif status.epoch < 0:
        yield warning_finding(
            "overlay", "no network configuration received from the leader yet", "check that the managers are reachable"
        )
    else:
        names = ", ".join(sorted(status.networks)) or "no network"
        yield ok_finding("overlay", f"attached to {names}: {status.tasks} tasks, {status.nodes} other nodes")
    if status.carrier == "wireguard-go":
        yield warning_finding(
            "overlay",
            "packets between nodes pass through wireguard-go, which uses many times the CPU time of kernel WireGuard",
            "use a kernel with WireGuard (Linux 5.6 or later, module wireguard), then restart the node",
        )
    if status.carrier == "vxlan":
        yield ok_finding(
            "overlay", "packets to other nodes are not encrypted, because of `cluster update --overlay-encryption off`"
        )
    if find_command_path("conntrack") is None:
        yield warning_finding(
            "overlay", "clients may keep waiting for a task that is gone", "install the package conntrack"
        )


def check_peer_connectivity(
    peers: tuple[OverlayPeer, ...], now: float, unreachable: tuple[str, ...]
) -> Iterator[DiagnosticFinding]:
    """Check the handshakes, unless the probes of a node behind NAT, which are more recent, found ``unreachable`` nodes."""
    diagnose = suggest("run ", swarmctl("why"), " on a manager for the cause")
    if unreachable:
        text = f"this node is behind NAT and gets no response through the tunnel from {', '.join(unreachable)}"
        yield warning_finding("overlay", text, diagnose)
        return
    for peer in peers:
        if now - peer.last_handshake_at > PEER_TIMEOUT_S:
            yield warning_finding(
                "overlay",
                f"no packets from the node at {peer.addr} for minutes: its tasks are unreachable from this node",
                diagnose
                if peer.is_behind_nat
                else f"allow UDP between both nodes in firewalls, to port {peer.port} on that node; if it has just "
                "started, wait a moment",
            )
    # A handshake doesn't prove that its peer is still up, so report how old the evidence is.
    ages_s = [age_s for peer in peers if (age_s := now - peer.last_handshake_at) <= PEER_TIMEOUT_S]
    if ages_s:
        text = f"{len(ages_s)} of {len(peers)} other nodes completed a handshake in the last {max(ages_s):.0f} seconds"
        yield ok_finding("overlay", text)


def _check_path_mtu(addr: str, status: OverlayStatus) -> DiagnosticFinding | None:
    """Ping a node with the tunnel's largest packet size. Returns None if the node doesn't respond to any ping."""
    size = status.mtu + HEADERS_BYTES[6 if ":" in addr else 4]
    size = min(size, status.underlay_mtu or size)
    if ping(addr, size):
        return ok_finding("overlay", f"{addr} receives packets of {size} bytes")
    if not ping(addr):
        return None
    return warning_finding(
        "overlay",
        f"{addr} responds to ping, but not with packets of {size} bytes: large responses from tasks may hang",
        "on every node, set the device MTU to the smallest MTU on the path: ip link set DEVICE mtu BYTES; the "
        "tunnel uses it after a node restart",
    )


async def _ping_local_tasks(namespace: str) -> AsyncIterator[DiagnosticFinding]:
    """Ping one local task on each overlay network.

    The pings pass through the container engine's bridge, where the host's firewall may filter packets.
    """
    path = place_of(namespace)
    arguments = ("-j", "route", "show", "table", "local", "proto", TASK_ROUTE)
    try:
        routes = json.loads(await run("ip", "-4", *arguments, namespace=path))
        ipv6_routes = json.loads(await run("ip", "-6", *arguments, namespace=path))
    except SystemCommandFailed as error:
        yield error_finding("overlay", f"the node's overlay network namespace is missing: {error}", "restart the node")
        return
    # Only containers reach external networks over IPv6. The devices of other tasks and of the tunnel start with "sb".
    has_ipv6 = any(not each.get("dev", DEVICE_PREFIX).startswith(DEVICE_PREFIX) for each in ipv6_routes)
    if routes:
        for each in await check_firewall_forwarding(has_ipv6=has_ipv6):
            yield each
    # Choose one task address per device. Skip the tunnel device, which like swarmbus's other devices has a name that
    # starts with "sb".
    one_each = {each["dev"]: each["dst"] for each in routes if not each["dev"].startswith("sb")}
    for address in islice(one_each.values(), TASKS_MAX):
        if not await asyncio.to_thread(ping, address, namespace=path):
            yield build_unreachable_task_finding(address, is_bridged=_filters_bridged_packets())


def _filters_bridged_packets() -> bool:
    """Return whether the host's firewall also filters packets within a bridge."""
    return _BRIDGED.exists() and _BRIDGED.read_text().strip() == "1"


def build_unreachable_task_finding(address: str, *, is_bridged: bool) -> DiagnosticFinding:
    remedy = suggest("check that the task is running; its own firewall may also block ping")
    if is_bridged:
        remedy = suggest(
            "ignore this if the task has not started yet; otherwise, run ",
            host_command("sysctl -w net.bridge.bridge-nf-call-iptables=0"),
            ", or allow forwarding within a bridge in the host's firewall",
        )
    return warning_finding("overlay", f"the task at {address} is not reachable from its own node", remedy)
