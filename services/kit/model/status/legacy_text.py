"""Converts between typed reasons and the status text that is stored. No other module parses that text.

Managers of the previous release can't store the ``reason`` field of a status, so this release only reads the field.
It writes reasons as text, which earlier releases parse too. ``tests/unit/kit/test_reasons.py`` pins that text.

Invariant: code that changes a status's text also clears its ``reason``, which would otherwise take precedence.
"""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import UTC, datetime
from functools import cache
from typing import Final

from msgspec.structs import asdict, replace

from swarmbus.kit.errors import ErrorReason, SwarmError
from swarmbus.kit.model.objects import NO_DISK_SPACE_MESSAGE, NodeStatus, Task, TaskStatus, UpdateStatus
from swarmbus.kit.model.states import NodeState, TaskState, UpdateState
from swarmbus.kit.model.status.reasons import NO_REASON, Reason, ReasonCode, UpdateReason
from swarmbus.kit.model.syntax.lazy_pattern import compile_lazily

# -- tasks and nodes

PENDING: Final = "pending task scheduling"
_ERRORS = {
    ReasonCode.EXITED: "task: non-zero exit ({exit_code}){detail}",
    ReasonCode.OUT_OF_MEMORY: "task: killed for exceeding its memory limit",
    ReasonCode.HOST_RESTARTED: "task: the host was restarted, and its exit status is not known",
    ReasonCode.ENGINE_STOPPED: "task: the Docker engine was stopped or restarted",
    ReasonCode.NEVER_HEALTHY: "never healthy: {detail}",
    ReasonCode.IMAGE_UNAVAILABLE: "cannot pull image {subject}: {detail}",
    ReasonCode.NO_SUITABLE_NODE: "no suitable node ({detail})",
    ReasonCode.VOLUME_IN_USE: "waiting for exclusive access to volume {subject}: {detail}; to fix: {remedy}",
    ReasonCode.HOST_VOLUME_DENIED: "volume {subject} gives access to the host, and an operator has changed the service",
    ReasonCode.DIRECTORY_MISSING: "this node lacks the data that the service had in {detail} on node {subject}",
}
"""The formats of ``TaskStatus.error``."""
_WAITS = {
    ReasonCode.WAITING_FOR_ADDRESS: "waiting for a free address in network {subject}",
    ReasonCode.WAITING: "waiting for {detail}",
}
"""The formats of ``TaskStatus.message`` for a task that is NEW."""
_SHUTDOWNS = {
    ReasonCode.PREEMPTED: "made room for service {subject}",
    ReasonCode.IDLE: "idle",
    ReasonCode.NODE_CONDITION: "moved because of node condition {subject}",
}
"""The formats of ``Task.reason``."""
_NODE_MESSAGES = {
    ReasonCode.RESTARTING: "restarting, expected by {expected_by}",
    ReasonCode.DUPLICATE_IDENTITY: "two machines have the identity of this node: {detail}",
}
_NOTES = {ReasonCode.RUNS_AS_ROOT: "runs as root to reach a path in {detail}"}
"""The formats of the note in the ``TaskStatus.message`` of a running task."""
_FORMATS = _ERRORS | _NOTES | _WAITS | _SHUTDOWNS | _NODE_MESSAGES
_OPTIONAL_DETAIL = compile_lazily(r"(: \{detail\}| \(\{detail\}\))$")
"""Matches the end of a format that is omitted if there is no detail."""
_FIELD_PATTERNS = {"exit_code": r"\d{1,10}", "subject": r"\S+"}
_TASK_PREFIX: Final = "task: "
_BEFORE_HEALTHY: Final = "exited before it became healthy: "
_STARTED = compile_lazily(r"started(?:, (image ([0-9a-f]{12})\b)?(.*))?", re.DOTALL)
_ROUTINE_MESSAGES = frozenset(
    {"", "created", PENDING, "scheduler assigned task to node", "accepted", "preparing", "prepared", "starting"}
)


@cache
def _compile_format(template: str) -> re.Pattern[str]:
    """Return a pattern that matches the text of a format, with a named group for each field."""
    required, *optional = _OPTIONAL_DETAIL.split(template.removeprefix(_TASK_PREFIX))
    pattern = f"{re.escape(required)}(?:{re.escape(''.join(optional))})?"
    pattern = re.sub(r"\\{(\w+)\\}", lambda field: f"(?P<{field[1]}>{_FIELD_PATTERNS.get(field[1], '.*')})", pattern)
    return re.compile(pattern, re.DOTALL)


