"""A small internet of network namespaces: public hosts, home networks behind routers, and hosts behind 1:1 NAT.

Requires root and nftables. No namespace has a default route or a link to the host's own network.
"""

from __future__ import annotations

import itertools
import os
import subprocess
from contextlib import ExitStack
from dataclasses import dataclass

INTERNET, HOME = "203.0.113", "192.168.1"
_ROUTER_RULES = """
table ip router {{
  chain arrival {{ type filter hook prerouting priority -450; }}
  chain inbound {{ type nat hook prerouting priority dstnat; {inbound} }}
  chain outbound {{ type nat hook postrouting priority srcnat; oifname "eth0" {outbound}; }}
  chain input {{ type filter hook input priority 0; policy drop; }}
  chain firewall {{ type filter hook forward priority 0; }}
}}"""
_LAB_NUMBERS = itertools.count()


@dataclass
class Host:
    """A namespace whose interface is ``eth0``."""

    namespace: str
    address: str = ""

    @property
    def wrapper(self) -> tuple[str, ...]:
        return ("nsenter", f"--net=/run/netns/{self.namespace}")

    def run(self, script: str) -> str:
        done = subprocess.run([*self.wrapper, "sh", "-ec", script], capture_output=True, text=True, check=False)
        assert done.returncode == 0, f"{script}: {done.stderr}"
        return done.stdout


@dataclass
class Router(Host):
    """A router whose ``address`` is public."""

    host_count: int = 0

    def block_udp(self) -> None:
        self.run("nft add rule router firewall meta l4proto udp drop")

    def allow_udp(self) -> None:
        self.run("nft flush chain router firewall")

    def limit_packet_size(self, mtu: int) -> None:
        """Drop larger packets without an ICMP error. Like a PPPoE router, clamp the MSS of new TCP connections.

        TCP is exempt from the limit, because a veth device passes many segments as one packet.
        """
        self.run(f"nft 'add rule router arrival ip protocol != tcp ip length > {mtu} drop'")
        self.run(f"nft 'add rule router arrival tcp flags syn tcp option maxseg size set {mtu - 40}'")


class NatLab:
    """Creates hosts on demand. ``cleanup`` removes them."""

    def __init__(self, cleanup: ExitStack) -> None:
        self._cleanup, self._prefix = cleanup, f"swb{os.getpid()}-nat{next(_LAB_NUMBERS)}"
        self._numbers = itertools.count()
        self._internet = Host(self._create_namespace())
        self._internet.run("ip link add switch up type bridge")

    def add_public_host(self) -> Host:
        return self._connect(self._internet, self._allocate_public_address())

    def add_router(self) -> Router:
        """Add a home router, which randomizes source ports and accepts no inbound connections."""
        return self._add_router("", "masquerade fully-random")

    def add_home_host(self, router: Router) -> Host:
        """Add a host behind a router. Every router assigns the same private addresses in the same order."""
        router.host_count += 1
        host = self._connect(router, f"{HOME}.{router.host_count + 1}")
        host.run(f"ip route add {INTERNET}.0/24 via {HOME}.1")
        return host

    def add_cloud_router(self) -> Router:
        """Add a provider's 1:1 NAT, which forwards every port to its first host."""
        return self._add_router(f'iifname "eth0" dnat to {HOME}.2;', "masquerade")

    def change_address(self, router: Router) -> None:
        """Replace a router's public address, which also clears its NAT mappings."""
        router.address = self._allocate_public_address()
        router.run(f"ip -4 address flush dev eth0; ip address add {router.address}/24 dev eth0")

    def _add_router(self, inbound: str, outbound: str) -> Router:
        host = self.add_public_host()
        host.run(f"ip link add switch address 02:00:00:00:00:01 up type bridge; ip address add {HOME}.1/24 dev switch")
        host.run(f"sysctl -w net.ipv4.ip_forward=1; nft '{_ROUTER_RULES.format(inbound=inbound, outbound=outbound)}'")
        return Router(host.namespace, host.address)

    def _connect(self, switch: Host, address: str) -> Host:
        host, port = Host(self._create_namespace(), address), f"port{address.rpartition('.')[2]}"
        switch.run(f"ip link add {port} master switch up type veth peer name eth0 netns {host.namespace}")
        host.run(f"ip address add {address}/24 dev eth0; ip link set eth0 up; ip link set lo up")
        return host

    def _allocate_public_address(self) -> str:
        return f"{INTERNET}.{next(self._numbers)}"

    def _create_namespace(self) -> str:
        name = f"{self._prefix}-{next(self._numbers)}"
        subprocess.run(["ip", "netns", "add", name], check=True)
        self._cleanup.callback(subprocess.run, ["ip", "netns", "del", name], check=True)
        return name
