"""Prints command output: lines, tables, JSON, and errors. Color is used only on terminals.

Commands run inside the ``run_with_safe_streams`` function, which sets up the standard streams. Invariant: while it is active,
printing never causes a traceback, even with an unusual terminal or locale, a full disk, or a closed file descriptor.
"""

from __future__ import annotations

import codecs
import io
import os
import re
import select
import stat
import sys
from collections.abc import Callable, Iterable, Sequence
from enum import StrEnum
from typing import Any, NamedTuple, TextIO

from swarmbus.cli.formatting.table_layout import GAP, FittedTable, fit_table, measure_width
from swarmbus.kit.model.security.control_chars import replace_control_chars as replace_control_chars
from swarmbus.kit.model.security.credential_text import redact_credentials
from swarmbus.kit.model.status.short_references import shorten_references

WIDTH = 100
"""The number of columns to use if the terminal width is unknown."""
ERROR_HANDLER = "swarmbus.stand-ins"
"""The name of the codec error handler for characters that a stream can't encode."""
_ASCII_FALLBACKS = {"…": "...", "→": ">", "×": "x", "·": ".", "━": "=", "█": "#", "■": "#", "░": "."}
"""ASCII replacements for the non-ASCII characters that swarmbus prints. Other unencodable characters become ``?``."""
CONTROL_CHARS = re.compile("[\x00-\x08\x0a-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069]")
"""Matches the characters that can control a terminal, start a line, or reorder text. A tab can't."""
_SUGGESTED_COMMAND = r"(?:^|`|[ &:|] )swarmctl (?!-|(?:static|context|init|uninstall)\b)"


class SafeText(str):
    """Text that ``print_line`` prints unchanged, because its untrusted parts are already sanitized or escaped."""

    __slots__ = ()


class TextStyle(StrEnum):
    """A text style, as an ANSI SGR code."""

    PLAIN = ""
    GOOD = "32"
    BAD = "31"
    WAITING = "33"
    FAINT = "2"


class TableCell(NamedTuple):
    text: str
    style: TextStyle = TextStyle.PLAIN
    short_text: str = ""
    """The text to show instead in shortened output."""


Row = Sequence[str | TableCell]


