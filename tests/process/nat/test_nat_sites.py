"""Tests which workers get a site, what happens when the relay is lost, and what `why` reports if a site can't work."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Iterator
from itertools import permutations
from pathlib import Path

import pytest

from tests.support.hosts.file_ownership import UNPRIVILEGED_UID
from tests.support.nodes.nat_cluster import MARKS, NatCluster, nat_cluster
from tests.support.nodes.swarm import run_swarmctl
from tests.support.waiting import scaled, wait_until

pytestmark = MARKS


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[NatCluster]:
    with nat_cluster(tmp_path) as started:
        yield started


def list_issues(cluster: NatCluster) -> list[str]:
    return list(map(str, json.loads(run_swarmctl("-s", cluster.manager.control_socket, "why", "--json").stdout)))


def wait_for_issue(cluster: NatCluster, *texts: str) -> None:
    wait_until(
        lambda: any(all(text in issue for text in (*texts, "VPN")) for issue in list_issues(cluster)),
        lambda: f"an issue with {texts} in {list_issues(cluster)}",
    )


def test_reachable_workers_get_no_site_and_start_no_overlay_process(cluster: NatCluster) -> None:
    provider = cluster.lab.add_cloud_router()
    cluster.prepare_home("cloud", provider).start("--advertise-remote-api", f"{provider.address}:4242")
    cluster.prepare_node("rack").start()
    for node in ("cloud", "rack"):
        cluster.serve(node, node)
        cluster.get_published_route("vps", node).wait_until_served()
        cluster.get_published_route("vps", node, is_udp=True).wait_until_served()
    assert not any(map(cluster.runs_overlay_process, cluster.nodes))
    assert cluster.find_relay() == ""

    cluster.add_homes("attic")  # When a later worker has a site, the leader has checked the earlier ones.
    assert (cluster.get_site("cloud"), cluster.get_site("rack")) == ("", "")
    cluster.serve("web", "attic")
    cluster.get_published_route("rack", "web").wait_until_served()
    cluster.get_published_route("cloud", "web").wait_until_served()

    cluster.manager.swarmctl("node", "update", "--site", "none", "attic")
    wait_until(lambda: not cluster.find_relay(), "the cluster has no relay")
    cluster.manager.swarmctl("node", "update", "--site", "auto", "attic")
    wait_until(lambda: cluster.get_site("attic"), "the site is detected again", 30)
    cluster.get_published_route("vps", "web").wait_until_served()


def test_worker_behind_one_to_one_nat_is_served_when_it_advertises_its_private_address(cluster: NatCluster) -> None:
    cluster.prepare_home("cloud", cluster.lab.add_cloud_router()).start()
    cluster.serve("web", "cloud")
    cluster.get_published_route("vps", "web").wait_until_served(40)


def test_workers_of_one_site_communicate_while_relay_is_stopped(cluster: NatCluster) -> None:
    cluster.prepare_home("attic").start()
    cluster.prepare_home("cellar", cluster.routers["attic"]).start()
    wait_until(lambda: cluster.get_site("attic") == cluster.get_site("cellar") != "", "both have the same site", 30)
    cluster.serve_on_overlay("attic", "cellar")
    cluster.serve("web", "attic")
    routes = [cluster.get_published_route("cellar", "web")]
    for pair in permutations(("attic", "cellar")):
        routes += [cluster.get_overlay_route(*pair), cluster.get_published_route(*pair)]
    for route in routes:
        route.wait_until_served()
    cluster.power_off("vps")
    assert [route.request() for route in routes] == [route.name for route in routes]


def test_lost_relay_is_replaced_within_30_seconds(cluster: NatCluster) -> None:
    for name in ("vps2", "vps3"):
        cluster.prepare_node(name, role="manager").start()
    cluster.add_homes("attic", "barn")
    cluster.serve_on_overlay("attic", "barn")
    routes = [cluster.get_overlay_route("attic", "barn"), cluster.get_published_route("barn", "attic")]
    for route in routes:
        route.wait_until_served()
    relay, lost_at = cluster.find_relay(), time.monotonic()
    cluster.hosts[relay].run("ip link set eth0 down")
    cluster.power_off(relay)
    for route in routes:
        route.wait_until_served(60)
    assert time.monotonic() - lost_at < scaled(30)
    assert cluster.find_relay() not in {"", relay}


def test_why_names_blocked_udp_port_and_rootless_worker_and_promotion_is_rejected(cluster: NatCluster) -> None:
    blocked, rootless = cluster.prepare_home("attic"), cluster.prepare_home("barn")
    cluster.routers["attic"].block_udp()
    blocked.start()
    rootless.state_dir.mkdir(mode=0o700)
    os.chown(rootless.state_dir, UNPRIVILEGED_UID, UNPRIVILEGED_UID)
    rootless.wrapper += ("setpriv", f"--reuid={UNPRIVILEGED_UID}", f"--regid={UNPRIVILEGED_UID}", "--clear-groups")
    rootless.environment["HOME"] = str(rootless.state_dir)
    rootless.start()
    cluster.serve("web", "attic")
    wait_for_issue(cluster, "barn", "root")
    wait_for_issue(cluster, "attic", "4245")
    assert "NAT" in cluster.manager.swarmctl("node", "promote", "attic", code=1)

    cluster.routers["attic"].allow_udp()
    cluster.get_published_route("vps", "web").wait_until_served()
    wait_until(lambda: "4245" not in str(list_issues(cluster)), "the issue is gone")
