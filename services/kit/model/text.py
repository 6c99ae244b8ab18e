"""Formats the parts that many messages share, splits ``NAME=VALUE`` entries, and decodes the text of users."""

from __future__ import annotations

import codecs
from collections.abc import Iterable

UTF16_MARKS = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)


def format_count(number: int, noun: str) -> str:
    """Format a count with its noun: 1 task, 2 tasks."""
    return f"{number} {noun}{'' if number == 1 else 's'}"


def format_names(names: Iterable[str], limit: int = 5, separator: str = ", ") -> str:
    """Join the first names, and count the others: a, b, and 3 more."""
    listed = list(names)
    if len(listed) > limit:
        listed[limit:] = [f"and {len(listed) - limit} more"]
    return separator.join(listed)


def truncate(text: str, limit: int) -> str:
    return text if len(text) <= limit else f"{text[: limit - 1]}…"


def describe_exception(error: BaseException) -> str:
    """Return an exception's message, or the name of its type if it has none."""
    return str(error) or type(error).__name__


def get_last_line(output: str | bytes) -> str:
    """Return the last line of a program's output, which usually has the reason for a failure."""
    text = output if isinstance(output, str) else output.decode(errors="replace")
    return text.strip().rpartition("\n")[2]


def describe_program_failure(errors: str | bytes, exit_code: int | None) -> str:
    return get_last_line(errors) or f"exit code {exit_code}"


def bracket_host(host: str) -> str:
    """Return a host as a URL has it, with an IPv6 address in brackets."""
    return f"[{host}]" if ":" in host else host


def format_address(host: str, port: int) -> str:
    return f"{bracket_host(host)}:{port}"


def parse_assignments(entries: Iterable[str]) -> dict[str, str]:
    """Return the values of ``NAME=VALUE`` entries. The last one counts, and one without ``=`` has an empty value."""
    return dict(entry.partition("=")[::2] for entry in entries)


def decode_bytes(content: bytes, errors: str = "replace") -> str:
    """Return text without its byte order mark. By default, the caller's parser reports any invalid content."""
    # json.detect_encoding would misread UTF-8 that has a null byte at its start.
    return content.decode("utf-16" if content.startswith(UTF16_MARKS) else "utf-8-sig", errors)
