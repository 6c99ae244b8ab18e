"""Compares the routes to a managed PostgreSQL server: direct, through HAProxy in TCP mode, and through the gateway.

The gateway has the port options of a managed database. The task is on the gateway's node, or on another node, with TLS
between both gateways. Each route carries three loads:

- ``pgbench --select-only``, over TLS, which is the default of a database's URL.
- ``pg_dump`` of pgbench's tables. The server is the bottleneck, so the data arrives in small chunks.
- The download of a large file from nginx. The proxy is the bottleneck, so the data arrives in large chunks.

Run it alone on an idle host: ``python -m tests.bench.database_traffic [ROUNDS [git:REVISION]]``. ``git:REVISION`` adds
two nodes with an earlier data plane. The routes alternate within each round, and the results are medians of the rounds.
"""

from __future__ import annotations

import asyncio
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from operator import truediv
from pathlib import Path

from tests.bench.gateway import (
    BULK_BYTES,
    HAPROXY,
    MEMORY,
    NGINX,
    Candidate,
    fetch_bulk,
    make_files,
    process,
    reachable,
)
from tests.support.components.database_server import APP_PASSWORD, DatabaseServer
from tests.support.hosts.debian_packages import ensure_installed
from tests.support.hosts.ports import free_port
from tests.support.nodes.data_plane import HOST

ROOT = Path(__file__).parents[2]
ROUNDS = 5
SECONDS = 2
CLIENTS = 8
SCALE = 10
"""pgbench's scale factor. Each unit adds 10 MB to the dump."""
PACKAGES = {"nginx-light": "nginx", "haproxy": "haproxy"}
HAPROXY_FILES = "listen files\n  bind {host}:{port}\n  server nginx {host}:{task}\n"
SERVE_TWO_NODES = """
import asyncio, importlib, pathlib, sys
from swarmbus.kit.model.specs import IngressConfig

# Earlier revisions have no subdirectories in tests/process.
package = "data_plane." if pathlib.Path("tests/process/data_plane").is_dir() else ""
mesh = importlib.import_module(f"tests.process.{package}test_mesh")

async def serve(directory, *ports):
    ingress = IngressConfig(idle_timeout_s=0.0, addresses=(mesh.HOST,))
    async with mesh.two_nodes(pathlib.Path(directory)) as nodes:
        routes = []
        for task, own, far in (map(int, each.split(",")) for each in ports):
            for port, backend in ((own, mesh.backend), (far, nodes.far_backend)):
                routes.append(mesh.route(port, backend(f"t{port}", task), ingress=ingress, nodes=("n1",)))
        for node in (nodes.far, nodes.near):
            await node.show(*routes)
        print(nodes.near.pids[0], nodes.far.pids[0], flush=True)
        await asyncio.to_thread(sys.stdin.read)

asyncio.run(serve(*sys.argv[1:]))
"""
TPS, DUMP_RATE = "pgbench: transactions/s", "dump: MB/s"
TRANSACTION_CPU, DUMP_CPU, FILE_CPU = "pgbench: CPU us each", "dump: CPU s per GB", "file: CPU s per GB"


@dataclass(frozen=True)
class Route:
    """One way to reach the database and the file server."""

    name: str
    pids: tuple[int, ...]
    database_port: int
    file_port: int

    def read_cpu_s(self) -> float:
        """Return the CPU time of the proxies, which have one busy thread each. Clock ticks would be too coarse."""
        return sum(int(Path(f"/proc/{pid}/schedstat").read_text().split()[0]) for pid in self.pids) / 1e9