class CommandOutput:
    """A command's output streams. Results go to ``out``; progress and errors go to ``err``."""

    input_name = "standard input"
    """The name that messages use for a stack file on standard input."""

    def __init__(self, out: TextIO | None = None, err: TextIO | None = None) -> None:
        self.out = out or sys.stdout
        self.err = err or sys.stderr
        self.on_interrupt = ""
        """The message to print if the command is interrupted, loses its connection, or times out now."""
        self.is_exact = False
        """Whether a flag, such as ``--no-trunc`` or ``--json``, has requested output that isn't shortened."""
        self.selection = ""
        """The flag that suggested commands need to reach the same cluster, such as ``-s trial``."""

    def should_shorten(self, stream: TextIO) -> bool:
        """Return whether to shorten digests, IDs, and tables on a stream. Output that a script may read never is."""
        return not self.is_exact and stream.isatty()

    def shorten(self, text: str, stream: TextIO) -> str:
        """Return a message with short digests and IDs, if the stream's output should be shortened."""
        return shorten_references(text) if self.should_shorten(stream) else text

    def _select_cluster(self, text: str) -> str:
        return (
            re.sub(_SUGGESTED_COMMAND, lambda found: f"{found[0]}{self.selection} ", text) if self.selection else text
        )

    def print_message(self, text: str) -> None:
        """Print one line of a plan or an explanation. For data, such as an ID or a file, use ``print_line``."""
        self.print_line(self.shorten(self._select_cluster(text), self.out))

    def print_line(self, text: str = "") -> None:
        """Print one line. Unless it is ``SafeText``, control characters and line breaks are replaced with spaces."""
        self.out.write((text if isinstance(text, SafeText) else CONTROL_CHARS.sub(" ", text)) + "\n")

    def print_lines(self, text: str) -> None:
        """Print text whose line breaks are intended."""
        for line in text.split("\n"):
            self.print_line(line)

    def print_to_stderr(self, text: str) -> None:
        """Print one or more lines to standard error, without control characters or credentials."""
        text = self.shorten(self._select_cluster(text), self.err)
        self.err.write(
            "\n".join(replace_control_chars(line, allowed="\t") for line in redact_credentials(text).split("\n")) + "\n"
        )
        self.err.flush()

    def print_warnings(self, warnings: Iterable[str]) -> None:
        for warning in warnings:
            self.print_to_stderr(f"warning: {warning}")

    def print_task_output(self, text: str, data: bytes, *, is_error: bool = False) -> None:
        """Print ``text`` followed by a task's raw output. Call ``flush`` before and after."""
        stream = self.err if is_error else self.out
        stream.buffer.write(text.encode(stream.encoding, stream.errors or "replace") + data)

    def flush(self) -> None:
        for stream in (self.out, self.err):
            stream.flush()

    def table(self, header: Sequence[str], rows: Iterable[Row]) -> None:
        for line in format_table_lines(header, rows, color=has_color(self.out), width=self.table_width):
            self.print_line(SafeText(line))

    @property
    def table_width(self) -> int | None:
        """The width that tables must fit, or None if they aren't shortened."""
        return _get_terminal_width(self.out) if self.should_shorten(self.out) else None

    def print_error(self, message: str, hints: Iterable[str] = ()) -> None:
        self._start_error()
        self.print_to_stderr(message)
        for hint in hints:
            self.print_to_stderr(hint if hint.startswith("  ") else f"  hint: {hint}")  # Indented text is formatted.

    def _start_error(self) -> None:
        self.err.write(colorize("error:", TextStyle.BAD, color=has_color(self.err)) + " ")

    @property
    def supports_unicode(self) -> bool:
        """Whether standard output can encode any character.

        If not, JSON and similar output must escape non-ASCII ones.
        """
        return stream_supports_unicode(self.out)

    @property
    def stdout_pipe_fd(self) -> int | None:
        """The file descriptor of standard output if it is a pipe, otherwise None."""
        try:
            descriptor = self.out.fileno()
            return descriptor if stat.S_ISFIFO(os.fstat(descriptor).st_mode) else None
        except OSError, ValueError:
            return None

    @property
    def terminal_width(self) -> int:
        """The width of the terminal that shows progress (standard error), in columns."""
        return _get_terminal_width(self.err)


def _get_terminal_width(stream: TextIO) -> int:
    try:
        return os.get_terminal_size(stream.fileno()).columns or WIDTH
    except OSError, ValueError:
        return WIDTH


def has_color(stream: TextIO) -> bool:
    """Return whether to use color on a stream (https://no-color.org)."""
    return stream.isatty() and not os.environ.get("NO_COLOR") and os.environ.get("TERM") != "dumb"


def colorize(text: str, style: TextStyle, *, color: bool) -> str:
    return f"\x1b[{style.value}m{text}\x1b[0m" if color and style is not TextStyle.PLAIN else text


def format_table_lines(
    header: Sequence[str], rows: Iterable[Row], *, color: bool = False, width: int | None = None
) -> list[str]:
    """Return a table's lines, without trailing spaces. With ``width``, the table is shortened to fit that terminal."""
    cells = [[_to_sanitized_cell(value, is_short=width is not None) for value in row] for row in (header, *rows)]
    texts = [[cell.text for cell in row] for row in cells]
    measure: Callable[[str], int]
    if width is None:
        table, measure = FittedTable(dict(enumerate(map(list, zip(*texts, strict=True)))), GAP, []), len
    else:
        table, measure = fit_table(texts, width), measure_width
    widths = {index: max(map(measure, column)) for index, column in table.columns.items()}
    lines = []
    for number, row in enumerate(cells):
        parts = [
            colorize(column[number], row[index].style, color=color) + " " * (widths[index] - measure(column[number]))
            for index, column in table.columns.items()
        ]
        lines.append((" " * table.gap).join(parts).rstrip())
        lines += table.details.get(number, ())
    return [*lines, "", *table.notes] if table.notes else lines


def _to_sanitized_cell(value: str | TableCell, *, is_short: bool) -> TableCell:
    cell = value if isinstance(value, TableCell) else TableCell(value)
    text = cell.short_text or shorten_references(cell.text) if is_short else cell.text
    return TableCell(replace_control_chars(text), cell.style)


