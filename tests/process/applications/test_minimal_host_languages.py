"""Deploys each language's default runtime to a node whose root file system has only the documented requirements."""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from swarmbus.features.applications.builders.node.distributions import find_local_node
from tests.process.applications.test_detected_applications import deploy, fetch_start_page
from tests.support.hosts import minimal_root
from tests.support.hosts.netns import BridgedHosts, unavailable_reason
from tests.support.inputs.source_apps import write_files
from tests.support.nodes.swarm import Swarm, SwarmNode
from tests.support.third_party import language_runtimes

MISSING = minimal_root.MISSING or language_runtimes.MISSING or unavailable_reason() or ""
pytestmark = [
    pytest.mark.system,
    pytest.mark.timeout(300),
    pytest.mark.skipif(bool(MISSING), reason=MISSING),
]
GO_PATH = f"{sys.prefix}/go/bin:{os.environ['PATH']}"
GLIBC = {f"lib{name}" for name in ("c", "m", "dl", "rt", "util", "pthread", "resolv")}
PYTHON = """import bz2, ctypes, greenlet, lzma, sqlite3, ssl, uuid, zoneinfo
assert ssl.create_default_context().get_ca_certs()
assert sqlite3.connect(":memory:").execute("SELECT 1").fetchone() and ctypes.CDLL(None).getpid()
zoneinfo.ZoneInfo("Asia/Tokyo")
def app(environ, start_response):
    start_response("200 OK", [])
    return [open("/proc/self/maps", "rb").read()]
"""
NODE = """require('assert')(require('tls').rootCertificates.length)
const maps = require('fs').readFileSync('/proc/self/maps')
require('http').createServer((request, response) => response.end(maps)).listen(process.env.PORT)
"""
GO = """package main
import ("net"; "os")
func main() {
    listener, _ := net.Listen("tcp", ":" + os.Getenv("PORT"))
    for {
        client, _ := listener.Accept()
        client.Read(make([]byte, 4096))
        client.Write([]byte("HTTP/1.0 200 OK\\r\\n\\r\\nhello"))
        client.Close()
    }
}
"""
Serve = Callable[..., str]


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SwarmNode]:
    top = tmp_path_factory.mktemp("cluster")
    with (
        BridgedHosts(1) as hosts,
        minimal_root.MinimalRoot(top / "root", network=hosts.wrapper(0)) as root,
        Swarm(top) as swarm,
    ):
        node = swarm.node("n1")
        node.remote_api, node.wrapper = f"{hosts.address(0)}:4242", root.wrapper()
        node.start()
        node.wrapper = hosts.wrapper(0)  # The deploying computer is this host.
        yield node


@pytest.fixture
def serve(node: SwarmNode, tmp_path: Path) -> Serve:
    """A function that deploys an application, and returns its start page."""

    def deploy_and_fetch(name: str, files: dict[str, str], **env: str) -> str:
        env |= language_runtimes.build_offline_environment(tmp_path)
        env |= {"SWARMBUS_PACKAGE_CACHE": str(language_runtimes.DEFAULTS_CACHE), "NPM_CONFIG_CACHE": f"{tmp_path}/npm"}
        return fetch_start_page(node, deploy(node, write_files(tmp_path / name, files), **env))

    return deploy_and_fetch


def check_libraries(maps: str) -> None:
    """Check that a process loaded only glibc from the host. Even a minimal Debian has some other libraries."""
    paths = [Path(each) for each in maps.split() if each.startswith(("/usr/", "/lib"))]
    assert {"libc"} <= {each.name.partition(".")[0] for each in paths if each.name.startswith("lib")} <= GLIBC


def test_python_runs_on_minimal_host(serve: Serve) -> None:
    files = {"requirements.txt": "greenlet\ngunicorn", "app.py": PYTHON, "Procfile": "web: gunicorn app:app"}
    check_libraries(serve("python", files))


def test_downloaded_nodejs_runs_on_minimal_host(serve: Serve, tmp_path: Path) -> None:
    broken = write_files(tmp_path / "bin", {"node": "#!/bin/sh\nexit 1"})
    files = {"package.json": "{}", "server.js": NODE, "Procfile": "web: npm start"}
    check_libraries(serve("downloaded", files, PATH=f"{broken}:{os.defpath}"))


def test_local_nodejs_runs_on_minimal_host(serve: Serve, tmp_path: Path) -> None:
    if (local := find_local_node(tmp_path)) is None or not local.portable_architecture:
        pytest.skip("needs an official build of Node.js")
    check_libraries(serve("local", {"package.json": "{}", "server.js": NODE}))


@pytest.mark.skipif(not shutil.which("go", path=GO_PATH), reason="run `make test-deps` for Go")
def test_go_program_runs_on_minimal_host(serve: Serve) -> None:
    assert serve("compiled", {"go.mod": "module hello\ngo 1.19\n", "main.go": GO}, PATH=GO_PATH) == "hello"


def test_static_site_runs_on_minimal_host(serve: Serve) -> None:
    assert serve("site", {"index.html": "hello"}) == "hello"
