"""Follows one service's metrics history through a leader change, a restart of every manager, and a demotion."""

from __future__ import annotations

import json
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from swarmbus.kit.errors import NotFound
from swarmbus.kit.messages.metrics_history import MetricsPoint
from tests.support.hosts.ports import free_port
from tests.support.nodes.swarm import Swarm, SwarmNode
from tests.support.third_party.servers import fetch_text
from tests.support.waiting import wait_until

pytestmark = pytest.mark.timeout(600)

SERVICE = ("--name", "web", "--driver", "process", "--isolation", "none", "--replicas", "3", "--metric", "jobs=echo 42")
SERVER = ("--", sys.executable, "-m", "http.server", "--bind", "127.0.0.1", "{{.Task.Port}}")


def read_points(node: SwarmNode) -> tuple[MetricsPoint, ...]:
    """Return the points in this manager's own copy."""
    with node.client() as client, suppress(NotFound):  # A follower may not have the service yet.
        return client.services.metrics("web", stale=True).services[0].points
    return ()


def test_metrics_history_survives_leader_change_and_restart(tmp_path: Path) -> None:
    port = free_port()
    with Swarm(tmp_path) as swarm:
        first = swarm.start("n1")
        second = swarm.join("n2", role="manager")
        first.swarmctl("service", "create", *SERVICE, "--publish", f"published={port},target=80,http", *SERVER)

        def find_complete_point() -> MetricsPoint | None:
            fetch_text(f"http://127.0.0.1:{port}/")
            complete = (each for each in read_points(second) if each.p99_s and each.memory_bytes and each.metrics)
            return next(complete, None)

        point = wait_until(find_complete_point, "a follower has a point with every value", 90)
        assert (point.replicas, point.errors_per_s, point.metrics) == (3, 0, {"jobs": 42})
        third = swarm.join("n3", role="manager")
        wait_until(lambda: point in read_points(third), "the new manager has the earlier points")

        killed_at = max(each.at for each in read_points(first))
        first.kill()
        wait_until(lambda: read_points(second)[-1].at > killed_at + 10, "the new leader has added a point", 90)
        table = second.swarmctl("stats", "--since", "1h", "web")
        assert table.split()[:10] == [
            "TIME",
            "REPLICAS",
            "REQ/S",
            "ERRORS",
            "P50",
            "P95",
            "P99",
            "CPU",
            "MEMORY",
            "JOBS",
        ]

        for node in (second, third):
            node.stop()
        for node in (second, third):
            node.start(wait=False)
        for node in (second, third):
            node.wait_ready()
        points = json.loads(third.swarmctl("stats", "--since", "1h", "--json", "web"))["points"]
        assert [each["p99_s"] for each in points if each["at"] == point.at] == [point.p99_s]

        first.start()
        wait_until(lambda: point in read_points(first), "the killed manager has the history again")
        assert (third.state_dir / "metrics").exists()
        second.swarmctl("node", "demote", "n3")
        wait_until(lambda: not (third.state_dir / "metrics").exists(), "the demoted node has removed its history")
