"""Deploys each kind of application from a simulated Mac that has no language runtime, compiler, or network."""

from __future__ import annotations

import json
import re
import select
import shutil
import socket
import socketserver
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from tests.support.inputs.source_apps import write_files
from tests.support.nodes.build_cluster import BuildCluster, build_cluster
from tests.support.nodes.swarm import SWARMCTL
from tests.support.paths import ROOT
from tests.support.waiting import scaled

pytestmark = [pytest.mark.netns, pytest.mark.timeout(1200)]
ARM_MAC = '\nimport platform\nplatform.system, platform.machine = lambda: "Darwin", lambda: "arm64"\n'
STACK = """
services:
  first: {x-driver: process, build: first, command: [swarmctl, static, .], ports: ["8091:80"]}
  second: {x-driver: process, build: second, command: [swarmctl, static, .], ports: ["8092:80"], isolation: confined}
"""
GO_SERVER = """package main
import ("net/http"; "os")
func main() {
    http.HandleFunc("/", func(w http.ResponseWriter, _ *http.Request) { w.Write([]byte("from Go")) })
    http.ListenAndServe(":"+os.Getenv("PORT"), nil)
}
"""
NEXT_PAGE = """
import sharp from "sharp"
export async function getServerSideProps() {
  const image = sharp({create: {width: 2, height: 2, channels: 3, background: "red"}})
  return {props: {format: (await image.png().toBuffer()).toString("ascii", 1, 4)}}
}
export default function Page({format}) { return <p>{`created a ${format}`}</p> }
"""


class Mac(socketserver.ThreadingUnixStreamServer):
    """Runs swarmctl, and relays its only connection, so as to count the bytes in both directions."""

    def __init__(self, directory: Path, cluster: BuildCluster) -> None:
        super().__init__(str(directory / "relay"), socketserver.BaseRequestHandler)
        self.cluster, self.transferred = cluster, 0
        macos = (ROOT / "tests/support/hosts/macos/sitecustomize.py").read_text()
        self._home = write_files(directory / "mac", {"sitecustomize.py": macos + ARM_MAC})
        (self._home / "git").symlink_to(shutil.which("git"))

    def finish_request(self, request: socket.socket, client_address: object) -> None:
        with suppress(OSError), socket.socket(socket.AF_UNIX) as node:
            node.connect(self.cluster.node.control_socket)
            peers = {node: request, request: node}
            while data := (ready := select.select(list(peers), [], [])[0][0]).recv(1 << 16):
                self.transferred += len(data)
                peers[ready].sendall(data)

    def deploy(self, directory: Path, *flags: str, code: int = 0) -> str:
        self.transferred = 0
        done = subprocess.run(
            (
                *SWARMCTL,
                "-s",
                self.server_address,
                "deploy",
                *(() if "--dry-run" in flags else ("--stable=0s",)),
                *flags,
            ),
            cwd=directory,
            env=dict.fromkeys(("HOME", "PATH", "PYTHONPATH"), str(self._home)),
            input="",
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=scaled(900),
            check=False,
        )
        sys.stdout.write(f"{done.stdout}transferred {self.transferred} bytes\n")
        assert done.returncode == code
        assert self.transferred < 1_000_000
        return done.stdout

    def read_site(self, output: str, path: str = "/") -> str:
        return self.cluster.get(int(re.findall(r"available at http://[\w.]+:(\d+)", output)[0]), path)


@pytest.fixture(scope="module")
def mac(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mac]:
    directory = tmp_path_factory.mktemp("builds")
    with build_cluster(directory) as cluster, Mac(directory, cluster) as relay:
        threading.Thread(target=relay.serve_forever, daemon=True).start()
        yield relay
        relay.shutdown()


