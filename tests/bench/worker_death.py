"""Measures the time from a worker failure until the node is DOWN, and until all of its tasks run on other nodes.

    python -m tests.bench.worker_death [rounds]

It uses real nodes and tasks, with the default heartbeat of 5 s and with 0.5 s.
"""

from __future__ import annotations

import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from msgspec.structs import replace

from swarmbus import service_spec
from swarmbus.client.blocking import BlockingClient
from swarmbus.kit.model.cluster_specs import DispatcherConfig
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Node
from swarmbus.kit.model.states import NodeState, TaskState
from tests.support.nodes.swarm import Swarm, SwarmNode

REPLICAS = 12
WORKERS = 3
POLL_INTERVAL_S = 0.02
TIMEOUT_S = 60.0


def seconds_until(condition: Callable[[], object], started_at: float) -> float:
    """Return the seconds since ``started_at`` at which the condition holds."""
    while not condition():
        assert time.perf_counter() - started_at < TIMEOUT_S, "timed out waiting for the condition"
        time.sleep(POLL_INTERVAL_S)
    return time.perf_counter() - started_at


def node_of(client: BlockingClient, name: str) -> Node:
    """Return a node by its hostname."""
    return next(node for node in client.nodes.list() if node.description.hostname == name)


def count_running_elsewhere(client: BlockingClient, lost: NodeId) -> int:
    """Return the number of tasks that are running on other nodes."""
    tasks = client.tasks.list(stale=True)
    return sum(
        t.status.state is TaskState.RUNNING and t.desired_state is TaskState.RUNNING and t.node_id != lost
        for t in tasks
    )


def bench(client: BlockingClient, victim: SwarmNode) -> tuple[float, float, float]:
    """Kill a worker. Returns the seconds until it is DOWN, until its tasks are replaced, and from its restart until
    READY.
    """
    lost = node_of(client, victim.name).id
    started_at = victim.kill()
    started_at = time.perf_counter()
    down = seconds_until(lambda: node_of(client, victim.name).status.state is NodeState.DOWN, started_at)
    moved = seconds_until(lambda: count_running_elsewhere(client, lost) == REPLICAS, started_at)
    started_at = time.perf_counter()
    victim.start(wait=False)
    back = seconds_until(lambda: node_of(client, victim.name).status.state is NodeState.READY, started_at)
    client.services.update(
        "web", lambda spec: replace(spec, task=replace(spec.task, force_update=spec.task.force_update + 1))
    )
    seconds_until(lambda: client.services.statuses()[0].running == REPLICAS, time.perf_counter())
    client.services.wait("web", timeout_s=TIMEOUT_S)
    return down, moved, back


def main(rounds: int = 3) -> None:
    """Print the figures."""
    with tempfile.TemporaryDirectory() as directory, Swarm(Path(directory)) as swarm:
        manager = swarm.start("m1")
        workers = [swarm.join(f"w{number + 1}") for number in range(WORKERS)]
        with manager.client() as client:
            spec = service_spec("web", command=("sleep", "100000"), replicas=REPLICAS)
            client.services.create(replace(spec, update=replace(spec.update, parallelism=0, monitor_s=0.0)))
            client.services.wait("web", timeout_s=TIMEOUT_S)
            for period_s in (5.0, 0.5):
                config = DispatcherConfig(heartbeat_period_s=period_s)
                client.clusters.update("default", lambda spec, config=config: replace(spec, dispatcher=config))  # type: ignore[misc]
                # wait until every agent has sent a heartbeat and received the new period
                time.sleep(6.0)
                figures = [bench(client, workers[number % WORKERS]) for number in range(rounds)]
                down, moved, back = (statistics.median(each) for each in zip(*figures, strict=True))
                spread = f"{min(f[1] for f in figures):.2f}–{max(f[1] for f in figures):.2f}"
                print(
                    f"heartbeat {period_s:g} s: DOWN after {down:.2f} s, all tasks RUNNING after {moved:.2f} s ({spread}),"
                    f" READY {back:.2f} s after its start"
                )


if __name__ == "__main__":
    main(*(int(argument) for argument in sys.argv[1:2]))
