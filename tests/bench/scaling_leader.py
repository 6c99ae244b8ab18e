"""Measures what autoscaling and the metrics history cost the leader, with 1,000 services on 100 nodes.

    python -m tests.bench.scaling_leader [seconds per row] [services] [nodes]

The leader is a real node. The other nodes are enrolled agents in this process. They run two simulated tasks of each
service, send heartbeats with usage, watch the route table, and report traffic at the interval that the leader sets. CPU
time and private resident memory are those of the leader's gateway and dispatcher. The baseline for CPU time has only
heartbeats and no services. The baseline for memory has the services, but no reports. The dispatcher then restarts with
a full week of history for every service.
"""

from __future__ import annotations

import asyncio
import random
import sys
import tempfile
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import cache, partial
from pathlib import Path

import msgspec
from msgspec.structs import replace

from swarmbus.client.client import Client
from swarmbus.dispatcher.config import DispatcherSettings
from swarmbus.dispatcher.core.metrics.marks import MARKS_MAX, add_marks
from swarmbus.dispatcher.core.metrics.series import RINGS, SERVICE_FORMAT, STEP_S
from swarmbus.dispatcher.shell.history_file import SALT_BYTES, save_history
from swarmbus.kit.bus.connection import Connection
from swarmbus.kit.bus.node_key import KEY_FILE, load_key
from swarmbus.kit.errors import DeadlineExceeded
from swarmbus.kit.messages import routes, session
from swarmbus.kit.messages.metrics_history import HISTORY_MAX_S, MetricsMark, SeriesCopy
from swarmbus.kit.messages.service_load import ResponseCounts, ServiceTraffic, ServiceUsage, pack_rows
from swarmbus.kit.model.cluster_specs import ClusterSpec
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.scaling_specs import Autoscale, ScaleTarget
from swarmbus.kit.model.specs import EndpointSpec, HttpConfig, IngressConfig, PortConfig, ServiceSpec
from swarmbus.kit.model.workloads.scaling import with_autoscale
from swarmbus.kit.runtime.tasks import TaskOwner
from tests.bench.nodes import CLOCK, measure_exact_cpu_time_s
from tests.support.fakes.fake_agents import FakeAgent
from tests.support.hosts.ports import free_port
from tests.support.nodes.swarm import Swarm, SwarmNode
from tests.support.simulated.convergence import a_service_spec

PROCESSES = ("gateway", "dispatcher")
AUTOSCALE = Autoscale(min_replicas=2, max_replicas=10, targets=(ScaleTarget(metric="requests", value=20),))
IN_FLIGHT = 18
"""The requests in flight of each service, which its two replicas can serve."""
REQUESTS_PER_S = 600
QUIET_INTERVAL_S = 5.0
SETTLE_S = 12.0
CONCURRENCY = 24
LOADS = ((0, 0), (0.03, 1), (0.06, 1), (1, 0.03), (1, 1))
"""The share of the gateways that have traffic, and the share of the services that each of them serves.

With 6 busy gateways, the busy gateways use their whole budget, and nearly all others send empty reports.
"""


class ReportingNode(FakeAgent):
    """An agent that also acts as its node's gateway."""

    is_watching = is_reporting = False
    usage: bytes | None = None
    served: tuple[ServiceId, ...] = ()
    share = 0.0
    """This gateway's share of the traffic of each service that it serves."""
    reports = rows = 0

    async def _beat(self, connection: Connection, first: session.SessionMessage) -> None:
        rng = random.Random(self.name)
        async with TaskOwner("node") as owner:
            if self.is_watching:
                owner.spawn("routes", _watch_routes(connection))
            if self.is_reporting:
                owner.spawn("traffic", self._report_traffic(connection, rng.uniform(0, QUIET_INTERVAL_S)))
            owner.spawn("heartbeats", self._send_heartbeats(connection, first, rng.uniform(0, QUIET_INTERVAL_S)))
            raise await owner.failed()

    async def _send_heartbeats(self, connection: Connection, first: session.SessionMessage, delay_s: float) -> None:
        while True:
            await asyncio.sleep(delay_s)
            heartbeat = session.Heartbeat(session_id=first.session_id, at=CLOCK.wall(), usage=self.usage)
            delay_s = (await connection.call(session.HEARTBEAT, heartbeat)).period_s

    async def _report_traffic(self, connection: Connection, delay_s: float) -> None:
        due, duration_s = CLOCK.monotonic() + delay_s, 1.0
        while True:
            await asyncio.sleep(due - CLOCK.monotonic())
            rows = _pack_traffic(self.served, self.share, duration_s)
            reply = await connection.call(routes.REPORT, routes.TrafficReport(duration_s=duration_s, services=rows))
            self.reports, self.rows = self.reports + 1, self.rows + len(self.served)
            duration_s = round(reply.interval_s if self.served else max(reply.interval_s, QUIET_INTERVAL_S), 1)
            due += duration_s


