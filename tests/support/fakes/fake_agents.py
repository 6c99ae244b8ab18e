"""Many agents in one process, for benchmarks. Each enrolls, connects, and reports like a separate node, but runs no
tasks.

They run in their own process, so that their resource usage can be measured separately:
``python -m tests.support.fakes.fake_agents ADDRESS TOKEN COUNT DIRECTORY``. Each agent has its own bus, key, and certificate,
and responds to each message with one batch that has the final status of every task. The process prints "joined" when
all agents are registered, and exits when its standard input closes.
"""

from __future__ import annotations

import asyncio
import random
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec

from swarmbus.kit.bus.api import RemoteAddress
from swarmbus.kit.bus.connection import Connection
from swarmbus.kit.bus.ports import parse_address
from swarmbus.kit.bus.zmq import ZmqBus
from swarmbus.kit.errors import DeadlineExceeded, SwarmError, Unavailable
from swarmbus.kit.messages import session
from swarmbus.kit.model.objects import ManagerPeer, NodeDescription, PortStatus, Task, TaskStatus
from swarmbus.kit.model.specs import Resources
from swarmbus.kit.model.states import Availability, TaskState
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.ids import SystemIds
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.supervisor.shell.enrollment import NodeEnrollment

_replace = msgspec.structs.replace
JOIN_CONCURRENCY = 8
RETRY_DELAY_S = 1.0


class FakeAgent:
    """One node."""

    def __init__(self, number: int, directory: Path) -> None:
        self.name = f"fake-{number:03}"
        self._directory = directory / self.name
        self._bus = ZmqBus(clock=SystemClock(), process="agent")
        self._managers: tuple[ManagerPeer, ...] = ()
        self.registered = asyncio.Event()
        self.tasks: dict[str, Task] = {}

    async def join(self, address: str, token: str) -> None:
        """Obtain a certificate, as a supervisor does."""
        self._directory.mkdir(parents=True)
        enrollment = NodeEnrollment(
            self._directory, self._bus, ids=SystemIds(), rng=random.Random(self.name), unlock_keys=tuple
        )
        identity, self._managers = await enrollment.join(
            token=token, addresses=(address,), availability=Availability.ACTIVE, remote_addr=""
        )
        self._bus.set_identity(identity)

    async def run(self) -> None:
        """Run until cancelled. Like a real agent, start a new session if any part of the current one fails."""
        while True:
            try:
                await self._keep_session()
            except SwarmError as error:
                sys.stderr.write(f"{self.name} registers again: {error}\n")
                self._prefer_manager(error.details.leader_addr)
                await asyncio.sleep(RETRY_DELAY_S)

    def _prefer_manager(self, leader: str) -> None:
        """Try the given leader next, or the next manager if the leader is unknown."""
        rest = (*self._managers[1:], self._managers[0])
        self._managers = tuple(sorted(rest, key=lambda peer: peer.addr != leader)) if leader else rest

    async def _keep_session(self) -> None:
        peer = self._managers[0]
        host, port = parse_address(peer.addr)
        connection = await self._bus.dial(RemoteAddress(host=host, port=port, certificate=peer.certificate))
        description = NodeDescription(
            hostname=self.name, drivers=("fake",), resources=Resources(nano_cpus=10**12, memory_bytes=1 << 40)
        )
        request = session.SessionRequest(description=description, measures_storage=True)
        async with connection.open(session.SESSION, request) as messages:
            first = await anext(messages)
            async with TaskOwner(self.name) as owner:
                owner.spawn("assignments", self._follow(connection, first))
                owner.spawn("beats", self._beat(connection, first))
                self.registered.set()
                listening = owner.spawn("session", _listen(messages))
                failed = owner.spawn("failed", owner.failed())
                await asyncio.wait((listening, failed), return_when=asyncio.FIRST_COMPLETED)
                raise failed.result() if failed.done() else Unavailable("the session has ended")

    async def _beat(self, connection: Connection, first: session.SessionMessage) -> None:
        while True:
            reply = await connection.call(session.HEARTBEAT, session.Heartbeat(session_id=first.session_id))
            await asyncio.sleep(reply.period_s * 0.8)

    async def _follow(self, connection: Connection, first: session.SessionMessage) -> None:
        request = session.AssignmentsRequest(session_id=first.session_id)
        tasks = self.tasks = {}
        async with connection.open(session.ASSIGNMENTS, request) as items:
            async for item in items:
                for task_id in item.removed_tasks:
                    tasks.pop(task_id, None)
                updates = []
                for assigned in item.tasks:
                    task = assigned.task
                    status = _next(tasks.get(task.id, task).status, task)
                    if status is not None:
                        updates.append(session.StatusUpdate(task_id=task.id, status=status))
                        task = _replace(task, status=status)
                    tasks[task.id] = task
                if updates:
                    report = session.UpdateTaskStatus(session_id=first.session_id, updates=tuple(updates))
                    await _report_with_retry(connection, report)

    async def close(self) -> None:
        """Close the bus."""
        await self._bus.close()


async def _report_with_retry(connection: Connection, report: session.UpdateTaskStatus) -> None:
    """Retry a report until it is stored. Like a real agent, this stays with a busy leader."""
    while True:
        try:
            await connection.call(session.UPDATE_STATUS, report)
        except DeadlineExceeded:
            await asyncio.sleep(RETRY_DELAY_S)
        else:
            return


async def _listen(messages: AsyncIterator[session.SessionMessage]) -> None:
    async for _ in messages:
        pass


def _next(status: TaskStatus, task: Task) -> TaskStatus | None:
    if status.state.terminal:
        return None
    if task.desired_state > TaskState.COMPLETE:
        return _replace(status, state=TaskState.SHUTDOWN)
    if task.desired_state <= TaskState.READY:
        return _replace(status, state=TaskState.READY) if status.state < TaskState.READY else None
    if status.state < TaskState.RUNNING:
        return _replace(status, state=TaskState.RUNNING, ports=(PortStatus(target_port=80, port=20_000),))
    return None


async def main(address: str, token: str, count: int, directory: Path) -> None:
    """Run the agents until standard input closes."""
    agents = [FakeAgent(number, directory) for number in range(count)]
    gate = asyncio.Semaphore(JOIN_CONCURRENCY)

    async def join(agent: FakeAgent) -> None:
        async with gate:
            await agent.join(address, token)

    await asyncio.gather(*(join(agent) for agent in agents))
    async with TaskOwner("agents") as owner:
        for agent in agents:
            owner.spawn(agent.name, agent.run())
        failed = owner.spawn("failed", owner.failed())
        ready = owner.spawn("ready", _all_registered(agents))
        await asyncio.wait((failed, ready), return_when=asyncio.FIRST_COMPLETED)
        if failed.done():
            raise failed.result()
        sys.stdout.write("joined\n")
        sys.stdout.flush()
        ended = owner.spawn("stdin", asyncio.to_thread(sys.stdin.read))
        await asyncio.wait((failed, ended), return_when=asyncio.FIRST_COMPLETED)
        if failed.done():
            sys.stderr.write(f"an agent failed: {failed.result()!r}\n")
    for agent in agents:
        await agent.close()


async def _all_registered(agents: list[FakeAgent]) -> None:
    for agent in agents:
        await agent.registered.wait()


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], sys.argv[2], int(sys.argv[3]), Path(sys.argv[4])))
