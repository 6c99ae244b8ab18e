"""Tests ``swarmctl deploy`` with detected applications, and how Procfile lines behave on a node."""

from __future__ import annotations

import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.hosts.netns import BridgedHosts, unavailable_reason
from tests.support.inputs.source_apps import write_files
from tests.support.nodes.swarm import Swarm, SwarmNode, clean_environment
from tests.support.third_party.docker_engine import IMAGE, docker_engine, missing
from tests.support.waiting import scaled, wait_until

pytestmark = [
    pytest.mark.timeout(300),
    pytest.mark.skipif(bool(unavailable_reason()), reason=unavailable_reason() or "network namespaces can be made"),
]
SERVER = """import os, socketserver, http.server
socketserver.TCPServer(("", NUMBER), http.server.SimpleHTTPRequestHandler).serve_forever()
"""
WORKER = """#!/bin/sh
trap 'echo "stopped $MODE"; exit' TERM
echo started
sleep 1000 & wait
"""
RESTRICTED = """import os, wsgiref.simple_server
ALLOWED_HOSTS = {hosts}
def app(environ, start_response):
    is_allowed = "*" in ALLOWED_HOSTS or environ["HTTP_HOST"].partition(":")[0] in ALLOWED_HOSTS
    status = "400 Error" if not is_allowed else "{status} Status" if environ["PATH_INFO"] == "/" else "404 Missing"
    start_response(status, [])
    return [b"{page}" if status.startswith("400") else b"hello"]
wsgiref.simple_server.make_server("", int(os.environ["PORT"]), app).serve_forever()
"""
BAD_REQUEST = "<h1>Bad Request (400)</h1>"


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SwarmNode]:
    with BridgedHosts(1) as hosts, Swarm(tmp_path_factory.mktemp("cluster")) as swarm:
        node = swarm.node("n1")
        node.remote_api, node.wrapper = f"{hosts.address(0)}:4242", hosts.wrapper(0)
        yield node.start()


def deploy(node: SwarmNode, directory: Path, *flags: str, code: int = 0, **env: str) -> str:
    """Run ``swarmctl deploy`` in a directory, and return all of its output."""
    swarmctl = Path(sys.executable).with_name("swarmctl")
    command = (*node.wrapper, swarmctl, "deploy", "--stable=0s", "-s", node.control_socket, *flags)
    done = subprocess.run(
        command, cwd=directory, env=clean_environment() | env, capture_output=True, text=True, check=False
    )
    assert done.returncode == code, done.stderr
    return done.stderr + done.stdout


def fetch_start_page(node: SwarmNode, output: str) -> str:
    url = re.findall(r"http://[\d.]+:\d+", output)[-1]
    return subprocess.check_output((*node.wrapper, "curl", "-sS", "--noproxy", "*", url), text=True)


def test_static_site_is_deployed_without_procfile(node: SwarmNode, tmp_path: Path) -> None:
    output = deploy(node, write_files(tmp_path / "site", {"public/index.html": "hello"}))
    assert "  web: swarmctl static public\n" in output
    assert fetch_start_page(node, output) == "hello"


def test_deploy_names_fixed_port_that_application_listens_on(node: SwarmNode, tmp_path: Path) -> None:
    stack = """
services:
  web:
    x-driver: process
    build: .
    command: python3 main.py
    ports: ["80"]
    healthcheck: {test: [TCP, "80"], interval: 1s, start_period: PERIODs}
"""
    files = {"main.py": SERVER.replace("NUMBER", "3000"), "stack.yaml": stack.replace("PERIOD", f"{scaled(3):.0f}")}
    try:
        assert "the task listens on port 3000 instead" in deploy(node, write_files(tmp_path / "fixed", files), code=1)
    finally:
        node.swarmctl("stack", "rm", "fixed")


@pytest.mark.skipif(not shutil.which("npm"), reason="needs Node.js and npm")
def test_workspace_member_is_deployed_with_members_that_it_depends_on(node: SwarmNode, tmp_path: Path) -> None:
    files = {
        "package.json": '{"workspaces": ["apps/*", "text"]}',
        "text/package.json": '{"name": "text", "version": "1.0.0", "scripts": {"build": "printf hello > page"}}',
        "apps/member/package.json": '{"name": "member", "dependencies": {"text": "*"}, "main": "server.js"}',
        "apps/member/server.js": "const page = require('fs').readFileSync(require.resolve('text/page'))\n"
        "require('http').createServer((request, response) => response.end(page)).listen(process.env.PORT)",
    }
    mirror = (tmp_path / "missing").as_uri()
    env = {"NPM_CONFIG_OFFLINE": "true", "NODEJS_ORG_MIRROR": mirror, "SWARMBUS_CONDA_MIRROR": mirror}
    caches = {"XDG_CACHE_HOME": str(tmp_path / "cache"), "NPM_CONFIG_CACHE": str(tmp_path / "npm")}
    output = deploy(node, write_files(tmp_path / "root", files) / "apps/member", **env, **caches)
    assert fetch_start_page(node, output) == "hello"


