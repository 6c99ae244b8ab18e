"""Stub nodes that do everything that a node does on the wire, but run no tasks and open no ports.

Like a real node, a stub has one connection for its agent, one for its gateway, and optionally one for its overlay
process. It keeps a session, reports its tasks' statuses, usage, and traffic, and acknowledges route and overlay tables.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import random
import resource
import subprocess
import sys
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

import msgspec
from msgspec.structs import replace

from swarmbus.agent.core.session import REGISTER_TIMEOUT_S
from swarmbus.agent.shell.session import get_heartbeat_timeout_s
from swarmbus.client.blocking import BlockingClient
from swarmbus.kit.bus.connection import Connection
from swarmbus.kit.bus.reconnect import BackOff, send_on_change
from swarmbus.kit.bus.session import ManagerLink
from swarmbus.kit.bus.zmq_socket import new_context
from swarmbus.kit.errors import DeadlineExceeded, SwarmError, Unavailable
from swarmbus.kit.messages import overlay, routes, session
from swarmbus.kit.messages.service_load import ResponseCounts, ServiceTraffic, ServiceUsage, pack_rows
from swarmbus.kit.model.ids import SessionId
from swarmbus.kit.model.networking.network_rules import OVERLAY
from swarmbus.kit.model.networking.route_costs import MESH_PORT
from swarmbus.kit.model.objects import EngineDescription, NodeDescription
from swarmbus.kit.model.specs import (
    Annotations,
    DriverConfig,
    EndpointSpec,
    NetworkAttachmentConfig,
    NetworkSpec,
    PortConfig,
    Replicated,
    Resources,
    ServiceSpec,
    TaskSpec,
)
from swarmbus.kit.model.states import NodeState, Role
from swarmbus.kit.model.typed_data.report_types import NodeCapability
from swarmbus.kit.runtime import log
from swarmbus.kit.runtime.tasks import TaskOwner
from tests.support.fakes.fake_agents import JOIN_CONCURRENCY, FakeAgent
from tests.support.nodes.swarm import SwarmNode, clean_environment
from tests.support.paths import ROOT

NODES_PER_PROCESS = 500
CREATE_CONCURRENCY = 8


class _TableHeader(msgspec.Struct):
    epoch: int
    more_follows: bool = False


class StubNode(FakeAgent):
    _session_id = SessionId("")
    _is_busy = False
    has_overlay = False

    async def run(self) -> None:
        roles = (self._run_agent, self._run_gateway, *([self._run_overlay] if self.has_overlay else []))
        rng = random.Random(self.name)
        await asyncio.gather(
            *(
                self._reconnect(ManagerLink(self._bus, self._managers, rng=rng, takes_turns=True), each)
                for each in roles
            )
        )

    async def _reconnect(self, link: ManagerLink, role: Callable[[Connection, ManagerLink], Awaitable[None]]) -> None:
        while True:
            connection = await link.wait_for_connection()
            try:
                await role(connection, link)
            except SwarmError as error:
                sys.stderr.write(f"{role.__name__}: {error}\n")
                if isinstance(error, DeadlineExceeded):  # An agent reconnects after a timeout.
                    error = Unavailable(error.message)
                await link.report(connection, error)
                if not isinstance(error, Unavailable):
                    await BackOff().wait()

    async def _run_agent(self, connection: Connection, link: ManagerLink) -> None:
        description = NodeDescription(
            hostname=self.name,
            drivers=("fake",),
            engine=EngineDescription(plugins=(NodeCapability.OVERLAY,)),
            resources=Resources(nano_cpus=10**12, memory_bytes=1 << 40),
        )
        request = session.SessionRequest(
            description=description, session_id=self._session_id, run=self.name, measures_storage=True
        )
        async with connection.open(session.SESSION, request) as messages:
            try:
                first = await asyncio.wait_for(anext(messages), REGISTER_TIMEOUT_S + link.pause_s)
            except TimeoutError:
                raise Unavailable("the registration timed out") from None
            self._session_id = first.session_id
            link.record_success()
            self.registered.set()

            async def listen() -> None:
                async for _ in messages:
                    pass

            await _run_until_one_ends(listen(), self._follow(connection, first), self._beat(connection, first, link))

    async def _beat(self, connection: Connection, first: session.SessionMessage, link: ManagerLink) -> None:
        while True:
            counts = Counter(task.service_id for task in self.tasks.values()).items()
            usage = [
                ServiceUsage(service_id=each, tasks=count, cpu_cores=0.1, memory_bytes=1e8) for each, count in counts
            ]
            heartbeat = session.Heartbeat(session_id=first.session_id, usage=pack_rows(usage))
            reply = await connection.call(session.HEARTBEAT, heartbeat, timeout_s=get_heartbeat_timeout_s(link))
            await asyncio.sleep(reply.period_s)

    async def _run_gateway(self, connection: Connection, link: ManagerLink) -> None:
        features = dict.fromkeys(("in_parts", "has_policies", "reports_traffic", "accepts_packed_subsets"), True)
        request = routes.WatchRoutes(mesh_port=MESH_PORT, was_busy=self._is_busy, **features)
        acknowledge = lambda epoch: connection.call(routes.ACK, routes.AckRoutes(epoch=epoch))  # noqa: E731
        await _run_until_one_ends(
            _follow_table(connection, link, routes.WATCH.name, request, acknowledge), self._report_traffic(connection)
        )

    async def _report_traffic(self, connection: Connection) -> None:
        """Report requests for the node's own services while the file ``traffic`` exists. An idle gateway is silent."""
        report = routes.TrafficReport(other_duration_s=routes.REPORT_INTERVAL_S)
        await asyncio.sleep(random.Random(self.name).uniform(0, routes.REPORT_INTERVAL_S))
        while True:
            if self.tasks and self._directory.with_name("traffic").exists():
                counts = {"arrivals": 10, "completions": 10, "responses": ResponseCounts(total=10, latencies={7: 10})}
                services = {task.service_id for task in self.tasks.values()}
                rows = pack_rows([ServiceTraffic(service_id=each, **counts) for each in services])
                self._is_busy = (await connection.call(routes.REPORT, replace(report, other_services=rows))).is_busy
            await asyncio.sleep(routes.REPORT_INTERVAL_S)

    async def _run_overlay(self, connection: Connection, link: ManagerLink) -> None:
        key = hashlib.sha256(self.name.encode()).digest()
        request = overlay.WatchOverlays(public_key=key, port=4245, tunnel="wireguard-go", in_parts=True)
        acknowledge = lambda epoch: connection.call(overlay.ACK, overlay.AckOverlays(epoch=epoch))  # noqa: E731
        await _follow_table(connection, link, overlay.WATCH.name, request, acknowledge)


