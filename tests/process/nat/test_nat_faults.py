"""Tests workers behind NAT during network faults, restarts, and changes to the cluster."""

from __future__ import annotations

import json
import signal
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import permutations

import pytest

from tests.support.clients.named_task_client import Route, request_name
from tests.support.hosts.nat_lab import Host
from tests.support.nodes.nat_cluster import MARKS, NatCluster, nat_cluster
from tests.support.nodes.swarm import send
from tests.support.waiting import scaled, wait_until

pytestmark = MARKS


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NatCluster]:
    with nat_cluster(tmp_path_factory.mktemp("faults")) as started:
        router = started.lab.add_router()
        router.limit_packet_size(1400)
        started.prepare_home("attic", router).start()
        started.add_homes("barn")
        started.serve_on_overlay("vps", "attic", "barn")
        started.serve("web", "attic")
        yield started


def wait_for_routes(cluster: NatCluster) -> list[Route]:
    """Return each kind of route into and out of ``attic``, when all of them work."""
    routes = [cluster.get_published_route(node, service) for node in ("vps", "barn") for service in ("web", "attic")]
    routes += [cluster.get_published_route("attic", service) for service in ("vps", "barn")]
    routes += [cluster.get_overlay_route(*pair) for other in ("vps", "barn") for pair in permutations(("attic", other))]
    for route in routes:
        route.wait_until_served(30)
    return routes


def test_download_completes_when_path_drops_large_packets_without_icmp(cluster: NatCluster) -> None:
    public, *others = wait_for_routes(cluster)
    assert public.download(100) == 100
    for route in others:
        assert route.download(3) == 3


def test_idle_connections_survive_change_of_router_address(cluster: NatCluster) -> None:
    site = cluster.get_site("attic")
    # The worker connects to a public node's published ports outside the tunnel, like any other client at home.
    routes = [each for each in wait_for_routes(cluster) if each != cluster.get_published_route("attic", "vps")]
    with ExitStack() as cleanup:
        idle = [cleanup.enter_context(route.connect()) for route in routes]
        assert list(map(request_name, idle)) == [route.name for route in routes]
        cluster.lab.change_address(cluster.routers["attic"])
        changed_at = time.monotonic()
        wait_for_routes(cluster)
        assert time.monotonic() - changed_at < scaled(10)

        cluster.serve("later", "attic")  # This needs a new session, so the tasks have outlived the old one.
        assert list(map(request_name, idle)) == [route.name for route in routes]
    assert cluster.get_site("attic") == site


@pytest.mark.parametrize("node", ["vps", "attic"])
def test_overlay_process_restart_drops_no_request(cluster: NatCluster, node: str) -> None:
    routes, finished = wait_for_routes(cluster), threading.Event()

    def collect_responses(route: Route) -> set[str]:
        responses = set()
        while not finished.wait(0.1):
            responses.add(route.request())
        return responses

    with ThreadPoolExecutor(len(routes)) as pool:
        responses = pool.map(collect_responses, routes)
        try:
            cluster.nodes[node].kill_process("overlay")
            # Only a process that has reconciled the tunnel can connect a new task.
            cluster.serve(f"new-{node}", node, "--network", "shared")
            cluster.get_overlay_route("barn", f"new-{node}").wait_until_served()
        finally:
            finished.set()
        assert list(responses) == [{route.name} for route in routes]
    cluster.manager.swarmctl("service", "rm", f"new-{node}")


@pytest.mark.parametrize("node", ["attic", "vps"])
def test_traffic_resumes_after_reboot(cluster: NatCluster, node: str) -> None:
    before = cluster.wait_for_task(node).id
    cluster.power_off(node)
    cluster.nodes[node].start()
    wait_until(lambda: cluster.wait_for_task(node).id != before, "the task is replaced")
    wait_for_routes(cluster)


def test_only_reachable_nodes_use_vxlan_when_encryption_is_off(cluster: NatCluster) -> None:
    cluster.prepare_node("rack").start()
    cluster.serve("rack", "rack", "--network", "shared")
    cluster.manager.swarmctl("cluster", "update", "--overlay-encryption", "off", "--ingress-encrypted", "false")
    overlay = Host(f"swarmbus-{cluster.manager.status().node_id}")

    def count_vxlan_bytes() -> int:
        devices = json.loads(overlay.run("ip -s -j link show type vxlan"))
        return sum(each["stats64"]["rx"]["bytes"] for each in devices if each)

    direct = cluster.get_overlay_route("vps", "rack")
    direct.wait_until_served()
    wait_until(lambda: direct.download(1) and count_vxlan_bytes() > 1e6, "the public nodes use VXLAN", 30)
    before = count_vxlan_bytes()
    for route in wait_for_routes(cluster):
        assert route.download(2) == 2
    assert count_vxlan_bytes() - before < 1e6
    for source, target in permutations(("rack", "attic")):
        cluster.get_overlay_route(source, target).wait_until_served()
    for node, service in (("rack", "web"), ("rack", "attic"), ("barn", "web"), ("attic", "rack")):
        cluster.get_published_route(node, service).wait_until_served()
        cluster.get_published_route(node, service, is_udp=True).wait_until_served()


def test_removed_node_loses_relay_although_it_keeps_its_tunnel(cluster: NatCluster) -> None:
    routes = [cluster.get_overlay_route("barn", target) for target in ("attic", "vps")]
    local = cluster.get_overlay_route("barn", "barn")
    try:
        status = cluster.nodes["barn"].status()
        for pid in filter(None, (status.pid, *(each.pid for each in status.processes))):
            send(pid, signal.SIGSTOP)
        for route in routes:
            route.wait_until_served()
        cluster.manager.swarmctl("node", "rm", "--force", "barn")
        wait_until(lambda: all(route.request() != route.name for route in routes), "the relay drops its packets", 10)
        assert local.request() == "barn"
    finally:
        cluster.nodes["barn"].kill()
    cluster.get_published_route("vps", "web").wait_until_served()
