"""Tests that log lines from several tasks are sorted by time, with limited memory."""

from __future__ import annotations

from swarmbus.cli.formatting import log_view
from swarmbus.cli.formatting.log_view import LogSortBuffer
from swarmbus.client.log_lines import LINE_BYTES_MAX, LineAssembler
from swarmbus.kit.messages.logs import LogLine
from swarmbus.kit.model.ids import NodeId, ServiceId, TaskId
from swarmbus.kit.model.states import LogStream


def line(task: str, at: float, data: bytes = b"", *, unfinished: bool = False) -> LogLine:
    return LogLine(
        task_id=TaskId(task),
        node_id=NodeId("n"),
        service_id=ServiceId("s"),
        timestamp=at,
        stream=LogStream.STDOUT,
        data=data,
        unfinished=unfinished,
    )


def test_log_lines_of_task_keep_their_order_when_its_clock_goes_backward() -> None:
    backlog = LogSortBuffer(-1)
    backlog.add([line("a", 5.0, b"1"), line("a", 2.0, b"2"), line("a", 6.0, b"3")])
    backlog.add([line("b", 3.0, b"0")])
    assert [each.data for each in backlog.drain()] == [b"0", b"1", b"2", b"3"]


def test_log_lines_are_printed_early_and_only_once_when_sort_buffer_is_full() -> None:
    backlog, data = LogSortBuffer(-1), bytes(log_view.BUFFER_BYTES_MAX // 10)
    printed: list[LogLine] = []
    for number in range(25):
        printed += backlog.add([line("a", float(number), data)])
    assert printed
    assert [each.timestamp for each in (*printed, *backlog.drain())] == [float(number) for number in range(25)]


def test_unterminated_line_is_emitted_in_large_chunks() -> None:
    chunk, joined = bytes(LINE_BYTES_MAX // 4), LineAssembler()
    whole = list(joined.add(line("a", 1.0, chunk, unfinished=True) for _ in range(6)))
    assert [len(each.data) for each in whole] == [LINE_BYTES_MAX]
    assert [len(each.data) for each in joined.rest()] == [LINE_BYTES_MAX // 2]
