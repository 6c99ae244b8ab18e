"""Queues the task statuses that the agent reports to the leader's dispatcher.

The latest status of each task is sent in batches until it is acknowledged.

This module does no I/O. Only one batch is in flight at a time. If the queue has been idle, a new status is sent
immediately. After each batch, the next one is delayed by ``COALESCE_S``, so that a burst of changes produces few
messages.
"""

from __future__ import annotations

import msgspec

from swarmbus.kit.messages.input_limits import truncate_to_size_limit
from swarmbus.kit.messages.session import StatusUpdate
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.objects import TaskStatus

COALESCE_S = 0.03
RETRY_DELAY_S = 0.5
"""Delay before resending statuses that the leader didn't store in time."""
BATCH_MAX = 500
"""Maximum number of statuses per message. At about 200 bytes each, they are far below the frame size limit."""
BATCH_BYTES_MAX = 1 << 20
"""Maximum size of a batch, which is reached when many tasks fail with long errors.

Other statuses wait for the next batch.
"""
_encode = msgspec.msgpack.Encoder().encode


class StatusReportQueue:
    def __init__(self) -> None:
        self._waiting: dict[TaskId, TaskStatus] = {}
        self._in_flight: dict[TaskId, TaskStatus] = {}
        self._next_at = 0.0

    def put(self, task_id: TaskId, status: TaskStatus) -> None:
        """Queue a task status, truncated to the size limits of the cluster store.

        It replaces an older status of the same task, and is ignored if it isn't newer.
        """
        status = truncate_to_size_limit(status)
        known = self._waiting.get(task_id) or self._in_flight.get(task_id)
        if known is not None and (status == known or status.state < known.state):
            return
        self._waiting[task_id] = status

    def next_send_time(self) -> float | None:
        """Return the monotonic time at which the next batch may be sent, or None if the queue is empty or a batch is in
        flight.
        """
        return self._next_at if self._waiting and not self._in_flight else None

    def next_batch(self, now: float) -> tuple[StatusUpdate, ...]:
        """Return the next batch and mark it as in flight. The batch is empty if nothing may be sent now."""
        deadline = self.next_send_time()
        if deadline is None or now < deadline:
            return ()
        size = 0
        for task_id in list(self._waiting)[:BATCH_MAX]:
            size += len(_encode(self._waiting[task_id]))
            if size > BATCH_BYTES_MAX:
                break
            self._in_flight[task_id] = self._waiting.pop(task_id)
        return tuple(StatusUpdate(task_id=task_id, status=status) for task_id, status in self._in_flight.items())

    def acknowledged(self, now: float) -> None:
        """Record that the in-flight batch was stored."""
        self._in_flight.clear()
        self._next_at = now + COALESCE_S

    def on_batch_timed_out(self, now: float) -> None:
        """Record that the leader didn't store the in-flight batch in time.

        The batch is resent after ``RETRY_DELAY_S``, together with any newer statuses.
        """
        self.lost()
        self._next_at = now + RETRY_DELAY_S

    def lost(self) -> None:
        """Record that delivery of the in-flight batch is unknown.

        Its statuses are resent unless newer ones replace them.
        """
        self._waiting = {**self._in_flight, **self._waiting}
        self._in_flight.clear()
