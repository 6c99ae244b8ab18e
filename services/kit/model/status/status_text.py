"""Formats the text that a status has in addition to its typed reason.

Users and version 0.5.0 read that text, and ``tests/unit/kit/test_reasons.py`` pins it.
"""

from __future__ import annotations

import re
from datetime import UTC, datetime
from typing import Final

from msgspec.structs import asdict, replace

from swarmbus.kit.model.objects import UpdateStatus
from swarmbus.kit.model.states import UpdateState
from swarmbus.kit.model.status.reasons import Reason, ReasonCode, UpdateReason
from swarmbus.kit.model.syntax.lazy_pattern import compile_lazily

PENDING: Final = "pending task scheduling"
NO_DISK_SPACE_MESSAGE: Final = "rejected: no room"
ERROR_FORMATS = {
    ReasonCode.EXITED: "task: non-zero exit ({exit_code}){detail}",
    ReasonCode.OUT_OF_MEMORY: "task: killed for exceeding its memory limit",
    ReasonCode.HOST_RESTARTED: "task: the host was restarted, and its exit status is not known",
    ReasonCode.ENGINE_STOPPED: "task: the Docker engine was stopped or restarted",
    ReasonCode.NEVER_HEALTHY: "never healthy: {detail}",
    ReasonCode.IMAGE_UNAVAILABLE: "cannot pull image {subject}: {detail}",
    ReasonCode.NO_SUITABLE_NODE: "no suitable node ({detail})",
    ReasonCode.VOLUME_IN_USE: "waiting for exclusive access to volume {subject}: {detail}; to fix: {remedy}",
    ReasonCode.CONNECTIONS_OPEN: "the node cannot block the task's connections in this rehearsal: {detail}",
    ReasonCode.HOST_VOLUME_DENIED: "volume {subject} gives access to the host, and an operator has changed the service",
    ReasonCode.DIRECTORY_MISSING: "this node lacks the data that the service had in {detail} on node {subject}",
    ReasonCode.DIRECTORY_LOST: "bind source {detail} is missing or was replaced: its disk may not be mounted",
    ReasonCode.ADDRESS_CHANGED: "task: the node's address changed",
    ReasonCode.PORT_ACCESS_CHANGED: "task: the access to its ports changed",
}
"""The formats of ``TaskStatus.error``."""
WAIT_FORMATS = {
    ReasonCode.WAITING_FOR_ADDRESS: "waiting for a free address in network {subject}",
    ReasonCode.WAITING: "waiting for {detail}",
}
"""The formats of ``TaskStatus.message`` for a task that is NEW."""
SHUTDOWN_FORMATS = {
    ReasonCode.PREEMPTED: "made room for service {subject}",
    ReasonCode.IDLE: "idle",
    ReasonCode.STOPPED_FOR_BACKUP: "volume {subject} is being backed up",
    ReasonCode.NODE_CONDITION: "moved because of node condition {subject}",
}
"""The formats of ``Task.reason``."""
NODE_FORMATS = {
    ReasonCode.RESTARTING: "restarting, expected by {expected_by}",
    ReasonCode.DUPLICATE_IDENTITY: "two machines have the identity of this node: {detail}",
}
NOTE_FORMATS = {ReasonCode.RUNS_AS_ROOT: "runs as root to reach a path in {detail}"}
"""The formats of the note in the ``TaskStatus.message`` of a running task."""
_FORMATS = ERROR_FORMATS | NOTE_FORMATS | WAIT_FORMATS | SHUTDOWN_FORMATS | NODE_FORMATS
OPTIONAL_DETAIL = compile_lazily(r"(: \{detail\}| \(\{detail\}\))$")
"""Matches the end of a format that is omitted if there is no detail."""
BEFORE_HEALTHY: Final = "exited before it became healthy: "


def format_reason(reason: Reason) -> str:
    """Return the text to store for a task's or node's reason."""
    template = _FORMATS.get(reason.code, "{detail}")
    template = template if reason.detail else OPTIONAL_DETAIL.sub("", template)
    expected_by = datetime.fromtimestamp(reason.expected_by, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    text = template.format_map(asdict(reason) | {"expected_by": expected_by})
    return BEFORE_HEALTHY + text if reason.before_healthy else text


def has_exit_code(error: str) -> bool:
    """Return whether the description of a task's error states an exit code, which can be that of a health check."""
    return "exit code" in error


def strip_numbers_from_message(message: str) -> str:
    """Return a status message without its numbers, for comparison.

    Node counts and download sizes change often, and such a change alone isn't worth a store write or a printed line.
    """
    return re.sub(r"\d+(\.\d+)?", "", message)


CHECK_FAILED: Final = "the new version did not pass the check of its release"
CANARY_FAILED: Final = "the canary failed"
NOT_COMPARED: Final = "canary judged only by "
"""A canary note starts with one of these phrases."""
NO_EVIDENCE: Final = "the canary has too little evidence for a promotion: "
STOP_FIRST: Final = (
    "update in progress; no node may run a new task beside the old ones, so slots stop before they start"
)
WAITING_FOR_NODE: Final = "; old tasks run on until a node takes a new one: "
TASK_FAILED: Final = "due to failure or early termination of task "
_OUTCOMES = {
    UpdateState.PAUSED: "update paused ",
    UpdateState.ROLLBACK_STARTED: "update rolled back ",
    UpdateState.ROLLBACK_PAUSED: "rollback paused ",
    UpdateState.ROLLBACK_COMPLETED: "rollback completed, ",
}
"""The text that precedes the failure of an update in each state."""


def format_update_failure(reason: UpdateReason) -> str:
    """Return the part of an update's stored message that describes its failure."""
    if reason.code is not ReasonCode.TASK_FAILED:
        return f"{'after' if reason.code is ReasonCode.CANARY_FAILED else 'because'} {reason.detail}"
    name = f" ({reason.task_name})" if reason.task_name else ""
    return f"{TASK_FAILED}{reason.task_id}{name}" + (f": {reason.detail}" if reason.detail else "")


def with_update_reason(status: UpdateStatus, reason: UpdateReason) -> UpdateStatus:
    """Return an update's status with a new reason. Set the new state first, because the stored text depends on it."""
    parts = [STOP_FIRST] if reason.is_stop_first_fallback else []
    if reason.has_failed:
        parts.append(_OUTCOMES.get(status.state, "") + format_update_failure(reason))
    message = "; ".join(parts or [reason.detail])
    if reason.canary_note:
        message += f"; {reason.canary_note}"
    if reason.waiting_for_node:
        message += WAITING_FOR_NODE + reason.waiting_for_node
    return replace(status, message=message, reason=reason)


def is_about_canary(message: str) -> bool:
    """Return whether an update's stored message reports a canary release."""
    return "canary" in message


_REPLACEMENTS = {
    "no node may run a new task beside the old ones, so slots stop before they start": (
        "no node can run an additional task, so each old task stops before its replacement starts"
    ),
    "old tasks run on until a node takes a new one": "old tasks keep running until a new task can be scheduled",
    "made room for service ": "preempted by service ",
    "rejected: no room": "rejected: not enough disk space",
    "two machines have the identity of this node": "two hosts are using this node's identity",
}


def format_status_message(text: str) -> str:
    """Return the display form of a stored status message.

    Never store or parse the result, or use it in API output.
    """
    for stored, displayed in _REPLACEMENTS.items():
        text = text.replace(stored, displayed)
    return text
