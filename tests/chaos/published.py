"""``python -m tests.chaos.soak --ports``: creates, updates, and removes services with all kinds of published ports on
three nodes.

Two other services, on a TCP port and an HTTP port, stay unchanged and receive constant requests on every node. The
output counts their failed requests and the lost data plane workers. Both must be 0. ``--seed`` reproduces a run.
"""

from __future__ import annotations

import contextlib
import random
import socket
import sys
import time
from collections import Counter
from pathlib import Path

from swarmbus.client.blocking import BlockingClient
from swarmbus.client.build import service_spec
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.model.specs import ServiceSpec, UpdateConfig
from tests.support.clients.http_load import HttpLoad
from tests.support.hosts.ports import free_port, free_remote_api
from tests.support.nodes.swarm import CLOCK, Swarm, SwarmNode, command_of, processes_of
from tests.support.paths import ROOT
from tests.support.waiting import scaled

TASK = ROOT / "tests/support/programs/web_task.py"
ADDRESSES = ("127.0.0.1", "127.0.0.2", "127.0.0.3")
SERVICES = 6
CLIENTS = 8
FORMS = (
    "{port}:80",
    "{port}:80/udp",
    "published={port},target=80,http=true",
    "published={port},target=80,host={name}.example",
)
_COMMANDS = (
    (sys.executable, str(TASK), "{{.Task.Port}}", "v1"),
    (sys.executable, "-m", "http.server", "--bind", "127.0.0.1", "{{.Task.Port}}"),
    ("sleep", "100000"),
    ("false",),
)


class PortLoad:
    """Generates changes and client traffic for the short-lived services."""

    def __init__(self, seed: int) -> None:
        self.done: Counter[str] = Counter()
        self._rng = random.Random(seed)
        self._ports = [free_port() for _ in range(SERVICES)]

    def round(self, client: BlockingClient) -> None:
        """Change one service, and send requests to some ports."""
        try:
            self._change(client)
            self.done["changes"] += 1
        except SwarmError:
            self.done["refused changes"] += 1  # for example, two services can't publish the same port
        for _ in range(CLIENTS):
            self._send_request()

    def _change(self, client: BlockingClient) -> None:
        name = f"churn{self._rng.randrange(SERVICES)}"
        exists = any(service.spec.annotations.name == name for service in client.services.list())
        if not exists:
            client.services.create(self._spec(name))
        elif self._rng.random() < 0.4:
            client.services.remove(name)
        elif self._rng.random() < 0.5:
            client.services.scale(name, self._rng.randrange(4))
        else:
            client.services.update(name, lambda _: self._spec(name))

    def _spec(self, name: str) -> ServiceSpec:
        rng = self._rng
        ports = [
            rng.choice(FORMS).format(port=port, name=name) for port in rng.sample(self._ports, rng.randrange(1, 3))
        ]
        return service_spec(
            name,
            command=rng.choice(_COMMANDS),
            ports=ports,
            replicas=rng.randrange(3),
            constraints=["node.labels.none==x"] if rng.random() < 0.1 else (),
            update=UpdateConfig(parallelism=0, monitor_s=0.1),
        )

    def _send_request(self) -> None:
        kind = self._rng.choice((socket.SOCK_STREAM, socket.SOCK_DGRAM))
        with socket.socket(socket.AF_INET, kind) as client, contextlib.suppress(OSError):
            client.settimeout(0.1)
            client.connect((self._rng.choice(ADDRESSES), self._rng.choice(self._ports)))
            client.send(b"GET / HTTP/1.1\r\nHost: churn1.example\r\n\r\n")
            client.recv(100)
            self.done["answers of others"] += 1


def workers(nodes: list[SwarmNode]) -> set[int]:
    """Return the PIDs of all data plane workers."""
    return {
        pid for node in nodes for pid in processes_of(node.state_dir) if "swarmbus.gateway.plane" in command_of(pid)
    }


def run(directory: Path, minutes: float, pause_s: float, seed: int) -> int:
    """Print the losses, and return their number."""
    with Swarm(directory) as swarm:
        nodes = [swarm.start("n1")]
        for name, address in (("n2", ADDRESSES[1]), ("n3", ADDRESSES[2])):
            node = swarm.joining(name)
            node.remote_api = free_remote_api(address)
            nodes.append(node.start())
        steady = {"plain": free_port(), "pages": free_port()}
        load = PortLoad(seed)
        with nodes[0].client() as client, contextlib.ExitStack() as stack:
            for name, port in steady.items():
                form = f"published={port},target=80" + (",http=true" if name == "pages" else "")
                client.services.create(service_spec(name, command=_COMMANDS[0], ports=[form], replicas=2))
                client.services.wait(name, timeout_s=scaled(60.0))
            before = workers(nodes)
            loads = [stack.enter_context(HttpLoad(ADDRESSES, port)) for port in steady.values()]
            until = CLOCK.monotonic() + minutes * 60.0
            while CLOCK.monotonic() < until:
                load.round(client)
                time.sleep(pause_s)
            lost_workers = len(before - workers(nodes))
        failures = [failure for http_load in loads for failure in http_load.failures]
        odd = sum(count for http_load in loads for page, count in http_load.responses.items() if page != "v1")
        responses = sum(http_load.response_count for http_load in loads)
        faults = sum("dropped because of an internal error" in line for node in nodes for line in node.lines)
    lost = len(failures) + odd
    sys.stdout.write("".join(f"{count:6} {failure}\n" for failure, count in Counter(failures).most_common(5)))
    done = ", ".join(f"{count} {kind}" for kind, count in load.done.items())
    sys.stdout.write(
        f"{minutes:g} minutes, seed {seed}, {done}; of {responses + len(failures)} requests of the other services lost: {lost}; "
        f"of {len(before)} workers lost: {lost_workers}; faults: {faults}\n"
    )
    return lost + lost_workers + faults
