"""The progress of a service toward its desired state, as waits and releases report it."""

from __future__ import annotations

from enum import StrEnum

from swarmbus.kit.model.ids import NodeId, ServiceId, TaskId
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.value import Value

IDLE_S = 60.0
"""How long a service can make no progress for lack of a suitable node before waiting for it fails.

This gives new nodes time to join, and other tasks time to free capacity.
"""


class Stage(StrEnum):
    """A stage in a service's convergence."""

    WORKING = "working"
    VERIFYING = "verifying"
    """All tasks are running, and are monitored briefly to verify that they stay up."""
    CONVERGED = "converged"
    FAILED = "failed"
    """The service won't converge without intervention. ``message`` gives the reason."""
    AWAITING_PROMOTION = "awaiting_promotion"
    """A canary release is at a manual step. The update isn't complete until a user promotes it."""


class SlotProgress(Value):
    """The current task of one slot, or of one node for a global service."""

    slot: int
    node_id: NodeId | None = None
    task_id: TaskId
    state: TaskState
    current: bool = True
    """Whether the task runs the service's current task template. False until an update replaces the task."""
    reason: str = ""
    """The task's error, or else its status message. For a running task, any notable part of the status message."""
    has_failed: bool = False
    """Whether the task has failed, or retries a failed task."""


class Progress(Value):
    """A service's progress toward convergence."""

    service_id: ServiceId
    name: str
    stage: Stage
    done: int
    """The number of tasks in their desired state: running, or complete for jobs."""
    desired: int
    slots: tuple[SlotProgress, ...] = ()
    message: str = ""
    job: bool = False
    """Whether the service is a job, whose tasks run to completion."""
    notes: tuple[str, ...] = ()
    """Additional details about a failure."""
    failed_task: str = ""
    """A task whose last log lines may explain the failure."""
    has_finished: bool = False
    """Whether the service ran once, like a job: all tasks exited with code 0, as planned."""
    is_timed_out: bool = False
    """Whether the wait failed because the tasks run, but haven't become reachable."""

    @property
    def ended(self) -> bool:
        """Whether the service has converged, has failed, or waits for a user to promote its canary release."""
        return self.stage in {Stage.CONVERGED, Stage.FAILED, Stage.AWAITING_PROMOTION}
