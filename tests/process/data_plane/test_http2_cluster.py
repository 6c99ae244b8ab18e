"""Tests HTTP/2 with real clients against a three-node cluster. Clients connect to n1, and tasks run on n2 and n3."""

from __future__ import annotations

import contextlib
import re
import shutil
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from queue import SimpleQueue

import pytest
from msgspec.structs import replace

from swarmbus.kit.model.specs import ServiceSpec
from tests.support.fakes.pki import web_certificate
from tests.support.hosts.ports import free_port
from tests.support.nodes.modified_builds import next_version
from tests.support.nodes.swarm import Swarm
from tests.support.paths import ROOT
from tests.support.waiting import scaled, wait_until

pytestmark = [
    pytest.mark.timeout(1800),
    pytest.mark.skipif(
        not all(map(shutil.which, ("chromium", "curl", "h2load"))), reason="needs Chromium, curl, and h2load"
    ),
]

UPDATES = 100


@dataclass(frozen=True)
class Site:
    swarm: Swarm
    port: int
    certificate: bytes

    @property
    def url(self) -> str:
        return f"https://127.0.0.1:{self.port}/"

    def open_grpc_channel(self):
        import grpc

        options = [("grpc.max_receive_message_length", -1), ("grpc.ssl_target_name_override", "localhost")]
        credentials = grpc.ssl_channel_credentials(self.certificate)
        return grpc.secure_channel(f"127.0.0.1:{self.port}", credentials, [*options, ("grpc.enable_http_proxy", 0)])


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    directory, port, pem = tmp_path_factory.mktemp("site"), free_port(), web_certificate("localhost")
    (directory / "site.pem").write_bytes(pem)
    with Swarm(directory) as swarm:
        first = swarm.start("n1")
        first.swarmctl("cluster", "update", "--dispatcher-heartbeat", "20s")
        for name in ("n2", "n3"):
            swarm.join(name)
        first.swarmctl("secret", "create", "site", str(directory / "site.pem"))
        create = (
            "service",
            "create",
            "-d",
            "--driver",
            "process",
            "--replicas",
            "2",
            "--constraint",
            "node.hostname!=n1",
        )
        update = ("--update-order", "start-first", "--update-parallelism", "0", "--update-monitor", "0.1s")
        publish = f"published={port},target=80,node=node.hostname==n1,tls-secret=site"
        web = (sys.executable, str(ROOT / "tests/support/programs/web_task.py"), "{{.Task.Port}}", "v1")
        # Without a health check, an update finishes before its tasks listen, and the next one already replaces them.
        health = ("--health-tcp", "80", "--health-start-period", "5m", "--health-start-interval", "50ms")
        first.swarmctl(*create, *update, *health, "--name", "web", "--publish", f"{publish},http", "--", *web)
        api = (sys.executable, str(ROOT / "tests/support/programs/grpc_task.py"), "{{.Task.Port}}")
        first.swarmctl(*create, "--name", "api", "--publish", f"{publish},path=/test.Echo,h2c", "--", *api)
        found = Site(swarm, port, pem)
        wait_until(lambda: fetch_with_curl(found) == "2 200", "the website responds", 60.0)
        wait_until(lambda: fetch_with_curl(found, "test.Echo/Echo") not in {"2 502", "2 503"}, "gRPC responds", 60.0)
        yield found


def fetch_with_curl(site: Site, path: str = "") -> str:
    """Return the HTTP version and the status."""
    command = [
        "curl",
        "-sk",
        "--noproxy",
        "*",
        "-o",
        "/dev/null",
        "-w",
        "%{http_version} %{http_code}",
        site.url + path,
    ]
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout


def run_h2load(site: Site) -> int:
    """Send a batch of requests on two connections, assert that all succeed, and return their number."""
    command = ["h2load", "-n", "200", "-c", "2", "-m", "16", "--rps", "20", site.url]
    output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    assert "Application protocol: h2" in output
    assert re.search(r"200 succeeded, 0 failed, 0 errored.*status codes: 200 2xx", output, re.DOTALL), output
    return 200


