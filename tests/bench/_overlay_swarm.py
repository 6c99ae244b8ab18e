"""Measures how a task reaches a service on other nodes: during rolling updates, at task startup, and after a node
fails.
"""

from __future__ import annotations

import subprocess
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.states import NodeState, TaskState
from tests.support.hosts.netns import BridgedHosts
from tests.support.nodes.swarm import SWARMCTL, Swarm, SwarmNode, clean_environment
from tests.support.paths import ROOT
from tests.support.waiting import wait_until

SERVER_SCRIPT = """
import socket
line = socket.create_server(("", 6379), backlog=128)
while True:
    with line.accept()[0] as caller:
        caller.sendall(b"data")
"""
CLIENT_SCRIPT = """
import select, socket, sys, time
answers, faults, is_well = 0, 0, False
while True:
    try:
        with socket.create_connection((sys.argv[1], 6379), float(sys.argv[2])) as line:
            fault = "" if line.recv(9) else "closed without an answer"
    except OSError as error:
        fault = str(error)
    answers, faults = answers + (not fault), faults + bool(fault)
    if is_well == bool(fault):
        print(time.time(), answers, faults, fault, sep="|", flush=True)
    is_well = not fault
    time.sleep(0.002)
"""
"""A client that reports when responses start and stop, with the counts of successes and failures so far."""
RESPONSE_TIMEOUT_S = 0.1
"""The client's response timeout in the node failure benchmark."""
WATCHED_S = 3.0
HEALTH = ("--health-tcp", "6379", "--health-interval", "1s")


def figures(updates: int, fresh: int, deaths: int) -> None:
    """Print the connections lost in ``updates`` rolling updates, the time until each of ``fresh`` new tasks responds by
    name, and the time until a name resolves only to live tasks after each of ``deaths`` node failures.
    """
    with BridgedHosts(3) as cables, Swarm(Path(tempfile.gettempdir()) / "overlay") as swarm:
        first = _node(swarm, cables, 0)
        token = first.swarmctl("cluster", "join-token", "-q", "worker").strip()
        _node(swarm, cables, 1, "--join-addr", first.remote_api, "--join-token", token)
        first.swarmctl("network", "create", "--driver", "overlay", "back")
        _create(first, "web", "n1", "--", "sleep", "1000000")
        _measure_updates(first, updates)
        _measure_first_response(first, fresh)
        _node(swarm, cables, 2, "--join-addr", first.remote_api, "--join-token", token)
        _measure_node_failures(first, cables, deaths)
        for name in ("web", "shop", "new", "twins"):
            first.swarmctl("service", "rm", name)
        with first.client() as client:
            wait_until(lambda: not client.tasks.list(), "all tasks are gone")


def _node(swarm: Swarm, cables: BridgedHosts, number: int, *options: str) -> SwarmNode:
    node = swarm.node(f"n{number + 1}", *options)
    node.remote_api = f"{cables.address(number)}:4242"
    node.wrapper = ("nsenter", f"--net=/run/netns/{cables.namespace(number)}")
    return node.start()


def _create(first: SwarmNode, name: str, node: str, *arguments: str) -> None:
    placement = ("--driver", "process", "--network", "back", "--constraint", f"node.hostname=={node}")
    first.swarmctl("service", "create", "--name", name, *placement, *arguments)


@dataclass(frozen=True, kw_only=True)
class Transition:
    """A transition between successful and failed requests."""

    at: float
    responses: int
    faults: int
    fault: str


@contextmanager
def _probing(first: SwarmNode, name: str, within_s: float = 5.0) -> Iterator[Iterator[Transition]]:
    """Call a service from a task on the other node, with a new connection per request. Yields the transitions."""
    command = [
        *SWARMCTL,
        "-s",
        first.control_socket,
        "exec",
        "web",
        "python3",
        "-c",
        CLIENT_SCRIPT,
        name,
        str(within_s),
    ]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=clean_environment(), cwd=ROOT) as prober:
        assert prober.stdout is not None
        lines = (line.rstrip("\n").split("|", 3) for line in prober.stdout)
        try:
            yield (
                Transition(at=float(at), responses=int(good), faults=int(bad), fault=fault)
                for at, good, bad, fault in lines
            )
        finally:
            prober.terminate()


