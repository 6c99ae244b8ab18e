"""Tests deployments to nodes whose disks are small or full."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.hosts.netns import BridgedHosts, unavailable_reason
from tests.support.hosts.small_disk import SmallDisk
from tests.support.nodes.swarm import Swarm, SwarmNode, clean_environment
from tests.support.nodes.timers import SHORT_CRASH_WATCH

pytestmark = [
    pytest.mark.timeout(300),
    pytest.mark.skipif(bool(unavailable_reason()), reason=unavailable_reason() or "network namespaces can be made"),
]
STACK = """
services:
  web:
    x-driver: process
    build: .
    command: sleep 1000000
    deploy: {replicas: 4, restart_policy: {delay: 1s}, update_config: {parallelism: 2, monitor: 1s, failure_action: rollback}}
"""


@pytest.mark.parametrize(("full", "directory"), [("n1", "volumes"), ("n2", "programs")])
def test_tasks_are_rescheduled_to_node_with_disk_space(tmp_path: Path, full: str, directory: str) -> None:
    """The disk is full either for the node's image registry (``volumes``) or for its driver (``programs``)."""
    source_dir = tmp_path / "shop"
    source_dir.mkdir()
    (source_dir / "stack.yaml").write_text(STACK)
    (source_dir / "data").write_bytes(bytes(3_000_000))
    with BridgedHosts(2) as cables, Swarm(tmp_path, timers=SHORT_CRASH_WATCH) as swarm, ExitStack() as disks:
        for number, name in enumerate(("n1", "n2")):
            node = swarm.joining(name) if number else swarm.node(name)
            node.remote_api, node.wrapper = f"{cables.address(number)}:4242", cables.wrapper(number)
            if name == full:
                disks.enter_context(SmallDisk(node.state_dir / "worker" / directory, 1 << 20))
            node.start()
        first = swarm.nodes["n1"]
        for version in ("one", "two"):
            (source_dir / "version").write_text(version)
            deploy(first, source_dir)
            assert running_counts(first) == {"n1": 0, "n2": 0, "n2" if full == "n1" else "n1": 4}
            output = first.swarmctl("service", "ps", "shop_web", "--no-trunc", "--format", "{{.Node}} {{.Error}}")
            assert f"{full} not enough disk space on this node for shop" in output
        for node in swarm.nodes.values():
            node.stop()


def test_small_disk_takes_many_deployments_and_node_df_shows_its_usage(tmp_path: Path) -> None:
    (source_dir := tmp_path / "shop").mkdir()
    (source_dir / "stack.yaml").write_text(STACK)
    with ExitStack() as disks, BridgedHosts(1) as cables, Swarm(tmp_path, timers=SHORT_CRASH_WATCH) as swarm:
        node = swarm.node("n1")
        node.remote_api, node.wrapper = f"{cables.address(0)}:4242", cables.wrapper(0)
        disks.enter_context(SmallDisk(node.state_dir, 160 << 20))
        node.start()
        for _ in range(7):  # The last uploads fit, but their tasks need the space of older releases.
            (source_dir / "data").write_bytes(os.urandom(12 << 20))
            deploy(node, source_dir)
        assert "FREEABLE" in node.swarmctl("node", "df", "self")
        (pruned,) = json.loads(node.swarmctl("node", "df", "--prune", "--json"))
        sizes = {each["kind"]: each["used_bytes"] >> 20 for each in pruned["disks"][0]["categories"]}
        assert (sizes["applications"], sizes["task_files"], sizes["volumes"]) == (12, 48, 0)
        assert running_counts(node)["n1"] == 4
        node.stop()


def deploy(node: SwarmNode, source_dir: Path) -> None:
    command = (str(Path(sys.executable).parent / "swarmctl"), "deploy", "-q", "-s", node.control_socket)
    done = subprocess.run(command, cwd=source_dir, env=clean_environment(), capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


def running_counts(node: SwarmNode) -> dict[str, int]:
    """Return the number of running tasks on each node."""
    args = ("--filter", "desired-state=running", "--format", "{{.Node}} {{.CurrentState}}")
    rows = node.swarmctl("service", "ps", "shop_web", *args)
    return {name: rows.count(f"{name} Running") for name in ("n1", "n2")}
