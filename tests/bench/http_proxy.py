"""Compares an HTTP port with HAProxy in HTTP mode, Caddy, and Traefik: CPU time per request, all in one run.

``python -m tests.bench.http_proxy [ROUNDS [CANDIDATE…]]``. Each proxy has one thread, pools its connections to the
same three web servers, and adds forwarding headers. HTTPS ports route by host name and add HSTS. Requests have a
browser's headers and 100 different paths, and responses are 1 KiB. The candidates alternate within each round. The
results are medians of the rounds, and of each round's ratio to HAProxy. Caddy and Traefik are skipped unless they are
on the PATH.

Three more kinds of candidates run only if they are named, and are also compared with ``swarmbus``: ``watched`` has its
traffic collected every second, ``canary`` also sends 5% to a canary, and ``git:REVISION`` is an earlier data plane.
"""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from swarmbus.kit.messages.routes import Route
from swarmbus.kit.model.specs import HttpConfig, IngressConfig
from swarmbus.kit.runtime.tasks import TaskOwner
from tests.bench.gateway import BACKENDS, NGINX, process, reachable
from tests.support.packages import ensure_installed
from tests.support.pki import web_certificate
from tests.support.plane_home import HOST, Plane, backend, plane, route
from tests.support.ports import free_port
from tests.support.swarm import ROOT

PACKAGES = {"nghttp2-client": "h2load", "nginx-light": "nginx", "haproxy": "haproxy"}
ROUNDS = 5
REQUESTS = 3000
HSTS_S = 31536000
PATHS = [f"/assets/{number * 2654435761:012x}.svg" for number in range(100)]
BROWSER_HEADERS = (
    'sec-ch-ua-platform: "Linux"',
    "user-agent: Mozilla/5.0 (X11; Linux x86_64) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/156.0.0.0 Safari/537.36",
    'sec-ch-ua: "Chromium";v="156", "Not A Brand";v="99"',
    "sec-ch-ua-mobile: ?0",
    "accept: image/avif,image/webp,image/apng,image/svg+xml,image/*,*/*;q=0.8",
    "sec-fetch-site: same-origin",
    "sec-fetch-mode: no-cors",
    "sec-fetch-dest: image",
    "referer: https://localhost/products/garden-chairs",
    "accept-encoding: gzip, deflate, br, zstd",
    "accept-language: en-US,en;q=0.9",
    "cookie: session=0f3a9c1be27d48a5b6c7d8e9f0a1b2c3; theme=dark; consent=necessary",
)
LOADS = {
    "HTTP/1.1": ("http", "--h1", "-c32"),
    "HTTP/1.1, TLS": ("https", "--h1", "-c32"),
    "HTTP/2, TLS": ("https", "-c4", "-m16"),
}
HAPROXY = """global
  nbthread 1
  maxconn 1000
defaults
  mode http
  timeout connect 5s
  timeout client 600s
  timeout server 600s
  option forwardfor
  http-reuse always
  balance random
listen plain
  bind {host}:{http}
  http-request set-header x-forwarded-proto http
{servers}
listen secure
  bind {host}:{https} ssl crt {pem} alpn h2,http/1.1
  http-request set-header x-forwarded-proto https
  http-response set-header strict-transport-security max-age={hsts_s}
{servers}
"""
CADDY = """{{
  admin off
  auto_https off
  default_bind {host}
  servers {{
    protocols h1 h2
  }}
}}
(tasks) {{
  reverse_proxy {servers} {{
    transport http {{
      keepalive_idle_conns_per_host 256
    }}
  }}
}}
http://:{http} {{
  import tasks
}}
https://:{https} {{
  tls {pem} {pem}
  header strict-transport-security max-age={hsts_s}
  import tasks
}}
"""
SERVE_ROUTES = """
import asyncio, pathlib, sys, msgspec
from swarmbus.kit.messages.routes import Route
from tests.support.plane_home import plane

async def serve():
    async with plane(pathlib.Path.cwd()) as running:
        await running.show(*msgspec.json.decode(sys.stdin.readline(), type=list[Route]))
        print(running.pids[0], flush=True)
        await asyncio.to_thread(sys.stdin.read)

asyncio.run(serve())
"""


class Proxy(NamedTuple):
    name: str
    pid: int
    ports: dict[str, int]

    def read_cpu_s(self) -> float:
        threads = Path(f"/proc/{self.pid}/task").glob("*/schedstat")
        return sum(int(path.read_text().split()[0]) for path in threads) / 1e9


