"""Tests that ``stack plan`` predicts where a real cluster places the tasks."""

from __future__ import annotations

import json
from collections import Counter
from pathlib import Path

from tests.support.nodes.swarm import Swarm, SwarmNode
from tests.support.nodes.timers import SHORT_CRASH_WATCH

STACK = """
services:
  web: {x-driver: process, command: sleep 1000, deploy: {replicas: 3}}
  edge: {x-driver: process, command: sleep 1000, deploy: {mode: global}}
"""


def placed(node: SwarmNode) -> dict[str, dict[str, int]]:
    """Return the number of tasks of each service on each node."""
    rows = node.swarmctl("stack", "ps", "s", "--filter", "desired-state=running", "--format", "{{.Name}} {{.Node}}")
    counts: dict[str, Counter[str]] = {}
    for name, node_name in (row.split() for row in rows.splitlines()):
        counts.setdefault(name.partition(".")[0], Counter())[node_name] += 1
    return {name: dict(count) for name, count in counts.items()}


def spread(placements: dict[str, dict[str, int]]) -> dict[str, list[int]]:
    """Return the sorted task counts per service, because ties between equal nodes are broken randomly."""
    return {name: sorted(counts.values()) for name, counts in placements.items()}


def test_task_placement_matches_stack_plan(tmp_path: Path) -> None:
    file = tmp_path / "stack.yaml"
    with Swarm(tmp_path, timers=SHORT_CRASH_WATCH) as swarm:
        first = swarm.start("n1")
        swarm.join("n2")
        for change in (
            STACK,
            STACK.replace("replicas: 3", "replicas: 4").replace("1000, deploy: {mode", "2000, deploy: {mode"),
        ):
            file.write_text(change)
            plan = json.loads(first.swarmctl("stack", "plan", "--json", "-c", str(file), "s"))
            first.swarmctl("stack", "deploy", "-q", "-c", str(file), "s")
            predicted = {name: effect["places"] for name, effect in plan["effects"].items()}
            assert spread(placed(first)) == spread(predicted)
