"""The results of ``supervisor doctor``, and their text output."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from enum import StrEnum

from msgspec import field

from swarmbus.kit.model.status.remedy import Remedy, SuggestedCommand, suggest
from swarmbus.kit.model.text import format_count
from swarmbus.kit.model.value import Value


class FindingSeverity(StrEnum):
    FINE = "fine"
    WARNING = "warning"
    PROBLEM = "problem"


class DiagnosticFinding(Value):
    about: str
    """The category: state, disk, ports, addresses, managers, store, clock, certificate, engine, overlay, machine,
    sandbox, processes, or data.
    """
    level: FindingSeverity
    what: str
    remedy: str = field(default="", name="mend")
    """The suggested fix. Empty if nothing is wrong."""
    commands: tuple[SuggestedCommand, ...] = ()
    """The commands that the remedy shows."""


def ok_finding(about: str, message: str) -> DiagnosticFinding:
    return DiagnosticFinding(about=about, level=FindingSeverity.FINE, what=message)


def warning_finding(about: str, message: str, remedy: Remedy | str) -> DiagnosticFinding:
    """Return a finding for something that works, but is degraded or likely to fail."""
    return DiagnosticFinding(about=about, level=FindingSeverity.WARNING, what=message, **suggest(remedy).fields)


def error_finding(about: str, message: str, remedy: Remedy | str) -> DiagnosticFinding:
    """Return a finding for something that prevents the node from working."""
    return DiagnosticFinding(about=about, level=FindingSeverity.PROBLEM, what=message, **suggest(remedy).fields)


def format_findings(findings: Iterable[DiagnosticFinding]) -> Iterator[str]:
    counts: dict[FindingSeverity, int] = dict.fromkeys(FindingSeverity, 0)
    for each in findings:
        counts[each.level] += 1
        yield f"{each.level.value:<8} {each.about:<12} {each.what}"
        if each.remedy:
            yield f"{'':<21} → {each.remedy}"
    yield ""
    if counts[FindingSeverity.PROBLEM] or counts[FindingSeverity.WARNING]:
        yield f"{format_count(counts[FindingSeverity.PROBLEM], 'problem')}, {format_count(counts[FindingSeverity.WARNING], 'warning')}"
    else:
        yield "no problems found"
