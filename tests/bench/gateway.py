"""Compares a published port with HAProxy and nginx in one run: CPU time per request and connection, throughput, and
memory.

HAProxy and nginx balance TCP, as the gateway does. Another column shows tasks on another node (both gateways combined,
with TLS between them). For HTTP ports, see ``http_proxy``. The benchmark installs the Debian packages that it needs, or
reports that it can't.

Run it alone on an idle host: ``python -m tests.bench.gateway [ROUNDS [CANDIDATE…]]``. The candidates alternate within
each round, so that noise affects them equally. The results are medians of the rounds.

``python -m tests.bench.gateway nodes [ROUNDS]`` requires root. It connects two hosts and compares the routes to a task:
on the gateway's node (without and with a network), on another node through the overlay tunnel (VXLAN if the kernel has
no WireGuard), and on another node through both gateways.
"""

from __future__ import annotations

import asyncio
import re
import resource
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass
from operator import truediv
from pathlib import Path

from msgspec.structs import replace

from swarmbus.ca.shell.crypto import create_root_ca
from swarmbus.kit.messages.routes import Backend
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.runtime.clock import SystemClock
from tests.bench.taskd import cpu_s, pss_bytes
from tests.process.data_plane.test_mesh import two_nodes
from tests.support.hosts.debian_packages import ensure_installed
from tests.support.hosts.machine_planes import plane_on
from tests.support.hosts.overlay_hosts import Machines, network
from tests.support.hosts.own_network import in_network
from tests.support.hosts.ports import free_port
from tests.support.nodes.data_plane import HOST, backend, plane, route

ROUNDS = 5
SECONDS = 2
CONNECTIONS = 50
IDLE_CONNECTIONS = 2000
BULK_BYTES = 512 << 20
BACKENDS = 3
MEMORY = "/dev/shm" if Path("/dev/shm").is_dir() else None
"""The large file is stored in memory, so that the disk isn't a bottleneck."""

NGINX = """worker_processes 1; daemon off; pid {home}/nginx.pid; error_log /dev/null;
events {{ worker_connections 16384; }}
http {{ access_log off; sendfile on; keepalive_requests 1000000000; keepalive_timeout 600; server {{ {listen} root {home}/www; }} }}
"""
HAPROXY = """global
  nbthread 1
  maxconn 6000
defaults
  mode tcp
  timeout connect 1s
  timeout client 600s
  timeout server 600s
  option splice-auto
listen web
  bind {host}:{port}
  balance random
{servers}
"""


NGINX_STREAM_MODULE = "/usr/lib/nginx/modules/ngx_stream_module.so"
PACKAGES = {"wrk": "wrk", "nginx-light": "nginx", "haproxy": "haproxy", "libnginx-mod-stream": NGINX_STREAM_MODULE}
NGINX_STREAM = """load_module {module};
worker_processes 1; master_process off; daemon off; pid {home}/stream.pid; error_log /dev/null;
events {{ worker_connections 16384; }}
stream {{ upstream tasks {{ random two least_conn; {servers} }}
  server {{ listen {host}:{port} backlog=4096; proxy_pass tasks; proxy_connect_timeout 1s; proxy_timeout 600s; }} }}
"""


@dataclass(frozen=True, kw_only=True)
class Candidate:
    """One load balancer. All candidates use the same tasks."""

    name: str
    pids: tuple[int, ...]
    port: int
    host: str = HOST
    space: str = ""
    """The network namespace of its clients. If empty, this process's namespace."""

    def cpu_s(self) -> float:
        """Return the CPU time that the load balancer has used."""
        return sum(map(cpu_s, self.pids))

    def pss_bytes(self) -> int:
        """Return the load balancer's memory use."""
        return sum(map(pss_bytes, self.pids))


@dataclass(frozen=True, kw_only=True)
class Load:
    """The results of a load test."""

    requests: int
    errors: int
    p50_ms: float
    p99_ms: float


