"""Tests images, published ports, and overlay networks with a public manager and two workers behind home routers."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import permutations
from pathlib import Path
from random import Random

import pytest

from tests.support.clients.named_task_client import DOMAIN
from tests.support.nodes.nat_cluster import MARKS, NatCluster, nat_cluster, write_certificate

pytestmark = [pytest.mark.ci, *MARKS]

HOMES = ("attic", "barn")
DATA = Random(1).randbytes(5 << 20)
STACK = """
services:
  web:
    x-driver: process
    build: .
    command: sleep 1000000
    deploy: {mode: global, update_config: {monitor: 100ms}}
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NatCluster]:
    with nat_cluster(tmp_path_factory.mktemp("nat")) as started:
        started.add_homes(*HOMES)
        yield started


def test_uploaded_image_reaches_every_site(cluster: NatCluster, tmp_path: Path) -> None:
    (tmp_path / "stack.yaml").write_text(STACK)
    (tmp_path / "payload").write_bytes(DATA)
    cluster.swarmctl("stack", "deploy", "-q", "-c", str(tmp_path / "stack.yaml"), "shop")
    for node in cluster.nodes.values():
        assert next(node.state_dir.rglob("payload")).read_bytes() == DATA
    cluster.swarmctl("stack", "rm", "shop")


def test_every_node_serves_https_tcp_and_udp_ports_of_worker_behind_nat(cluster: NatCluster, tmp_path: Path) -> None:
    certificate = write_certificate(tmp_path / "site.pem")
    cluster.manager.swarmctl("secret", "create", "site", str(tmp_path / "site.pem"))
    cluster.serve("web", "attic", "-p", f"published=443,target=80,host={DOMAIN},tls-secret=site")
    for node in cluster.nodes:
        tcp = cluster.get_published_route(node, "web")
        for route in (tcp, tcp._replace(is_udp=True), tcp._replace(port=443, certificate=certificate)):
            route.wait_until_served()


def test_sites_with_equal_private_addresses_share_overlay_network_without_task_on_relay(cluster: NatCluster) -> None:
    assert cluster.hosts["attic"].address == cluster.hosts["barn"].address
    assert cluster.get_site("attic") != cluster.get_site("barn")
    cluster.serve_on_overlay(*HOMES)
    for source, target in permutations(HOMES):
        route = cluster.get_overlay_route(source, target)
        route.wait_until_served()
        assert cluster.swarmctl("exec", source, "curl", "-sS", "--noproxy", "*", f"http://{target}") == target
        for node in ("vps", source):
            cluster.get_published_route(node, target).wait_until_served()
            cluster.get_published_route(node, target, is_udp=True).wait_until_served()
    assert cluster.find_relay() == "vps"

    cluster.lab.change_address(cluster.routers["attic"])
    for route in (cluster.get_published_route("vps", "attic"), cluster.get_overlay_route("barn", "attic")):
        route.wait_until_served(30)
