"""Follows the HTTPS website guide from scratch, with two isolated hosts and an ACME server that can reach only them."""

from __future__ import annotations

import re
import shutil
import subprocess
from collections.abc import Mapping
from pathlib import Path

import pytest

from tests.support.hosts.netns import BridgedHosts, unavailable_reason
from tests.support.hosts.own_network import in_network
from tests.support.manual import Shell, run_page
from tests.support.nodes.swarm import Swarm, SwarmNode
from tests.support.paths import ROOT
from tests.support.third_party.pebble import Pebble, pebble
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.netns, pytest.mark.timeout(180)]

PAGE = ROOT / "docs" / "guides" / "https.md"
AUTHORITY = r"https://acme[\w.-]*/directory"
HOSTS = ("shop.example.org", "blog.example.org")


def test_https_website_guide_works_and_acme_order_survives_crash(tmp_path: Path) -> None:
    if reason := unavailable_reason() or ("" if shutil.which("curl") else "curl is not installed"):
        pytest.skip(reason)
    with BridgedHosts(2) as cables:
        first_address, second_address = cables.address(0), cables.address(1)
        with (
            pebble(tmp_path, host=first_address, resolve_to=second_address, wrapper=cables.wrapper(0)) as authority,
            Swarm(tmp_path, authority.environment) as swarm,
        ):
            first = swarm.node("n1")
            first.remote_api, first.wrapper = f"{first_address}:4242", cables.wrapper(0)
            first.start()
            second = swarm.joining("n2")
            second.remote_api, second.wrapper = f"{second_address}:4242", cables.wrapper(1)
            second.start()
            configure_curl(tmp_path, cables, authority)
            in_network(cables.namespace(0), lambda: _follow_guide(tmp_path, first, authority))
            _check_order_survives_crash(first)


def configure_curl(home_dir: Path, cables: BridgedHosts, authority: Pebble) -> None:
    """Configure curl to resolve the hostnames to the second host and to trust the ACME server's root."""
    command = (*cables.wrapper(0), "curl", "-sk", f"{authority.management}/roots/0")
    (home_dir / "root.pem").write_bytes(subprocess.run(command, capture_output=True, check=True).stdout)
    resolve_lines = [f'resolve = "{host}:{port}:{cables.address(1)}"' for host in HOSTS for port in (80, 443)]
    (home_dir / ".curlrc").write_text("\n".join((f'cacert = "{home_dir}/root.pem"', *resolve_lines)))


def _follow_guide(home_dir: Path, node: SwarmNode, authority: Pebble) -> None:
    follow(PAGE, home_dir, {AUTHORITY: authority.directory}, SWARM_SOCKET=node.control_socket)


def follow(page: Path, home_dir: Path, replaced: Mapping[str, str], **environment: str) -> None:
    """Run each command of a guide until it prints the expected output.

    ``replaced`` maps patterns in the guide to substitutes.
    """
    text = page.read_text()
    for pattern, other in replaced.items():
        text, count = re.subn(pattern, other, text)
        assert count, f"the document must contain {pattern}"
    shell = Shell(home_dir, {"CURL_HOME": str(home_dir), **environment})
    try:
        shell.run(f"cd {home_dir}")
        run_page(shell, text)
    finally:
        shell.close()


def _check_order_survives_crash(node: SwarmNode) -> None:
    """Kill the ca process during an ACME order for a name that can't be validated on port 80."""
    blog = "published=443,target=8000,host=blog.example.org,tls=auto"
    for name, port in (("raw", "published=80,target=8000"), ("blog", blog)):
        node.swarmctl(
            "service", "create", "-d", "--name", name, "--publish", port, "--driver", "process", "--", "sleep", "9"
        )
    with node.client() as client:
        wait_until(
            lambda: any(order.url for order in client.clusters.get().certificate_orders), "the certificate is ordered"
        )
        node.kill_process("ca")
        wait_until(lambda: "blog.example.org" in node.swarmctl("secret", "ls"), "the certificate is stored as a secret")
        wait_until(lambda: not client.clusters.get().certificate_orders, "no certificate order is pending")
