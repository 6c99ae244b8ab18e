"""Tests that a host on several networks forwards packets for its tasks without becoming a router for its neighbors."""

from __future__ import annotations

import asyncio
import os
import subprocess
from collections.abc import Callable, Coroutine, Iterator
from pathlib import Path
from typing import Any

import pytest

from swarmbus.cli.doctor.ping import ping
from swarmbus.overlay.shell.forwarding import SWITCH, IpForwarding
from swarmbus.overlay.shell.namespaces import get_namespace_path
from tests.support.hosts.netns import unavailable_reason
from tests.support.hosts.own_network import in_network
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.ci, pytest.mark.netns]
HOST_NAMESPACE, LEFT, RIGHT, LATE = (f"swb{os.getpid()}-{name}" for name in ("between", "left", "right", "late"))
NUMBERS = {LEFT: 1, RIGHT: 2, LATE: 3}


def ip(*args: str) -> None:
    subprocess.run(["ip", *args], check=True)


def connect(neighbor: str) -> None:
    """Connect a neighbor over its own link, with the host as its default gateway."""
    number = NUMBERS[neighbor]
    ip("-n", HOST_NAMESPACE, "link", "add", f"wire{number}", "type", "veth", "peer", "name", "eth0", "netns", neighbor)
    for namespace, device, host in ((HOST_NAMESPACE, f"wire{number}", 1), (neighbor, "eth0", 2)):
        ip("-n", namespace, "addr", "add", f"10.78.{number}.{host}/24", "dev", device)
        ip("-n", namespace, "link", "set", device, "up")
    ip("-n", neighbor, "route", "add", "default", "via", f"10.78.{number}.1")
    # The end that was enabled first drops packets until the kernel has handled its carrier.
    show = ["ip", "-n", HOST_NAMESPACE, "link", "show", f"wire{number}"]
    wait_until(lambda: b" state UP " in subprocess.check_output(show), f"the link to {neighbor}")


def reaches(neighbor: str, other: str) -> bool:
    return ping(f"10.78.{NUMBERS[other]}.2", namespace=get_namespace_path(neighbor))


def run_on_host(work: Callable[[], Coroutine[Any, Any, None]]) -> None:
    in_network(HOST_NAMESPACE, lambda: asyncio.run(work()))


def is_forwarding_enabled() -> bool:
    found: list[str] = []
    in_network(HOST_NAMESPACE, lambda: found.append(SWITCH.read_text()))
    return found == ["1\n"]


@pytest.fixture(autouse=True)
def _host() -> Iterator[None]:
    if reason := unavailable_reason():
        pytest.skip(reason)
    namespaces = (HOST_NAMESPACE, *NUMBERS)
    try:
        for namespace in namespaces:
            ip("netns", "add", namespace)
        in_network(HOST_NAMESPACE, lambda: SWITCH.write_text("0"))
        for neighbor in (LEFT, RIGHT):
            connect(neighbor)
        yield
    finally:
        for namespace in filter(lambda each: Path(get_namespace_path(each)).exists(), namespaces):
            ip("netns", "del", namespace)


def test_enabling_ip_forwarding_keeps_existing_host_networks_isolated_from_each_other() -> None:
    forwarding = IpForwarding()
    run_on_host(forwarding.start)
    assert is_forwarding_enabled()
    assert not reaches(LEFT, RIGHT)
    connect(LATE)
    assert reaches(LATE, RIGHT), "a later interface must be forwarded, like an engine's containers"
    subprocess.run(["ip", "netns", "exec", HOST_NAMESPACE, "nft", "flush", "ruleset"], check=True)
    assert reaches(LEFT, RIGHT), "the probe must be able to detect connectivity"
    run_on_host(forwarding.start)
    assert not reaches(LEFT, RIGHT), "isolation must survive a firewall reload"
    run_on_host(IpForwarding().start)
    run_on_host(IpForwarding().stop)
    assert is_forwarding_enabled(), "forwarding must stay enabled, because other software may need it"
    assert not reaches(LEFT, RIGHT)
    ip("-n", HOST_NAMESPACE, "link", "del", "wire3")
    run_on_host(IpForwarding().stop)
    assert not is_forwarding_enabled()


def test_host_keeps_routing_between_its_networks_when_ip_forwarding_was_already_enabled() -> None:
    in_network(HOST_NAMESPACE, lambda: SWITCH.write_text("1"))
    for _ in range(2):
        run_on_host(IpForwarding().start)
        assert reaches(LEFT, RIGHT)
    run_on_host(IpForwarding().stop)
    assert is_forwarding_enabled()
