"""Tests that a site's upload survives a low disk, and the loss of the node that received it."""

from __future__ import annotations

import shutil
from pathlib import Path
from random import Random

import pytest

from tests.support.hosts.netns import BridgedHosts, unavailable_reason
from tests.support.hosts.small_disk import SmallDisk
from tests.support.nodes.swarm import Swarm, SwarmNode
from tests.support.nodes.timers import SHORT_CRASH_WATCH
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.ci,
    pytest.mark.timeout(300),
    pytest.mark.skipif(bool(unavailable_reason()), reason=unavailable_reason() or "network namespaces can be made"),
]
STACK = """
services:
  web:
    x-driver: process
    build: .
    isolation: process
    command: sleep 1000000
    deploy: {restart_policy: {delay: 0s}, update_config: {monitor: 100ms}}
"""
MB = 1 << 20


def deploy(node: SwarmNode, directory: Path, size: int, *, code: int = 0) -> str:
    directory.mkdir(exist_ok=True)
    (directory / "stack.yaml").write_text(STACK)
    (directory / "data").write_bytes(Random(size).randbytes(size))
    return node.swarmctl("stack", "deploy", "-q", "-c", str(directory / "stack.yaml"), directory.name, code=code)


def list_blobs(node: SwarmNode) -> set[str]:
    return {each.name for each in (node.state_dir / "worker/volumes/images").glob("sha256:*")}


def test_site_starts_after_low_disk_and_loss_of_first_node(tmp_path: Path) -> None:
    with BridgedHosts(3) as hosts, Swarm(tmp_path, timers=SHORT_CRASH_WATCH) as swarm:

        def start(node: SwarmNode, number: int) -> SwarmNode:
            node.remote_api, node.wrapper = f"{hosts.address(number)}:4242", hosts.wrapper(number)
            return node.start()

        first = swarm.node("n1")
        with SmallDisk(first.state_dir / "worker/volumes", 20 * MB) as disk:
            start(first, 0).set_heartbeat()
            deploy(first, tmp_path / "shop", 6 * MB)
            shop = list_blobs(first)
            (disk.directory / ".ballast").write_bytes(bytes(shutil.disk_usage(disk.directory).free - 4 * MB))
            assert "swarmctl node df" in deploy(first, tmp_path / "blog", 5 * MB, code=1)
            deploy(first, tmp_path / "blog", 10_000)
            assert shop < list_blobs(first)

            others = [start(swarm.joining(f"n{number + 1}", role="manager"), number) for number in (1, 2)]
            wait_until(lambda: any(shop <= list_blobs(each) for each in others), "a second copy", 60)
            first.kill()

        wait_until(lambda: all(shop <= list_blobs(each) for each in others), "the lost copy is replaced", 60)
        listing = ("service", "ps", "shop_web", "--format", "{{.Node}} {{.CurrentState}}")
        wait_until(
            lambda: any(f"{x.name} Running" in others[0].swarmctl(*listing) for x in others), "the site runs", 60
        )