def test_static_sites_of_one_stack_build_on_one_node(mac: Mac, tmp_path: Path) -> None:
    line = 'build: echo "$SITE_TOKEN"; echo "$(cat name) $(date +%N) ${#SITE_TOKEN}" > index.html'
    files = {"first/name": "first", "first/Procfile": line, "second/name": "second", "second/Procfile": line}
    app = write_files(tmp_path / "sites", files | {"stack.yaml": STACK})
    (tmp_path / "token").write_text("swordfish\n")
    label = "com.docker.stack.namespace=sites"
    mac.cluster.node.swarmctl("secret", "create", "--label", label, "sites_site_token", str(tmp_path / "token"))
    assert "swordfish" not in mac.deploy(app, "--build-secret=site_token")
    assert re.fullmatch(r"first \d+ 9\nsecond \d+ 9\n", mac.cluster.get(8091) + mac.cluster.get(8092))
    mac.deploy(app, "--build-secret=site_token", "--dry-run", "--exit-code")


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("echo no such theme; exit 3", "exited with code 3:\n    no such theme"),
        ("python3 -c \"b'x' * (800 << 20)\"", "the build on n1 .*memory limit of 512 MiB"),
        ("for _ in $(seq 1100); do sleep 60 & done", "the build on n1 .*processes"),
    ],
    ids=["command", "memory", "processes"],
)
def test_failed_build_names_its_cause(mac: Mac, tmp_path: Path, line: str, expected: str) -> None:
    app = write_files(tmp_path / "broken", {"Procfile": f"build: {line}\nweb: swarmctl static .", "index.html": ""})
    assert re.search(expected, mac.deploy(app, "--build=cluster", "--build-memory=512m", code=1))


def test_django_settings_load_on_node(mac: Mac, tmp_path: Path) -> None:
    app = shutil.copytree(ROOT / "examples/django", tmp_path / "notes", ignore=shutil.ignore_patterns("stack.yaml"))
    settings = app / "mysite/settings.py"
    settings.write_text(
        re.sub(r"(?m)^(DATABASES|SECRET_KEY) = .*", "", settings.read_text())
        + 'SECRET_KEY = os.environ["DJANGO" + "_SECRET_KEY"]\n'
        + 'DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": BASE_DIR / "db.sqlite3"}}\n'
    )
    output = mac.deploy(app, "--setup", "--build=cluster")
    assert "DJANGO_SECRET_KEY" in output
    assert "<h1>Notes" in mac.read_site(output)


def test_go_module_builds_on_node(mac: Mac, tmp_path: Path) -> None:
    output = mac.deploy(write_files(tmp_path / "hello", {"go.mod": "module hello\ngo 1.21\n", "main.go": GO_SERVER}))
    assert output.count("building on the cluster: ") == 1
    assert mac.read_site(output) == "from Go"


def test_node_addon_compiles_on_node(mac: Mac, tmp_path: Path) -> None:
    files = {
        "package.json": json.dumps({"name": "addon", "scripts": {"start": "node server.js"}}),
        "binding.gyp": json.dumps({"targets": [{"target_name": "addon", "sources": ["addon.cc"]}]}),
        "addon.cc": "#include <node_api.h>\n"
        'NAPI_MODULE_INIT() { napi_create_string_utf8(env, "from C++", 8, &exports); return exports; }',
        "server.js": "require('http').createServer((_, out) => out.end(require('./build/Release/addon')))"
        ".listen(process.env.PORT)",
    }
    assert mac.read_site(mac.deploy(write_files(tmp_path / "addon", files))) == "from C++"


def test_nextjs_with_native_module_builds_on_node(mac: Mac, tmp_path: Path) -> None:
    package = {
        "scripts": {"build": "next build", "start": "next start"},
        "dependencies": {"next": "^16", "react": "^19", "react-dom": "^19", "sharp": "^0.34"},
    }
    output = mac.deploy(
        write_files(tmp_path / "shop", {"package.json": json.dumps(package), "pages/index.js": NEXT_PAGE})
    )
    assert "building on the cluster: next has native code" in output
    assert "created a PNG" in mac.read_site(output)