async def _follow_table(connection, link, method, request, acknowledge) -> None:
    """Receive a table's versions without decoding their rows, and acknowledge the newest."""
    changed, epoch = asyncio.Event(), -1

    async def watch() -> None:
        nonlocal epoch
        async with connection.open_raw(method, msgspec.msgpack.encode(request)) as parts:
            async for part in parts:
                if not (header := msgspec.msgpack.decode(part, type=_TableHeader)).more_follows:
                    epoch = header.epoch
                    link.record_success()
                    changed.set()

    await _run_until_one_ends(watch(), send_on_change(changed, lambda: acknowledge(epoch)))


async def _run_until_one_ends(*work) -> None:
    tasks = list(map(asyncio.create_task, work))
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    done.pop().result()
    raise Unavailable("the stream has ended")


class Fleet:
    def __init__(self, directory: Path) -> None:
        self.log = directory / "errors"
        self.traffic = directory / "traffic"
        """Gateways report traffic while this file exists."""

    def count_errors(self) -> Counter[str]:
        """Count the errors that closed a stub's session or stream."""
        return Counter(line[:120] for line in self.log.read_text().splitlines())


@contextmanager
def running_fleet(manager: SwarmNode, token: str, count: int, directory: Path, *, has_overlay: bool) -> Iterator[Fleet]:
    """Run stub nodes in separate processes, and yield once all have registered."""
    fleet = Fleet(directory)
    with ExitStack() as stack:
        errors = stack.enter_context(fleet.log.open("a"))
        for first in range(0, count, NODES_PER_PROCESS):
            last = min(count, first + NODES_PER_PROCESS)
            arguments = (manager.remote_api, token, first, last, directory, int(has_overlay))
            stubs = subprocess.Popen(
                (sys.executable, "-m", __name__, *map(str, arguments)),
                cwd=ROOT,
                env=clean_environment(),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors,
            )
            stack.enter_context(stubs)
            stack.callback(stubs.kill)
            assert stubs.stdout.readline() == b"joined\n", fleet.log.read_text()[-3000:]
        yield fleet


def create_services(client: BlockingClient, ports: Sequence[int | None], replicas: int, *, has_overlay: bool):
    """Create a service for each published port (0: dynamic, None: no port), and return their IDs."""

    def create(number: int, port: int | None) -> str:
        annotations, networks = Annotations(name=f"s{number}"), ()
        if has_overlay:
            network = client.networks.create(NetworkSpec(annotations=annotations, driver=DriverConfig(name=OVERLAY)))
            networks = (NetworkAttachmentConfig(target=network.id),)
        spec = ServiceSpec(
            annotations=annotations,
            task=TaskSpec(driver="fake", networks=networks),
            mode=Replicated(replicas=replicas),
            endpoint=EndpointSpec(ports=() if port is None else (PortConfig(target_port=80, published_port=port),)),
        )
        return client.services.create(spec).id

    with ThreadPoolExecutor(CREATE_CONCURRENCY) as pool:
        return tuple(pool.map(create, range(len(ports)), ports))


def count_running(client: BlockingClient, ids: tuple[str, ...]) -> int:
    return sum(status.running for status in client.services.statuses(ids))


def count_workers(client: BlockingClient) -> Counter[NodeState]:
    return Counter(node.status.state for node in client.nodes.list() if node.role is Role.WORKER)


async def _run_stubs(address: str, token: str, first: str, last: str, directory: str, has_overlay: str) -> None:
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    log.set_up("stubs", "error")
    gate, context = asyncio.Semaphore(JOIN_CONCURRENCY), new_context()

    async def join(owner: TaskOwner, number: int) -> None:
        node = StubNode(number, Path(directory))
        node.has_overlay = has_overlay == "1"
        node._bus._context = context  # Each context has two threads.
        async with gate:
            await node.join(address, token)
            owner.spawn(node.name, node.run())
            await node.registered.wait()

    async with TaskOwner("stubs") as owner:
        await asyncio.gather(*map(partial(join, owner), range(int(first), int(last))))
        os.write(sys.stdout.fileno(), b"joined\n")
        await asyncio.to_thread(sys.stdin.read)  # The parent has exited.
        os._exit(0)


if __name__ == "__main__":
    asyncio.run(_run_stubs(*sys.argv[1:]))
