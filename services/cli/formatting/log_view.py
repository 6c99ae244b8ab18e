"""Prints log lines, prefixed with their task and node names, and merges several tasks' lines in chronological order.

Nodes send their lines concurrently. Existing lines are therefore buffered until they have all arrived, and then sorted.
New lines are printed as they arrive. Each task's lines stay in their original order, even if its node's clock jumps.
"""

from __future__ import annotations

import asyncio
import json
import math
from collections.abc import AsyncGenerator, Iterable, Mapping
from datetime import UTC, datetime
from operator import itemgetter

from msgspec.structs import replace

from swarmbus.cli.formatting.output import CommandOutput, replace_control_chars
from swarmbus.kit.messages.logs import LogBatch, LogLine
from swarmbus.kit.model.ids import NodeId, ServiceId, TaskId
from swarmbus.kit.model.states import LogStream
from swarmbus.kit.runtime.tasks import TaskOwner

BUFFER_BYTES_MAX = 64 << 20
"""If the buffer exceeds this size, its older half is sorted and printed early."""
LINE_BYTES = 200
"""Approximate memory overhead per line, in addition to its data."""
PAUSE_S = 0.3
"""When following logs, the existing lines are assumed to have all arrived after this long without a new line."""
BACKLOG_TIMEOUT_S = 2.0
"""When following logs, the maximum time to buffer existing lines for sorting. Some tasks never pause their output."""


class TaskLogPrinter:
    """Writes the standard output and standard error of tasks to the corresponding local streams."""

    def __init__(
        self,
        output: CommandOutput,
        *,
        services: Mapping[ServiceId, str],
        nodes: Mapping[NodeId, str],
        timestamps: bool,
        raw: bool,
        as_json: bool,
        resolve: bool,
        requests: bool,
    ) -> None:
        self.incomplete = False
        """True if any node failed to return its logs."""
        self._output = output
        self._services = services
        self._nodes = nodes
        self._timestamps = timestamps or requests
        self._requests = requests
        self._raw = raw
        self._as_json = as_json
        self._resolve = resolve
        self._width = 0

    def show(self, batch: LogBatch) -> None:
        if batch.recording == "started":
            self._output.print_to_stderr(
                "recording requests from now on, until an hour after the last `logs --requests`"
            )
        previous: LogStream | None = None
        for line in batch.lines:
            if self._as_json:
                self._output.print_task_output("", self._encode_json(line))
                continue
            # Flush when switching between stdout and stderr to preserve the order of lines, because both streams may go
            # to the same terminal or file.
            if line.stream is not previous:
                self._output.flush()
                previous = line.stream
            self._output.print_task_output(
                self._format_line_prefix(line), line.data + b"\n", is_error=line.stream is LogStream.STDERR
            )
        self._output.flush()
        for missing in batch.missing:
            self.incomplete = True
            lost = "its requests" if self._requests else "the lines of its tasks"
            self._output.print_error(f"no logs from {missing}", [f"the output above is missing {lost}"])
        for node in batch.unsearched:
            self._output.print_to_stderr(
                replace_control_chars(
                    f"warning: node {node} is unavailable, so its logs of removed tasks are not shown"
                )
            )

    def _encode_json(self, line: LogLine) -> bytes:
        fields = {
            "time": _format_timestamp(line.timestamp, "microseconds"),
            "service": self._get_service_name(line),
            "slot": line.slot,
            "task": "" if self._requests else line.task_id,
            "node": self._nodes.get(line.node_id, line.node_id),
            "stream": line.stream.value,
            "message": line.data.decode(errors="replace"),
        }
        return json.dumps(fields).encode() + b"\n"

    def _get_service_name(self, line: LogLine) -> str:
        return self._services.get(line.service_id) or (self._resolve and line.service_name) or line.service_id

    def _format_line_prefix(self, line: LogLine) -> str:
        when = _format_timestamp(line.timestamp, "milliseconds") + " " if self._timestamps else ""
        if self._raw:
            return when
        node = self._nodes.get(line.node_id, line.node_id)
        source = "router" if self._requests else line.slot or node
        name = replace_control_chars(f"{self._get_service_name(line)}.{source}@{node}")
        self._width = max(self._width, len(name))
        return f"{when}{name:<{self._width}} | "


def _format_timestamp(timestamp: float, precision: str) -> str:
    return datetime.fromtimestamp(timestamp, tz=UTC).isoformat(timespec=precision).replace("+00:00", "Z")


class LogSortBuffer:
    """Buffers lines for sorting. Only the last ``tail`` lines are retained, or all if ``tail`` is -1."""

    def __init__(self, tail: int) -> None:
        self._tail = tail
        self._buffer: list[tuple[float, LogLine]] = []
        self._bytes = 0
        self._latest: dict[TaskId, float] = {}

    def add(self, lines: Iterable[LogLine]) -> tuple[LogLine, ...]:
        """Buffer lines, and return any that must be printed early to limit memory use."""
        for line in lines:
            at = self._latest[line.task_id] = max(line.timestamp, self._latest.get(line.task_id, 0.0))
            self._buffer.append((at, line))
            self._bytes += len(line.data) + LINE_BYTES
        if self._bytes <= BUFFER_BYTES_MAX:
            return ()
        self._sort_and_trim_to_tail()
        return self._pop_oldest_lines(len(self._buffer) // 2 if self._tail < 0 else 0)

    def drain(self) -> tuple[LogLine, ...]:
        """Remove and return all buffered lines in order."""
        self._sort_and_trim_to_tail()
        return self._pop_oldest_lines(len(self._buffer))

    def _sort_and_trim_to_tail(self) -> None:
        self._buffer.sort(key=itemgetter(0))
        if self._tail >= 0:
            self._buffer = self._buffer[max(0, len(self._buffer) - self._tail) :]

    def _pop_oldest_lines(self, count: int) -> tuple[LogLine, ...]:
        popped, self._buffer = self._buffer[:count], self._buffer[count:]
        self._bytes = sum(len(line.data) + LINE_BYTES for _, line in self._buffer)
        return tuple(line for _, line in popped)


async def sort_by_time(
    batches: AsyncGenerator[LogBatch], *, tail: int, follow: bool, until: float = math.inf
) -> AsyncGenerator[LogBatch]:
    """Yield batches of lines in chronological order, along with the nodes whose logs are missing."""
    # With a tail of 0, nodes send only new lines, so the first batch of a followed log must not be trimmed.
    backlog = LogSortBuffer(-1 if follow and not tail else tail)
    async with TaskOwner("logs") as owner:
        pending = owner.spawn("next", _next_log_batch(batches))
        batch = await pending
        loop = asyncio.get_running_loop()
        deadline = loop.time() + BACKLOG_TIMEOUT_S
        while batch is not None:
            lines = backlog.add(line for line in batch.lines if line.timestamp < until)
            if lines or batch.missing or batch.unsearched or batch.recording:
                yield replace(batch, lines=lines)
            pending = owner.spawn("next", _next_log_batch(batches))
            if follow:
                await asyncio.wait({pending}, timeout=min(PAUSE_S, max(0.0, deadline - loop.time())))
                if not pending.done():
                    break
            batch = await pending
        yield LogBatch(lines=backlog.drain())
        while (batch := await pending) is not None:
            yield batch
            pending = owner.spawn("next", _next_log_batch(batches))


async def _next_log_batch(batches: AsyncGenerator[LogBatch]) -> LogBatch | None:
    return await anext(batches, None)