def format_reason(reason: Reason) -> str:
    """Return the text to store for a task's or node's reason."""
    template = _FORMATS.get(reason.code, "{detail}")
    template = template if reason.detail else _OPTIONAL_DETAIL.sub("", template)
    expected_by = datetime.fromtimestamp(reason.expected_by, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    text = template.format_map(asdict(reason) | {"expected_by": expected_by})
    return _BEFORE_HEALTHY + text if reason.before_healthy else text


def _parse_reason(text: str, formats: dict[ReasonCode, str], default: ReasonCode) -> Reason:
    """Return the reason for the first format that matches, or else a ``default`` reason with the text as its detail."""
    for code in formats:
        if (found := _compile_format(_FORMATS[code]).fullmatch(text)) is not None:
            fields = found.groupdict("")
            with suppress(ValueError):
                return Reason(
                    code=code,
                    subject=fields.get("subject", ""),
                    detail=fields.get("detail", ""),
                    remedy=fields.get("remedy", ""),
                    exit_code=int(fields["exit_code"]) if "exit_code" in fields else None,
                    expected_by=datetime.fromisoformat(fields["expected_by"]).timestamp()
                    if "expected_by" in fields
                    else 0.0,
                )
    return Reason(code=default, detail=text) if text else NO_REASON


def parse_task_error(error: str) -> Reason:
    """Return the reason for a task's error. Prefer ``get_status_reason`` if the status is available."""
    text = error.removeprefix(_BEFORE_HEALTHY).removeprefix(_TASK_PREFIX)
    reason = _parse_reason(text, _ERRORS, ReasonCode.OTHER)
    return replace(reason, before_healthy=True) if error.startswith(_BEFORE_HEALTHY) else reason


def get_status_reason(status: TaskStatus) -> Reason:
    """Return a task's error, or else its wait or its progress."""
    if status.reason is not None:
        return status.reason
    if status.state is TaskState.REJECTED and status.message == NO_DISK_SPACE_MESSAGE:
        return Reason(code=ReasonCode.NO_DISK_SPACE, detail=status.error)
    if status.error:
        reason = parse_task_error(status.error)
        return reason if status.exit_code is None else replace(reason, exit_code=status.exit_code)
    if status.state.terminal or status.message.lower() in _ROUTINE_MESSAGES:
        return NO_REASON
    if (started := _STARTED.fullmatch(status.message)) is not None:
        image, digest, note = started.groups("")
        return (
            replace(_parse_reason(image + note, _NOTES, ReasonCode.NOTE), subject=digest)
            if note
            else Reason(subject=digest)
        )
    return _parse_reason(status.message, _WAITS if status.state is TaskState.NEW else {}, ReasonCode.NOTE)


def get_shutdown_reason(task: Task) -> Reason:
    """Return the reason that the cluster stops a task, if it recorded one."""
    return _parse_reason(task.reason, _SHUTDOWNS, ReasonCode.OTHER) if task.reason else NO_REASON


def get_task_reason(task: Task) -> Reason:
    """Return a task's error, or else the reason that the cluster stops it, or else its wait or its progress."""
    return get_shutdown_reason(task) if task.reason and not task.status.error else get_status_reason(task.status)


def get_node_reason(status: NodeStatus) -> Reason:
    """Return the reason for a node's status."""
    if status.reason is None and not status.message:
        return NO_REASON
    reason = status.reason or _parse_reason(status.message, _NODE_MESSAGES, ReasonCode.NOTE)
    is_restart_over = reason.code is ReasonCode.RESTARTING and status.state is not NodeState.DISCONNECTED
    return NO_REASON if is_restart_over else reason


# -- probe output

_PROBE_OUTPUT = compile_lazily(r"(exit code (?:-?\d+|None)(?=: )|healthy: (?:HTTP \d{3}|received)(?= )).*", re.DOTALL)
"""Matches the result of a health check or metric command. Its output has no delimiter, so the match has all the rest."""


def may_quote_probe_output(encoded: bytes) -> bool:
    """Return whether an encoded reply may have text that ``without_probe_output`` changes, without decoding it."""
    return b"exit code " in encoded or b"healthy: " in encoded


def without_probe_output(text: str) -> str:
    """Return a message up to the point where it quotes what a health check or metric command printed."""
    found = _PROBE_OUTPUT.search(text)
    return text if found is None else f"{text[: found.end(1)]} (output hidden)"


# -- updates

CANARY_FAILED: Final = "the canary failed"
INCONCLUSIVE: Final = "canary inconclusive: "
NOT_COMPARED: Final = "canary judged only by "
"""A canary note starts with one of these three phrases."""
_STOP_FIRST: Final = (
    "update in progress; no node may run a new task beside the old ones, so slots stop before they start"
)
_WAITING_FOR_NODE: Final = "; old tasks run on until a node takes a new one: "
_TASK_FAILED: Final = "due to failure or early termination of task "
_OUTCOMES = {
    UpdateState.PAUSED: "update paused ",
    UpdateState.ROLLBACK_STARTED: "update rolled back ",
    UpdateState.ROLLBACK_PAUSED: "rollback paused ",
    UpdateState.ROLLBACK_COMPLETED: "rollback completed, ",
}
"""The text that precedes the failure of an update in each state."""
_CANARY_NOTE = compile_lazily(f"; ((?:{CANARY_FAILED}|{INCONCLUSIVE}|{NOT_COMPARED}).*)", re.DOTALL)
_FAILED_TASK = compile_lazily(rf"{_TASK_FAILED}(\w+)(?: \((.*?)\))?(?:: (.*))?", re.DOTALL)
_FAILED_CANARY = compile_lazily(f"after ({CANARY_FAILED}.*)", re.DOTALL)
_FAILED_ROTATION = compile_lazily(r"because (service \S+ failed to start with .*)", re.DOTALL)


def format_update_failure(reason: UpdateReason) -> str:
    """Return the part of an update's stored message that describes its failure."""
    if reason.code is not ReasonCode.TASK_FAILED:
        return f"{'after' if reason.code is ReasonCode.CANARY_FAILED else 'because'} {reason.detail}"
    name = f" ({reason.task_name})" if reason.task_name else ""
    return f"{_TASK_FAILED}{reason.task_id}{name}" + (f": {reason.detail}" if reason.detail else "")


def with_update_reason(status: UpdateStatus, reason: UpdateReason) -> UpdateStatus:
    """Return an update's status with a new reason. Set the new state first, because the stored text depends on it."""
    parts = [_STOP_FIRST] if reason.is_stop_first_fallback else []
    if reason.has_failed:
        parts.append(_OUTCOMES.get(status.state, "") + format_update_failure(reason))
    message = "; ".join(parts or [reason.detail])
    if reason.canary_note:
        message += f"; {reason.canary_note}"
    if reason.waiting_for_node:
        message += _WAITING_FOR_NODE + reason.waiting_for_node
    return replace(status, message=message, reason=None)


def get_update_reason(status: UpdateStatus) -> UpdateReason:
    """Return the reason for an update's status."""
    if status.reason is not None:
        return status.reason
    text, _, waiting_for_node = status.message.partition(_WAITING_FOR_NODE)
    text, note, *_ = *_CANARY_NOTE.split(text, maxsplit=1), ""
    reason = UpdateReason(
        detail="" if text.startswith(_STOP_FIRST) else text,
        canary_note=note,
        is_canary_failure_ignored=note.startswith(CANARY_FAILED),
        is_stop_first_fallback=text.startswith(_STOP_FIRST),
        waiting_for_node=waiting_for_node,
    )
    if (task := _FAILED_TASK.search(text)) is not None:
        task_id, task_name, how = task.groups("")
        reason = replace(reason, code=ReasonCode.TASK_FAILED, task_id=task_id, task_name=task_name, detail=how)
    for code, pattern in (ReasonCode.CANARY_FAILED, _FAILED_CANARY), (ReasonCode.ROTATION_FAILED, _FAILED_ROTATION):
        if (found := pattern.search(text)) is not None:
            return replace(reason, code=code, detail=found[1])
    return reason


# -- findings

FINAL_PREFIX: Final = "nothing: "
"""The start of a final finding's ``waits_for``, which earlier clients print after "waits for"."""


def is_final_text(waits_for: str) -> bool:
    """Return whether a finding reports an outcome. A leader of an earlier release doesn't set ``is_final``."""
    return waits_for.startswith(FINAL_PREFIX)


def parse_finding_task_name(about: str) -> str:
    """Return the name of the first task in a finding's subject, or an empty string."""
    found = re.match(r"(?:\d+ tasks, )?task (\S+)", about)
    return "" if found is None else found[1]


# -- restore tests


def parse_restore_test_failure(result: str) -> str:
    """Return the time and cause from a restore test's recorded result, or an empty string unless the test failed."""
    tested_at, is_bad, cause = result.partition(": bad: ")
    return f"{tested_at}: {cause}" if is_bad else ""


# -- errors

_ERROR_MESSAGES = {
    ErrorReason.TIMED_OUT: compile_lazily(r"\S*\.\S* took too long$"),
    ErrorReason.DUPLICATE_IDENTITY: compile_lazily(_NODE_MESSAGES[ReasonCode.DUPLICATE_IDENTITY].partition(":")[0]),
}


def has_error_reason(error: SwarmError, reason: ErrorReason) -> bool:
    """Return whether an error has this reason. Errors from earlier releases have only their message."""
    if error.details.reason:
        return error.details.reason == reason
    return _ERROR_MESSAGES[reason].match(error.message) is not None