def _measure_updates(first: SwarmNode, updates: int) -> None:
    _create(
        first,
        "shop",
        "n2",
        "--replicas",
        "2",
        "--update-monitor",
        "100ms",
        *HEALTH,
        "--",
        "python3",
        "-c",
        SERVER_SCRIPT,
    )
    with _probing(first, "shop") as transitions:
        before = next(transition for transition in transitions if not transition.fault)
        for number in range(updates):
            first.swarmctl("service", "update", "--env-add", f"ROUND={number}", "shop")
        over = time.time()
        first.swarmctl("service", "scale", "shop=0")
        for transition in transitions:
            if transition.fault and transition.at > over:
                break
            if transition.fault:
                print(f"  lost: {transition.fault}")
    lost = transition.faults - 1 - before.faults
    print(f"{updates} rolling updates: {transition.responses} connections served, {lost} lost", flush=True)


def _measure_first_response(first: SwarmNode, fresh: int) -> None:
    """Repeatedly start the service's first task.

    It is healthy, and therefore listening, when it is reported as RUNNING.
    """
    _create(first, "new", "n2", "--replicas", "0", *HEALTH, "--", "python3", "-c", SERVER_SCRIPT)
    took = []
    with _probing(first, "new") as transitions, first.client() as client:
        service = client.services.get("new")
        for _ in range(fresh):
            first.swarmctl("service", "scale", "--detach", "new=1")
            first_success = next(transition for transition in transitions if not transition.fault)
            tasks = client.tasks.list(Filters(service_ids=(service.id,)))
            took.append(
                first_success.at
                - max(task.status.timestamp for task in tasks if task.status.state is TaskState.RUNNING)
            )
            first.swarmctl("service", "scale", "--detach", "new=0")
            next(transition for transition in transitions if transition.fault)
    took.sort()
    print(
        f"from RUNNING to an answer under its name on another node: median {median(took) * 1000:.0f} ms,"
        f" 90th percentile {took[fresh * 9 // 10] * 1000:.0f} ms"
    )


def _measure_node_failures(first: SwarmNode, cables: BridgedHosts, deaths: int) -> None:
    """Repeatedly disconnect a node that runs one of the service's two tasks."""
    one_each = ("--replicas", "2", "--replicas-max-per-node", "1", "--constraint", "node.hostname!=n1")
    placement = ("--driver", "process", "--network", "back")
    first.swarmctl(
        "service", "create", "--name", "twins", *placement, *one_each, *HEALTH, "--", "python3", "-c", SERVER_SCRIPT
    )
    took: list[float] = []
    observed: list[Transition] = []
    with _probing(first, "twins", RESPONSE_TIMEOUT_S) as transitions, first.client() as client:
        threading.Thread(target=lambda: observed.extend(transitions), daemon=True).start()
        wait_until(lambda: observed, "the service responds")
        for _ in range(deaths):
            cables.disconnect(2)
            wait_until(lambda: client.nodes.get("n3").status.state is NodeState.DOWN, "n3 is down")
            down_at = client.nodes.get("n3").status.since
            wait_until(lambda down_at=down_at: time.time() > down_at + WATCHED_S, "the observation period has elapsed")
            assert not observed[-1].fault, "requests are still sent to the failed node"
            took.append(max(0.0, observed[-1].at - down_at))
            cables.reconnect(2)
            wait_until(lambda: client.nodes.get("n3").status.state is NodeState.READY, "n3 is ready again")
            client.services.wait("twins")
    print(
        f"from a dead node's DOWN to answers from the living alone: median {median(took) * 1000:.0f} ms,"
        f" longest {max(took) * 1000:.0f} ms"
    )