def test_deploy_shows_error_message_above_internal_stack_frames_of_nodejs(node: SwarmNode, tmp_path: Path) -> None:
    trace = "TypeError: cause\n    at start (app.js:1:1)\n" + "    at Module.load (node:internal/loader:1:1)\n" * 12
    directory = write_files(tmp_path / "trace", {"trace": trace, "Procfile": "web: cat trace; exit 1"})
    assert "TypeError: cause\n        at start (app.js:1:1)\n" in deploy(node, directory, code=1)
    node.swarmctl("stack", "rm", "trace")


def test_deploy_warns_when_plain_port_redirects_to_https(node: SwarmNode, tmp_path: Path) -> None:
    server = """import os, wsgiref.simple_server
def app(environ, start_response):
    start_response("301 Moved", [("Location", "https://" + environ["HTTP_HOST"].partition(":")[0])])
    return []
wsgiref.simple_server.make_server("", int(os.environ["PORT"]), app).serve_forever()
"""
    output = deploy(node, write_files(tmp_path / "secure", {"main.py": server}))
    assert output.count("HTTPS") == 1
    assert output.endswith("but it requires HTTPS; run `swarmctl app domain add HOST --app secure`\n")


@pytest.mark.parametrize(("allowed", "page"), [("127.0.0.1", "custom page"), ("shop.test", "<html>custom page")])
def test_deploy_fails_until_application_allows_host_of_its_address(
    node: SwarmNode, tmp_path: Path, allowed: str, page: str
) -> None:
    server = RESTRICTED.format(hosts=[allowed], status=200, page=page)
    directory = write_files(tmp_path / f"literal-{allowed[0]}", {"main.py": server})
    deploy(node, directory, code=1)
    (host,) = re.findall(r'hint: add "(.*)" to its allowed hosts', deploy(node, directory, code=1))
    write_files(directory, {"main.py": server.replace(allowed, host)})
    assert fetch_start_page(node, deploy(node, directory)) == "hello"


def test_variable_that_host_error_suggests_serves_page(node: SwarmNode, tmp_path: Path) -> None:
    server = RESTRICTED.format(hosts="[os.getenv('ALLOWED_HOSTS')]", status=200, page=BAD_REQUEST)
    directory = write_files(tmp_path / "variable", {"main.py": server})
    (command,) = re.findall(r"`swarmctl (env set .*)`", deploy(node, directory, code=1))
    node.swarmctl(*command.split(), "--stable=0s")
    assert fetch_start_page(node, deploy(node, directory)) == "hello"
    node.swarmctl("env", "set", "variable", "ALLOWED_HOSTS=shop.example.org", "--stable=0s")


@pytest.mark.parametrize("status", [400, 401, 403, 404])
def test_api_is_deployed_when_its_start_page_is_client_error(node: SwarmNode, tmp_path: Path, status: int) -> None:
    server = RESTRICTED.format(hosts=["*"], status=status, page=BAD_REQUEST)
    assert f"GET / returned {status}" in deploy(node, write_files(tmp_path / f"api{status}", {"main.py": server}))


def test_api_is_deployed_when_every_path_returns_default_error_page(node: SwarmNode, tmp_path: Path) -> None:
    server = RESTRICTED.format(hosts=[], status=400, page=r"<title>400 Bad Request</title>\n<h1>Bad Request</h1>")
    assert "GET / returned 400" in deploy(node, write_files(tmp_path / "keyed", {"main.py": server}))


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_terminated_deploy_stops_its_build_and_removes_temporary_directories(
    node: SwarmNode, tmp_path: Path, number: signal.Signals
) -> None:
    started, scratch = tmp_path / "pid", tmp_path / "tmp"
    scratch.mkdir()
    files = {"index.html": "", "Procfile": f"build: echo $$ > {started}.new; mv {started}.new {started}; sleep 60"}
    command = (Path(sys.executable).with_name("swarmctl"), "deploy", "-s", node.control_socket)
    env = clean_environment() | {"XDG_CACHE_HOME": str(tmp_path / "cache"), "TMPDIR": str(scratch)}
    with subprocess.Popen(command, cwd=write_files(tmp_path / "stopped", files), env=env) as process:
        wait_until(started.exists, "the build starts")
        process.send_signal(number)
    assert process.returncode == -number
    assert not [*scratch.iterdir(), *tmp_path.glob("cache/swarmbus/builds/*")]
    assert not Path("/proc", started.read_text().strip()).exists()


