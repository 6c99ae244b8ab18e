"""Compares the issues about ufw with real connections to containers, which Docker's DNAT rules can let past it."""

from __future__ import annotations

import json
import socket
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from tests.support.hosts.engine_hosts import EngineHosts
from tests.support.hosts.firewalled_host import HostShell, find_missing_requirement
from tests.support.hosts.netns import BridgedHosts
from tests.support.hosts.own_network import in_network
from tests.support.third_party import docker_engine
from tests.support.third_party.docker_engine import IMAGE, IptablesEngine
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.docker, pytest.mark.netns, pytest.mark.timeout(600)]

PORTS = {"ingress": 8080, "host": 8090, "nft": 8100}
OPTIONS = {"ingress": "mode=ingress", "host": "mode=host", "nft": "plane=nft"}


def test_issues_match_real_connections_in_every_publish_mode(tmp_path: Path) -> None:
    if reason := docker_engine.missing() or find_missing_requirement():
        pytest.skip(reason)
    hosts = EngineHosts(tmp_path, 1)
    hosts.cables = BridgedHosts(2)
    hosts.engines[0] = IptablesEngine(hosts.engines[0].directory)

    def list_reachable() -> set[str]:
        found: set[str] = set()

        def connect() -> None:
            for mode, port in PORTS.items():
                with suppress(OSError), socket.create_connection((hosts.cables.address(0), port), 1):
                    found.add(mode)

        in_network(hosts.cables.namespace(1), connect)
        return found

    def list_remedies() -> dict[str, Any]:
        return {each["name"]: each.get("commands") for each in json.loads(hosts.nodes[0].swarmctl("why", "--json"))}

    def wait_until_blocked(*modes: str) -> None:
        wait_until(lambda: list_remedies().keys() == set(modes), lambda: f"{modes} in {list_remedies()}", 60)
        wait_until(lambda: list_reachable() == PORTS.keys() - set(modes), f"only {modes} are unreachable")

    with hosts:
        shell = HostShell(hosts.cables.wrapper(0), tmp_path)
        for mode, port in PORTS.items():
            options = ("--name", mode, "--stable", "0s", "-p", f"published={port},target=80,{OPTIONS[mode]}")
            hosts.nodes[0].swarmctl("service", "create", *options, IMAGE, "httpd", "-f", "-p", "80")
        shell.run("ufw --force enable")
        wait_until_blocked("ingress", "nft")
        shell.run("nft 'add table inet t; add chain inet t c { type filter hook forward priority 0; policy drop; }'")
        wait_until_blocked("ingress", "host", "nft")
        shell.run("nft add rule inet t c ct state established accept")
        shell.run("\n".join(each[0]["argv"][-1] for each in list_remedies().values()))
        wait_until_blocked()
