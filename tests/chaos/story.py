"""A chaos run on whole nodes: users read and write registers through any manager while faults are injected in rounds.

After the faults stop, the users' histories are checked for linearizability, and acknowledged writes must still be
present. ``CHAOS_ROUNDS`` overrides the number of rounds, and ``TEST_SEED`` reproduces a run.
"""

from __future__ import annotations

import asyncio
import os
import random
import signal
import sys
from collections import Counter
from collections.abc import Callable, Iterable

from swarmbus.client.connection import ControlConnection
from swarmbus.kit.bus.zmq import ZmqBus
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.ids import SystemIds
from tests.support.nodes.swarm import READY_S, Swarm, SwarmNode, send
from tests.support.oracles.linearizability import Kind, Operation, check
from tests.support.oracles.registers import Registers
from tests.support.seeds import SEED
from tests.support.waiting import eventually, scaled

ROUNDS = int(os.environ.get("CHAOS_ROUNDS", "20"))
USERS = 4
REGISTERS = 5
PAUSE_S = 0.03
"""Delay between a user's operations, which keeps the histories of hundreds of rounds small enough to check."""
CALL_S = 5.0
RECOVERY_TIMEOUT_S = 60.0
WRITES_MIN = 10
"""A history with fewer acknowledged writes isn't meaningful."""
WITHIN_S = 90.0 + 15.0 * ROUNDS
PROCESSES = ("raft", "dispatcher", "gateway", "ca", "agent")

Fault = Callable[["ChaosRun", SwarmNode], None]


class ChaosRun:
    """One chaos run: user load, rounds of faults, recovery, and verification."""

    def __init__(self, nodes: list[SwarmNode], pause_s: float = PAUSE_S) -> None:
        self.nodes = nodes
        self._pause_s = pause_s
        self.rng = random.Random(SEED)
        self.done: Counter[str] = Counter()
        self._clock = SystemClock()
        self._bus = ZmqBus(clock=self._clock, process="user")
        self._registers = Registers(REGISTERS, self._clock.monotonic)

    def play(self, faults: tuple[Fault, ...], rounds: int) -> None:
        """Inject random faults."""
        self.play_steps((self.rng.choice(faults), self.rng.choice(self.nodes)) for _ in range(rounds))

    def play_steps(self, steps: Iterable[tuple[Fault, SwarmNode]]) -> None:
        """Inject these faults into these nodes under user load. A failure reports the seed and the injected faults."""
        try:
            asyncio.run(self._run(steps))
        except BaseException as error:
            sys.stderr.write("\n".join(node.log_tail() for node in self.nodes) + "\n")
            raise AssertionError(f"seed {SEED}, {dict(self.done)}: {error}") from error

    async def _run(self, steps: Iterable[tuple[Fault, SwarmNode]]) -> None:
        try:
            with self.nodes[0].client() as client:
                for key in self._registers.keys:
                    await asyncio.to_thread(client.services.create, self._registers.spec(key))
            async with asyncio.timeout(scaled(WITHIN_S)), asyncio.TaskGroup() as group:
                users = [group.create_task(self._use(random.Random(n)), name=f"user {n}") for n in range(USERS)]
                for fault, node in steps:
                    await asyncio.sleep(self.rng.uniform(0.2, 1.0))
                    self.done[fault.__name__] += 1
                    await asyncio.to_thread(fault, self, node)
                await eventually(lambda: len(self._written()) >= WRITES_MIN)
                for user in users:
                    user.cancel()
            await self._settle()
        finally:
            await self._bus.close()
        self._check_history()

    async def _use(self, rng: random.Random) -> None:
        while True:
            connection = self._connect(rng.choice(self.nodes))
            key = rng.choice(self._registers.keys)
            try:
                if rng.random() < 0.5:
                    await self._registers.write(connection, key)
                else:
                    await self._registers.read(connection, key)
            except SwarmError:
                await asyncio.sleep(0.05)
            finally:
                await connection.close()
            await asyncio.sleep(rng.expovariate(1 / self._pause_s))

    async def _settle(self) -> None:
        """Wait until every node responds again. These reads are part of the history."""
        async with asyncio.timeout(scaled(RECOVERY_TIMEOUT_S)):
            for node in self.nodes:
                for key in self._registers.keys:
                    await self._read_with_retries(node, key)

    async def _read_with_retries(self, node: SwarmNode, key: str) -> None:
        while True:
            connection = self._connect(node)
            try:
                await self._registers.read(connection, key)
            except SwarmError:
                await asyncio.sleep(0.1)
                continue
            finally:
                await connection.close()
            return

    def _check_history(self) -> None:
        violations = check(self._registers.history, initial=0)
        assert not violations, "\n".join(str(violation) for violation in violations)

    def _written(self) -> list[Operation]:
        """Return the writes that were acknowledged."""
        return [each for each in self._registers.history if each.kind is Kind.CAS and each.known]

    def _connect(self, node: SwarmNode) -> ControlConnection:
        return ControlConnection(self._bus, node.control_socket, timeout_s=CALL_S, clock=self._clock, ids=SystemIds())


def kill_process(chaos_run: ChaosRun, node: SwarmNode, name: str = "") -> None:
    """Send SIGKILL to any process except the supervisor, which restarts it."""
    pid = _pid_of(node, name or chaos_run.rng.choice(PROCESSES))
    if pid:
        node.was_killed = True
        send(pid, signal.SIGKILL)


def kill_node(chaos_run: ChaosRun, node: SwarmNode) -> None:
    """Send SIGKILL to all of a node's processes and tasks, and then restart the node."""
    node.kill()
    node.start(wait=False)
    node.wait_ready(2 * READY_S)


def halt_process(chaos_run: ChaosRun, node: SwarmNode) -> None:
    """Pause a process briefly with SIGSTOP."""
    pid = _pid_of(node, chaos_run.rng.choice(("raft", "dispatcher", "gateway")))
    if pid:
        send(pid, signal.SIGSTOP)
        wait(chaos_run.rng.uniform(0.3, 2.0))
        send(pid, signal.SIGCONT)


def _pid_of(node: SwarmNode, name: str) -> int:
    """Return a process's PID, or 0 while it is restarting."""
    return next((each.pid for each in node.status().processes if each.process == name and each.state == "ready"), 0)


def wait(seconds: float) -> None:
    """Sleep. This runs in a separate thread."""
    asyncio.run(asyncio.sleep(seconds))


def three_managers(swarm: Swarm) -> list[SwarmNode]:
    """Start three managers."""
    first = swarm.start("n1")
    return [first, swarm.join("n2", role="manager"), swarm.join("n3", role="manager")]
