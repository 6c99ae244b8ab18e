"""Adds domains to an application, with two isolated hosts and an ACME server that can reach only them."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.process.certificates.test_websites_with_https import configure_curl
from tests.support.hosts.netns import BridgedHosts, unavailable_reason
from tests.support.nodes.swarm import Swarm, SwarmNode, clean_environment
from tests.support.nodes.timers import SHORT_CRASH_WATCH
from tests.support.third_party.pebble import Pebble, pebble
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.netns, pytest.mark.timeout(400)]
SERVER = """
import http.server, os
class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    def do_GET(self):
        allowed = ["localhost", *os.environ["ALLOWED_HOSTS"].split(",")]
        self.send_response(200 if self.headers["Host"].split(":")[0] in allowed else 400)
        self.send_header("Content-Length", "0")
        self.end_headers()
http.server.ThreadingHTTPServer(("", int(os.environ["PORT"])), Handler).serve_forever()
"""
STACK = """
name: shop
services:
  web:
    x-driver: process
    build: .
    command: [/usr/bin/python3, server]
    ports: [{target: 80, name: site}]
    deploy: {update_config: {order: start-first, monitor: 1s}}
"""


class Site(NamedTuple):
    node: SwarmNode
    home: Path
    hosts: BridgedHosts
    acme: Pebble

    def run(self, *command: str, code: int = 0) -> subprocess.CompletedProcess[str]:
        env = {**clean_environment(), "CURL_HOME": str(self.home)}
        done = subprocess.run(
            (*self.hosts.wrapper(0), *command),
            cwd=self.home / "shop",
            env=env,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == code, done.stderr
        return done

    def swarmctl(self, line: str, code: int = 0) -> subprocess.CompletedProcess[str]:
        return self.run(
            str(Path(sys.executable).parent / "swarmctl"), "-s", self.node.control_socket, *line.split(), code=code
        )

    def request(self, *urls: str) -> list[str]:
        return self.run("curl", "-s", "-w", "%{stderr}%{http_code} ", *urls).stderr.split()


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    if reason := unavailable_reason():
        pytest.skip(reason)
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/server").write_text(SERVER)
    (tmp_path / "shop/stack.yaml").write_text(STACK)
    with (
        BridgedHosts(2) as hosts,
        pebble(tmp_path, host=hosts.address(0), resolve_to=hosts.address(1), wrapper=hosts.wrapper(0)) as acme,
        Swarm(tmp_path, acme.environment, timers=SHORT_CRASH_WATCH) as swarm,
    ):
        nodes = []
        for index, create in enumerate((swarm.node, swarm.joining)):
            node = create(f"n{index + 1}")
            node.remote_api, node.wrapper = f"{hosts.address(index)}:4242", hosts.wrapper(index)
            nodes.append(node.start())
        configure_curl(tmp_path, hosts, acme)
        yield Site(nodes[0], tmp_path, hosts, acme)


def test_application_gets_request_log_domains_and_maintenance_mode(site: Site) -> None:
    first, second, url = site.hosts.address(0), site.hosts.address(1), "https://shop.example.org/"
    site.swarmctl(f"env set shop ALLOWED_HOSTS={first}")
    site.swarmctl("deploy")
    old = site.swarmctl("app open").stdout.strip()
    assert "recording requests" in site.swarmctl("logs --requests").stderr
    assert site.request(f"{old}/a?key=1", f"{old}/b", old.replace(first, second)) == ["200", "200", "400"]
    wait_until(lambda: site.swarmctl("logs shop --requests").stdout.count("method=GET") == 3, "requests are logged")

    follow = f"timeout 12 {Path(sys.executable).parent}/swarmctl -s {site.node.control_socket} logs -f --requests"
    assert site.run("sh", "-c", f"{follow} | {{ read -r _; curl -s {old}/live; grep path=/live; }}").stdout

    site.swarmctl("cluster update --acme-directory https://127.0.0.1:1/dir")
    added = site.swarmctl("app domain add https://Shop.example.org./").stderr
    assert "has no certificate yet" in added
    assert f"shop.example.org A {first}" in added
    site.swarmctl("app maintenance on")
    assert site.request(old) == ["503"]
    (site.home / "shop/version").write_text("2")
    deployed = site.swarmctl("deploy")
    assert "available at https" not in deployed.stdout + deployed.stderr
    site.swarmctl(f"cluster update --acme-directory {site.acme.directory}")
    (_, blog) = json.loads(site.swarmctl("app domain add blog.example.org --json").stdout)
    assert blog["certificate"] == "issued"
    local = f"http://localhost:{old.rpartition(':')[2]}"
    wait_until(
        lambda: site.request(old, old.replace(first, second), url) == ["000", "000", "503"], "the port is closed"
    )
    assert site.request(local) == ["503"]
    site.swarmctl("app maintenance off")
    (site.home / "shop/version").write_text("3")
    assert "warning" not in site.swarmctl("deploy").stderr
    assert site.request(old, url) == ["000", "200"]
    assert site.request(local, url, "https://blog.example.org", "http://shop.example.org") == [
        "200",
        "200",
        "200",
        "308",
    ]

    site.swarmctl("app domain rm shop.example.org blog.example.org")
    assert site.swarmctl("env ls shop").stdout == f"ALLOWED_HOSTS={first}\n"
    assert site.request(old) == ["200"]
    assert "host=shop.example.org path=/ status=503" in site.swarmctl("logs shop_web --requests").stdout
    site.swarmctl(f"env set shop ALLOWED_HOSTS={first},own.test")
    # The certificate still exists, so the domain would be the site's only address, and the site rejects it.
    rejected = site.swarmctl("app domain add shop.example.org", code=1).stderr
    assert f"ALLOWED_HOSTS={first},own.test,shop.example.org" in rejected
    assert site.request(old) == ["200"]
