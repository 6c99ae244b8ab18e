"""Configures the overlay namespace to proxy IPv6 neighbor discovery for addresses that aren't on a network's bridge.

With the proxy, a task that connects to such an address gets a response or a rejection instead of a timeout. For IPv4,
the kernel proxies ARP based on the routes, but IPv6 needs a proxy entry for each address. An address on the bridge
never has an entry, because the task that has the address responds itself.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterable

from swarmbus.kit.runtime.host.system_commands import SystemCommandFailed, run
from swarmbus.overlay.core.kernel_state import KernelState, KernelStateDiff, network_device_name
from swarmbus.overlay.core.nftables_rules import find_containing_subnet

STALE_MAX = 256
"""The maximum number of proxy entries for exited tasks.

A client that connects to an evicted address has to wait for a timeout.
"""


async def apply(netns: str, change: KernelStateDiff, wanted: KernelState) -> None:
    """Update the proxy entries for a change. ``netns`` is the path of the overlay namespace."""
    ports = {
        each.subnet: network_device_name(network.id) for network in wanted.networks.values() for each in network.subnets
    }
    found = {
        address: ports[subnet]
        for address in (*change.routes, *change.balanced, *change.gone_routes)
        if ":" in address and (subnet := find_containing_subnet(ports, address)) is not None
    }
    on_bridge = {address for address, port in found.items() if wanted.routes.get(address) == port}
    await _run_ip_neigh_batch(
        netns, (f"replace proxy {address} dev {port}" for address, port in found.items() if address not in on_bridge)
    )
    # Ignore failures, because most of these addresses never had a proxy entry.
    with contextlib.suppress(SystemCommandFailed):
        await _run_ip_neigh_batch(netns, (f"del proxy {address} dev {found[address]}" for address in on_bridge))
    if any(address in found for address in change.gone_routes):
        await _evict_stale_proxy_entries(netns, {*wanted.routes, *wanted.balanced, *change.gone_routes})


async def _evict_stale_proxy_entries(netns: str, needed: set[str]) -> None:
    entries = json.loads(await run("ip", "-6", "-j", "neigh", "show", "proxy", namespace=netns))
    stale = [each for each in entries if each["dst"] not in needed]
    if len(stale) > STALE_MAX:
        await _run_ip_neigh_batch(netns, (f"del proxy {each['dst']} dev {each['dev']}" for each in stale))


async def _run_ip_neigh_batch(netns: str, commands: Iterable[str]) -> None:
    lines = "".join(f"neigh {command}\n" for command in commands)
    if lines:
        await run("ip", "-6", "-force", "-batch", "-", input_text=lines, namespace=netns)
