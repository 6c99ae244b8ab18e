"""Fuzzes three managers with large and unusual worker messages while the leader changes. No manager process may exit.

    python -m tests.chaos.odd_worker [--minutes 10] [--seed 1]

The worker joins normally, opens a session, receives tasks, and then sends random messages of the declared types.
``tests/shell/gateway/test_malformed_node_messages.py`` is the short version. The output counts messages by outcome. The exit code is 1
if a process restarted or the cluster doesn't work at the end.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import sys
import tempfile
from collections import Counter
from pathlib import Path
from typing import Any

from swarmbus.client.build import service_spec
from swarmbus.kit.bus.api import RemoteAddress
from swarmbus.kit.bus.connection import Connection
from swarmbus.kit.bus.ports import parse_address
from swarmbus.kit.errors import Internal, SwarmError
from swarmbus.kit.messages import control, session
from swarmbus.kit.messages.method import Call, Feed
from swarmbus.kit.model.objects import NodeDescription
from swarmbus.kit.model.specs import Resources
from tests.chaos.story import three_managers
from tests.support.fakes.fake_agents import FakeAgent
from tests.support.hosts.ports import free_port
from tests.support.inputs.odd_messages import NON_MANAGER_METHODS, MessageGenerator
from tests.support.nodes.swarm import CLOCK, Swarm, SwarmNode
from tests.support.waiting import scaled

TURN_S = 60.0
"""Time between forced leader changes."""
RESPONSE_TIMEOUT_S = 0.5
MESSAGES = 200
"""Messages per session. Each new session starts with valid messages, so that the worker gets tasks again."""
PAUSE_S = 0.5
LEAVES = 0.02
"""The probability of a leave request, after which the worker has to rejoin."""


class FuzzingWorker(FakeAgent):
    """A worker that sends random messages."""

    def __init__(self, number: int, directory: Path, generator: MessageGenerator, outcomes: Counter[str]) -> None:
        super().__init__(number, directory)
        self._generator = generator
        self._outcomes = outcomes

    async def run_session(self) -> None:
        """Open a session and send random messages in it."""
        peer = self._generator.rng.choice(self._managers)
        host, port = parse_address(peer.addr)
        connection = await self._bus.dial(RemoteAddress(host=host, port=port, certificate=peer.certificate))
        resources = Resources(nano_cpus=10**12, memory_bytes=1 << 40)
        valid_request = session.SessionRequest(
            description=NodeDescription(hostname=self.name, drivers=("fake",), resources=resources),
            measures_storage=True,
        )
        async with connection.open(session.SESSION, valid_request) as messages:
            first = await anext(messages)
            request = session.AssignmentsRequest(session_id=first.session_id)
            async with connection.open(session.ASSIGNMENTS, request) as items:
                tasks = [each.task.id for each in (await anext(items)).tasks]
            self._managers = first.managers or self._managers
            self._generator.known = {"session_id": [first.session_id], "task_id": tasks or ["none"]}
            for _ in range(MESSAGES):
                method = self._generator.rng.choice(NON_MANAGER_METHODS)
                if method is not control.LEAVE or self._generator.rng.random() < LEAVES:
                    await self._send_random_message(connection, method)

    async def _send_random_message(self, connection: Connection, method: Call[Any, Any] | Feed[Any, Any]) -> None:
        message = self._generator.generate(method.request, is_large=self._generator.rng.random() < 0.2)
        try:
            if isinstance(method, Call):
                await connection.call(method, message, timeout_s=RESPONSE_TIMEOUT_S)
            else:
                async with connection.open(method, message) as items, asyncio.timeout(RESPONSE_TIMEOUT_S):
                    await anext(items)
            outcome = "taken"
        except TimeoutError:
            outcome = "taken"
        except SwarmError as error:
            outcome = type(error).__name__
            if isinstance(error, Internal):
                sys.stderr.write(f"{method.name}: a bug: {error}: {repr(message)[:300]}\n")
        self._outcomes[f"{method.name} {outcome}"] += 1


async def fuzz_until(
    end: float, address: str, token: str, directory: Path, generator: MessageGenerator, outcomes: Counter[str]
) -> None:
    """Run one worker after another until the deadline."""
    worker: FuzzingWorker | None = None
    while CLOCK.monotonic() < end:
        try:
            if worker is None:
                worker = FuzzingWorker(outcomes["joined"], directory, generator, outcomes)
                outcomes["joined"] += 1
                await worker.join(address, token)
            await worker.run_session()
        except SwarmError as error:
            outcomes[f"session {type(error).__name__}"] += 1
            if worker is not None:  # the worker left or registered too often, so continue as a new node
                await worker.close()
                worker = None
            await asyncio.sleep(PAUSE_S)
    if worker is not None:
        await worker.close()


def restarts_of(node: SwarmNode) -> int:
    """Return the total number of process restarts on a node."""
    return sum(process.restarts for process in node.status().processes)


def main() -> int:
    """Run the test, print the results, and return the exit code."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.chaos.odd_worker", description="Say odd things to three managers."
    )
    parser.add_argument("--minutes", type=float, default=10.0)
    parser.add_argument("--seed", type=int, default=random.SystemRandom().randrange(1, 1 << 30))
    options = parser.parse_args()
    generator, outcomes, restarts = MessageGenerator(random.Random(options.seed)), Counter[str](), 0
    with tempfile.TemporaryDirectory() as directory, Swarm(Path(directory)) as swarm:
        nodes = three_managers(swarm)
        with nodes[0].client() as client:
            client.services.create(service_spec("web", driver="fake", replicas=None, ports=[f"{free_port()}:80"]))
        token, end = swarm.token("worker"), CLOCK.monotonic() + options.minutes * 60
        while (now := CLOCK.monotonic()) < end:
            address = next(node for node in nodes if node.running).remote_api
            asyncio.run(fuzz_until(min(end, now + TURN_S), address, token, Path(directory), generator, outcomes))
            restarts += sum(map(restarts_of, nodes))
            leader = swarm.leader()
            leader.stop()
            leader.start()
        with nodes[0].client() as client:
            client.services.create(service_spec("after", driver="fake", replicas=3))
            client.services.wait("after", timeout_s=scaled(60.0))
        restarts += sum(map(restarts_of, nodes))
    for kind, count in sorted(outcomes.items()):
        sys.stdout.write(f"{count:8} {kind}\n")
    sys.stdout.write(f"{options.minutes:g} minutes, seed {options.seed}, {restarts} restarts\n")
    return 1 if restarts else 0


if __name__ == "__main__":
    sys.exit(main())
