"""Stores the logs of removed tasks in ``worker/logs``. ``core/log_retention.py`` decides what is deleted.

A task's log is copied through the driver contract just before the driver deletes it, so this works for every driver.

- ``TASK.NUMBER.log`` is a segment: the header's length, the header, and the compressed lines. It is written atomically.
- ``TASK.moved`` exists while a task of a service that moved to another stack is on this node.

Invariant: the limits are checked before each segment is written, so the archive never exceeds them.
"""

from __future__ import annotations

import asyncio
import os
import zlib
from collections.abc import AsyncGenerator, Iterable, Sequence
from contextlib import aclosing, suppress
from pathlib import Path

import msgspec
from msgspec.structs import replace

from swarmbus.agent.config import AgentSettings
from swarmbus.agent.core import log_retention
from swarmbus.agent.drivers.api import Controller, Line, SupportsLogs, Temporary
from swarmbus.agent.drivers.process.task_logs import LogTailBuffer
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.messages.logs import LogOptions
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.networking.network_rules import WITHOUT_ENGINE
from swarmbus.kit.model.objects import SpecVersion, Task
from swarmbus.kit.model.states import LogStream
from swarmbus.kit.model.text import describe_exception
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.files import make_directory, write_atomic
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.threads import await_completion
from swarmbus.kit.wire.codec import decode, encode

SEGMENT_BYTES_MAX = 512 << 10
"""The usual size of a segment before compression."""
ENGINE_LINES_MAX = 1_000_000
"""The number of lines that are copied from the end of a container's log, which the engine may never have rotated."""
COPIES_MAX = 4
"""The number of logs that are copied concurrently."""
STALL_TIMEOUT_S = 60.0
"""A copy is abandoned if the driver returns no lines for this long, so that the task can still be removed."""
SWEEP_INTERVAL_S = 60.0
_LINE_OVERHEAD_BYTES = 20
_LENGTH_BYTES = 2
_SEGMENT_SUFFIX = ".log"
_MOVED_SUFFIX = ".moved"
_ROWS = msgspec.msgpack.Decoder(list[tuple[float, LogStream, bytes, bool]])