def test_stop_signal_reaches_program_when_procfile_line_chains_several_commands(
    node: SwarmNode, tmp_path: Path
) -> None:
    files = {
        "Procfile": "worker: source settings && ./work.sh; echo unreachable",
        "settings": "export MODE=$MODE-sourced",
        "app.json": '{"env": {"MODE": "declared"}}',
        "work.sh": WORKER,
    }
    deploy(node, write_files(tmp_path / "jobs", files))
    wait_until(lambda: "started" in node.swarmctl("logs", "jobs_worker"), "the worker starts")
    node.swarmctl("service", "scale", "-q", "jobs_worker=0")
    wait_until(lambda: "stopped declared-sourced" in node.swarmctl("logs", "jobs_worker"), "the trap runs")


def test_deploy_suggests_fix_when_procfile_program_is_not_found(node: SwarmNode, tmp_path: Path) -> None:
    directory = write_files(tmp_path / "ruby", {"Procfile": "worker: no-such-program", "app.rb": ""})
    assert "a program was not found; add it" in deploy(node, directory, "--stable=15s", code=1)


@pytest.mark.skipif(bool(missing()), reason=missing() or "Docker is installed")
def test_dockerfile_is_built_and_run(tmp_path: Path) -> None:
    dockerfile = f"FROM {IMAGE}\nCOPY . /data/\nEXPOSE 3000\nCMD exec busybox httpd -f -p $PORT -h /data\n"
    dockerfile += "RUN test ! -e /data/.env\n"
    directory = write_files(tmp_path / "shop", {"Dockerfile": dockerfile, "index.html": "hello", ".env": "KEY=secret"})
    with docker_engine() as engine, Swarm(tmp_path) as swarm:
        node = swarm.start("n1", "--engine-addr", f"unix://{engine.socket}")
        env = {"DOCKER_HOST": f"unix://{engine.socket}", "DOCKER_BUILDKIT": "0"}
        output = deploy(node, directory, **env)
        assert "running its image with PORT=3000" in output
        assert fetch_start_page(node, output) == "hello"
        assert "shop: 1 service from Dockerfile" in output
        assert "nothing to do" in deploy(node, directory, "--dry-run", **env)
        write_files(directory, {"index.html": "goodbye"})
        assert "would rebuild shop_web" in deploy(node, directory, "--dry-run", **env)
        assert "nothing has changed" not in deploy(node, directory, **env)
        assert fetch_start_page(node, output) == "goodbye"
        assert "rolling back to release 1" in deploy(node, directory, "--rollback", **env)
        assert fetch_start_page(node, output) == "hello"


def test_blueprint_keeps_generated_secret_when_failed_first_deployment_is_repeated(
    node: SwarmNode, tmp_path: Path
) -> None:
    blueprint = """
    services:
      - type: web
        name: shop
        rootDir: api
        buildCommand: pip install -r requirements.txt && echo built > index.html
        preDeployCommand: echo "key $KEY"; exit STATUS
        startCommand: python3 -m http.server --bind 0.0.0.0 $PORT
        envVars: [{key: KEY, generateValue: true}]
    """
    directory = write_files(tmp_path / "blueprint", {"render.yaml": blueprint.replace("STATUS", "1"), "api/a": ""})
    deploy(node, directory, code=1)
    (key,) = set(re.findall(r"key ([\w+/]{43}=)", node.swarmctl("logs", "blueprint_release")))
    fixed = blueprint.replace("STATUS", "0").replace("true}", "true}, {key: ADDED, generateValue: true}")
    output = deploy(node, write_files(directory, {"render.yaml": fixed}))
    assert fetch_start_page(node, output).strip() == "built"
    assert {f"KEY={key}", "ADDED="} <= set(
        re.findall(r"KEY=[\w+/=]+|ADDED=", node.swarmctl("service", "inspect", "blueprint_web"))
    )
