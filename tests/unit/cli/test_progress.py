"""Tests for progress output without a terminal, as in CI."""

from __future__ import annotations

import io

from swarmbus.cli.formatting.output import CommandOutput
from swarmbus.cli.formatting.progress import PlainTextDisplay
from swarmbus.kit.convergence.tracker import Progress, SlotProgress, Stage
from swarmbus.kit.model.ids import ServiceId, TaskId
from swarmbus.kit.model.states import TaskState


def test_progress_prints_one_line_per_image_pull_and_per_distinct_failure() -> None:
    stderr = io.StringIO()
    lines = PlainTextDisplay(CommandOutput(io.StringIO(), stderr))
    pulls = [(TaskState.PREPARING, f"pulling app:1: {done} of 9 layers, {done}.5 MB") for done in range(9)]
    fails = [(state, "non-zero exit (1)") for state in (TaskState.READY, TaskState.ASSIGNED, TaskState.PREPARING)]
    for state, reason in (*pulls, *fails, (TaskState.READY, "non-zero exit (2)")):
        slot = SlotProgress(slot=1, task_id=TaskId("t"), state=state, reason=reason)
        lines.show(
            Progress(service_id=ServiceId("s"), name="web", stage=Stage.WORKING, done=0, desired=1, slots=(slot,))
        )
    assert stderr.getvalue().splitlines() == [
        "web: overall progress: 0 out of 1 tasks",
        "web: task 1 preparing: pulling app:1: 0 of 9 layers, 0.5 MB",
        "web: task 1 ready: non-zero exit (1)",
        "web: task 1 ready: non-zero exit (2)",
    ]
