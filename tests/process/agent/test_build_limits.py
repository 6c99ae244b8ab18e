"""Tests that builds on a node with 2 GB of memory and a small disk can't harm its services, or reach their data."""

from __future__ import annotations

import shutil
import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from swarmbus.agent.drivers.process.exec import read_task_processes
from swarmbus.agent.taskd.cgroups import CgroupUsageFiles
from swarmbus.kit.model.objects import STACK_LABEL, Task
from tests.support.nodes.build_cluster import BuildCluster, build_cluster, enter_host
from tests.support.nodes.swarm import run_swarmctl
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.netns, pytest.mark.timeout(300)]

PORT = 8099
SERVER = """
import http.server, os, subprocess, tempfile
held = b"x" * (900 << 20)
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        with tempfile.TemporaryFile(dir=".") as file:
            file.write(bytes(1 << 16))
            os.fsync(file)
        subprocess.run("true", check=True)
        self.send_response(200)
        self.end_headers()
        self.wfile.write(os.environ["SWARMBUS_TASK_ID"].encode())
http.server.HTTPServer(("", 80), Handler).serve_forever()
"""
ALLOCATE = "python3 -c 'held = [b\"x\" * (1 << 20) for _ in range(1900)]'"
CONNECT = """
import socket, sys
socket.setdefaulttimeout(3)
print(*(each for each in sys.argv[1:] if not socket.socket().connect_ex((each.split(":")[0], int(each.split(":")[1])))))
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BuildCluster]:
    variables = {"GOPROXY": "http://node:hunter2@10.77.0.1:7001", "NPM_TOKEN": "hunter2"}
    directory = tmp_path_factory.mktemp("builds")
    with build_cluster(directory, memory_bytes=2 << 30, disk_bytes=600 << 20, environment=variables) as found:
        for network in ("builders", "shop"):
            found.node.swarmctl("network", "create", "--driver", "overlay", network)
        create(found, "web", "--network=shop", f"--publish={PORT}:80", "--", "python3", "-c", SERVER)
        wait_until(lambda: is_serving(found), "the service responds", 60)
        yield found


def is_serving(cluster: BuildCluster) -> bool:
    try:
        return bool(cluster.get(PORT))
    except OSError, AssertionError:
        return False


def create(cluster: BuildCluster, name: str, *args: str) -> None:
    options = ("--detach", "--driver=process", "--isolation=confined", "--restart-condition=none")
    cluster.node.swarmctl("service", "create", "--name", name, *options, *args)
    wait_until(
        lambda: [each for each in list_tasks(cluster, name) if each.status.state.name == "RUNNING"],
        lambda: f"{name} runs: {list_tasks(cluster, name)} {cluster.node.swarmctl('service', 'logs', name)}",
    )


def list_tasks(cluster: BuildCluster, name: str) -> list[Task]:
    with cluster.node.client() as client:
        service = client.services.get(name)
        return [each for each in client.tasks.list() if each.service_id == service.id]


@contextmanager
def start_build(cluster: BuildCluster, cache: str = "shop.confined", memory: str = "400m") -> Iterator[None]:
    options = ("--network=builders", f"--driver-opt=build_cache={cache}", f"--limit-memory={memory}")
    try:
        create(cluster, "build", *options, "--", "python3", "-m", "http.server", "80")
        yield
    finally:
        cluster.node.swarmctl("service", "rm", "build")


def run(cluster: BuildCluster, script: str, service: str = "build") -> str:
    return cluster.node.swarmctl("exec", service, "sh", "-ec", script).strip()


@contextmanager
def expect_no_failed_request(cluster: BuildCluster) -> Iterator[None]:
    """Send requests that each need a process, a file, and disk space."""
    done = threading.Event()

    def send_requests() -> list[str]:
        responses = [cluster.get(PORT)]
        while not done.wait(0.02):
            responses.append(cluster.get(PORT))
            assert shutil.disk_usage(cluster.node.state_dir).free > 128 << 20
        return [*responses, cluster.get(PORT)]

    with ThreadPoolExecutor(1) as thread:
        load = thread.submit(send_requests)
        try:
            yield
        finally:
            done.set()
    assert len(load.result()) > 2
    assert len(set(load.result())) == 1, "the service must not restart"


@pytest.mark.parametrize(
    ("script", "memory", "reason"),
    [
        pytest.param(ALLOCATE, "400m", "memory", id="memory"),
        pytest.param(f"echo 0 >/proc/self/oom_score_adj; {ALLOCATE}", "2g", "memory", id="node-memory"),
        pytest.param("for i in $(seq 1500); do sleep 60 & done", "600m", "1024 processes", id="processes"),
        pytest.param("head -c 1G /dev/zero >/cache/file", "400m", "disk limit", id="writer"),
        pytest.param("fallocate -l 1G /tmp/file", "400m", "disk limit", id="fallocate"),
        pytest.param("exec >file; rm file; head -c 1G /dev/zero; sleep 60", "400m", "disk limit", id="deleted"),
        pytest.param("seq 50000 | xargs touch 2>/dev/null", "400m", " files", id="inodes"),
    ],
)
def test_build_is_stopped_at_limit(cluster: BuildCluster, script: str, memory: str, reason: str) -> None:
    with start_build(cluster, memory=memory), expect_no_failed_request(cluster):
        done = run_swarmctl("-s", cluster.node.control_socket, "exec", "build", "sh", "-c", script, timeout_s=90)
        wait_until(lambda: list_tasks(cluster, "build")[0].status.state.terminal, f"the build stops: {done}")
        assert reason in list_tasks(cluster, "build")[0].status.error
        assert shutil.disk_usage(cluster.node.state_dir).free > 400 << 20


def test_build_yields_cpu_to_services(cluster: BuildCluster) -> None:
    spin = "for i in 1 2 3 4; do taskset -c 0 timeout 300 sh -c 'while :; do :; done' >/dev/null 2>&1 & echo $!; done"
    with start_build(cluster), expect_no_failed_request(cluster):
        directories = [cluster.node.state_dir / "worker/tasks" / list_tasks(cluster, x)[0].id for x in ("build", "web")]
        meters = [CgroupUsageFiles.find(read_task_processes(each).cgroups) for each in directories]
        spinners = run(cluster, spin, "web").split()  # They start first, so that the build never has the CPU to itself.
        try:
            run(cluster, spin)
            start = [each.read_cpu_seconds() for each in meters]
            wait_until(lambda: meters[1].read_cpu_seconds() > start[1] + 1, "the service uses the CPU")
            build_s, service_s = (each.read_cpu_seconds() - before for each, before in zip(meters, start, strict=True))
        finally:
            run(cluster, f"kill {' '.join(spinners)}", "web")
        assert build_s < service_s / 4


@pytest.mark.ci
def test_build_reaches_only_registries(cluster: BuildCluster) -> None:
    with enter_host(cluster.hosts, 0) as host:
        mirror, private = host.map(socket.create_server, (("", 7001), ("", 7002)))
    with mirror, private, start_build(cluster):
        create(cluster, "peer", "--network=builders", "--", "sleep", "300")
        web, build = (run(cluster, "hostname -i", each) for each in ("web", "build"))
        allowed, denied = f"{cluster.address}:7001", f"{cluster.address}:7002"
        targets = (allowed, denied, "127.0.0.1:7002", f"{web}:80", cluster.node.remote_api, f"{cluster.address}:{PORT}")
        assert cluster.node.swarmctl("exec", "build", "python3", "-c", CONNECT, *targets).split() == [allowed]
        assert cluster.node.swarmctl("exec", "peer", "python3", "-c", CONNECT, denied, f"{build}:80").split() == [
            denied
        ]
        assert run(cluster, "getent hosts peer"), "the firewall lets a build reach its DNS server"
        variables = run(cluster, "env")
        assert f"GOPROXY=http://{allowed}" in variables
        assert "hunter2" not in variables


def test_build_installs_and_compiles_with_tools_of_node(cluster: BuildCluster) -> None:
    with start_build(cluster):
        run(cluster, "uv pip install --python python3 --target . six; test -f six.py; git init -q; swarmctl --version")
        assert run(cluster, "printf '#include <stdio.h>\nint main() { puts(\"ok\"); }' | cc -xc -; ./a.out") == "ok"


def test_build_cache_is_private_and_disposable(cluster: BuildCluster) -> None:
    caches = cluster.node.state_dir / "worker/build-caches"
    with start_build(cluster, "blog.confined"):
        run(cluster, "touch /cache/marker marker $TMPDIR/marker; head -c 100M /dev/zero >/tmp/marker; sync /tmp/marker")
        assert run(cluster, "echo 0 >/proc/self/oom_score_adj || cat /proc/self/oom_score_adj") == "1000"
        assert not run(cluster, f"find {cluster.node.state_dir} -writable -o -name '*.ext4'")
    for cache, found in (("blog.trusted", ""), ("shop.confined", ""), ("blog.confined", "/cache/marker")):
        with start_build(cluster, cache):
            assert run(cluster, f"test ! -e {caches}; find /cache /build /tmp -maxdepth 2 -name marker") == found
    wait_until((caches / "blog.confined").exists, "the cache is stored")
    assert "build cache" in cluster.node.swarmctl("node", "df")
    assert not cluster.node.swarmctl("volume", "ls", "-q")

    create(cluster, "blog_web", "--network=shop", f"--label={STACK_LABEL}=blog", "--", "sleep", "300")
    cluster.node.swarmctl("node", "df")  # This refreshes the node's list of stacks.
    with start_build(cluster, "blog.confined"):
        run(cluster, "test -e /cache/marker")
    wait_until((caches / "blog.confined").exists, "the cache is stored")
    cluster.node.swarmctl("service", "rm", "blog_web")
    wait_until(lambda: [each.name for each in caches.iterdir()] == ["shop.confined"], "the stack's caches are removed")
    cluster.node.swarmctl("node", "df", "--prune")
    assert not list(caches.iterdir())
