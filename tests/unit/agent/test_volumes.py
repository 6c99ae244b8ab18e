"""Tests for a node's cluster volumes: published when assigned, unpublished when unused, and reported until
acknowledged.
"""

from __future__ import annotations

from swarmbus.agent.core.volumes import RETRY_FIRST_S, RunSetupOrTeardown, SetupOrTeardown, VolumeStateMachine
from swarmbus.kit.messages.session import AssignedVolume
from swarmbus.kit.model.ids import VolumeId

V = VolumeId("v")
GIVEN = AssignedVolume(id=V, driver="shared", volume_id="their-v")


def published_machine() -> VolumeStateMachine:
    machine = VolumeStateMachine()
    machine.assign(full=True, given=(GIVEN,), removed=())
    assert machine.start_due_steps(0.0, ()) == [RunSetupOrTeardown(SetupOrTeardown.UP, GIVEN)]
    assert machine.start_due_steps(0.0, ()) == [], "only one step may be in progress"
    assert machine.path(V) == ""
    machine.on_step_succeeded(V, SetupOrTeardown.UP, "/here")
    return machine


def test_published_volume_has_path() -> None:
    machine = published_machine()
    assert machine.path(V) == "/here"
    assert machine.start_due_steps(0.0, ()) == []
    assert machine.get_pending_unpublish_reports() == ()


def test_unused_volume_is_unpublished_and_this_is_reported_until_leader_acknowledges() -> None:
    machine = published_machine()
    machine.assign(full=False, given=(), removed=(V,))
    assert machine.path(V) == ""
    assert machine.start_due_steps(0.0, {V}) == [], "the volume must stay published while a task uses it"
    assert machine.start_due_steps(0.0, ()) == [RunSetupOrTeardown(SetupOrTeardown.DOWN, GIVEN)]
    assert machine.get_pending_unpublish_reports() == ()
    machine.on_step_succeeded(V, SetupOrTeardown.DOWN, path="")
    assert machine.get_pending_unpublish_reports() == (V,)
    machine.on_reports_acknowledged((V,))
    assert machine.get_pending_unpublish_reports() == ()


def test_failed_volume_publish_is_retried_with_backoff() -> None:
    machine = VolumeStateMachine()
    machine.assign(full=True, given=(GIVEN,), removed=())
    now = 0.0
    waits = []
    for _ in range(3):
        assert machine.start_due_steps(now, ()) == [RunSetupOrTeardown(SetupOrTeardown.UP, GIVEN)]
        machine.on_step_failed(V, now)
        deadline = machine.deadline()
        assert deadline is not None
        waits.append(deadline - now)
        assert machine.start_due_steps(now, ()) == []
        now = deadline
    assert waits[0] == RETRY_FIRST_S
    assert waits == sorted(waits)
    assert waits[0] < waits[-1]


def test_volumes_missing_from_full_assignment_set_are_unpublished() -> None:
    machine = published_machine()
    machine.assign(full=True, given=(), removed=())
    assert machine.start_due_steps(0.0, ()) == [RunSetupOrTeardown(SetupOrTeardown.DOWN, GIVEN)]


def test_unknown_volume_is_reported_as_unpublished_immediately_when_removed() -> None:
    machine = VolumeStateMachine()
    machine.assign(full=True, given=(), removed=(V,))
    assert machine.get_pending_unpublish_reports() == (V,)


def test_agent_republishes_volume_after_restart_only_if_it_is_still_assigned() -> None:
    machine = VolumeStateMachine()
    machine.restore_recorded_volumes((GIVEN,))
    machine.assign(full=True, given=(), removed=(V,))
    assert machine.start_due_steps(0.0, ()) == [RunSetupOrTeardown(SetupOrTeardown.DOWN, GIVEN)]
    again = VolumeStateMachine()
    again.restore_recorded_volumes((GIVEN,))
    again.assign(full=True, given=(GIVEN,), removed=())
    assert again.start_due_steps(0.0, ()) == [RunSetupOrTeardown(SetupOrTeardown.UP, GIVEN)]


def test_volume_reassigned_during_unpublish_is_published_afterward() -> None:
    machine = published_machine()
    machine.assign(full=False, given=(), removed=(V,))
    assert machine.start_due_steps(0.0, ()) == [RunSetupOrTeardown(SetupOrTeardown.DOWN, GIVEN)]
    machine.assign(full=False, given=(GIVEN,), removed=())
    assert machine.path(V) == "", "a volume that is being unpublished must have no path"
    machine.on_step_succeeded(V, SetupOrTeardown.DOWN, path="")
    assert machine.get_pending_unpublish_reports() == ()
    assert machine.start_due_steps(0.0, ()) == [RunSetupOrTeardown(SetupOrTeardown.UP, GIVEN)]
