"""Compares an HTTP port with HAProxy in HTTP mode, Caddy, and Traefik: CPU time per request, all in one run.

``python -m tests.bench.http_proxy [ROUNDS [CANDIDATE|KIND|PROTOCOL|requests=N…]]``. Each proxy has one thread, pools
connections to the same three web servers, and adds forwarding headers.
HTTPS ports route by host name and add HSTS. Requests have a browser's headers and 100 different paths. The candidates
alternate within each round. The results are medians of the rounds, and of each round's ratio to HAProxy. Caddy and
Traefik are skipped unless they are on the PATH.

The kinds of requests are:

- ``GET``: the headers repeat, and the response is 1 KiB.
- ``POST``: the same, with a 256-byte body.
- ``changing``: a GET with a header that changes with each request. wrk sends it, and only with HTTP/1.1.
- ``mix``: a browser's mix. Cookies change, one request in ten is a POST, and responses are 1 to 100 KiB. With HTTP/2,
  cookies repeat and the POSTs have their own connections, because h2load can't vary its requests.
- ``gzip``: a GET whose response is compressed. Caddy and Traefik are left out.

For a shorter run, name the kinds and the protocols (``h1``, ``tls``, or ``h2``) to measure. ``requests=N`` sets the
length of a round, which includes its TLS handshakes.

More candidates run only if they are named, and are also compared with ``swarmbus``: ``remote`` has its tasks on another
node (both gateways combined, with TLS between them), ``watched`` has its traffic collected every second, ``canary``
also sends 5% to a canary, and ``git:REVISION`` is an earlier data plane.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from swarmbus.kit.messages.routes import Backend, Route
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.specs import HttpConfig, IngressConfig
from swarmbus.kit.runtime.tasks import TaskOwner
from tests.bench.gateway import BACKENDS, NGINX, process, reachable
from tests.process.data_plane.test_mesh import two_nodes
from tests.support.fakes.pki import web_certificate
from tests.support.hosts.debian_packages import ensure_installed
from tests.support.hosts.ports import free_port
from tests.support.nodes.data_plane import HOST, Plane, backend, plane, route
from tests.support.paths import ROOT

PACKAGES = {"nghttp2-client": "h2load", "nginx-light": "nginx", "haproxy": "haproxy", "wrk": "wrk"}
ROUNDS = 5
REQUESTS = 3000
HSTS_S = 31536000
PATHS = [f"/assets/{number * 2654435761:012x}.svg" for number in range(100)]
CONTENT = "".join(PATHS).encode()[:1024]
BODY_BYTES = 256
MIX_BYTES = {f"/pages{path[7:]}": round(1024 * 100 ** (number * 37 % 100 / 99)) for number, path in enumerate(PATHS)}
"""The size of each response in the mix. The sizes are spread evenly on a logarithmic scale."""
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
PROTOCOLS = {
    "HTTP/1.1": ("http", "--h1", "-c32"),
    "HTTP/1.1, TLS": ("https", "--h1", "-c32"),
    "HTTP/2, TLS": ("https", "-c4", "-m16"),
}
PROTOCOL_ARGUMENTS = dict(zip(("h1", "tls", "h2"), PROTOCOLS, strict=True))
GET, POST, CHANGING, MIX, GZIP = KINDS = ("GET", "POST", "changing", "mix", "gzip")
PORT_NAMES = ("http", "https", "http_gzip", "https_gzip")
CHANGING_SCRIPT = """local paths, number = {%s}, 0
request = function()
  number = number + 1
  wrk.headers["x-request-id"] = string.format("%%016x", number * 2654435761)
  return wrk.format("GET", paths[number %% #paths + 1])
end
"""
MIX_SCRIPT = """local paths, number, body = {%s}, 0, string.rep("x", %d)
request = function()
  number = number + 1
  wrk.headers["cookie"] = string.format("session=%%032x; theme=dark; consent=necessary", number * 2654435761)
  local path = paths[number %% #paths + 1]
  if math.random(10) == 1 then return wrk.format("POST", path, nil, body) end
  return wrk.format("GET", path)
end
"""
STOP_SCRIPT = """local left
init = function(arguments) left = tonumber(arguments[1]) end
response = function()
  left = left - 1
  if left == 0 then wrk.thread:stop() end
end
"""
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
listen plain_gzip
  bind {host}:{http_gzip}
  http-request set-header x-forwarded-proto http
  compression algo gzip
{servers}
listen secure_gzip
  bind {host}:{https_gzip} ssl crt {pem} alpn h2,http/1.1
  http-request set-header x-forwarded-proto https
  http-response set-header strict-transport-security max-age={hsts_s}
  compression algo gzip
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
import asyncio, importlib, pathlib, sys, msgspec
from swarmbus.kit.messages.routes import Route

# Earlier revisions have no subdirectories in tests/support.
module = "nodes.data_plane" if pathlib.Path("tests/support/nodes").is_dir() else "plane_home"
plane = importlib.import_module(f"tests.support.{module}").plane

async def serve():
    async with plane(pathlib.Path.cwd()) as running:
        await running.show(*msgspec.json.decode(sys.stdin.readline(), type=list[Route]))
        print(running.pids[0], flush=True)
        await asyncio.to_thread(sys.stdin.read)

asyncio.run(serve())
"""


class Proxy(NamedTuple):
    name: str
    pids: tuple[int, ...]
    ports: dict[str, int]

    def read_cpu_s(self) -> float:
        threads = (path for pid in self.pids for path in Path(f"/proc/{pid}/task").glob("*/schedstat"))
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


def build_routes(
    name: str, ports: dict[str, int], tasks: Sequence[int], pem: bytes, locate: Callable[[str, int], Backend] = backend
) -> list[Route]:
    backends = [locate(f"t{port}", port) for port in tasks]
    if name == "canary":
        backends.append(replace(backend("canary", tasks[0]), is_canary=True))
    routes = []
    for suffix, compress in (("", False), ("_gzip", True)):
        plain = IngressConfig(http=HttpConfig(compress=compress))
        website = IngressConfig(
            http=HttpConfig(hosts=("localhost",), hsts_s=HSTS_S, compress=compress), tls_secret="site"
        )
        routes += [
            route(ports["http" + suffix], *backends, ingress=plain),
            replace(route(ports["https" + suffix], *backends, ingress=website), certificate=pem),
        ]
    return [replace(each, canary_version=2, canary_percent=5.0) for each in routes] if name == "canary" else routes


async def collect_traffic_every_second(running: Plane) -> None:
    while True:
        await running.plane.collect_traffic()
        await asyncio.sleep(1.0)


@asynccontextmanager
async def run_data_plane(name: str, directory: Path, tasks: Sequence[int], pem: bytes) -> AsyncIterator[Proxy]:
    """Run one of the swarmbus candidates."""
    directory.mkdir()
    ports = {port_name: free_port() for port_name in PORT_NAMES}
    routes = build_routes(name, ports, tasks, pem)
    if name.startswith("git:"):
        with run_earlier_data_plane(name.removeprefix("git:"), directory, routes) as pid:
            yield Proxy(name, (pid,), ports)
    elif name == "remote":
        async with two_nodes(directory) as nodes:
            routes = build_routes(name, ports, tasks, pem, nodes.far_backend)
            for node in (nodes.far, nodes.near):
                await node.show(*(replace(each, nodes=(NodeId("n1"),)) for each in routes))
            yield Proxy(name, (nodes.near.pids[0], nodes.far.pids[0]), ports)
    else:
        async with plane(directory) as running, TaskOwner("bench") as owner:
            await running.show(*routes)
            if name != "swarmbus":
                owner.spawn("collect", collect_traffic_every_second(running))
            yield Proxy(name, (running.pids[0],), ports)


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
        (work_dir / "www" / path[1:]).write_bytes(CONTENT)
    (work_dir / "www" / "pages").mkdir()
    for path, size in MIX_BYTES.items():
        (work_dir / "www" / path[1:]).write_bytes((CONTENT * 100)[:size])
    (work_dir / "body").write_bytes(CONTENT[:BODY_BYTES])
    (work_dir / "changing.lua").write_text(CHANGING_SCRIPT % json.dumps(PATHS)[1:-1] + STOP_SCRIPT)
    (work_dir / "mix.lua").write_text(MIX_SCRIPT % (json.dumps(list(MIX_BYTES))[1:-1], BODY_BYTES) + STOP_SCRIPT)
    work_dir.chmod(0o755)
    pem = web_certificate("localhost")
    (work_dir / "site.pem").write_bytes(pem)
    tasks = [free_port() for _ in range(BACKENDS)]
    listen = " ".join(f"listen {HOST}:{port} backlog=4096;" for port in tasks)
    listen += " tcp_nopush on; error_page 405 =200 $uri;"  # Respond to a POST with the file.
    (work_dir / "nginx.conf").write_text(NGINX.format(home=work_dir, listen=listen))
    isolated = ("env", "GOMAXPROCS=1", *(f"{name}={work_dir}" for name in ("HOME", "XDG_DATA_HOME", "XDG_CONFIG_HOME")))
    async with AsyncExitStack() as stack:
        stack.enter_context(process("nginx", "-c", str(work_dir / "nginx.conf")))
        proxies = []
        for name, configure in PEERS.items():
            if shutil.which(name) and (name == "haproxy" or name in wanted or not wanted):
                ports = {port_name: free_port() for port_name in PORT_NAMES[: None if name == "haproxy" else 2]}
                running = stack.enter_context(process(*isolated, *configure(work_dir, ports, tasks)))
                proxies.append(Proxy(name, (running.pid,), ports))
        variants = [name for name in wanted if name not in PEERS]
        for number, name in enumerate([*variants, "swarmbus"]):
            proxies.append(await stack.enter_async_context(run_data_plane(name, work_dir / str(number), tasks, pem)))
        for port in (*tasks, *(port for proxy in proxies for port in proxy.ports.values())):
            await reachable(port)
        yield proxies


async def run_client(work_dir: Path, *command: str) -> str:
    client = await asyncio.create_subprocess_exec(*command, cwd=work_dir, stdout=asyncio.subprocess.PIPE)
    return (await client.communicate())[0].decode()


async def send_requests(work_dir: Path, proxy: Proxy, protocol: str, kind: str, requests: int) -> int:
    """Return the number of requests that were sent, or 0 if any failed. wrk stops after one second at most."""
    scheme, *options = PROTOCOLS[protocol]
    port = proxy.ports[f"{scheme}_gzip" if kind == GZIP else scheme]
    origin = f"{scheme}://localhost:{port}"
    headers = [f"-H{line.replace(', br, zstd', '') if kind == GZIP else line}" for line in BROWSER_HEADERS]
    if kind in {CHANGING, MIX} and "--h1" in options:
        command = ("wrk", "-t1", "-c32", "-d1s", f"-s{kind}.lua", *headers, origin, str(requests))
        output = await run_client(work_dir, *command)
        sent = re.search(r"(\d+) requests in", output)
        return int(sent[1]) if sent and "Non-2xx" not in output and "Socket errors" not in output else 0
    options += [
        f"--connect-to={HOST}:{port}",
        *headers,
        *(origin + path for path in (MIX_BYTES if kind == MIX else PATHS)),
    ]
    if kind != MIX:
        return await run_h2load(work_dir, kind, requests, options)
    posts = requests // 10
    counts = await asyncio.gather(
        run_h2load(work_dir, GET, requests - posts, options), run_h2load(work_dir, POST, posts, options)
    )
    return requests if all(counts) else 0


async def run_h2load(work_dir: Path, kind: str, requests: int, options: Sequence[str]) -> int:
    """Return the number of requests, or 0 if any failed."""
    output = await run_client(work_dir, "h2load", f"-n{requests}", *(["-dbody"] if kind == POST else []), *options)
    if f"status codes: {requests} 2xx" not in output:
        return 0
    # A worker that has used up its compression budget sends responses uncompressed.
    content_bytes = int(re.findall(r"\((\d+)\) data", output)[0])
    return requests if kind != GZIP or content_bytes < requests * len(CONTENT) * 0.7 else 0


async def measure_cpu_us(work_dir: Path, proxy: Proxy, protocol: str, kind: str, requests: int) -> float:
    """Return the CPU time per request."""
    before = proxy.read_cpu_s()
    requests = await send_requests(work_dir, proxy, protocol, kind, requests)
    assert requests, f"{protocol}, {kind}: requests to {proxy.name} failed"
    return (proxy.read_cpu_s() - before) / requests * 1e6


async def measure_rounds(
    work_dir: Path, proxies: Sequence[Proxy], protocol: str, kind: str, *, rounds: int, requests: int
) -> dict[str, list[float]]:
    """Return the CPU time per request in each round, by candidate."""
    proxies = [proxy for proxy in proxies if kind != GZIP or "http_gzip" in proxy.ports]
    async with asyncio.timeout(120.0):  # Warm up. Traefik listens before it has loaded its routes.
        for proxy in proxies:
            while not await send_requests(work_dir, proxy, protocol, kind, 200):
                continue
    results: dict[str, list[float]] = {proxy.name: [] for proxy in proxies}
    for _ in range(rounds):
        for proxy in proxies:
            results[proxy.name].append(await measure_cpu_us(work_dir, proxy, protocol, kind, requests))
    return results


def compute_median_ratio(results: dict[str, list[float]], name: str, base: str) -> float:
    return statistics.median(own / other for own, other in zip(results[name], results[base], strict=True))


def print_row(title: str, names: Sequence[str], cells: dict[str, str]) -> None:
    sys.stdout.write(f"{title:32}" + "".join(f"{cells.get(name, '-'):>16}" for name in names) + "\n")
    sys.stdout.flush()


async def main(rounds: int, arguments: Sequence[str]) -> None:
    kinds = [kind for kind in KINDS if kind in arguments] or KINDS
    protocols = [protocol for name, protocol in PROTOCOL_ARGUMENTS.items() if name in arguments] or list(PROTOCOLS)
    requests = next((int(each.partition("=")[2]) for each in arguments if each.startswith("requests=")), REQUESTS)
    wanted = [name for name in arguments if name not in {*KINDS, *PROTOCOL_ARGUMENTS} and "=" not in name]
    with tempfile.TemporaryDirectory() as directory:
        async with run_proxies(Path(directory), wanted) as proxies:
            names = [proxy.name for proxy in proxies]
            print_row("us per request (ratio)", names, {name: name for name in names})
            for kind, protocol in itertools.product(kinds, protocols):
                if kind == CHANGING and "--h1" not in PROTOCOLS[protocol]:
                    continue
                results = await measure_rounds(
                    Path(directory), proxies, protocol, kind, rounds=rounds, requests=requests
                )
                cells = {
                    name: f"{statistics.median(times):.0f} ({compute_median_ratio(results, name, 'haproxy'):.2f})"
                    for name, times in results.items()
                }
                print_row(f"{protocol}, {kind}", names, cells)
                if set(wanted) - set(PEERS):
                    ratios = {name: f"{compute_median_ratio(results, name, 'swarmbus'):.3f}" for name in results}
                    print_row("  ratio to swarmbus", names, ratios)


if __name__ == "__main__":
    if missing := ensure_installed(PACKAGES):
        sys.stderr.write(f"SKIPPED, nothing was measured: this needs {missing}, which can't be installed here\n")
        sys.exit()
    asyncio.run(main(int(sys.argv[1]) if len(sys.argv) > 1 else ROUNDS, sys.argv[2:]))
