"""Parses the text of a status without a typed reason, such as every status that 0.5.0 reports or stores."""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import datetime
from functools import cache
from typing import Final

from msgspec.structs import replace

from swarmbus.kit.model.objects import TaskStatus, UpdateStatus
from swarmbus.kit.model.states import TaskState, UpdateState
from swarmbus.kit.model.status.reasons import NO_REASON, Reason, ReasonCode, UpdateReason
from swarmbus.kit.model.status.status_text import (
    BEFORE_HEALTHY,
    CANARY_FAILED,
    CHECK_FAILED,
    ERROR_FORMATS,
    NO_DISK_SPACE_MESSAGE,
    NO_EVIDENCE,
    NOT_COMPARED,
    NOTE_FORMATS,
    OPTIONAL_DETAIL,
    PENDING,
    STOP_FIRST,
    TASK_FAILED,
    WAIT_FORMATS,
    WAITING_FOR_NODE,
)
from swarmbus.kit.model.syntax.lazy_pattern import compile_lazily

_FIELD_PATTERNS = {"exit_code": r"\d{1,10}", "subject": r"\S+"}
_TASK_PREFIX: Final = "task: "
_STARTED = compile_lazily(r"started(?:, (image ([0-9a-f]{12})\b)?(.*))?", re.DOTALL)
_ROUTINE_MESSAGES = frozenset(
    {"", "created", PENDING, "scheduler assigned task to node", "accepted", "preparing", "prepared", "starting"}
)


@cache
def _compile_format(template: str) -> re.Pattern[str]:
    """Return a pattern that matches the text of a format, with a named group for each field."""
    required, *optional = OPTIONAL_DETAIL.split(template.removeprefix(_TASK_PREFIX))
    pattern = f"{re.escape(required)}(?:{re.escape(''.join(optional))})?"
    pattern = re.sub(r"\\{(\w+)\\}", lambda field: f"(?P<{field[1]}>{_FIELD_PATTERNS.get(field[1], '.*')})", pattern)
    return re.compile(pattern, re.DOTALL)


def parse_reason(text: str, formats: dict[ReasonCode, str], default: ReasonCode) -> Reason:
    """Return the reason for the first format that matches, or else a ``default`` reason with the text as its detail."""
    for code, template in formats.items():
        if (found := _compile_format(template).fullmatch(text)) is not None:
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
    text = error.removeprefix(BEFORE_HEALTHY).removeprefix(_TASK_PREFIX)
    reason = parse_reason(text, ERROR_FORMATS, ReasonCode.OTHER)
    return replace(reason, before_healthy=True) if error.startswith(BEFORE_HEALTHY) else reason


_CANARY_NOTE = compile_lazily(f"; ((?:{CANARY_FAILED}|canary inconclusive: |{NOT_COMPARED}).*)", re.DOTALL)
_FAILED_TASK = compile_lazily(rf"{TASK_FAILED}(\w+)(?: \((.*?)\))?(?:: (.*))?", re.DOTALL)
_FAILED_CANARY = compile_lazily(f"after ({CANARY_FAILED}.*)", re.DOTALL)
_FAILED_ROTATION = compile_lazily(r"because (service \S+ failed to start with .*)", re.DOTALL)


def parse_task_status(status: TaskStatus) -> Reason:
    """Return a task's error, or else its wait or its progress."""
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
            replace(parse_reason(image + note, NOTE_FORMATS, ReasonCode.NOTE), subject=digest)
            if note
            else Reason(subject=digest)
        )
    return parse_reason(status.message, WAIT_FORMATS if status.state is TaskState.NEW else {}, ReasonCode.NOTE)


def parse_update_message(message: str) -> UpdateReason:
    """Return the reason in an update's message."""
    text, _, waiting_for_node = message.partition(WAITING_FOR_NODE)
    text, note, *_ = *_CANARY_NOTE.split(text, maxsplit=1), ""
    reason = UpdateReason(
        detail="" if text.startswith(STOP_FIRST) else text,
        canary_note=note,
        is_canary_failure_ignored=note.startswith(CANARY_FAILED),
        is_stop_first_fallback=text.startswith(STOP_FIRST),
        waiting_for_node=waiting_for_node,
    )
    if (task := _FAILED_TASK.search(text)) is not None:
        task_id, task_name, how = task.groups("")
        reason = replace(reason, code=ReasonCode.TASK_FAILED, task_id=task_id, task_name=task_name, detail=how)
    elif text.endswith(CHECK_FAILED):
        return replace(reason, code=ReasonCode.CHECK_FAILED, detail=CHECK_FAILED)
    for code, pattern in (ReasonCode.CANARY_FAILED, _FAILED_CANARY), (ReasonCode.ROTATION_FAILED, _FAILED_ROTATION):
        if (found := pattern.search(text)) is not None:
            return replace(reason, code=code, detail=found[1])
    return reason


def is_paused_without_evidence(status: UpdateStatus) -> bool:
    """Return whether a canary release is paused because nothing shows whether its version works."""
    return status.state is UpdateState.PAUSED and status.canary is not None and status.message.startswith(NO_EVIDENCE)


def is_download_note(message: str) -> bool:
    """Return whether the note of a task that is being prepared reports a download."""
    return message.startswith(("pulling ", "getting "))
