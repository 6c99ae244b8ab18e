"""A task's log files: numbered segments of raw output, each with an index of timestamps and streams.

- ``log.000001`` contains the task's standard output and error, in the order in which taskd read them.
- ``log.000001.index`` has one record for each chunk that taskd read: the wall-clock time in seconds, the chunk's end
  offset in the segment, and the stream.

taskd writes the files, and the process driver reads them. When a segment is full, the next number is opened and the
oldest segment is deleted. Segments are never renamed, so a reader can track its position by number. A chunk is written
before its index record. If a crash leaves a chunk without a record, the chunk is treated as standard output.
"""

from __future__ import annotations

import errno
import os
import struct
from contextlib import suppress

RECORD = struct.Struct("<dQB7x")
STDOUT = 1
STDERR = 2
_PREFIX = "log."
_INDEX = ".index"
_DIGITS = 6
_CHUNK_BYTES = 256 << 10


def segment_file_name(number: int) -> str:
    return f"{_PREFIX}{number:0{_DIGITS}}"


def index_file_name(number: int) -> str:
    return segment_file_name(number) + _INDEX


def list_segment_numbers(directory: str) -> list[int]:
    """Return the numbers of the existing segments, oldest first."""
    try:
        names = os.listdir(directory)
    except FileNotFoundError:
        return []
    return sorted(
        int(name[len(_PREFIX) :]) for name in names if name.startswith(_PREFIX) and name[len(_PREFIX) :].isdigit()
    )


class LogWriter:
    """Moves a task's output from its pipes to its segments, using splice if the file system supports it."""

    def __init__(self, directory: str, *, bytes_max: int, files_max: int) -> None:
        self._directory = directory
        self._bytes_max = bytes_max
        self._files_max = files_max
        self._can_splice = True
        self.dropped_bytes = 0
        self._unreported_bytes = 0
        """Bytes that were dropped since the last notice in the log."""
        self._last_stream = STDOUT
        numbers = list_segment_numbers(directory)
        self._open_segment(numbers[-1] if numbers else 1)
        self._repair_index()

    @property
    def current_segment_number(self) -> int:
        """The number of the segment that is being written."""
        return self._number

    @property
    def records(self) -> int:
        return self._records

    def write_chunk_from_pipe(self, pipe: int, stream: int, now: float) -> int:
        """Move one chunk from a non-blocking pipe. Return its size, or 0 if the pipe is empty.

        If the write fails, as on a full disk, the chunk is dropped and counted, because a task must not block on its
        log. A notice is added to the log as soon as it is writable again.
        """
        try:
            if self._size >= self._bytes_max:
                self._rotate()
            self.write_dropped_output_notice(now)
            count = self._splice_from_pipe(pipe) if self._can_splice else self._copy_from_pipe(pipe)
        except BlockingIOError:
            return 0
        except OSError:
            return self._discard_from_pipe(pipe)
        if count:
            self._size += count
            self._write_index_record(now, stream)
        return count

    def write_dropped_output_notice(self, now: float) -> None:
        """Write a notice if output was dropped. Raises OSError while the disk is full."""
        if not self._unreported_bytes:
            return
        if self._size and os.pread(self._data, 1, self._size - 1) != b"\n":
            # End the current line first, so that output after the dropped bytes isn't joined to it.
            self._append(b"\n", self._last_stream, now)
        text = f"[{self._unreported_bytes} bytes of output are missing here: the disk was full]\n"
        self._append(text.encode(), STDERR, now)
        self._unreported_bytes = 0

    def _append(self, data: bytes, stream: int, now: float) -> None:
        if os.pwrite(self._data, data, self._size) < len(data):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        self._size += len(data)
        self._write_index_record(now, stream)

    def close(self) -> None:
        os.close(self._data)
        os.close(self._records_file)

    def _splice_from_pipe(self, pipe: int) -> int:
        try:
            return os.splice(
                pipe, self._data, self._next_chunk_size(), offset_dst=self._size, flags=os.SPLICE_F_NONBLOCK
            )
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
            self._can_splice = False
            return self._copy_from_pipe(pipe)

    def _copy_from_pipe(self, pipe: int) -> int:
        data = os.read(pipe, self._next_chunk_size())
        written = 0
        try:
            while written < len(data):
                written += os.pwrite(self._data, data[written:], self._size + written)
        except OSError:
            self._count_dropped_bytes(len(data) - written)
        return written

    def _next_chunk_size(self) -> int:
        # Return at least 1, because a notice about dropped output may already have filled the current log file.
        return max(1, min(_CHUNK_BYTES, self._bytes_max - self._size))

    def _discard_from_pipe(self, pipe: int) -> int:
        try:
            count = len(os.read(pipe, _CHUNK_BYTES))
        except BlockingIOError:
            return 0
        self._count_dropped_bytes(count)
        return count

    def _count_dropped_bytes(self, dropped_bytes: int) -> None:
        self.dropped_bytes += dropped_bytes
        self._unreported_bytes += dropped_bytes

    def _write_index_record(self, now: float, stream: int) -> None:
        self._last_stream = stream
        try:
            os.pwrite(self._records_file, RECORD.pack(now, self._size, stream), self._records * RECORD.size)
        except OSError:
            # Ignore the failure to write the index record. The next index record that is written also covers this
            # chunk's bytes.
            return
        self._records += 1

    def _open_segment(self, number: int) -> None:
        flags = os.O_RDWR | os.O_CREAT | os.O_CLOEXEC
        data = os.open(f"{self._directory}/{segment_file_name(number)}", flags, 0o600)
        try:
            self._records_file = os.open(f"{self._directory}/{index_file_name(number)}", flags, 0o600)
        except OSError:
            # Delete the new, empty segment. Otherwise, a restarted taskd would try to open it, and would exit if the
            # disk is still full.
            if not os.fstat(data).st_size:
                os.unlink(f"{self._directory}/{segment_file_name(number)}")
            os.close(data)
            raise
        self._number, self._data = number, data
        self._size = os.fstat(self._data).st_size
        self._records = os.fstat(self._records_file).st_size // RECORD.size

    def _rotate(self) -> None:
        for number in list_segment_numbers(self._directory)[: 1 - self._files_max]:
            for name in (index_file_name(number), segment_file_name(number)):
                with suppress(FileNotFoundError):
                    os.unlink(f"{self._directory}/{name}")
        full = (self._data, self._records_file)
        self._open_segment(self._number + 1)
        for descriptor in full:
            os.close(descriptor)

    def _repair_index(self) -> None:
        """Index any data that a crash left without a record."""
        if not self._size:
            return
        end = 0
        if self._records:
            last = os.pread(self._records_file, RECORD.size, (self._records - 1) * RECORD.size)
            _, end, _ = RECORD.unpack(last)
        if end < self._size:
            self._write_index_record(os.fstat(self._data).st_mtime, STDOUT)