async def wrk(candidate: Candidate, *, close: bool) -> Load:
    """Run one load test with wrk."""
    header = ("-H", "Connection: close") if close else ()
    within = ("nsenter", f"--net=/run/netns/{candidate.space}") if candidate.space else ()
    url = f"http://{candidate.host}:{candidate.port}/small"
    process = await asyncio.create_subprocess_exec(
        *within, "wrk", "-t1", f"-c{CONNECTIONS}", f"-d{SECONDS}s", "--latency", *header, url,
        stdout=asyncio.subprocess.PIPE,
    )  # fmt: skip
    output = (await process.communicate())[0].decode()
    requests = re.search(r"(\d+) requests in", output)
    assert requests is not None, output
    errors = [int(number) for line in re.findall(r"Socket errors: (.*)", output) for number in re.findall(r"\d+", line)]
    p50_ms, p99_ms = (_milliseconds(output, percent) for percent in ("50%", "99%"))
    return Load(requests=int(requests.group(1)), errors=sum(errors), p50_ms=p50_ms, p99_ms=p99_ms)


def _milliseconds(output: str, percent: str) -> float:
    found = re.search(rf"^\s+{percent}\s+([\d.]+)(us|ms|s)\s*$", output, re.MULTILINE)
    assert found is not None, output
    return float(found.group(1)) * {"us": 0.001, "ms": 1.0, "s": 1000.0}[found.group(2)]


def fetch_bulk(candidate: Candidate) -> float:
    """Download and discard the large file, and return the elapsed seconds."""
    took: list[float] = []

    def fetch() -> None:
        buffer = bytearray(1 << 20)
        started_at = time.perf_counter()
        with socket.create_connection((candidate.host, candidate.port)) as client:
            client.sendall(b"GET /big HTTP/1.0\r\n\r\n")
            total = 0
            while count := client.recv_into(buffer, 0, socket.MSG_TRUNC):
                total += count
        assert total >= BULK_BYTES, "the download is incomplete"
        took.append(time.perf_counter() - started_at)

    if candidate.space:
        in_network(candidate.space, fetch)
    else:
        fetch()
    return took[0]


async def one_round(candidate: Candidate) -> dict[str, float]:
    """Measure one candidate once."""
    figures: dict[str, float] = {}
    for name, close in (("request kept alive", False), ("connection", True)):
        before = candidate.cpu_s()
        load = await wrk(candidate, close=close)
        figures[f"us per {name}"] = (candidate.cpu_s() - before) / load.requests * 1e6
        figures[f"{name}s per second"] = load.requests / SECONDS
        figures[f"{name}: p50 ms"] = load.p50_ms
        figures[f"{name}: p99 ms"] = load.p99_ms
        figures[f"{name}s failed"] = load.errors
    before = candidate.cpu_s()
    seconds = await asyncio.to_thread(fetch_bulk, candidate)
    figures["bulk Gbit/s"] = BULK_BYTES * 8 / seconds / 1e9
    figures["bulk processor s per GB"] = (candidate.cpu_s() - before) / BULK_BYTES * 1e9
    return figures


def idle_kib(candidate: Candidate) -> float:
    """Return the memory use of one idle keep-alive connection, in KiB."""
    before = candidate.pss_bytes()
    clients = []
    for _ in range(IDLE_CONNECTIONS):
        client = socket.create_connection((HOST, candidate.port))
        client.sendall(b"GET /small HTTP/1.1\r\nHost: x\r\n\r\n")
        assert client.recv(4096)
        clients.append(client)
    used = candidate.pss_bytes() - before
    for client in clients:
        client.close()
    return used / 1024 / IDLE_CONNECTIONS


