"""Parses what a database's tasks print. An operator controls those tasks, so the output can be anything."""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Final

import msgspec

from swarmbus.features.databases.task_contract import RESTORED_TO_FACT, ArchiveSummary
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.workloads.task_reports import StatusReport

TIME_MAX: Final = 2.0**35
_POSITION: Final = re.compile(rb"[0-9A-Fa-f]{1,8}/[0-9A-Fa-f]{1,8}")


def decode_output[T](output: bytes | str, kind: type[T], service: str) -> T:
    """Return the JSON that a task of ``service`` has printed. Like the other functions, raises FailedPrecondition."""
    try:
        return msgspec.json.decode(output, type=kind)
    except msgspec.DecodeError, UnicodeError, RecursionError:
        raise _build_error(service) from None


def parse_summary(output: bytes | str, service: str) -> ArchiveSummary:
    summary = decode_output(output, ArchiveSummary, service)
    times = (summary.tested_at or 0.0, *(at for each in summary.periods for at in (each.start, each.end)))
    if all(0 <= each < TIME_MAX for each in times) and 0 <= summary.size_bytes < 1 << 63:
        return summary
    raise _build_error(service)


def parse_connections(fact: str) -> tuple[int | None, int | None]:
    """Return the number of connections and their limit. Both are None if the fact is missing or malformed."""
    found = re.fullmatch(r"([0-9]{1,9})/([0-9]{1,9})", fact)
    return (int(found[1]), int(found[2])) if found else (None, None)


def parse_position(output: bytes, service: str) -> str:
    """Return a WAL position, such as ``0/3000060``."""
    if not _POSITION.fullmatch(output.strip()):
        raise _build_error(service)
    return output.strip().decode()


def parse_restored_time(output: bytes, service: str) -> float | None:
    """Return the time of the last restored transaction in a status file, or None if the file doesn't have it."""
    text = decode_output(output, StatusReport, service).facts.get(RESTORED_TO_FACT)
    if text is None:
        return None
    with suppress(ValueError):
        if 0 <= float(text) < TIME_MAX:
            return float(text)
    raise _build_error(service)


def _build_error(service: str) -> FailedPrecondition:
    return FailedPrecondition(
        f"the task of {service} returned malformed output",
        hint=f"check whether its service was changed: see `swarmctl history {service}`",
    )