async def _watch_routes(connection: Connection) -> None:
    request = routes.WatchRoutes(in_parts=True, has_policies=True, reports_traffic=True)
    async with connection.open_raw(routes.WATCH.name, msgspec.msgpack.encode(request)) as parts:
        async for _ in parts:
            pass


@cache
def _pack_traffic(served: tuple[ServiceId, ...], share: float, duration_s: float) -> bytes:
    per_bucket = max(1, round(REQUESTS_PER_S * share * duration_s / 6))
    total = 6 * per_bucket
    responses = ResponseCounts(total=total, errors=total // 100, latencies=dict.fromkeys(range(7, 13), per_bucket))
    counts = {"arrivals": total, "completions": total, "request_seconds": IN_FLIGHT * share * duration_s}
    return pack_rows([ServiceTraffic(service_id=each, responses=responses, **counts) for each in served])


def main(seconds: int = 20, services: int = 1000, nodes: int = 100) -> None:
    """Print a row for each load."""
    with tempfile.TemporaryDirectory() as directory, Swarm(Path(directory) / "s") as swarm:
        leader = swarm.start("n1", "--availability", "drain", "--log-level", "info")
        agents = [ReportingNode(number, Path(directory)) for number in range(nodes)]
        asyncio.run(_run(leader, swarm.token("worker"), agents, services, seconds))


async def _run(leader: SwarmNode, token: str, agents: list[ReportingNode], services: int, seconds: int) -> None:
    gate, ports = asyncio.Semaphore(CONCURRENCY), [free_port() for _ in range(50)]

    async def limit[ResultT](work: Awaitable[ResultT]) -> ResultT:
        async with gate:
            return await work

    async with TaskOwner("bench") as tasks, Client(leader.control_socket, timeout_s=120) as client:
        await asyncio.gather(*(limit(agent.join(leader.remote_api, token)) for agent in agents))
        for agent in agents:
            tasks.spawn(agent.name, agent.run())
        await asyncio.gather(*(agent.registered.wait() for agent in agents))
        print("gateways  rows each  reports/s  rows/s   gateway  dispatcher  total  added  MiB each  added  writes")
        base_cpu, _ = await _measure(leader, client, agents, seconds, f"{'no services':<19}")
        specs = (with_autoscale(_build_spec(number, ports), AUTOSCALE) for number in range(services))
        creations = (limit(_retry_on_timeout(partial(client.services.create, each))) for each in specs)
        ids = [service.id for service in await asyncio.gather(*creations)]
        await _restart_dispatcher(leader, agents)
        _, base_mib = await _measure(leader, client, agents, 1, f"{'no reports':<19}")
        baseline = (base_cpu, base_mib)
        await _assign_usage(client, agents)
        _save_full_history(leader, ids)
        await _restart_dispatcher(leader, agents)
        for gateway_share, service_share in LOADS:
            busy, rows = round(gateway_share * len(agents)), round(service_share * services)
            _assign_traffic(agents, ids, busy, rows)
            await _measure(leader, client, agents, seconds, f"{busy:8} {rows:10}", baseline)
        (history,) = (await client.services.metrics(ids[0], since_s=10)).services
        print(f"the history has {history.points[-1].requests_per_s:.0f} of {REQUESTS_PER_S} requests per second")
    for agent in agents:
        await agent.close()


def _build_spec(number: int, ports: Sequence[int]) -> ServiceSpec:
    ingress = IngressConfig(http=HttpConfig(hosts=(f"s{number}.test",)), addresses=("127.0.0.1",))
    port = PortConfig(target_port=80, published_port=ports[number % len(ports)], ingress=ingress)
    endpoint = EndpointSpec(ports=(port,))
    return a_service_spec(f"s{number}", replicas=AUTOSCALE.min_replicas, endpoint=endpoint)


async def _assign_usage(client: Client, agents: Sequence[ReportingNode]) -> None:
    node_ids = {node.name: node.id for node in await client.nodes.list(stale=True)}
    tasks = await client.tasks.list(stale=True)
    for agent in agents:
        counts = Counter(task.service_id for task in tasks if task.node_id == node_ids[agent.name])
        rows = [ServiceUsage(service_id=each, tasks=n, cpu_cores=0.4, memory_bytes=1e8) for each, n in counts.items()]
        agent.usage, agent.is_reporting = pack_rows(rows), True


def _assign_traffic(agents: Sequence[ReportingNode], ids: Sequence[ServiceId], busy: int, rows: int) -> None:
    for number, agent in enumerate(agents):
        agent.served = tuple(ids[(number * rows + n) % len(ids)] for n in range(rows if number < busy else 0))
        agent.share = len(ids) / (busy * rows) if agent.served else 0.0


def _save_full_history(leader: SwarmNode, ids: Sequence[ServiceId]) -> None:
    now = CLOCK.wall()
    point = SERVICE_FORMAT.packing.pack(REQUESTS_PER_S, 6, 0.8, 2e8, 2, 0.03, 0.1, 0.2)
    rings = tuple(point * size for _, size in RINGS)
    times = (now - HISTORY_MAX_S * n / MARKS_MAX for n in range(MARKS_MAX))
    marks = add_marks(b"", (MetricsMark(at=at, kind="scale", text="scaled from 10 to 2") for at in times), 0)
    copies = [
        SeriesCopy(service_id=each, end=int(now // STEP_S), rings=rings, totals=(b"",) * len(RINGS), marks=marks)
        for each in ids
    ]
    key = load_key(leader.state_dir / "certificates" / KEY_FILE, unlock_keys=())
    save_history(
        DispatcherSettings(state_dir=leader.state_dir).metrics_history_path, key.secret, bytes(SALT_BYTES), copies
    )


async def _restart_dispatcher(leader: SwarmNode, agents: Sequence[ReportingNode]) -> None:
    """Restart the dispatcher, so that it loads the history and its memory has no remains of the setup."""
    for agent in agents:
        agent.registered.clear()
        agent.is_watching = True
    await asyncio.to_thread(leader.kill_process, "dispatcher")
    await asyncio.gather(*(agent.registered.wait() for agent in agents))


async def _measure(
    leader: SwarmNode,
    client: Client,
    agents: Sequence[ReportingNode],
    seconds: int,
    label: str,
    baseline: tuple[float, float] | None = None,
) -> tuple[float, float]:
    """Print a row, and return the share of a core in percent and the memory in MiB."""
    await asyncio.sleep(SETTLE_S)
    status = await asyncio.to_thread(leader.status)
    pids = [status.pid_of(name) for name in PROCESSES]
    version = await _read_store_version(client)
    for agent in agents:
        agent.reports = agent.rows = 0
    before = list(map(measure_exact_cpu_time_s, pids))
    await asyncio.sleep(seconds)
    shares = [100 * (measure_exact_cpu_time_s(pid) - was) / seconds for pid, was in zip(pids, before, strict=True)]
    reports, rows = sum(agent.reports for agent in agents) / seconds, sum(agent.rows for agent in agents) / seconds
    sizes = list(map(_measure_resident_mib, pids))
    cpu, mib = sum(shares), sum(sizes)
    base_cpu, base_mib = baseline or (cpu, mib)
    print(
        f"{label} {reports:10.0f} {rows:7.0f} {shares[0]:8.1f}% {shares[1]:10.1f}% {cpu:5.1f}% {cpu - base_cpu:5.1f}% "
        f"{sizes[0]:4.0f} {sizes[1]:4.0f} {mib - base_mib:6.1f} {await _read_store_version(client) - version:7}",
        flush=True,
    )
    return cpu, mib


async def _read_store_version(client: Client) -> int:
    """Return the store's version, as the version that a write gets, less the number of such writes."""
    cluster = await _retry_on_timeout(partial(client.clusters.update, "default", _count_probe))
    return cluster.meta.version - int(cluster.spec.annotations.labels["probes"])


def _count_probe(spec: ClusterSpec) -> ClusterSpec:
    labels = {"probes": str(int(spec.annotations.labels.get("probes", 0)) + 1)}
    return replace(spec, annotations=replace(spec.annotations, labels=labels))


async def _retry_on_timeout[ResultT](call: Callable[[], Awaitable[ResultT]]) -> ResultT:
    """Retry a call that a leader on a busy host doesn't serve in time."""
    for _ in range(10):
        with suppress(DeadlineExceeded):
            return await call()
    return await call()


def _measure_resident_mib(pid: int) -> float:
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return sum(int(line.split()[1]) for line in lines if line.startswith("RssAnon:")) / 1024


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