def configure_haproxy(work_dir: Path, ports: dict[str, int], tasks: Sequence[int]) -> list[str]:
    servers = "\n".join(f"  server s{port} {HOST}:{port}" for port in tasks)
    config = HAPROXY.format(host=HOST, servers=servers, pem=work_dir / "site.pem", hsts_s=HSTS_S, **ports)
    (work_dir / "haproxy.cfg").write_text(config)
    return ["haproxy", "-db", "-q", "-f", str(work_dir / "haproxy.cfg")]


def configure_caddy(work_dir: Path, ports: dict[str, int], tasks: Sequence[int]) -> list[str]:
    servers = " ".join(f"{HOST}:{port}" for port in tasks)
    config = CADDY.format(host=HOST, servers=servers, pem=work_dir / "site.pem", hsts_s=HSTS_S, **ports)
    (work_dir / "Caddyfile").write_text(config)
    return ["caddy", "run", "--config", str(work_dir / "Caddyfile")]


def configure_traefik(work_dir: Path, ports: dict[str, int], tasks: Sequence[int]) -> list[str]:
    routers = {name: {"rule": "PathPrefix(`/`)", "entryPoints": [name], "service": "tasks"} for name in ports}
    routers["https"] |= {"tls": {}, "middlewares": ["hsts"]}
    http = {
        "routers": routers,
        "middlewares": {"hsts": {"headers": {"stsSeconds": HSTS_S}}},
        "services": {"tasks": {"loadBalancer": {"servers": [{"url": f"http://{HOST}:{port}"} for port in tasks]}}},
    }
    certificate = dict.fromkeys(("certFile", "keyFile"), str(work_dir / "site.pem"))
    tls = {"stores": {"default": {"defaultCertificate": certificate}}}
    (work_dir / "routes.yaml").write_text(json.dumps({"http": http, "tls": tls}))
    return [
        "traefik",
        "--global.checknewversion=false",
        "--global.sendanonymoususage=false",
        f"--providers.file.filename={work_dir}/routes.yaml",
        *(f"--entrypoints.{name}.address={HOST}:{port}" for name, port in ports.items()),
    ]


PEERS = {"haproxy": configure_haproxy, "caddy": configure_caddy, "traefik": configure_traefik}


def build_routes(name: str, ports: dict[str, int], tasks: Sequence[int], pem: bytes) -> list[Route]:
    backends = [backend(f"t{port}", port) for port in tasks]
    if name == "canary":
        backends.append(replace(backend("canary", tasks[0]), is_canary=True))
    website = IngressConfig(http=HttpConfig(hosts=("localhost",), hsts_s=HSTS_S), tls_secret="site")
    routes = [
        route(ports["http"], *backends, ingress=IngressConfig(http=HttpConfig())),
        replace(route(ports["https"], *backends, ingress=website), certificate=pem),
    ]
    return [replace(each, canary_version=2, canary_percent=5.0) for each in routes] if name == "canary" else routes


async def collect_traffic_every_second(running: Plane) -> None:
    while True:
        await running.plane.collect_traffic()
        await asyncio.sleep(1.0)


@asynccontextmanager
async def run_data_plane(name: str, directory: Path, routes: Sequence[Route]) -> AsyncIterator[int]:
    """Run one of the swarmbus candidates, and yield the PID of its worker."""
    directory.mkdir()
    if not name.startswith("git:"):
        async with plane(directory) as running, TaskOwner("bench") as owner:
            await running.show(*routes)
            if name != "swarmbus":
                owner.spawn("collect", collect_traffic_every_second(running))
            yield running.pids[0]
        return
    with run_earlier_data_plane(name.removeprefix("git:"), directory, routes) as pid:
        yield pid


@contextmanager
def run_earlier_data_plane(revision: str, directory: Path, routes: Sequence[Route]) -> Iterator[int]:
    archive = subprocess.check_output(["git", "archive", revision, "services", "swarmbus", "tests"], cwd=ROOT)
    subprocess.run(["tar", "-x", "-C", directory], input=archive, check=True)
    command, environment = [sys.executable, "-c", SERVE_ROUTES], {**os.environ, "PYTHONPATH": str(directory)}
    with subprocess.Popen(
        command, cwd=directory, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0
    ) as server:
        server.stdin.write(msgspec.json.encode(routes) + b"\n")
        yield int(server.stdout.readline())


