"""The swarmctl of the previous release updates, inspects, and removes services on a current node.

Scripts that were written for it also work with the current swarmctl, whose JSON has every documented key.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.nodes.installed_nodes import PREVIOUS_COMMIT, export_previous_release, run_release
from tests.support.nodes.swarm import Swarm, SwarmNode

pytestmark = pytest.mark.timeout(300)

STACK = """
services:
  web:
    x-driver: process
    command: [sleep, "100000"]
    deploy: {update_config: {monitor: 0.1s}, rollback_config: {monitor: 0.1s}}
"""
ALIAS_KEYS = (".mend", ".words")
"""0.5.0 prints these keys in addition to the documented ones."""
QUERIES = (
    "version",
    "cluster inspect",
    "node ls",
    "stack ls",
    "service ls",
    "service inspect shop_web",
    "service ps shop_web",
    "why shop_web",
)


@pytest.fixture
def node(tmp_path: Path) -> Iterator[SwarmNode]:
    with Swarm(tmp_path) as swarm:
        yield swarm.start("n1")


def list_keys(value: object, path: str = "") -> set[str]:
    """Return the path of each key in a JSON value."""
    if isinstance(value, dict):
        return {path}.union(*(list_keys(each, f"{path}.{key}") for key, each in value.items()))
    if isinstance(value, list):
        return {path}.union(*(list_keys(each, f"{path}[]") for each in value))
    return {path}


def test_previous_swarmctl_manages_stack_and_its_json_keys_remain(tmp_path: Path, node: SwarmNode) -> None:
    (source := tmp_path / "release").mkdir()
    if error := export_previous_release(source, PREVIOUS_COMMIT, paths=("services", "swarmbus")):
        pytest.skip(
            f"COMPATIBILITY IS UNTESTED: needs commit {PREVIOUS_COMMIT}, so run `git fetch --unshallow`: {error}"
        )
    command = (sys.executable, "-P", "-m", "swarmbus.cli.swarmctl", "-s", node.control_socket)

    def swarmctl(line: str, code: int = 0) -> str:
        return run_release(source, *command, *line.split(), code=code)

    (tmp_path / "stack.yaml").write_text(STACK)
    swarmctl(f"stack deploy --stable 0.1s -c {tmp_path}/stack.yaml shop")
    swarmctl("service update --env-add COLOR=blue shop_web")
    assert swarmctl("exec shop_web printenv COLOR") == "blue\n"
    swarmctl("service rollback shop_web")
    assert "COLOR=blue" not in swarmctl("exec shop_web printenv")
    for query in QUERIES:
        line = f"{query} --json"
        missing = list_keys(json.loads(swarmctl(line))) - list_keys(json.loads(node.swarmctl(*line.split())))
        assert {key for key in missing if not key.endswith(ALIAS_KEYS)} == set(), line
    swarmctl("stack rm shop")
    assert "shop_web" in swarmctl("service inspect shop_web", code=3)
