"""Structured logging, with one line per event on standard error. This is the only module that uses loguru.

Levels: error means that a person must act, warning that service is degraded, info covers lifecycle and leadership, and
debug covers each step. A message is a constant event name, and variable data goes in fields. Secrets, keys, and tokens
are never fields, and tracebacks don't show variable values.

Invariants:

- Each line is a single write, so that output from the node's other processes can't interleave with it.
- A forked process inherits its parent's format and level, and doesn't repeat any of its output.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from typing import TYPE_CHECKING, Literal, NamedTuple

if TYPE_CHECKING:
    from datetime import datetime

    from loguru import Logger, Record

LEVELS = {
    "debug": "DEBUG",
    "info": "INFO",
    "warn": "WARNING",
    "error": "ERROR",
    "fatal": "CRITICAL",
    "panic": "CRITICAL",
}
_ORDER = ("DEBUG", "INFO", "WARNING", "ERROR", "CRITICAL")
_PRIORITIES = {"DEBUG": 7, "INFO": 6, "WARNING": 4, "ERROR": 3, "CRITICAL": 2}
"""The syslog and systemd journal priority of each level."""
Format = Literal["text", "json", "journal"]
Field = str | int | float | bool | None


class LogEvent(NamedTuple):
    level: str
    part: str
    message: str
    fields: dict[str, Field]
    error: BaseException | None = None


class _LogConfig:
    """The logging configuration of this process."""

    def __init__(self) -> None:
        self.process = "-"
        self.node = "-"
        self.levels = frozenset(_ORDER)
        self.line: Callable[[Record], str] = _format_as_text
        self.sink: Callable[[LogEvent], None] | None = None
        """If set, receives events instead of loguru."""


def set_up(process: str, level: str, format_: Format = "text") -> None:
    _output.process, _output.node = process, "-"
    _output.levels = frozenset(_ORDER[_ORDER.index(LEVELS[level]) :])
    _output.line = _LINES[format_]


def set_node(node_id: str) -> None:
    _output.node = node_id


def set_log_sink(sink: Callable[[LogEvent], None] | None) -> None:
    """Send events to a callback instead of standard error. Pass None to restore standard error."""
    _output.sink = sink


def is_stderr_journald() -> bool:
    """Return whether this process's standard error is connected to the systemd journal."""
    with suppress(OSError, ValueError):
        device, inode = os.environ.get("JOURNAL_STREAM", "").split(":")
        ours = os.fstat(2)
        return (ours.st_dev, ours.st_ino) == (int(device), int(inode))
    return False


class Log:
    """A named logger. The fields that are passed here are added to every line."""

    def __init__(self, part: str, **fields: Field) -> None:
        self._part = part
        self._fields = fields

    def debug(self, event: str, **fields: Field) -> None:
        self._write("DEBUG", event, fields)

    def info(self, event: str, **fields: Field) -> None:
        self._write("INFO", event, fields)

    def warning(self, event: str, **fields: Field) -> None:
        self._write("WARNING", event, fields)

    def error(self, event: str, **fields: Field) -> None:
        self._write("ERROR", event, fields)

    def crash(self, event: str, error: BaseException, **fields: Field) -> None:
        """Log a crash that was caused by a bug, with its traceback."""
        self._write("CRITICAL", event, fields, error)

    def _write(self, level: str, event: str, fields: dict[str, Field], error: BaseException | None = None) -> None:
        if level not in _output.levels:
            return
        if _output.sink is not None:
            _output.sink(LogEvent(level, self._part, event, {**self._fields, **fields}, error))
            return
        logger = load_logger().bind(part=self._part, fields={**self._fields, **fields})
        (logger if error is None else logger.opt(exception=error)).log(level, event)


@cache
def load_logger() -> Logger:
    """Return loguru's logger. It's imported on first use, so that commands that log nothing don't load it."""
    from loguru import logger  # noqa: PLC0415

    logger.remove()
    logger.add(
        lambda each: _write_to_stderr(_output.line(each.record)), level=0, format=lambda _: "{message}", catch=False
    )
    return logger


def write_text_line(event: LogEvent) -> None:
    """A sink for small programs that log no crashes. loguru imports asyncio and ssl, which take several megabytes."""
    from datetime import datetime  # noqa: PLC0415 - only this sink needs it

    _write_to_stderr(_format_text_line(event, datetime.now().astimezone()))


def _write_to_stderr(text: str) -> None:
    with suppress(OSError, ValueError):  # Ignore errors, so that a closed log stream doesn't stop the process.
        sys.stderr.write(text)
        sys.stderr.flush()


# -- line formats


def _format_as_text(record: Record) -> str:
    event = LogEvent(record["level"].name, record["extra"]["part"], record["message"], record["extra"]["fields"])
    return _format_text_line(event, record["time"]) + _format_traceback(record)


def _format_text_line(event: LogEvent, time: datetime) -> str:
    """Format an event without its traceback."""
    formatted = "".join(f" {name}={_quote_if_needed(value)}" for name, value in event.fields.items())
    head = f"{time.isoformat(timespec='milliseconds')} {event.level:<8} {_output.process} {_output.node} {event.part}"
    return f"{head}: {event.message}{formatted}\n"


def _format_as_json(record: Record) -> str:
    """Format a record as one JSON object per line, for log collectors."""
    entry = {
        "time": record["time"].isoformat(timespec="milliseconds"),
        "level": record["level"].name.lower(),
        "process": _output.process,
        "node": _output.node,
        "part": record["extra"]["part"],
        "event": record["message"],
        "fields": record["extra"]["fields"],
    }
    if trace := _format_traceback(record):
        entry["traceback"] = trace
    return json.dumps(entry, ensure_ascii=False) + "\n"


def _format_for_journald(record: Record) -> str:
    """Prefix each line with its priority, which ``journalctl -p`` filters by."""
    priority = f"<{_PRIORITIES[record['level'].name]}>"
    return "".join(priority + line for line in _format_as_text(record).splitlines(keepends=True))


def _format_traceback(record: Record) -> str:
    """Format an error's traceback without variable values, which can be secrets."""
    import traceback  # noqa: PLC0415 - commands that log nothing start faster without it

    error = record["exception"]
    return "" if error is None or error.value is None else "".join(traceback.format_exception(error.value))


def _quote_if_needed(value: Field) -> str:
    text = str(value)
    return repr(text) if not text or any(c.isspace() or c in "'\"=" for c in text) else text


_LINES: dict[Format, Callable[[Record], str]] = {
    "text": _format_as_text,
    "json": _format_as_json,
    "journal": _format_for_journald,
}
_output = _LogConfig()
