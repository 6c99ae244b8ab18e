"""Tests what deployments, `why`, and `doctor` report about a host with ufw that is behind 1:1 NAT.

The host, the provider's router, and the user's computer are network namespaces that the test creates. None of them has
a default route.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.clients.task_client import fetch
from tests.support.hosts import ssh_machine
from tests.support.hosts.firewalled_host import HostShell, find_missing_requirement
from tests.support.hosts.netns import BridgedHosts
from tests.support.hosts.ssh_machine import SshMachine
from tests.support.nodes.swarm import SUPERVISOR, SWARMCTL, Swarm, SwarmNode, clean_environment
from tests.support.waiting import scaled, wait_until

pytestmark = [pytest.mark.netns, pytest.mark.timeout(600)]

HOST, ROUTER, USER = range(3)
PRIVATE, PUBLIC = "10.77.0.1", "203.0.113.7"
PROVIDER = f"""
ip address add {PUBLIC}/24 dev eth0; sysctl -w net.ipv4.ip_forward=1
nft -f - <<END
table ip provider {{
  chain to_host {{ type nat hook prerouting priority dstnat; ip daddr {PUBLIC} dnat to {PRIVATE}; }}
  chain security_group {{ type filter hook forward priority 0; tcp dport 8090 drop; }}
}}
END"""
SERVER = """
import os, http.server
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b"ok")
        print("Host:", self.headers["Host"], flush=True)
http.server.ThreadingHTTPServer(("", int(os.environ["PORT"])), Handler).serve_forever()
"""


class Server:
    def __init__(self, cables: BridgedHosts, node: SwarmNode, shell: HostShell, ssh: SshMachine) -> None:
        self.cables, self.node, self.run_as_root, self._ssh = cables, node, shell.run, ssh

    def swarmctl(self, *arguments: str) -> str:
        """Run a command on the user's computer, through an ssh alias. It must succeed."""
        environment = clean_environment() | {"XDG_CONFIG_HOME": str(self._ssh.directory)}
        environment["PATH"] = f"{self._ssh.bin}:{os.environ['PATH']}"
        command = [*self.cables.wrapper(USER), *SWARMCTL, "-s", f"ssh://prod{self.node.control_socket}", *arguments]
        done = subprocess.run(
            command, env=environment, capture_output=True, text=True, check=False, timeout=scaled(120)
        )
        assert done.returncode == 0, done.stderr
        return done.stdout + done.stderr

    def deploy(self, stack: str, ports: dict[str, object], directory: Path) -> str:
        service = {"x-driver": "process", "command": [sys.executable, "-c", SERVER]}
        services = {name: {**service, "ports": [port]} for name, port in ports.items()}
        (directory / "stack.yaml").write_text(json.dumps({"services": services}))
        return self.swarmctl("stack", "deploy", "--stable", "0s", "-c", str(directory / "stack.yaml"), stack)

    def doctor(self) -> str:
        command = [*self.node.wrapper, *SUPERVISOR, "doctor", "--state-dir", str(self.node.state_dir)]
        return " ".join(subprocess.run(command, capture_output=True, text=True, check=False).stdout.split())


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    if reason := find_missing_requirement() or ssh_machine.MISSING:
        pytest.skip(reason)
    directory = tmp_path_factory.mktemp("reach")
    with BridgedHosts(3) as cables, Swarm(directory) as swarm:
        for number, script in (
            (ROUTER, PROVIDER),
            (USER, "ip -4 address flush dev eth0; ip address add 203.0.113.9/24 dev eth0"),
            (HOST, f"ip route add 203.0.113.0/24 via {cables.address(ROUTER)}"),
        ):
            subprocess.run([*cables.wrapper(number), "sh", "-ec", script], check=True, capture_output=True)
        node = swarm.node("n1", "--advertise-remote-api", f"{PRIVATE}:4242")
        node.remote_api, node.wrapper = "0.0.0.0:4242", ("nsenter", f"--net=/run/netns/{cables.namespace(HOST)}")
        ssh = SshMachine(directory / "ssh", "prod", address=PRIVATE, wrapper=node.wrapper)
        for name in ("config", "known"):
            (ssh.directory / name).write_text((ssh.directory / name).read_text().replace(PRIVATE, PUBLIC))
        shell = HostShell(cables.wrapper(HOST), directory)
        shell.run(f"ufw allow {ssh.port}/tcp; ufw allow 8081/tcp; ufw allow 8090/tcp; ufw --force enable")
        shell.run("ufw allow from 192.0.2.0/24 to any port 8082")
        with ssh:
            yield Server(cables, node.start(), shell, ssh)


def test_deployment_names_each_unreachable_port_until_it_is_opened(server: Server, tmp_path: Path) -> None:
    local = {"target": 80, "published": 8083, "x-ingress": {"address": "127.0.0.1"}}
    ports = {"closed": "8080:80", "open": "8081:80", "office": "8082:80", "local": local, "cloud": "8090:80"}
    output = server.deploy("shop", dict(ports), tmp_path)
    assert "warning: shop_closed: the firewall of node n1 blocks port 8080/tcp\n" in output
    assert "hint: run `ufw allow 8080/tcp` as root on that node\n" in output
    assert f"shop_closed is published at http://{PUBLIC}:8080, but the firewall" in output
    assert f"shop_open is available at http://{PUBLIC}:8081" in output
    assert "note: shop_office: the firewall of node n1 allows port 8082/tcp only from some sources" in output
    assert f"warning: shop_cloud: cannot connect to port 8090 of {PUBLIC} from this host: timed out" in output
    assert "provider's firewall" in output
    assert (output.count("warning:"), output.count("is available at")) == (2, 1), output
    assert f"Host: {PUBLIC}:8081" in server.node.swarmctl("service", "logs", "shop_open")

    (issue,) = json.loads(server.node.swarmctl("why", "--json"))
    assert (issue["name"], issue["severity"]) == ("shop_closed", "warn")
    assert "ufw allow 8080/tcp" in server.node.swarmctl("why", "shop")
    assert "8082/tcp only from some sources" in server.node.swarmctl("why", "shop_office")
    findings = server.doctor()
    assert "run `ufw allow 8080/tcp` as root" in findings
    assert findings.count("firewall blocks") == 1, findings

    server.run_as_root("ufw allow 8080/tcp")
    assert fetch(server.cables.namespace(USER), PUBLIC, 8080) == "ok"
    assert "firewall blocks" not in server.doctor()
    wait_until(lambda: server.node.swarmctl("why") == "no issues\n", "the issue is gone", 30)


def test_service_commands_name_blocked_ports_of_native_process(server: Server) -> None:
    command = ("--driver", "process", "--stable", "0s", "--", sys.executable, "-c", SERVER)
    output = server.swarmctl("service", "create", "--name", "web", "-p", "published=8100,target=80,mode=host", *command)
    assert "ufw allow 8100/tcp" in output
    assert "ufw allow 8100/tcp" in server.node.swarmctl("why", "web")
    assert "ufw allow 8100/tcp" in server.doctor()
    output = server.swarmctl(
        "service", "update", "--detach", "--publish-add=6000:53/udp", "--publish-add=6001:54/udp", "web"
    )
    assert "blocks ports 6000-6001/udp\n  hint: run `ufw allow 6000:6001/udp`" in output
    server.node.swarmctl("service", "rm", "web")
