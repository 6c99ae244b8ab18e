"""Kills leaders while they order and renew certificates: ``python -m tests.chaos.certificates [--rounds 20]``.

Three managers, a worker that all names resolve to, and Debian's pebble run on a private network. Each round publishes
another site, and kills the leader's processes at a random time after the order starts. Certificates are valid for only
minutes, so all of them are renewed during the run.

The output has the time until each site's first successful handshake, and two counts that must be 0: failed handshakes
on sites that had already worked, and duplicate orders. ``--seed`` reproduces the timing.
"""

from __future__ import annotations

import argparse
import random
import signal
import socket
import ssl
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from pathlib import Path

from swarmbus.client.build import service_spec
from tests.support.hosts.netns import BridgedHosts, unavailable_reason
from tests.support.hosts.own_network import in_network
from tests.support.nodes.swarm import CLOCK, Swarm, SwarmNode, command_of, processes_of, send
from tests.support.third_party.pebble import Pebble, pebble
from tests.support.waiting import wait_until

CERTIFICATE_LIFETIME_S = 90
"""Certificates are renewed after two thirds of this lifetime, which leaves 30 seconds for a failover and queued orders."""
MOMENT_MAX_S = 4.0
"""The approximate duration of an order."""
KILLED = ("swarmbus.raft", "swarmbus.ca", "swarmbus.dispatcher")
"""The processes that are active on the leader."""
QUIET_ROUNDS = 3
"""Number of sites that are published before the first kill, as a baseline."""
FIRST_WITHIN_S = 90.0
STARTS_S = 180.0
HANDSHAKE_S = 10.0
PAUSE_S = 0.05
ISSUED, ORDERED = "Issued certificate serial", "Added order"


class HandshakeProber:
    """Continuously performs TLS handshakes with each site in turn."""

    def __init__(self, address: str, roots: str) -> None:
        self.first: dict[str, float] = {}
        """The monotonic time of each site's first successful handshake."""
        self.handshakes = 0
        self.failures: Counter[str] = Counter()
        self.sites: list[str] = []
        self.is_over = False
        self._address = address
        self._context = ssl.create_default_context(cadata=roots)

    def run(self) -> None:
        """Run until ``is_over`` is set."""
        while not self.is_over:
            for site in tuple(self.sites):
                self._visit(site)
            time.sleep(PAUSE_S)

    def _visit(self, site: str) -> None:
        try:
            with (
                socket.create_connection((self._address, 443), HANDSHAKE_S) as sock,
                self._context.wrap_socket(sock, server_hostname=site),
            ):
                self.handshakes += 1
                self.first.setdefault(site, CLOCK.monotonic())
        except OSError as error:
            if site in self.first:
                self.failures[f"{site}: {error}"] += 1


def publish(swarm: Swarm, visitors: HandshakeProber, number: int) -> tuple[str, float]:
    """Publish a site, and return its name and the time of the request."""
    site = f"s{number}.example.org"
    port = f"published=443,target=8000,host={site},tls=auto"
    spec = service_spec(f"s{number}", command=("sleep", "100000"), ports=[port], constraints=["node.role==worker"])
    with swarm.leader().client() as client:
        started_at = CLOCK.monotonic()
        client.services.create(spec)
    visitors.sites.append(site)
    return site, started_at


def kill_leader(swarm: Swarm, visitors: HandshakeProber, site: str, moment_s: float) -> None:
    """Kill the leader's processes ``moment_s`` after it starts a site's order. Its supervisor restarts them."""
    leader = swarm.leader()
    with leader.client() as client:

        def has_started() -> bool:
            orders = client.clusters.get().certificate_orders
            return site in visitors.first or any(site in order.names for order in orders)

        wait_until(has_started, f"the certificate for {site} is ordered")
    time.sleep(moment_s)
    leader.was_killed = True
    killed = [pid for pid in processes_of(leader.state_dir) if command_of(pid).rstrip().endswith(KILLED)]
    assert len(killed) == len(KILLED), f"{leader.name} runs {len(killed)} of {KILLED}"
    for pid in killed:
        send(pid, signal.SIGKILL)


