"""Measures the CPU time of the leader's control loops per slot during a rolling update of a large service, in memory.

    python -m tests.bench.updates [tasks…]

The time per slot must not grow with the service's size. The harness's store and agents aren't measured.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable

from swarmbus.kit.model.specs import UpdateConfig
from swarmbus.kit.model.states import UpdateState
from tests.support.simulated.convergence import MemorySwarm

PARALLELISM = 100
NODES = 100


class Stopwatch:
    """Accumulates the CPU time of calls."""

    def __init__(self) -> None:
        self.seconds = 0.0

    def wrap[**P, ResultT](self, call: Callable[P, ResultT]) -> Callable[P, ResultT]:
        """Wrap a function so that its calls are timed."""

        def timed(*args: P.args, **kwargs: P.kwargs) -> ResultT:
            started_at = time.process_time()
            try:
                return call(*args, **kwargs)
            finally:
                self.seconds += time.process_time() - started_at

        return timed


def bench(tasks: int) -> float:
    """Return the control loops' CPU time per updated slot, in microseconds."""
    swarm = MemorySwarm(NODES)
    swarm.create_service(replicas=tasks)
    swarm.settle()
    watch = Stopwatch()
    swarm.plan = watch.wrap(swarm.plan)  # type: ignore[method-assign]
    swarm.planning.on_events_applied = watch.wrap(swarm.planning.on_events_applied)  # type: ignore[method-assign]
    swarm.set_image("web", "v2", UpdateConfig(parallelism=PARALLELISM, monitor_s=1.0))
    swarm.advance_time(2.0)
    status = swarm.service().update_status
    assert status is not None
    assert status.state is UpdateState.COMPLETED
    return 1e6 * watch.seconds / tasks


def main(*sizes: int) -> None:
    """Print the figures."""
    for tasks in sizes or (1000, 3000, 10_000):
        print(f"{tasks:7,} tasks: {bench(tasks):6.0f} µs in the control loops per slot")


if __name__ == "__main__":
    main(*(int(argument) for argument in sys.argv[1:]))