class LogArchive:
    def __init__(self, settings: AgentSettings, clock: Clock) -> None:
        self._directory = settings.state_dir / "worker" / "logs"
        self._age_s = settings.task_log_age_s
        self._size_bytes_max = settings.task_log_size_bytes
        self._clock = clock
        self._log = Log("logs")
        self._segments: dict[TaskId, list[log_retention.LogSegment]] = {}
        self._moved: set[TaskId] = set()
        self._used_bytes = 0
        self._count = 0
        self._is_disk_low = False
        self._writing = asyncio.Lock()
        self._copies = asyncio.Semaphore(COPIES_MAX)

    async def load(self) -> None:
        """Read the headers of the stored segments."""
        for segment in sorted(await asyncio.to_thread(_read_headers, self._directory), key=lambda each: each.number):
            self._add_to_index(segment)
        self._moved = {TaskId(path.stem) for path in self._directory.glob(f"*{_MOVED_SUFFIX}")}

    async def run(self) -> None:
        while True:
            await self.delete_expired()
            await asyncio.sleep(SWEEP_INTERVAL_S)

    async def delete_expired(self) -> None:
        """Delete expired segments, and release space if other files have filled the disk."""
        if self._segments:
            try:
                async with self._writing:
                    await self._enforce_limits(None)
            except OSError as error:
                self._log.warning("failed to delete logs of removed tasks", reason=str(error))

    def record_stack_changes(self, task_ids: Iterable[TaskId]) -> None:
        """Record that the services of these tasks are in other stacks than the ones in the tasks' specs."""
        for task_id in task_ids:
            self._moved.add(task_id)
            try:
                make_directory(self._directory)
                (self._directory / f"{task_id}{_MOVED_SUFFIX}").touch(0o600)
            except OSError as error:
                self._log.warning("failed to record that task moved to another stack", task=task_id, reason=str(error))

    def describe_source(self, task: Task, spec: SpecVersion) -> log_retention.LogSource:
        return log_retention.describe_log_source(task, spec, has_changed_stack=task.id in self._moved)

    def list_tasks(self) -> list[tuple[log_retention.LogSource, float]]:
        """Return each task that has an unexpired log, with the time of its last line."""
        newest = (own[-1] for own in self._segments.values())
        expired_before = self._clock.wall() - self._age_s
        return [(each.source, each.last_at) for each in newest if each.last_at >= expired_before]

    def find_source(self, task_id: TaskId) -> log_retention.LogSource | None:
        return self._segments[task_id][-1].source if task_id in self._segments else None

    async def read(self, task_id: TaskId, options: LogOptions) -> AsyncGenerator[tuple[Line, ...]]:
        """Yield a task's unexpired lines in batches. ``follow`` has no effect."""
        since = max(options.since, self._clock.wall() - self._age_s)
        streams = options.streams or tuple(LogStream)
        segments = [each for each in self._segments.get(task_id, ()) if each.last_at >= since]
        remaining = sum(each.lines for each in segments)
        last = LogTailBuffer(options.tail) if 0 <= options.tail < remaining else None
        for segment in segments:
            remaining -= segment.lines
            if last is not None and remaining > options.tail and len(set(streams)) == len(LogStream):
                continue
            stored = await asyncio.to_thread(_read_lines, self._get_path(segment), segment)
            lines = tuple(line for line in stored if line.timestamp >= since and line.stream in streams)
            if last is not None:
                last.add(lines)
            elif lines:
                yield lines
        if last is not None and (lines := last.lines()):
            yield lines

    async def save(self, task: Task, spec: SpecVersion, controller: Controller, *, may_retry: bool = False) -> None:
        """Copy the log of a task that has exited. A repeated call copies only the lines that aren't stored yet.

        A failure is logged, because it must not prevent the task's removal. With ``may_retry``, Temporary is raised.
        """
        if self._age_s and self._size_bytes_max and isinstance(controller, SupportsLogs):
            tail = -1 if spec.task.driver in WITHOUT_ENGINE else ENGINE_LINES_MAX
            options = LogOptions(tail=tail, since=max(0.0, self._clock.wall() - self._age_s))
            try:
                async with self._copies, aclosing(controller.logs(options)) as batches:
                    await self._copy_lines(self.describe_source(task, spec), batches)
            except Exception as error:
                if may_retry and isinstance(error, Temporary):
                    raise
                reason = describe_exception(error)
                self._log.warning("failed to retain log of removed task", task=task.id, reason=reason)

    def discard_stack_change(self, task_id: TaskId) -> None:
        """Delete the record of ``record_stack_changes`` after the task was removed."""
        if task_id in self._moved:
            self._moved.remove(task_id)
            with suppress(OSError):
                (self._directory / f"{task_id}{_MOVED_SUFFIX}").unlink()

    async def _copy_lines(self, source: log_retention.LogSource, batches: AsyncGenerator[tuple[Line, ...]]) -> None:
        stored_until = max((each.last_at for each in self._segments.get(source.task_id, ())), default=-1.0)
        segment_bytes = min(SEGMENT_BYTES_MAX, max(log_retention.BLOCK_BYTES, self._size_bytes_max // 16))
        lines: list[Line] = []
        size = 0
        while batch := await _read_next_batch(batches):
            for line in batch:
                if line.timestamp <= stored_until:
                    continue
                # Prefer to end an archive file where the timestamp changes. An interrupted copy resumes after the last
                # stored timestamp, so it would miss other lines with that same timestamp.
                if size >= segment_bytes and (line.timestamp > lines[-1].timestamp or size >= 4 * segment_bytes):
                    await self._write_segment(source, lines)
                    lines, size = [], 0
                lines.append(line)
                size += len(line.data) + _LINE_OVERHEAD_BYTES
        if lines:
            await self._write_segment(source, lines)

    async def _write_segment(self, source: log_retention.LogSource, lines: Sequence[Line]) -> None:
        rows = msgspec.msgpack.encode([(line.timestamp, line.stream, line.data, line.unfinished) for line in lines])
        body = await asyncio.to_thread(zlib.compress, rows, 1)
        async with self._writing:
            earlier = self._segments.get(source.task_id)
            segment = log_retention.LogSegment(
                source=source,
                number=earlier[-1].number + 1 if earlier else 1,
                last_at=max(line.timestamp for line in lines),
                lines=sum(not line.unfinished for line in lines),
                size_bytes=self._size_bytes_max,
            )
            file_bytes = _LENGTH_BYTES + len(encode(segment)) + len(body)
            segment = replace(
                segment, size_bytes=-(-file_bytes // log_retention.BLOCK_BYTES) * log_retention.BLOCK_BYTES
            )
            make_directory(self._directory)
            if await self._enforce_limits(segment):
                # Update the index even if this coroutine is canceled, because the thread writes the file regardless.
                written = asyncio.get_running_loop().run_in_executor(
                    None, _write_file, self._get_path(segment), segment, body
                )
                try:
                    await await_completion(written)
                finally:
                    if written.done() and written.exception() is None:
                        self._add_to_index(segment)

    async def _enforce_limits(self, new: log_retention.LogSegment | None) -> bool:
        """Delete segments until the limits hold, counting one that is about to be written. Return whether it fits."""
        disk = await asyncio.to_thread(os.statvfs, self._directory)
        budget = log_retention.compute_size_budget(
            self._size_bytes_max,
            used_bytes=self._used_bytes,
            free_bytes=disk.f_bavail * disk.f_frsize,
            disk_bytes=disk.f_blocks * disk.f_frsize,
        )
        is_over_budget = self._used_bytes + (0 if new is None else new.size_bytes) > budget
        if new is not None and not is_over_budget and self._count < log_retention.SEGMENTS_MAX:
            return True
        if is_over_budget and budget < self._size_bytes_max and not self._is_disk_low:
            self._log.warning("deleting logs of removed tasks early because the disk is almost full")
        self._is_disk_low = budget < self._size_bytes_max and (is_over_budget or self._is_disk_low)
        segments = [*own for own in self._segments.values()] + ([] if new is None else [new])
        deleted = log_retention.select_segments_to_delete(
            segments, expired_before=self._clock.wall() - self._age_s, budget_bytes=budget
        )
        for segment in deleted:
            if segment is not new:
                self._get_path(segment).unlink(missing_ok=True)
                self._remove_from_index(segment)
                await asyncio.sleep(0)
        return new not in deleted

    def _add_to_index(self, segment: log_retention.LogSegment) -> None:
        self._segments.setdefault(segment.source.task_id, []).append(segment)
        self._used_bytes, self._count = self._used_bytes + segment.size_bytes, self._count + 1

    def _remove_from_index(self, segment: log_retention.LogSegment) -> None:
        own = self._segments[segment.source.task_id]
        own.remove(segment)
        if not own:
            del self._segments[segment.source.task_id]
        self._used_bytes, self._count = self._used_bytes - segment.size_bytes, self._count - 1

    def _get_path(self, segment: log_retention.LogSegment) -> Path:
        return self._directory / f"{segment.source.task_id}.{segment.number}{_SEGMENT_SUFFIX}"


async def _read_next_batch(batches: AsyncGenerator[tuple[Line, ...]]) -> tuple[Line, ...]:
    async with asyncio.timeout(STALL_TIMEOUT_S):
        return await anext(batches, None) or ()


def _write_file(path: Path, segment: log_retention.LogSegment, body: bytes) -> None:
    header = encode(segment)
    try:
        write_atomic(path, len(header).to_bytes(_LENGTH_BYTES) + header + body)
    except OSError:
        _delete_partial_files(path.parent)
        raise


def _delete_partial_files(directory: Path) -> None:
    for path in directory.glob(".tmp-*"):
        with suppress(OSError):
            path.unlink()


def _read_headers(directory: Path) -> Iterable[log_retention.LogSegment]:
    """Return the headers of a directory's segments, and delete the files that are partial or have no valid header."""
    _delete_partial_files(directory)
    found: list[log_retention.LogSegment] = []
    for path in directory.glob(f"*{_SEGMENT_SUFFIX}"):
        try:
            with path.open("rb") as file:
                found.append(decode(log_retention.LogSegment, file.read(int.from_bytes(file.read(_LENGTH_BYTES)))))
        except (OSError, SwarmError) as error:
            Log("logs").warning("deleting unreadable log file", path=str(path), reason=str(error))
            with suppress(OSError):
                path.unlink()
    return found


def _read_lines(path: Path, segment: log_retention.LogSegment) -> list[Line]:
    """Return a segment's lines, none if it was just deleted, or a notice if it is damaged."""
    try:
        data = path.read_bytes()
        rows = _ROWS.decode(zlib.decompress(data[_LENGTH_BYTES + int.from_bytes(data[:_LENGTH_BYTES]) :]))
    except FileNotFoundError:
        return []
    except zlib.error, msgspec.DecodeError:
        notice = f"[{segment.lines} lines of output are missing here: the log file is damaged]"
        return [Line(segment.last_at, LogStream.STDERR, notice.encode())]
    return [Line(*row) for row in rows]