@asynccontextmanager
async def run_proxies(work_dir: Path, wanted: Sequence[str]) -> AsyncIterator[list[Proxy]]:
    (work_dir / "www" / "assets").mkdir(parents=True)
    for path in PATHS:
        (work_dir / "www" / path[1:]).write_bytes(b"x" * 1024)
    work_dir.chmod(0o755)
    pem = web_certificate("localhost")
    (work_dir / "site.pem").write_bytes(pem)
    tasks = [free_port() for _ in range(BACKENDS)]
    listen = " ".join(f"listen {HOST}:{port} backlog=4096;" for port in tasks) + " tcp_nopush on;"
    (work_dir / "nginx.conf").write_text(NGINX.format(home=work_dir, listen=listen))
    isolated = ("env", "GOMAXPROCS=1", *(f"{name}={work_dir}" for name in ("HOME", "XDG_DATA_HOME", "XDG_CONFIG_HOME")))
    async with AsyncExitStack() as stack:
        stack.enter_context(process("nginx", "-c", str(work_dir / "nginx.conf")))
        proxies = []
        for name, configure in PEERS.items():
            if shutil.which(name) and (name == "haproxy" or name in wanted or not wanted):
                ports = {"http": free_port(), "https": free_port()}
                proxies.append(
                    Proxy(name, stack.enter_context(process(*isolated, *configure(work_dir, ports, tasks))).pid, ports)
                )
        variants = [name for name in wanted if name not in PEERS]
        for number, name in enumerate([*variants, "swarmbus"]):
            ports = {"http": free_port(), "https": free_port()}
            candidate = run_data_plane(name, work_dir / str(number), build_routes(name, ports, tasks, pem))
            proxies.append(Proxy(name, await stack.enter_async_context(candidate), ports))
        for port in (*tasks, *(port for proxy in proxies for port in proxy.ports.values())):
            await reachable(port)
        yield proxies


async def measure_cpu_us(proxy: Proxy, load: Sequence[str], requests: int) -> float | None:
    """Return the CPU time per request, or None if any request failed."""
    scheme, *options = load
    port, before = proxy.ports[scheme], proxy.read_cpu_s()
    client = await asyncio.create_subprocess_exec(
        "h2load", f"-n{requests}", *options, f"--connect-to={HOST}:{port}", *(f"-H{line}" for line in BROWSER_HEADERS),
        *(f"{scheme}://localhost:{port}{path}" for path in PATHS), stdout=asyncio.subprocess.PIPE,
    )  # fmt: skip
    output = (await client.communicate())[0].decode()
    return (proxy.read_cpu_s() - before) / requests * 1e6 if f"status codes: {requests} 2xx" in output else None


async def main(rounds: int, wanted: Sequence[str]) -> None:
    with tempfile.TemporaryDirectory() as directory:
        async with run_proxies(Path(directory), wanted) as proxies:
            sys.stdout.write(
                f"{'us per request (ratio)':24}" + "".join(f"{proxy.name:>16}" for proxy in proxies) + "\n"
            )
            for name, load in LOADS.items():
                async with asyncio.timeout(120.0):  # Warm up. Traefik listens before it has loaded its routes.
                    for proxy in proxies:
                        while await measure_cpu_us(proxy, load, 200) is None:
                            continue
                results = [[await measure_cpu_us(proxy, load, REQUESTS) for proxy in proxies] for _ in range(rounds)]
                assert all(map(all, results)), f"{name}: requests failed: {results}"
                cells = (
                    f"{statistics.median(row[index] for row in results):.0f} "
                    f"({statistics.median(row[index] / row[0] for row in results):.2f})"
                    for index in range(len(proxies))
                )
                sys.stdout.write(f"{name:24}" + "".join(f"{cell:>16}" for cell in cells) + "\n")
                if set(wanted) - set(PEERS):
                    ratios = (
                        statistics.median(row[index] / row[-1] for row in results) for index in range(len(proxies))
                    )
                    sys.stdout.write(f"{'  ratio to swarmbus':24}" + "".join(f"{each:16.3f}" for each in ratios) + "\n")


if __name__ == "__main__":
    if missing := ensure_installed(PACKAGES):
        sys.stderr.write(f"SKIPPED, nothing was measured: this needs {missing}, which can't be installed here\n")
        sys.exit()
    asyncio.run(main(int(sys.argv[1]) if len(sys.argv) > 1 else ROUNDS, sys.argv[2:]))
