"""Adds a server behind a home router with `swarmctl node add`. Both servers have ufw and the kernel's WireGuard."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from tests.support.clients.named_task_client import DOMAIN, Route
from tests.support.hosts.rented_servers import RentedServer, missing, rented_servers
from tests.support.hosts.workstation import Workstation
from tests.support.nodes.nat_cluster import TASK, write_certificate

pytestmark = [pytest.mark.vm, pytest.mark.skipif(missing() != "", reason=missing()), pytest.mark.timeout(750)]

OWN_NETWORK = "/proc/thread-self/ns/net"
ROUTER = """
ip link set server2 nomaster; ip address add 192.168.1.1/24 dev server2; sysctl -qw net.ipv4.ip_forward=1
nft 'table ip router {
  chain outbound { type nat hook postrouting priority srcnat; iifname "server2" masquerade fully-random; }
  chain firewall { type filter hook forward priority 0; oifname "server2" ct state new drop; }
}'"""


def move_behind_router(server: RentedServer) -> None:
    """Move the second server to a home network, whose router is the workstation."""
    server.run(
        "systemctl mask --now systemd-networkd.service && ip address add 192.168.1.20/24 dev vec0 && "
        "ip route replace default via 192.168.1.1"
    )
    subprocess.run(["sh", "-ec", ROUTER], check=True)
    public, server.address = server.address, "192.168.1.20"
    server.run(f"ip address flush dev vec0 to {public}")


def test_public_server_serves_ports_of_server_behind_nat_with_kernel_wireguard(tmp_path: Path) -> None:
    with rented_servers(tmp_path / "network", 2) as (public, home):
        move_behind_router(home)
        user = Workstation(tmp_path)
        public.run("ufw allow 443,4240,4242,4243,8000,8001/tcp && ufw allow 4245,8000,8001/udp")
        user.swarmctl(f"init root@{public.address}")
        user.swarmctl("cluster update --dispatcher-heartbeat 30s")  # These servers are slow.
        added = user.swarmctl(f"node add root@{home.address}")

        certificate = write_certificate(tmp_path / "site.pem")
        user.swarmctl("secret create site site.pem")
        user.swarmctl("network create --driver overlay shared")
        home.run("cat > /usr/local/lib/task.py", TASK.read_bytes())
        routes = [Route(OWN_NETWORK, public.address, 443, "web", certificate=certificate)]
        for name, port, options in (
            ("web", 8000, f"-p published=443,target=80,host={DOMAIN},tls-secret=site"),
            ("attached", 8001, "--network shared"),
        ):
            user.swarmctl(
                f"service create --name {name} --stable 1s --constraint node.role==worker -p {port}:80 -p {port}:53/udp "
                f"{options} --driver process -- python3 /usr/local/lib/task.py {name}"
            )
            routes += [Route(OWN_NETWORK, public.address, port, name, is_udp) for is_udp in (False, True)]
        for route in routes:
            route.wait_until_served(60)
            assert route.is_udp or route.download(5) == 5
        for server in (public, home):
            assert "wireguard" in server.run("ip -all netns exec ip -d link show type wireguard")
        assert "behind NAT" in added
        user.wait_until_healthy(2)
