"""Measures the latency and throughput of a published port whose task is behind NAT, and of one on a reachable worker.

    python -m tests.bench.nat [rounds]

Requires root. All hosts are network namespaces that share this host's CPUs, and links have no delay or rate limit. So the
figures show the cost of the tunnel and the relay, not that of a home connection. Each is the median of the rounds.
"""

from __future__ import annotations

import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from statistics import median, quantiles

from tests.support.clients.named_task_client import Route, request_name
from tests.support.hosts.nat_lab import Host
from tests.support.nodes.database_cluster import missing
from tests.support.nodes.nat_cluster import nat_cluster

MEGABYTES = 30
COLUMNS = ("request p50 ms", "request p99 ms", "new connection ms", "download MB/s")


def time_call(call: Callable[[], object], expected: object) -> float:
    """Return the duration of a successful call in milliseconds."""
    started = time.perf_counter()
    result = call()
    assert result == expected, result
    return (time.perf_counter() - started) * 1000


def measure(route: Route) -> tuple[float, ...]:
    """Return one value for each of ``COLUMNS``."""
    with route.connect() as connection:
        requests = [time_call(lambda: request_name(connection), route.name) for _ in range(1000)]
    connections = [time_call(lambda: route.request(10), route.name) for _ in range(100)]
    download = time_call(lambda: route.download(MEGABYTES), MEGABYTES)
    return median(requests), quantiles(requests, n=100)[-1], median(connections), MEGABYTES * 1000 / download


def main(rounds: int = 5) -> None:
    """Print the figures."""
    if reason := missing():
        print(f"skipped: {reason}")
        return
    with tempfile.TemporaryDirectory() as directory, nat_cluster(Path(directory)) as cluster:
        cluster.prepare_node("rack").start()
        cluster.add_homes("attic", "barn")
        for node in ("rack", "attic"):
            cluster.serve(node, node)
        routes = {
            "public node to reachable worker": cluster.get_published_route("vps", "rack"),
            "public node to worker behind NAT": cluster.get_published_route("vps", "attic"),
            "site to site, through the relay": cluster.get_published_route("barn", "attic"),
        }
        for route in routes.values():
            route.wait_until_served()
        is_kernel = Host(f"swarmbus-{cluster.manager.status().node_id}").run("ip link show type wireguard")
        results = [{name: measure(route) for name, route in routes.items()} for _ in range(rounds)]
    print(f"{'kernel WireGuard' if is_kernel else 'wireguard-go':34}", *(f"{each:>18}" for each in COLUMNS))
    for name in routes:
        columns = zip(*(each[name] for each in results), strict=True)
        print(f"{name:34}", *(f"{median(each):18.2f}" for each in columns))


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
