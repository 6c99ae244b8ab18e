"""Measures role changes: from `promote` until the node votes, and from `demote` until it is a clean worker. Also
measures joins under hostile load.

    python -m tests.bench.roles [rounds]

A node votes when the leader lists it as a reachable member. It is a clean worker when it isn't a member, its three
manager processes have stopped, and its store is empty. The last result is the time to obtain a certificate while 3,000
connections send junk or nothing to the first node's ports.
"""

from __future__ import annotations

import asyncio
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from msgspec.structs import replace

from swarmbus.client.blocking import BlockingClient
from swarmbus.kit.bus.ports import derive_node_ports
from swarmbus.kit.model.states import Reachability, Role
from swarmbus.kit.runtime.clock import SystemClock
from tests.support.clients.hostile_peers import UnknownPeers
from tests.support.fakes.fake_agents import FakeAgent
from tests.support.nodes.swarm import Swarm, SwarmNode

CLOCK = SystemClock()
ROUNDS = 5
TARGET_S = 2.0
POLL_INTERVAL_S = 0.01
TIMEOUT_S = 60.0


def main(rounds: int = ROUNDS) -> None:
    """Print a line for each measurement."""
    directory = Path(tempfile.gettempdir()) / f"roles-{CLOCK.monotonic()}"
    with Swarm(directory) as swarm:
        first = swarm.start("n1")
        second = swarm.join("n2")
        promoted, demoted = [], []
        with first.client() as client:
            for _ in range(rounds):
                promoted.append(_time(lambda: _become(client, Role.MANAGER), lambda: _votes(client, "n2")))
                demoted.append(_time(lambda: _become(client, Role.WORKER), lambda: _is_clean(client, second)))
        _report("promote to a voting manager", promoted)
        _report("demote to a clean worker", demoted)
        token = swarm.token("worker")
        quiet = [_joined_s(first, token, directory / f"quiet{number}") for number in range(rounds)]
        with UnknownPeers(*derive_node_ports(first.remote_api)):
            beset = [_joined_s(first, token, directory / f"beset{number}") for number in range(rounds)]
        _report("a certificate for a joining node", quiet)
        _report("the same, beset by strangers", beset)


def _time(act: Callable[[], object], is_done: Callable[[], bool]) -> float:
    started_at = CLOCK.monotonic()
    act()
    while not is_done():
        if CLOCK.monotonic() > started_at + TIMEOUT_S:
            raise SystemExit(f"not done within {TIMEOUT_S:g} s")
        time.sleep(POLL_INTERVAL_S)
    return CLOCK.monotonic() - started_at


def _become(client: BlockingClient, role: Role) -> None:
    client.nodes.update("n2", lambda spec: replace(spec, desired_role=role))


def _votes(client: BlockingClient, name: str) -> bool:
    status = client.nodes.get(name).manager_status
    return status is not None and status.reachability is Reachability.REACHABLE


def _is_clean(client: BlockingClient, node: SwarmNode) -> bool:
    seen = client.nodes.get(node.name)
    if seen.role is not Role.WORKER or seen.manager_status is not None or any((node.state_dir / "raft").glob("*")):
        return False
    return {each.process for each in node.status().processes if each.state != "stopped"} == {"gateway", "agent"}


def _joined_s(node: SwarmNode, token: str, directory: Path) -> float:
    async def join() -> float:
        agent = FakeAgent(1, directory)
        started_at = CLOCK.monotonic()
        await agent.join(node.remote_api, token)
        took_s = CLOCK.monotonic() - started_at
        await agent.close()
        return took_s

    return asyncio.run(join())


def _report(label: str, times: list[float]) -> None:
    median = statistics.median(times)
    verdict = "ok" if median <= TARGET_S else f"over {TARGET_S:g} s"
    print(f"{label:<36} median {median:.2f} s   best {min(times):.2f} s   worst {max(times):.2f} s   {verdict}")
    sys.stdout.flush()


if __name__ == "__main__":
    main(*map(int, sys.argv[1:2]))
