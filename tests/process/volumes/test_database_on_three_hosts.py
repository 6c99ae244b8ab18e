"""Deploys a web app and its database on three hosts by following docs/guides/databases.md.

Each host is then powered off once, and no order may be lost.
"""

from __future__ import annotations

import re
import urllib.error
import urllib.request
from http.client import HTTPException
from pathlib import Path

import pytest

from swarmbus.kit.runtime.host.overlay_support import missing_overlay_requirement
from tests.support.hosts.debian_packages import ensure_installed
from tests.support.hosts.engine_hosts import EngineHosts
from tests.support.hosts.netns import unavailable_reason
from tests.support.hosts.own_network import in_network
from tests.support.nodes.swarm import run_swarmctl
from tests.support.nodes.timers import SHORT_CRASH_WATCH
from tests.support.paths import ROOT
from tests.support.third_party import docker_engine
from tests.support.third_party.database_images import PACKAGES, make_postgres_image, make_shop_image
from tests.support.waiting import scaled, wait_until

pytestmark = [pytest.mark.docker, pytest.mark.netns, pytest.mark.timeout(1800)]
PAGE = ROOT / "docs" / "guides" / "databases.md"
DATABASE = ROOT / "examples" / "postgres" / "stack.yaml"
RECOVERY_TIMEOUT_S = 240


class Shop:
    """The shop's customers, who can connect to any host."""

    def __init__(self, hosts: EngineHosts) -> None:
        self._hosts = hosts
        self.orders: list[str] = []

    def order(self, number: int) -> None:
        """Place an order through a host. After this returns, the order must never be lost."""
        order_text = f"order {len(self.orders)}"
        self.orders.append(order_text)
        wait_until(
            lambda: order_text in self.fetch_orders(number, order_text),
            f"n{number + 1} accepts an order",
            RECOVERY_TIMEOUT_S,
        )

    def fetch_orders(self, number: int, order_text: str = "") -> list[str]:
        """Return the orders that a host lists, or an empty list if it is unavailable."""
        url = f"http://{self._hosts.cables.address(number)}:8080/cgi-bin/orders"
        results: list[list[str]] = [[]]

        def visit() -> None:
            try:
                with urllib.request.urlopen(url, order_text.encode() or None, timeout=scaled(20)) as response:
                    results.append(response.read().decode().splitlines())
            except urllib.error.URLError, ConnectionError, TimeoutError, HTTPException:
                return

        in_network(self._hosts.cables.namespace(number), visit)
        return results[-1]


def test_database_loses_no_committed_write_when_each_host_is_powered_off_in_turn(tmp_path: Path) -> None:
    if (
        reason := docker_engine.missing()
        or unavailable_reason()
        or missing_overlay_requirement()
        or ensure_installed(PACKAGES)
    ):
        pytest.skip(reason)
    _, section = PAGE.read_text().split("## Run your own database image")
    (compose,) = re.findall(r"^```yaml\n(.*?)^```", section, re.MULTILINE | re.DOTALL)
    (tmp_path / "shop.yaml").write_text(compose)
    (tmp_path / "password").write_text("open sesame\n")
    with EngineHosts(tmp_path, 3, role="manager", timers=SHORT_CRASH_WATCH) as hosts:
        for engine in hosts.engines:
            make_postgres_image(engine)
            make_shop_image(engine)
        first = hosts.nodes[0]
        first.swarmctl("secret", "create", "postgres-password", str(tmp_path / "password"))
        files = ("-c", str(DATABASE), "-c", str(tmp_path / "shop.yaml"))
        done = run_swarmctl("-s", first.control_socket, "stack", "deploy", *files, "shop", timeout_s=300)
        assert done.returncode == 0, done.stderr
        shop = Shop(hosts)
        for number in range(3):
            shop.order(number)
        first.set_heartbeat()
        db_node = first.swarmctl("service", "ps", "--format", "{{.Node}}", "shop_db").split()[0]

        for number, node in enumerate(hosts.nodes):
            hosts.turn_off(number)
            other = (number + 1) % 3
            if node.name == db_node:
                why_args = ("-s", hosts.nodes[other].control_socket, "why", "shop_db")
                wait_until(
                    lambda why_args=why_args: "shop_postgres-data" in run_swarmctl(*why_args, timeout_s=120).stdout,
                    "`why` names the volume that the database is waiting for",
                    RECOVERY_TIMEOUT_S,
                )
            else:
                shop.order(other)
            hosts.turn_on(number)
            shop.order(number)
            assert {*shop.orders} <= {*shop.fetch_orders(number)}, f"orders were lost after {node.name} was powered off"
