"""The control loop that writes the task statuses that agents report to the store. Its work queue is keyed by task ID.

Each task's newest status waits in an inbox until it is written. The inbox isn't persisted, because agents report their
statuses again after a leader change.

The loop applies these rules:

- A status is accepted only from the task's node, and never moves a task to an earlier state.
- A terminal state is final. A node that was restored from an older snapshot doesn't have the task's outcome, and would
  otherwise overwrite it with a failure.
- A task that fails after it was instructed to stop, for example in a power loss, is recorded as shut down. It doesn't
  count as a failure of its service.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from swarmbus.dispatcher.core.planning.control_loop import AtomicWriteStep, Key, PlannerView, ReconcilePlan
from swarmbus.dispatcher.core.planning.time_slicing import Slices
from swarmbus.kit.errors import PermissionDenied
from swarmbus.kit.messages.input_limits import truncate_to_size_limit
from swarmbus.kit.messages.session import StatusUpdate
from swarmbus.kit.model.ids import NodeId, TaskId
from swarmbus.kit.model.objects import Task, TaskStatus
from swarmbus.kit.model.previous_release.status_compatibility import omit_unsupported_reason
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.status.reasons import ReasonCode
from swarmbus.kit.model.status.status_reasons import lacked_disk_space
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.tables import Table
from swarmbus.kit.state.view import StoreView

RAN_MIN_S = 0.001
"""The lowest ``ran_s`` of a task that was RUNNING. The value is the only sign that a task ran before its shutdown."""
_REPORTED_CODES = frozenset(
    {
        ReasonCode.EXITED, ReasonCode.OUT_OF_MEMORY, ReasonCode.NEVER_HEALTHY, ReasonCode.HOST_RESTARTED,
        ReasonCode.ENGINE_STOPPED, ReasonCode.ADDRESS_CHANGED, ReasonCode.PORT_ACCESS_CHANGED,
        ReasonCode.IMAGE_UNAVAILABLE, ReasonCode.NO_DISK_SPACE, ReasonCode.VOLUME_IN_USE, ReasonCode.HOST_VOLUME_DENIED,
        ReasonCode.DIRECTORY_MISSING, ReasonCode.DIRECTORY_LOST,
    }
)  # fmt: skip
"""The reasons that a node can report for a task. Only the leader sets the others."""


class TaskStatusLoop:
    """Collects the task statuses that agents report, and writes them to the store."""

    name = "statuses"
    tables: frozenset[Table] = frozenset()

    def __init__(self, applied_by: NodeId) -> None:
        self._applied_by = applied_by
        self._inbox: dict[TaskId, TaskStatus] = {}

    def load(self, view: PlannerView) -> list[Key]:
        self._inbox = {}
        return []

    def on_store_event(self, view: PlannerView, event: ObjectChangeEvent) -> Iterable[Key]:
        """Return no keys: store events don't affect this loop."""
        return ()

    def queue_status_updates(self, view: StoreView, node: NodeId, updates: Sequence[StatusUpdate]) -> list[TaskId]:
        """Queue a node's status report and return the tasks that it will change.

        Raises PermissionDenied, and queues nothing, if any task belongs to another node.
        """
        reported = [(each.task_id, truncate_to_size_limit(_without_invalid_reason(each.status))) for each in updates]
        accepted: list[TaskId] = []
        for task_id, status in reported:
            task = view.tasks.get(task_id)
            if task is None:
                continue
            if task.node_id != node:
                raise PermissionDenied(f"task {task.id} is not assigned to node {node}")
            if _is_newer_status(task.status, status):
                accepted.append(task.id)
        wanted = set(accepted)
        for task_id, status in reported:
            if task_id in wanted:
                known = self._inbox.get(task_id)
                if known is None or _is_newer_status(known, status):
                    self._inbox[task_id] = status
        return accepted

    def on_task_stored(self, event: ObjectChangeEvent) -> TaskId | None:
        """Process a stored task change. Return the task's ID if its pending status is now stored or obsolete."""
        task_id = TaskId(event.object.id)
        status = self._inbox.get(task_id)
        if status is None or (isinstance(event.new, Task) and _is_newer_status(event.new.status, status)):
            return None
        del self._inbox[task_id]
        return task_id

    def plan(self, view: PlannerView, keys: Sequence[Key], now: float) -> Slices[ReconcilePlan]:
        steps: list[AtomicWriteStep] = []
        for key in keys:
            yield
            status = self._inbox.get(TaskId(str(key)))
            task = view.tasks.get(TaskId(str(key)))
            if status is None or task is None or not _is_newer_status(task.status, status):
                continue  # The status is already written or obsolete. ``on_task_stored`` removes it from the inbox.
            merged = self._merge_status(task, status, now)
            steps.append(AtomicWriteStep(key=key, puts=(replace(task, status=merged),)))
        return ReconcilePlan(steps=steps)

    def _merge_status(self, task: Task, status: TaskStatus, now: float) -> TaskStatus:
        old = task.status
        if task.desired_state > TaskState.COMPLETE and status.state in {TaskState.FAILED, TaskState.REJECTED}:
            status = replace(
                status, state=TaskState.SHUTDOWN, reason=None if lacked_disk_space(status) else status.reason
            )
        same = status.state is old.state
        left_running = old.state is TaskState.RUNNING and not same
        return replace(
            status,
            applied_by=self._applied_by,
            applied_at=old.applied_at if same else now,
            ran_s=max(RAN_MIN_S, now - old.applied_at) if left_running else old.ran_s,
        )


def _without_invalid_reason(status: TaskStatus) -> TaskStatus:
    """Return a reported status without its reason, unless that describes an error and has a name as its subject."""
    if (reason := status.reason) is None:
        return status
    is_valid = status.error and reason.code in _REPORTED_CODES and not any(map(str.isspace, reason.subject))
    return replace(status, reason=omit_unsupported_reason(reason) if is_valid else None)


def _is_newer_status(old: TaskStatus, new: TaskStatus) -> bool:
    """Return whether the ``new`` status should replace the ``old`` one."""
    if old.state.terminal:
        return False
    if new.state is not old.state:
        return new.state > old.state
    blank = replace(new, applied_by=old.applied_by, applied_at=old.applied_at, ran_s=old.ran_s)
    return blank != old


def adds_backend(view: StoreView, update: StatusUpdate) -> bool:
    """Return whether an update is the first to report a task with ports as running."""
    if update.status.state is not TaskState.RUNNING or not update.status.ports:
        return False
    task = view.tasks.get(update.task_id)
    return task is not None and task.status.state < TaskState.RUNNING