def stream_supports_unicode(stream: TextIO) -> bool:
    """Return whether a stream can encode any character."""
    return codecs.lookup(stream.encoding or "utf-8").name.startswith("utf")


class OutputError(OSError):
    """Standard output can't be written: the disk is full, or it was closed before the process started."""


def run_with_safe_streams(command: Callable[[], int]) -> int:
    """Run a command with fault-tolerant standard streams, flush them, and return the exit code.

    Characters that can't be encoded are replaced; bytes written to ``buffer`` are unchanged. If the output can't be
    written, this prints an error and returns 1. A broken pipe isn't an error.
    """
    _set_up_standard_streams()
    try:
        try:
            code = command()
        # Catch the SystemExit that argparse raises after printing help, so that the output is still flushed below.
        except SystemExit as exit_request:
            code = exit_request.code if isinstance(exit_request.code, int) else int(exit_request.code is not None)
        sys.stdout.flush()
    except BrokenPipeError:
        code = 0
    except OutputError as error:
        CommandOutput().print_error(f"cannot write output: {error.strerror}")
        code = 1
    else:
        return code
    # Redirect standard output to /dev/null, so that Python's final flush at exit doesn't fail again.
    os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
    return code


def _set_up_standard_streams() -> None:
    codecs.register_error(ERROR_HANDLER, _replace_unencodable)
    if sys.stdin is None:
        _open_null_device(0, os.O_RDONLY)
        sys.stdin = open(0, encoding="utf-8", closefd=False)  # noqa: SIM115 - standard input stays open until the process exits
    if sys.stdout is None:
        # Open /dev/null read-only as descriptor 1. Writes then still fail, but no other file or socket can be given
        # that descriptor number.
        _open_null_device(1, os.O_RDONLY)
    if sys.stderr is None:
        _open_null_device(2, os.O_WRONLY)
    sys.stdout = _open_fault_tolerant_stream(1, sys.stdout)
    sys.stderr = _open_fault_tolerant_stream(2, sys.stderr)


def _open_null_device(descriptor: int, flags: int) -> None:
    """Open the null device on a closed file descriptor."""
    os.dup2(os.open(os.devnull, flags), descriptor)


def _open_fault_tolerant_stream(descriptor: int, before: TextIO | None) -> TextIO:
    """Return a fault-tolerant stream with the settings of Python's original stream."""
    return (_RedactingStream if descriptor == 2 else io.TextIOWrapper)(
        io.BufferedWriter(_RawOutputStream(descriptor, "w", closefd=False)),
        encoding=before.encoding if before else "utf-8",
        errors=ERROR_HANDLER,
        line_buffering=descriptor == 2 or (before is not None and before.isatty()),
        write_through=isinstance(before, io.TextIOWrapper) and before.write_through,
    )


class _RedactingStream(io.TextIOWrapper):
    """A standard error stream that redacts credentials from all text, including tracebacks.

    Raw task output is written to ``buffer`` directly, and isn't redacted.
    """

    def write(self, text: str) -> int:
        super().write(redact_credentials(text))
        return len(text)


class _RawOutputStream(io.FileIO):
    """The raw file descriptor of standard output or standard error, with handling for write errors."""

    def write(self, data: Any) -> int:
        """Write data, waiting if another process that shares the terminal has made it non-blocking."""
        try:
            while (count := super().write(data)) is None:
                select.select([], [self], [])
        except BrokenPipeError:
            raise
        except OSError as error:
            if self.fileno() == 2:
                # Discard the data, because a failure to write to standard error can't be reported anywhere.
                return len(data)
            raise OutputError(error.errno, error.strerror) from None
        return count


def _replace_unencodable(error: UnicodeError) -> tuple[str | bytes, int]:
    assert isinstance(error, UnicodeEncodeError), "this handler is only used for encoding"
    character = error.object[error.start]
    # This surrogate stands for an undecodable byte of a file name (surrogateescape), so write the original byte.
    if "\udc80" <= character <= "\udcff":
        return bytes([ord(character) - 0xDC00]), error.start + 1
    return _ASCII_FALLBACKS.get(character, "?"), error.start + 1