def start(node: SwarmNode, cables: BridgedHosts, number: int) -> None:
    """Start a node in its own network namespace."""
    node.remote_api, node.wrapper = f"{cables.address(number)}:4242", cables.wrapper(number)
    node.start(wait=False)


def play(work_dir: Path, cables: BridgedHosts, authority: Pebble, swarm: Swarm, rounds: int, seed: int) -> int:
    """Run all rounds, print the failures, and return their number."""
    first = swarm.node("n1")
    start(first, cables, 1)
    first.wait_ready(STARTS_S)
    others = [
        swarm.joining(f"n{number}", role=role) for number, role in ((2, "manager"), (3, "manager"), (4, "worker"))
    ]
    for number, node in enumerate(others, 2):
        start(node, cables, number)
    for node in others:
        node.wait_ready(STARTS_S)
    first.swarmctl("cluster", "update", "--acme-directory", authority.directory, "--acme-contact", "a@example.org")
    command = (*cables.wrapper(0), "curl", "-sk", f"{authority.management}/roots/0")
    visitors = HandshakeProber(
        cables.address(4), subprocess.run(command, capture_output=True, check=True, text=True).stdout
    )
    thread = threading.Thread(target=in_network, args=(cables.namespace(0), visitors.run))
    thread.start()
    rng = random.Random(seed)
    waits: list[float] = []
    try:
        for number in range(QUIET_ROUNDS + rounds):
            site, started_at = publish(swarm, visitors, number)
            if number >= QUIET_ROUNDS:
                kill_leader(swarm, visitors, site, rng.uniform(0, MOMENT_MAX_S))
            wait_until(lambda site=site: site in visitors.first, f"{site} has its certificate", FIRST_WITHIN_S)
            waits.append(visitors.first[site] - started_at)
            sys.stdout.write(f"{site}: {waits[-1]:.1f} s\n")
            sys.stdout.flush()
        with swarm.leader().client() as client:
            wait_until(
                lambda: not client.clusters.get().certificate_orders, "no certificate order is pending", FIRST_WITHIN_S
            )
    finally:
        visitors.is_over = True
        thread.join()
    log = (work_dir / "pebble.log").read_text()
    issued, ordered = log.count(ISSUED), log.count(ORDERED)
    failed = visitors.failures.total()
    for failure, count in visitors.failures.most_common(10):
        sys.stdout.write(f"{count:6} {failure}\n")
    quiet, killed = waits[:QUIET_ROUNDS], waits[QUIET_ROUNDS:]
    sys.stdout.write(
        f"{rounds} leaders killed, seed {seed}; {issued} certificates for {len(waits)} names, orders beyond that: {ordered - issued}; "
        f"of {visitors.handshakes + failed} handshakes failed: {failed}\n"
        f"from service create to the first handshake: {statistics.median(quiet):.1f} s (at most {max(quiet):.1f}), "
        f"with a killed leader {statistics.median(killed):.1f} s (at most {max(killed):.1f})\n"
    )
    return failed + ordered - issued


def main() -> int:
    """Run the test, and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=20)
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    if options.rounds < 1:
        parser.error("--rounds: at least 1")
    if why := unavailable_reason():
        parser.error(why)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("ended"))  # exit normally, so that child processes are cleaned up
    with tempfile.TemporaryDirectory() as directory, BridgedHosts(5) as cables:
        work_dir, address = Path(directory), cables.address(0)
        with (
            pebble(
                work_dir,
                host=address,
                resolve_to=cables.address(4),
                lifetime_s=CERTIFICATE_LIFETIME_S,
                wrapper=cables.wrapper(0),
            ) as authority,
            Swarm(work_dir, authority.environment) as swarm,
        ):
            return min(1, play(work_dir, cables, authority, swarm, options.rounds, options.seed))


if __name__ == "__main__":
    sys.exit(main())
