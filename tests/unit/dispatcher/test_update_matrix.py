"""Tests that every kind of update, with and without failures, has the same outcome whether or not the leader changes
during it.
"""

from __future__ import annotations

from itertools import product

import pytest
from msgspec.structs import replace

from swarmbus.kit.model.objects import Task
from swarmbus.kit.model.specs import Global, Replicated, RestartPolicy, ServiceMode, UpdateConfig
from swarmbus.kit.model.states import FailureAction, TaskState, UpdateOrder, UpdateState
from tests.support.simulated.convergence import MemorySwarm, a_service_spec

REPLICAS = 4
IDLE_S = 10.0
"""Twice the update's longest timer. After this long without a write, more leaders would only load the same state."""
MATRIX = list(
    product(
        (Replicated(replicas=REPLICAS), Global()),
        list(UpdateOrder),
        (1, 2, 0),
        list(FailureAction),
        ("none", "some", "all"),
    )
)


def run(
    mode: ServiceMode, order: UpdateOrder, parallelism: int, action: FailureAction, failing: str, *, changes: bool
) -> tuple[UpdateState, list[str]]:
    """Return the final update state and the images running at that point."""
    swarm = MemorySwarm(REPLICAS)
    config = UpdateConfig(parallelism=parallelism, order=order, failure_action=action, monitor_s=5)
    swarm.create_service(a_service_spec(mode=mode, restart=RestartPolicy(delay_s=1, max_attempts=2), update=config))
    swarm.settle()

    def behave(task: Task) -> TaskState | None:
        bad = swarm.images([task]) == ["v2"] and (failing == "all" or (failing == "some" and _is_picked(swarm, task)))
        return TaskState.FAILED if bad else None

    swarm.behavior = behave
    swarm.set_image("web", "v2", config)
    changed_at = swarm.now
    for _ in range(60):
        version = swarm.state.version
        if changes and swarm.now - changed_at <= IDLE_S:
            swarm.plan()
            swarm.become_leader()
        swarm.advance_time(2)
        if swarm.state.version != version:
            changed_at = swarm.now
    status = swarm.service().update_status
    assert status is not None
    return status.state, sorted(swarm.images(swarm.running()))


def _is_picked(swarm: MemorySwarm, task: Task) -> bool:
    """Return True for tasks in the second slot, which is the slot that fails."""
    return task.slot == 2 or (task.slot == 0 and task.node_id == "n2")


@pytest.mark.parametrize(("mode", "order", "parallelism", "action", "failing"), MATRIX)
def test_update_outcome_is_independent_of_leader_changes(
    mode: ServiceMode, order: UpdateOrder, parallelism: int, action: FailureAction, failing: str
) -> None:
    single_leader = run(mode, order, parallelism, action, failing, changes=False)
    state, images = single_leader
    if failing == "none":
        assert single_leader == (UpdateState.COMPLETED, ["v2"] * REPLICAS)
    elif action is FailureAction.ROLLBACK:
        assert single_leader == (UpdateState.ROLLBACK_COMPLETED, ["v1"] * REPLICAS)
    elif action is FailureAction.PAUSE:
        assert state is UpdateState.PAUSED
        assert images.count("v1") + images.count("v2") >= REPLICAS - max(parallelism or REPLICAS, 1)
    else:
        assert state is UpdateState.COMPLETED
        old_task_survives = order is UpdateOrder.START_FIRST
        expected = {"none": REPLICAS, "some": REPLICAS - 1, "all": 0}[failing]
        assert images.count("v2") == expected
        assert images.count("v1") == (REPLICAS - expected if old_task_survives else 0)
    changing_leaders = run(mode, order, parallelism, action, failing, changes=True)
    assert changing_leaders[0] is state
    assert changing_leaders == single_leader or action is FailureAction.PAUSE, (
        "only a paused update may depend on timing"
    )


def test_late_failure_does_not_pause_rollback() -> None:
    swarm = MemorySwarm(2)
    swarm.create_service(replicas=4)
    swarm.settle()
    swarm.update_service("web", replace(swarm.service().spec, rollback=UpdateConfig(delay_s=30)))
    swarm.set_image("web", "v2")
    swarm.advance_time(60)
    swarm.update_service("web", rollback=True)
    swarm.advance_time(20)
    (restored,) = [task for task in swarm.running() if swarm.images([task]) == ["v1"]]
    swarm.end_task(restored, TaskState.FAILED)
    swarm.settle()
    assert swarm.service().update_status.state is UpdateState.ROLLBACK_STARTED


@pytest.mark.parametrize(
    ("after_s", "end", "ratio", "expected"),
    [
        (3, TaskState.FAILED, 0, UpdateState.PAUSED),
        (20, TaskState.FAILED, 0, UpdateState.PAUSED),
        (20, TaskState.FAILED, 0.25, UpdateState.UPDATING),
        (20, TaskState.COMPLETE, 0, UpdateState.UPDATING),
    ],
)
def test_new_task_failure_counts_until_update_completes(
    after_s: float, end: TaskState, ratio: float, expected: UpdateState
) -> None:
    swarm = MemorySwarm(2)
    swarm.create_service(replicas=4)
    swarm.settle()
    swarm.set_image("web", "v2", UpdateConfig(monitor_s=10, delay_s=30, max_failure_ratio=ratio))
    swarm.advance_time(after_s)
    (new,) = [task for task in swarm.running() if swarm.images([task]) == ["v2"]]
    swarm.end_task(new, end)
    swarm.settle()
    assert swarm.service().update_status.state is expected
