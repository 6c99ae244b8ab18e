"""Tests for the updates and the task history of one-shot and periodic services."""

from __future__ import annotations

import pytest

from swarmbus.kit.model.liveness import is_task_active
from swarmbus.kit.model.objects import Task
from swarmbus.kit.model.specs import Global, Replicated, RestartPolicy, ServiceMode, UpdateConfig
from swarmbus.kit.model.states import FailureAction, RestartCondition, TaskState, UpdateOrder, UpdateState
from swarmbus.kit.model.workloads.completion import runs_to_completion
from tests.support.simulated.image_pulls import PullingSwarm

DAILY = RestartPolicy(delay_s=86400.0)
ON_FAILURE = RestartPolicy(condition=RestartCondition.ON_FAILURE)
NEVER = RestartPolicy(condition=RestartCondition.NONE)


def start(policy: RestartPolicy, history: int = 5, **fields: object) -> tuple[PullingSwarm, list[str]]:
    """Return a cluster whose tasks exit immediately, with an error for the image ``bad``, and the images that have run."""
    swarm, runs = PullingSwarm(history=history), dict[str, str]()
    images: list[str] = []

    def run(task: Task) -> TaskState:
        (image,) = swarm.images([task])
        if task.id not in runs:
            images.append(runs.setdefault(task.id, image))
        return TaskState.FAILED if image == "bad" else TaskState.COMPLETE

    swarm.behavior = run
    swarm.create_service(restart=policy, **fields)
    swarm.advance_time(60)
    return swarm, images


@pytest.mark.parametrize("policy", [DAILY, ON_FAILURE, NEVER])
@pytest.mark.parametrize("mode", [Replicated(replicas=2), Global()])
@pytest.mark.parametrize("order", list(UpdateOrder))
@pytest.mark.parametrize("history", [1, 5])
def test_update_runs_new_version_once_and_completes(
    policy: RestartPolicy, mode: ServiceMode, order: UpdateOrder, history: int
) -> None:
    swarm, runs = start(policy, history, mode=mode, update=UpdateConfig(order=order))
    for image in ("v2", "v3"):
        swarm.release(image)
        swarm.advance_time(10)
        assert swarm.get_update_state() is UpdateState.COMPLETED
    assert runs == ["v1", "v1", "v2", "v2", "v3", "v3"]


@pytest.mark.parametrize("policy", [DAILY, ON_FAILURE, NEVER])
@pytest.mark.parametrize("history", [1, 5])
def test_fixed_version_completes_after_failed_one(policy: RestartPolicy, history: int) -> None:
    swarm, _ = start(policy, history)
    swarm.release("bad")
    swarm.advance_time(120)
    assert swarm.get_update_state() is UpdateState.PAUSED
    assert runs_to_completion(swarm.service().spec, swarm.tasks()), "the reaper retains the completed task"
    swarm.release("v3")
    swarm.advance_time(10)
    assert swarm.get_update_state() is UpdateState.COMPLETED


@pytest.mark.parametrize("policy", [DAILY, ON_FAILURE, RestartPolicy()])
@pytest.mark.parametrize("history", [1, 5])
def test_exit_code_0_fails_update_when_previous_version_kept_running(policy: RestartPolicy, history: int) -> None:
    swarm = PullingSwarm(history=history)
    swarm.create_service(restart=policy)
    swarm.settle()
    swarm.behavior = lambda task: TaskState.COMPLETE
    swarm.release("v2")
    assert swarm.get_update_state() is UpdateState.PAUSED


def test_failed_migration_pauses_instead_of_running_previous_one_again() -> None:
    swarm, runs = start(NEVER, update=UpdateConfig(failure_action=FailureAction.ROLLBACK))
    swarm.release("bad")
    swarm.advance_time(60)
    assert (swarm.get_update_state(), runs) == (UpdateState.PAUSED, ["v1", "bad"])


def test_periodic_service_keeps_its_schedule_when_update_lacks_image() -> None:
    swarm, runs = start(DAILY, update=UpdateConfig(failure_action=FailureAction.ROLLBACK))
    swarm.release("typo")
    swarm.become_leader()
    swarm.advance_time(3600)
    assert (swarm.get_update_state(), runs) == (UpdateState.ROLLBACK_COMPLETED, ["v1"])
    swarm.advance_time(DAILY.delay_s)
    assert runs == ["v1", "v1"]


def test_periodic_runs_do_not_count_as_attempts() -> None:
    swarm, runs = start(RestartPolicy(delay_s=60, backoff_factor=2))
    swarm.advance_time(600)
    assert (len(runs), [task.attempt for task in swarm.tasks(where=is_task_active)]) == (12, [0])
