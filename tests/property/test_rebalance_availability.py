"""During rebalancing, a service that opted in keeps all of its tasks running, and only a few tasks move at a time."""

from __future__ import annotations

import random

import msgspec
from hypothesis import given, note, settings
from hypothesis import strategies as st

from swarmbus.kit.model.cluster_specs import SchedulingConfig
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.liveness import is_task_active
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.transaction import build_update_op
from tests.support.seeds import limit_examples
from tests.support.simulated.convergence import MemorySwarm, a_service_spec

_replace = msgspec.structs.replace
REPLICAS = 6
PARALLELISM = 2
ACTIONS = 25


class Scenario:
    """A cluster that gains nodes."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.nodes_are_trusted = True
        self.swarm = MemorySwarm(1, seed=seed)
        cluster = self.swarm.state.cluster
        assert cluster is not None
        scheduling = SchedulingConfig(moves_max=PARALLELISM, moves_interval_s=5)
        self.swarm.write(build_update_op(_replace(cluster, spec=_replace(cluster.spec, scheduling=scheduling))))
        self.swarm.create_service(a_service_spec(replicas=REPLICAS, rebalance=True))
        self.swarm.settle()
        self.swarm.on_events.append(self._watch)

    def act(self) -> None:
        rng, swarm = self.rng, self.swarm
        match rng.randrange(6):
            case 0 if len(swarm.state.nodes) < 4:
                swarm.add_node(f"n{len(swarm.state.nodes) + 1}")
            case 1:
                # the node temporarily starts no tasks
                swarm.responsive_nodes ^= {NodeId(rng.choice(sorted(swarm.state.nodes)))}
            case 2:
                swarm.become_leader()
            case 3:
                swarm.behavior = lambda _: TaskState.FAILED
                swarm.advance_time(rng.uniform(0, 8))
                swarm.behavior = lambda _: None
                self.nodes_are_trusted = False
            case _:
                swarm.advance_time(rng.uniform(0, 8))

    def _watch(self, _events: list[ObjectChangeEvent]) -> None:
        assert {task.slot for task in self.swarm.running()} == set(range(1, REPLICAS + 1)), "a slot has no running task"
        assert len(self.swarm.tasks(where=is_task_active)) <= REPLICAS + PARALLELISM, (
            "too many tasks are moving concurrently"
        )

    def check(self) -> None:
        """Check that the nodes end up balanced, unless tasks have failed on some of them."""
        swarm = self.swarm
        swarm.responsive_nodes |= set(swarm.state.nodes)
        swarm.advance_time(400)
        counts = [sum(task.node_id == node for task in swarm.running()) for node in swarm.state.nodes]
        assert max(counts) - min(counts) <= 1 or not self.nodes_are_trusted


@settings(max_examples=limit_examples(100, ci=30))
@given(seed=st.integers(0, 2**32))
def test_every_replica_stays_running_during_rebalancing(seed: int) -> None:
    note(f"seed {seed}")
    scenario = Scenario(seed)
    for _ in range(ACTIONS):
        scenario.act()
    scenario.check()
