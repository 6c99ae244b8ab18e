"""Tests that one consistent application runs after concurrent deployments, one of which is interrupted."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from tests.support.hosts.machine_pair import machine_pair
from tests.support.hosts.netns import unavailable_reason
from tests.support.nodes.swarm import SwarmNode, clean_environment
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.timeout(300),
    pytest.mark.skipif(bool(unavailable_reason()), reason=unavailable_reason() or "network namespaces can be made"),
]
STACK = """
services:
  web:
    x-driver: process
    build: .
    command: sh -c "cat one two && exec sleep 1000000"
    deploy: {mode: global, update_config: {parallelism: 0, monitor: 0s}}
"""


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[tuple[SwarmNode, SwarmNode]]:
    with machine_pair(tmp_path) as nodes:
        yield nodes


def test_concurrent_deployments_leave_one_consistent_application(
    pair: tuple[SwarmNode, SwarmNode], tmp_path: Path
) -> None:
    first, directories = pair[0], [tmp_path / name for name in ("ann", "bob")]
    for directory in directories:
        directory.mkdir()
        (directory / "stack.yaml").write_text(STACK)
        (directory / "data").write_bytes(Random(1).randbytes(5_000_000))
        for name in ("one", "two"):
            (directory / name).write_text(f"{directory.name}\n")
    cut_off = start_deploy(first, directories[0])
    wait_until(
        lambda: any(any(node.state_dir.glob("worker/**/*images/**/sha256:*")) for node in pair),
        "the application's files arrive",
    )
    cut_off.kill()
    cut_off.communicate()

    both = [start_deploy(first, directory) for directory in directories]
    ends = [(each.communicate()[0], each.returncode) for each in both]
    assert 0 in [code for _, code in ends], ends
    for output, code in ends:
        assert code == 0 or re.search("by another client|is a different application|deployed other code", output), ends
    wait_until(lambda: len(task_outputs(first)) == 2, "both tasks have written output")
    assert task_outputs(first) in [[f"{directory.name} {directory.name}"] * 2 for directory in directories]


def start_deploy(node: SwarmNode, directory: Path) -> subprocess.Popen[str]:
    command = (
        str(Path(sys.executable).parent / "swarmctl"),
        "deploy",
        "-q",
        "--name",
        "shop",
        "-s",
        node.control_socket,
    )
    return subprocess.Popen(
        command, cwd=directory, env=clean_environment(), stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    )


def task_outputs(node: SwarmNode) -> list[str]:
    """Return the output of each running task."""
    rows = node.swarmctl("service", "ps", "shop_web", "--filter", "desired-state=running", "--format", "{{.ID}}")
    output = (node.swarmctl("service", "logs", "--raw", task).split() for task in rows.split())
    return [" ".join(fields) for fields in output if len(fields) == 2]
