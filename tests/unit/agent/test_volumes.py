"""Tests for a node's cluster volumes: published when assigned, unpublished when unused, and reported until
acknowledged.
"""

from __future__ import annotations

from swarmbus.agent.core.volumes import RETRY_FIRST_S, RunStep, Step, VolumeMachine
from swarmbus.kit.messages.session import AssignedVolume
from swarmbus.kit.model.ids import VolumeId

V = VolumeId("v")
GIVEN = AssignedVolume(id=V, driver="shared", volume_id="their-v")


def published_machine() -> VolumeMachine:
    machine = VolumeMachine()
    machine.assign(full=True, given=(GIVEN,), removed=())
    assert machine.due(0.0, ()) == [RunStep(Step.UP, GIVEN)]
    assert machine.due(0.0, ()) == [], "only one step may be in progress"
    assert machine.path(V) == ""
    machine.done(V, Step.UP, "/here")
    return machine


def test_published_volume_has_path() -> None:
    machine = published_machine()
    assert machine.path(V) == "/here"
    assert machine.due(0.0, ()) == []
    assert machine.reports() == ()


def test_unused_volume_is_unpublished_and_reported_until_acknowledged() -> None:
    machine = published_machine()
    machine.assign(full=False, given=(), removed=(V,))
    assert machine.path(V) == ""
    assert machine.due(0.0, {V}) == [], "the volume must stay published while a task uses it"
    assert machine.due(0.0, ()) == [RunStep(Step.DOWN, GIVEN)]
    assert machine.reports() == ()
    machine.done(V, Step.DOWN)
    assert machine.reports() == (V,)
    machine.acknowledged((V,))
    assert machine.reports() == ()


def test_failed_volume_step_is_retried_with_backoff() -> None:
    machine = VolumeMachine()
    machine.assign(full=True, given=(GIVEN,), removed=())
    now = 0.0
    waits = []
    for _ in range(3):
        assert machine.due(now, ()) == [RunStep(Step.UP, GIVEN)]
        machine.failed(V, now)
        deadline = machine.deadline()
        assert deadline is not None
        waits.append(deadline - now)
        assert machine.due(now, ()) == []
        now = deadline
    assert waits[0] == RETRY_FIRST_S
    assert waits == sorted(waits)
    assert waits[0] < waits[-1]


def test_full_assignment_set_unpublishes_omitted_volumes() -> None:
    machine = published_machine()
    machine.assign(full=True, given=(), removed=())
    assert machine.due(0.0, ()) == [RunStep(Step.DOWN, GIVEN)]


def test_removal_of_unknown_volume_is_reported_immediately() -> None:
    machine = VolumeMachine()
    machine.assign(full=True, given=(), removed=(V,))
    assert machine.reports() == (V,)


def test_adopted_volume_is_republished_or_unpublished() -> None:
    machine = VolumeMachine()
    machine.adopt((GIVEN,))
    machine.assign(full=True, given=(), removed=(V,))
    assert machine.due(0.0, ()) == [RunStep(Step.DOWN, GIVEN)]
    again = VolumeMachine()
    again.adopt((GIVEN,))
    again.assign(full=True, given=(GIVEN,), removed=())
    assert again.due(0.0, ()) == [RunStep(Step.UP, GIVEN)]


def test_volume_reassigned_during_unpublish_is_published_afterward() -> None:
    machine = published_machine()
    machine.assign(full=False, given=(), removed=(V,))
    assert machine.due(0.0, ()) == [RunStep(Step.DOWN, GIVEN)]
    machine.assign(full=False, given=(GIVEN,), removed=())
    assert machine.path(V) == "", "a volume that is being unpublished must have no path"
    machine.done(V, Step.DOWN)
    assert machine.reports() == ()
    assert machine.due(0.0, ()) == [RunStep(Step.UP, GIVEN)]