@contextlib.contextmanager
def continuous_load(send: Callable[[], int], threads: int) -> Iterator[None]:
    """Call ``send`` repeatedly until the block ends, and raise its first error."""
    stop = threading.Event()

    def repeat() -> int:
        total = 0
        while not stop.wait(0.02):
            total += send()
        return total

    with ThreadPoolExecutor(threads) as pool:
        loads = [pool.submit(repeat) for _ in range(threads)]
        try:
            yield
        finally:
            stop.set()
        total = sum(load.result() for load in loads)
    assert total
    sys.stdout.write(f"{total} requests succeeded\n")


def test_curl_h2load_and_chromium_use_http2(site: Site) -> None:
    from playwright.sync_api import sync_playwright

    assert fetch_with_curl(site) == "2 200"
    run_h2load(site)
    with sync_playwright() as playwright:
        isolated = ["--no-proxy-server", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"]
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"), args=isolated)
        page = browser.new_page(ignore_https_errors=True)
        page.goto(site.url, timeout=scaled(60_000))
        assert page.evaluate("performance.getEntriesByType('navigation')[0].nextHopProtocol") == "h2"
        fetch_all = "Promise.all([...Array(100).keys()].map(n => fetch('/?' + n).then(response => response.status)))"
        assert page.evaluate(fetch_all) == [200] * 100
        browser.close()


def test_grpc_calls_streams_and_errors_are_proxied_to_and_from_tasks_on_other_nodes(site: Site) -> None:
    import grpc

    with site.open_grpc_channel() as channel:
        echo, large = channel.unary_unary("/test.Echo/Echo"), bytes(range(256)) * (80 << 10)
        reply, call = echo.with_call(large, timeout=scaled(60))
        assert reply == large
        assert dict(call.trailing_metadata()) == {"x-length": str(len(large))}
        with pytest.raises(grpc.RpcError) as failure:
            echo(b"fail", timeout=scaled(20))
        assert (failure.value.code(), failure.value.details()) == (grpc.StatusCode.NOT_FOUND, "no such thing")
        outgoing: SimpleQueue[bytes | None] = SimpleQueue()
        replies = channel.stream_stream("/test.Echo/Chat")(iter(outgoing.get, None), timeout=scaled(60))
        for number in range(50):
            outgoing.put(b"%d" % number)
            assert next(replies) == b"%d" % number
        outgoing.put(None)
        assert list(replies) == []


def test_rolling_updates_lose_no_http2_request(site: Site) -> None:
    def set_version(spec: ServiceSpec, number: int) -> ServiceSpec:
        container = replace(spec.task.container, env=(f"VERSION={number}",))
        return replace(spec, task=replace(spec.task, container=container))

    with site.swarm.nodes["n1"].client() as client, continuous_load(lambda: run_h2load(site), threads=1):
        for number in range(UPDATES):
            client.services.update("web", lambda spec, number=number: set_version(spec, number))
            client.services.wait("web", timeout_s=scaled(60.0))


def list_plane_pids(state_dir: Path) -> set[str]:
    pids = set()
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):
            command = path.read_bytes()
            if b"swarmbus.gateway.plane" in command and bytes(state_dir) in command:
                pids.add(path.parent.name)
    return pids


def test_node_upgrades_lose_no_http2_request(site: Site, tmp_path: Path) -> None:
    """The load is gRPC, because h2load doesn't reconnect after GOAWAY. No retry policy is configured."""
    source = next_version(tmp_path / "next")
    with site.open_grpc_channel() as channel:
        echo = channel.unary_unary("/test.Echo/Echo")
        with continuous_load(lambda: len(echo(b"x", timeout=scaled(30))), threads=3):
            for node in (site.swarm.nodes["n1"], site.swarm.nodes["n2"]):
                before = list_plane_pids(node.state_dir)
                assert before
                node.stop()
                node.source = source
                node.start(wait=False).wait_ready(scaled(120.0))
                wait_until(
                    lambda node=node, before=before: not before & list_plane_pids(node.state_dir),
                    "the old data plane exits",
                    90.0,
                )
                assert fetch_with_curl(site) == "2 200"