@contextmanager
def run_gateways(source: Path, directory: Path, direct: Route, prefix: str = "") -> Iterator[tuple[Route, Route]]:
    """Run two nodes' data planes from a source tree. Yield the routes to a task on the same node and on the other."""
    own, far = ((free_port(), free_port()) for _ in range(2))
    ports = [",".join(map(str, each)) for each in zip((direct.database_port, direct.file_port), own, far, strict=True)]
    with subprocess.Popen(
        [sys.executable, "-c", SERVE_TWO_NODES, directory, *ports],
        cwd=source,
        env={**os.environ, "PYTHONPATH": str(source)},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as server:
        near_pid, far_pid = map(int, server.stdout.readline().split())
        yield Route(f"{prefix}same node", (near_pid,), *own), Route(f"{prefix}other node", (near_pid, far_pid), *far)


@contextmanager
def run_routes(work_dir: Path, database_port: int, revision: str) -> Iterator[list[Route]]:
    make_files(work_dir)
    direct = Route("direct", (), database_port, free_port())
    (work_dir / "nginx.conf").write_text(NGINX.format(home=work_dir, listen=f"listen {HOST}:{direct.file_port};"))
    ports = free_port(), free_port()
    (work_dir / "haproxy.cfg").write_text(
        HAPROXY.format(host=HOST, port=ports[0], servers=f"  server postgres {HOST}:{database_port}")
        + HAPROXY_FILES.format(host=HOST, port=ports[1], task=direct.file_port)
    )
    with ExitStack() as stack:
        stack.enter_context(process("nginx", "-c", str(work_dir / "nginx.conf")))
        haproxy = stack.enter_context(process("haproxy", "-db", "-q", "-f", str(work_dir / "haproxy.cfg")))
        routes = [direct, Route("haproxy", (haproxy.pid,), *ports)]
        routes += stack.enter_context(run_gateways(ROOT, work_dir / "now", direct))
        if revision:
            (source := work_dir / "source").mkdir()
            archive = subprocess.check_output(["git", "archive", revision, "services", "swarmbus", "tests"], cwd=ROOT)
            subprocess.run(["tar", "-x", "-C", source], input=archive, check=True)
            routes.append(stack.enter_context(run_gateways(source, work_dir / "then", direct, f"{revision} "))[1])
        for route in routes:
            asyncio.run(reachable(route.file_port))
        yield routes


@contextmanager
def run_client(server: DatabaseServer, port: int, program: str, *arguments: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run one of PostgreSQL's programs, which must succeed."""
    command = (server.runtime / "bin" / program, "-h", HOST, "-p", str(port), "-U", "app", *arguments, "app")
    with server.spawn(*command, variables={"PGPASSWORD": APP_PASSWORD}) as client:
        yield client
        errors = client.communicate()[1]
    assert client.returncode == 0, errors.decode()


def measure(server: DatabaseServer, route: Route) -> dict[str, float]:
    """Measure one route once."""
    before = route.read_cpu_s()
    with run_client(server, route.database_port, "pgbench", "-Sn", f"-c{CLIENTS}", f"-T{SECONDS}") as pgbench:
        report = pgbench.stdout.read().decode()
    transactions = int(re.search(r"actually processed: (\d+)", report).group(1))
    figures = {TPS: float(re.search(r"tps = ([\d.]+)", report).group(1))}
    figures[TRANSACTION_CPU] = (route.read_cpu_s() - before) / transactions * 1e6

    before, started_at = route.read_cpu_s(), time.perf_counter()
    with run_client(server, route.database_port, "pg_dump") as dump:
        size = sum(map(len, iter(lambda: dump.stdout.read(1 << 16), b"")))
    figures[DUMP_RATE] = size / (time.perf_counter() - started_at) / 1e6
    figures[DUMP_CPU] = (route.read_cpu_s() - before) / size * 1e9

    before = route.read_cpu_s()
    figures["file: MB/s"] = BULK_BYTES / fetch_bulk(Candidate(name=route.name, pids=(), port=route.file_port)) / 1e6
    figures[FILE_CPU] = (route.read_cpu_s() - before) / BULK_BYTES * 1e9
    return figures


def main(rounds: int, revision: str) -> None:
    with DatabaseServer(memory_bytes=1 << 30) as server, tempfile.TemporaryDirectory(dir=MEMORY) as directory:
        with run_client(server.create(), server.port, "pgbench", "-iq", "-IdtGvp", f"-s{SCALE}"):
            pass
        server.query_as_superuser("checkpoint")
        with run_routes(Path(directory), server.port, revision) as routes:
            results: dict[str, list[dict[str, float]]] = {route.name: [] for route in routes}
            for number in range(rounds):
                for route in reversed(routes) if number % 2 else routes:
                    results[route.name].append(measure(server, route))
    sys.stdout.write(f"{'':24}" + "".join(f"{name:>21}" for name in results) + "\n")
    for row in results["direct"][0]:
        medians = (statistics.median(each[row] for each in figures) for figures in results.values())
        sys.stdout.write(f"{row:24}" + "".join(f"{median:21.2f}" for median in medians) + "\n")
    comparisons = [(row, "same node", "haproxy") for row in (TPS, TRANSACTION_CPU, DUMP_RATE)]
    comparisons += [(row, name, "direct") for row in (TPS, DUMP_RATE) for name in ("same node", "other node")]
    comparisons += [(row, "other node", "same node") for row in (DUMP_CPU, FILE_CPU)]
    if revision:
        comparisons += [(row, "other node", f"{revision} other node") for row in (TRANSACTION_CPU, DUMP_CPU, FILE_CPU)]
    for row, name, base in comparisons:
        ratios = sorted(map(truediv, *([each[row] for each in results[side]] for side in (name, base)), strict=False))
        spread = f"{ratios[0]:.2f} to {ratios[-1]:.2f}"
        sys.stdout.write(f"{row}, {name} / {base}: {statistics.median(ratios):.2f} ({spread})\n")


if __name__ == "__main__":
    if missing := ensure_installed(PACKAGES):
        sys.stderr.write(f"SKIPPED, nothing was measured: this needs {missing}, which cannot be installed here\n")
        sys.exit()
    main(int(sys.argv[1]) if sys.argv[1:] else ROUNDS, sys.argv[2].removeprefix("git:") if sys.argv[2:] else "")