@contextmanager
def process(*command: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run a server until the end of the block."""
    running = subprocess.Popen(command)
    try:
        yield running
    finally:
        running.terminate()
        running.wait()


async def reachable(port: int) -> None:
    """Wait until the port accepts connections."""
    async with asyncio.timeout(90.0):
        while True:
            try:
                _, writer = await asyncio.open_connection(HOST, port)
            except ConnectionRefusedError:
                await asyncio.sleep(0.01)
            else:
                writer.close()
                return


def make_files(work_dir: Path) -> None:
    """Create the files that the tasks serve."""
    (work_dir / "www").mkdir()
    (work_dir / "www" / "small").write_bytes(b"x" * 1024)
    with (work_dir / "www" / "big").open("wb") as big:
        big.truncate(BULK_BYTES)
    for path in (work_dir, work_dir / "www"):
        path.chmod(0o755)


@asynccontextmanager
async def candidates(work_dir: Path) -> AsyncIterator[list[Candidate]]:
    """Run the tasks and the load balancers."""
    make_files(work_dir)
    ports = [free_port() for _ in range(BACKENDS)]
    listen = " ".join(f"listen {HOST}:{port} backlog=4096;" for port in ports)
    (work_dir / "nginx.conf").write_text(NGINX.format(home=work_dir, listen=listen))
    servers = "\n".join(f"  server s{port} {HOST}:{port}" for port in ports)
    peer_port, stream_port, own_port, far_port = (free_port() for _ in range(4))
    servers_of_nginx = " ".join(f"server {HOST}:{port};" for port in ports)
    stream = NGINX_STREAM.format(
        module=NGINX_STREAM_MODULE, home=work_dir, host=HOST, port=stream_port, servers=servers_of_nginx
    )
    (work_dir / "stream.conf").write_text(stream)
    (work_dir / "haproxy.cfg").write_text(HAPROXY.format(host=HOST, port=peer_port, servers=servers))
    with ExitStack() as stack:
        stack.enter_context(process("nginx", "-c", str(work_dir / "nginx.conf")))
        haproxy = stack.enter_context(process("haproxy", "-db", "-q", "-f", str(work_dir / "haproxy.cfg")))
        nginx = stack.enter_context(process("nginx", "-c", str(work_dir / "stream.conf")))
        (work_dir / "nodes").mkdir()
        async with plane(work_dir) as running, two_nodes(work_dir / "nodes") as nodes:
            tasks = [backend(f"t{port}", port) for port in ports]
            await running.show(route(own_port, *tasks))
            await nodes.show(far_port, *(nodes.far_backend(f"t{port}", port) for port in ports))
            found = [
                Candidate(name="swarmbus", pids=(running.pids[0],), port=own_port),
                Candidate(name="haproxy tcp", pids=(haproxy.pid,), port=peer_port),
                Candidate(name="nginx stream", pids=(nginx.pid,), port=stream_port),
                Candidate(name="two nodes", pids=(nodes.near.pids[0], nodes.far.pids[0]), port=far_port),
            ]
            for port in (*ports, *(candidate.port for candidate in found)):
                await reachable(port)
            yield found


async def main(rounds: int, wanted: list[str]) -> None:
    """Print the results for the named candidates, or for all if none is named."""
    with tempfile.TemporaryDirectory(dir=MEMORY) as directory:
        async with candidates(Path(directory)) as all_candidates:
            found = [candidate for candidate in all_candidates if not wanted or candidate.name in wanted]
            figures: dict[str, dict[str, list[float]]] = {candidate.name: {} for candidate in found}
            for candidate in found:
                figures[candidate.name]["memory idle, MiB"] = [candidate.pss_bytes() / 2**20]
                figures[candidate.name]["KiB per idle connection"] = [await asyncio.to_thread(idle_kib, candidate)]
            for _ in range(rounds):
                for candidate in found:
                    for name, value in (await one_round(candidate)).items():
                        figures[candidate.name].setdefault(name, []).append(value)
    show(figures, local="swarmbus")


@contextmanager
def routes_to_task(work_dir: Path) -> Iterator[list[Candidate]]:
    """Run a gateway on each of two hosts, and the same task both without a network and on an overlay network."""
    make_files(work_dir)
    root = create_root_ca(SystemClock().wall())
    with Machines(2, (network(1),)) as machines, ExitStack() as stack:
        machines.switch(encrypted=machines.machines[0].kernel.endpoint.tunnel == "wireguard")
        one, two = machines.machines
        near_task = machines.add_task("near", 0, {0: ("10.0.1.11",)}, has_engine=False)
        far_task = machines.add_task("far", 1, {0: ("10.0.1.12",)}, has_engine=False, forwarded_ports={2000: 80})
        for number, (space, address, port) in enumerate(
            ((one.space, one.addr, 7000), (near_task, "10.0.1.11", 80), (far_task, "10.0.1.12", 80))
        ):
            task_dir = work_dir / f"task{number}"
            task_dir.mkdir()
            listen = f"listen {address}:{port} backlog=4096;"
            config = NGINX.format(home=task_dir, listen=listen).replace(f"{task_dir}/www", f"{work_dir}/www")
            (task_dir / "nginx.conf").write_text(config)
            stack.enter_context(
                process("nsenter", f"--net=/run/netns/{space}", "nginx", "-c", f"{task_dir}/nginx.conf")
            )
        near = stack.enter_context(plane_on(one, work_dir / "near", root))
        far = stack.enter_context(plane_on(two, work_dir / "far", root))
        own = Backend(task_id=TaskId("own"), node_id=one.id, addr=one.addr, port=7000)
        near_one = replace(own, task_id=TaskId("near"), addr="10.0.1.11", port=80)
        through = replace(
            near_one,
            task_id=TaskId("far"),
            node_id=two.id,
            addr="10.0.1.12",
            is_private=True,
            via=f"{two.addr}:{far.mesh_port}",
        )
        straight = replace(through, entrance=f"{two.row.room}:2000")
        ports = {8000: own, 8001: near_one, 8002: straight, 8003: through}
        routes = [route(port, backend, nodes=(one.id,)) for port, backend in ports.items()]
        for each in (far, near):
            each.do(lambda work_dir: work_dir.show(*routes))
        both = (near.pid, far.pid)
        yield [
            Candidate(name="no network", pids=both, port=8000, host=one.addr, space=one.space),
            Candidate(name="own node", pids=both, port=8001, host=one.addr, space=one.space),
            Candidate(
                name=machines.machines[0].kernel.encapsulation, pids=both, port=8002, host=one.addr, space=one.space
            ),
            Candidate(name="both gateways", pids=both, port=8003, host=one.addr, space=one.space),
        ]


async def between_nodes(rounds: int) -> None:
    """Print the cost of each route to a task."""
    with tempfile.TemporaryDirectory(dir=MEMORY) as directory, routes_to_task(Path(directory)) as found:
        figures: dict[str, dict[str, list[float]]] = {candidate.name: {} for candidate in found}
        for candidate in found:
            await one_round(candidate)  # warm up: a node probes its routes when its first client connects
        for _ in range(rounds):
            for candidate in found:
                for name, value in (await one_round(candidate)).items():
                    figures[candidate.name].setdefault(name, []).append(value)
    show(figures, local="own node")


def show(figures: dict[str, dict[str, list[float]]], *, local: str) -> None:
    """Print the medians side by side, and each CPU time's median ratio to the candidate ``local``."""
    names = list(figures)
    sys.stdout.write(f"{'':32}" + "".join(f"{name:>14}" for name in names) + "\n")
    for row in figures[names[0]]:
        values = [statistics.median(figures[name][row]) for name in names]
        sys.stdout.write(f"{row:32}" + "".join(f"{value:14.2f}" for value in values) + "\n")
        if local in figures and row.startswith(("us per", "bulk processor")):
            ratios = [
                statistics.median(map(truediv, figures[name][row], figures[local][row], strict=False)) for name in names
            ]
            sys.stdout.write(f"{'  ratio to ' + local:32}" + "".join(f"{ratio:14.2f}" for ratio in ratios) + "\n")


if __name__ == "__main__":
    if missing := ensure_installed(PACKAGES):
        sys.stderr.write(
            f"SKIPPED, nothing was measured: this needs {missing}, which is not installed and cannot be here\n"
        )
        sys.exit()
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    assert hard > 3 * IDLE_CONNECTIONS, f"this needs more than {3 * IDLE_CONNECTIONS} open files"
    if sys.argv[1:2] == ["nodes"]:
        asyncio.run(between_nodes(int(sys.argv[2]) if len(sys.argv) > 2 else ROUNDS))
    else:
        asyncio.run(main(int(sys.argv[1]) if len(sys.argv) > 1 else ROUNDS, sys.argv[2:]))
