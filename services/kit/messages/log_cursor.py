"""Tracks the read position in logs, so that resubscribing doesn't repeat lines.

A client uses it after a leader change, and a leader uses it after a node reconnects.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from msgspec.structs import replace

from swarmbus.kit.messages.logs import LogLine, LogOptions
from swarmbus.kit.model.ids import TaskId


class LogCursor:
    def __init__(self) -> None:
        self._last: dict[TaskId, tuple[float, int]] = {}
        """For each task, the timestamp of its last line and the number of lines with that timestamp.

        The count is needed because lines that are written together share a timestamp.
        """
        self._replayed: dict[TaskId, tuple[float, int]] = {}

    def build_resume_options(self, options: LogOptions, tasks: Collection[TaskId] | None = None) -> LogOptions:
        """Return the options that resume the logs of these tasks, or of all tasks, from their last lines."""
        replayed = {task: last for task, last in self._last.items() if tasks is None or task in tasks}
        self._replayed |= replayed
        # Resume from a later time only when following logs. Otherwise, tasks are read one after another, so a task that
        # hasn't been read yet may have older lines.
        if not replayed or not options.follow:
            return options
        since = max(options.since, min(time for time, _ in replayed.values()))
        return replace(options, tail=-1, grep_tail=-1, since=since)

    def filter_new_lines(self, lines: Iterable[LogLine]) -> tuple[LogLine, ...]:
        """Return the lines, without those that were already received before resubscribing."""
        return tuple(filter(self._is_new_line, lines))

    def remove(self, task: TaskId) -> None:
        """Stop tracking a task that was removed."""
        self._last.pop(task, None)
        self._replayed.pop(task, None)

    def _is_new_line(self, line: LogLine) -> bool:
        known, count = self._replayed.get(line.task_id, (-1.0, 0))
        if line.timestamp < known:
            return False
        if line.timestamp == known and count:
            self._replayed[line.task_id] = known, count - 1
            return False
        last, count = self._last.get(line.task_id, (-1.0, 0))
        self._last[line.task_id] = line.timestamp, count + 1 if line.timestamp == last else 1
        return True
