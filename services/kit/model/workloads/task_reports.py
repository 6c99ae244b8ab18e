"""Defines a service's status command, and the report that the command prints.

A status command runs periodically in each running task. Its warnings become issues, and clients can read its facts.
Unlike a health check, it never stops a task.

Invariants:

- The command is a container label, so it is part of the task's spec. A task therefore never runs the command of a later
  spec, whose author may not be allowed to use that task's privileges.
- A report is untrusted. ``sanitize_status_report`` returns only printable, single-line text of a limited size.
"""

from __future__ import annotations

import re
from typing import Final

import msgspec
from msgspec.structs import replace

from swarmbus.kit.model.problems import Problems
from swarmbus.kit.model.spec_edits import replace_container, without_keys
from swarmbus.kit.model.specs import ServiceSpec, TaskSpec
from swarmbus.kit.model.text import truncate
from swarmbus.kit.model.value import Value

STATUS_COMMAND_LABEL: Final = "swarmbus.status-command"
"""The container label with a shell command that prints a ``StatusReport`` as JSON."""
COMMAND_LENGTH_MAX: Final = 4096
REPORT_BYTES_MAX: Final = 16 << 10
WARNINGS_MAX: Final = 10
"""The maximum number of warnings of a report, and of a service. Further ones are dropped."""
TEXT_LENGTH_MAX: Final = 500
"""A longer message or remedy is truncated."""
FACTS_MAX: Final = 32
FACT_LENGTH_MAX: Final = 4096
"""A longer fact makes the report invalid, because a truncated value could be mistaken for the real one."""
_NAME: Final = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9_.-]{0,62}")
_NAME_RULE: Final = "must have 1 to 63 letters, digits, dots, hyphens, or underscores, and start with a letter or digit"
_SECONDS_MAX: Final = 1 << 50


class InvalidStatusReport(ValueError):
    """A report is malformed or exceeds a limit. The message doesn't quote the report, which could contain a secret."""


class StatusWarning(Value):
    """A problem that a task reports about itself."""

    code: str
    """Identifies the problem, such as ``disk-filling``. An alert is sent once per code, even if the message changes."""
    message: str
    """Shown after "service NAME reports: "."""
    remedy: str = ""


class StatusReport(Value):
    """The output of a status command."""

    warnings: tuple[StatusWarning, ...] = ()
    facts: dict[str, str] = {}
    """Values that every user who can see the service can read."""
    written_at: float = 0.0
    """The Unix time at which the report was produced. 0 means when the command ran."""
    max_age_s: float = 0.0
    """The report is stale, which is an issue, if ``written_at`` doesn't change for this long. 0 means never."""


def with_status_command(spec: ServiceSpec, command: str) -> ServiceSpec:
    """Return a spec with this status command, or without one if ``command`` is empty. A change replaces the tasks."""
    container = spec.task.container
    labels = without_keys(container.labels, STATUS_COMMAND_LABEL)
    if command:
        labels[STATUS_COMMAND_LABEL] = command
    return replace_container(spec, labels=labels)


def get_status_command(task: TaskSpec) -> str:
    """Return a task's status command, or an empty string."""
    return task.container.labels.get(STATUS_COMMAND_LABEL, "")


def check_status_command(problems: Problems, spec: ServiceSpec) -> None:
    """Validate a service's status command. The problems never quote the command, which can contain a credential."""
    if STATUS_COMMAND_LABEL in spec.annotations.labels:
        hint = "use --container-label, or the service's labels: instead of deploy.labels: in a stack file"
        problems.add(f"annotations.labels[{STATUS_COMMAND_LABEL}]", "must be a container label", hint=hint)
    path, command = f"task.container.labels[{STATUS_COMMAND_LABEL}]", get_status_command(spec.task)
    if STATUS_COMMAND_LABEL in spec.task.container.labels and not command.strip():
        problems.add(path, "needs a command", hint="use a shell command that prints a status report as JSON")
    elif len(command) > COMMAND_LENGTH_MAX or "\0" in command:
        problems.add(path, f"must have at most {COMMAND_LENGTH_MAX} characters, and no null character")


def encode_status_report(report: StatusReport) -> bytes:
    """Return a report as the JSON that a status command prints. Raises InvalidStatusReport."""
    return msgspec.json.encode(sanitize_status_report(report))


def decode_status_report(data: bytes) -> StatusReport:
    """Parse and sanitize the output of a status command. Unknown keys are ignored. Raises InvalidStatusReport."""
    if len(data) > REPORT_BYTES_MAX:
        raise InvalidStatusReport(f"it has more than {REPORT_BYTES_MAX} bytes")
    try:
        # A warning may quote a log line in another encoding, which must not hide the warning.
        report = msgspec.json.decode(data.decode("utf-8-sig", errors="replace"), type=StatusReport)
    except (msgspec.DecodeError, RecursionError) as error:
        raise InvalidStatusReport(str(error) if data.strip() else "it is empty") from None
    return sanitize_status_report(report)


def sanitize_status_report(report: StatusReport) -> StatusReport:
    """Return a report that is safe to display, with one warning per code. Raises InvalidStatusReport."""
    if not (0 <= report.written_at <= _SECONDS_MAX and 0 <= report.max_age_s <= _SECONDS_MAX):
        raise InvalidStatusReport("written_at and max_age_s must be numbers of seconds, and not negative")
    if report.max_age_s and not report.written_at:
        raise InvalidStatusReport("max_age_s requires written_at")
    if len(report.facts) > FACTS_MAX or any(len(value) > FACT_LENGTH_MAX for value in report.facts.values()):
        raise InvalidStatusReport(f"it can have at most {FACTS_MAX} facts of {FACT_LENGTH_MAX} characters each")
    if not all(map(_NAME.fullmatch, report.facts)):
        raise InvalidStatusReport(f"a fact's name {_NAME_RULE}")
    warnings: dict[str, StatusWarning] = {}
    for warning in report.warnings:
        if not _NAME.fullmatch(warning.code):
            raise InvalidStatusReport(f"a warning's code {_NAME_RULE}")
        if warning.code not in warnings and len(warnings) < WARNINGS_MAX:
            message = sanitize_status_text(warning.message) or warning.code
            warnings[warning.code] = replace(warning, message=message, remedy=sanitize_status_text(warning.remedy))
    facts = {name: _make_printable(value) for name, value in report.facts.items()}
    sanitized = replace(report, warnings=tuple(warnings.values()), facts=facts)
    if len(msgspec.json.encode(sanitized)) > REPORT_BYTES_MAX:
        raise InvalidStatusReport(f"it has more than {REPORT_BYTES_MAX} bytes")
    return sanitized


def sanitize_status_text(text: str) -> str:
    """Return text as one short line, so that it can neither control a terminal nor add a line to a notification."""
    line = " ".join(_make_printable(text).split())
    return truncate(line, TEXT_LENGTH_MAX)


def _make_printable(text: str) -> str:
    # ``security/control_chars.py`` does the same, but that package imports this one.
    return text if text.isprintable() else "".join(each if each.isprintable() else " " for each in text)
