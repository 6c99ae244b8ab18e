"""The progress lines of an application's release."""

from __future__ import annotations

from io import StringIO

from msgspec.structs import replace

from swarmbus.cli.formatting.output import CommandOutput
from swarmbus.cli.stack.brief_progress import BriefDisplay
from swarmbus.kit.model.ids import ServiceId, TaskId
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.status.progress import Progress, SlotProgress, Stage


def test_brief_progress_prints_each_delay_once_and_no_routine_step() -> None:
    err = StringIO()
    display = BriefDisplay(CommandOutput(err=err))
    routine = Progress(service_id=ServiceId("s"), name="web", stage=Stage.WORKING, done=0, desired=1)
    slot = SlotProgress(slot=1, task_id=TaskId("t"), state=TaskState.PENDING, reason="no suitable node")
    delayed, idle_job = replace(routine, slots=(slot,)), replace(routine, job=True, desired=0)
    for progress in routine, delayed, delayed, idle_job, replace(routine, stage=Stage.CONVERGED, done=1):
        display.show(progress)
    assert err.getvalue() == "web: task 1 pending: no suitable node\n"
