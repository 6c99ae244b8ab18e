"""Parses and formats the text that is stored or sent in place of fields.

Most of that text is stored, or comes from earlier releases. This release also still sends some without fields: the
subjects of issues and findings, the option in a volume notice, and the hints of a failed release.
``tests/tidy/test_message_parsing.py`` lists the other files that parse messages.

Managers of the previous release can't store the ``reason`` field of a status, so this release only reads the field.
It writes reasons as text, which earlier releases parse too. ``tests/unit/kit/test_reasons.py`` pins that text.

Invariant: code that changes a status's text also clears its ``reason``, which would otherwise take precedence.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from functools import cache
from typing import Final

from msgspec.structs import asdict, replace

from swarmbus.kit.errors import ErrorReason, PermissionDenied, SwarmError
from swarmbus.kit.model.ids import NodeId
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
    ReasonCode.DIRECTORY_LOST: "bind source {detail} is missing or was replaced: its disk may not be mounted",
    ReasonCode.ADDRESS_CHANGED: "task: the node's address changed",
    ReasonCode.PORT_ACCESS_CHANGED: "task: the access to its ports changed",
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


def has_exit_code(error: str) -> bool:
    """Return whether the description of a task's error states an exit code, which can be that of a health check."""
    return "exit code" in error


def strip_numbers_from_message(message: str) -> str:
    """Return a status message without its numbers, for comparison.

    The node counts in a message change whenever a node fills up, and that change alone isn't worth a store write.
    """
    return re.sub(r"\d+", "", message)


def is_download_note(message: str) -> bool:
    return message.startswith(("pulling ", "getting "))


def strip_download_size(message: str) -> str:
    return re.sub(r"\d+(\.\d+)?", "", message)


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

CHECK_FAILED: Final = "the new version did not pass the check of its release"
CANARY_FAILED: Final = "the canary failed"
NOT_COMPARED: Final = "canary judged only by "
"""A canary note starts with one of these phrases. Version 0.5.0 also stored notes with "canary inconclusive"."""
NO_EVIDENCE: Final = "the canary has too little evidence for a promotion: "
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
_CANARY_NOTE = compile_lazily(f"; ((?:{CANARY_FAILED}|canary inconclusive: |{NOT_COMPARED}).*)", re.DOTALL)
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
    elif text.endswith(CHECK_FAILED):
        return replace(reason, code=ReasonCode.CHECK_FAILED, detail=CHECK_FAILED)
    for code, pattern in (ReasonCode.CANARY_FAILED, _FAILED_CANARY), (ReasonCode.ROTATION_FAILED, _FAILED_ROTATION):
        if (found := pattern.search(text)) is not None:
            return replace(reason, code=code, detail=found[1])
    return reason


def is_paused_without_evidence(status: UpdateStatus) -> bool:
    """Return whether a canary release is paused because nothing shows whether its version works."""
    return status.state is UpdateState.PAUSED and status.canary is not None and status.message.startswith(NO_EVIDENCE)


def is_about_canary(message: str) -> bool:
    """Return whether an update's stored message reports a canary release."""
    return "canary" in message


# -- issues and findings

FINAL_PREFIX: Final = "nothing: "
"""The start of a final finding's ``waits_for``, which earlier clients print after "waits for"."""


def is_final_text(waits_for: str) -> bool:
    """Return whether a finding reports an outcome. A leader of an earlier release doesn't set ``is_final``."""
    return waits_for.startswith(FINAL_PREFIX)


def suggests_stack_rollback(remedy: str, stack: str) -> bool:
    """Return whether a leader of 0.4.0, which sends no ``commands``, suggests the rollback of a stack."""
    return f"`swarmctl stack rollback {stack}`" in remedy.partition("the service suggests: ")[0]


def parse_finding_task_name(about: str) -> str:
    """Return the name of the first task in a finding's subject, or an empty string."""
    found = re.match(r"(?:\d+ tasks, )?task (\S+)", about)
    return "" if found is None else found[1]


def parse_outcome(waits_for: str) -> str:
    return waits_for.removeprefix(FINAL_PREFIX)


def is_task_group(about: str) -> bool:
    return about.endswith(" and others")


def shorten_finding_subject(about: str) -> str:
    """Return a finding's subject without task IDs and object types."""
    return re.sub(r"\.[a-z0-9]{25}\b|(?:^|(?<=, ))(?:task|service) ", "", about)


def without_subject(text: str, name: str) -> str:
    """Return an issue's text without the service or node that it starts with."""
    prefixes = (f"{noun} {name}{colon} " for noun in ("service", "node") for colon in ("", ":"))
    return text.removeprefix(next(filter(text.startswith, prefixes), ""))


# -- labels, events, and releases

_EXEC_CAUSE_PREFIX = "exec: runs "
"""The prefix of an event cause that contains a command. See the dispatcher's ``describe_exec_action``."""


def redact_exec_command(cause: str) -> str:
    return f"{_EXEC_CAUSE_PREFIX}a command" if cause.startswith(_EXEC_CAUSE_PREFIX) else cause


def format_retained_label(owner_type: str, owner: str) -> str:
    """Return the label value of a retained object. Release 0.4.0 requires the form of a command."""
    return f"swarmctl {owner_type} rm {owner}"


def parse_retained_label(value: str) -> tuple[str, str]:
    """Return the type and name of a retained object's owner, or empty strings."""
    found = re.fullmatch(r"swarmctl ([a-z-]{1,30}) rm ([A-Za-z0-9][A-Za-z0-9_.-]*)", value)
    return ("", "") if found is None else (found[1], found[2])


_USER_ACTOR = compile_lazily(r"user (?P<user>\S+) on (?P<node>.+)")
_ACTOR_WITH_ACCOUNT = compile_lazily(r"(?P<user>user \S+) \((?P<account>.+)\)(?P<node> on .+)", re.DOTALL)


def split_actor(text: str) -> tuple[str, str]:
    """Split an author in the audit log, such as ``user 1000 (al) on n1``, into the actor and the account's name.

    Scripts read the actor, so replies have the name in a separate field. The name never affects the actor.
    """
    found = _ACTOR_WITH_ACCOUNT.fullmatch(text)
    return (text, "") if found is None else (found["user"] + found["node"], found["account"])


def name_actor_node(actor: str, nodes: Mapping[NodeId, str]) -> str:
    """Replace the node ID in the stored author of a change with the node's name, as in ``user 0 on n1``."""
    user, at, node_id = actor.rpartition(" on ")
    return f"{user}{at}{nodes.get(NodeId(node_id)) or node_id}"


def format_actor(actor: str, nodes: Mapping[NodeId, str], account: str = "", *, for_script: bool = False) -> str:
    """Format the author of a change as a swarmbus user (``ana``), or as an account and its host (``root on n1``).

    A UID without a recorded name isn't looked up, because it belongs to another host. Only 0 is the same everywhere.
    """
    if for_script:
        return name_actor_node(actor, nodes)
    if (found := _USER_ACTOR.fullmatch(actor)) is None:
        return " ".join(nodes.get(NodeId(word)) or word for word in actor.split(" "))
    user = found["user"]
    if not user.isdecimal():
        return user
    account = account or ("root" if user == "0" else f"UID {user}")
    return name_actor_node(f"{account} on {found['node']}", nodes)


def parse_actor_user(actor: str) -> str:
    return actor.partition(" on ")[0]


def parse_release_files(source: str) -> str:
    return source.partition(" at ")[0]


# -- volumes and backups

_BACKED_UP: Final = " is being backed up"
_OTHER_BRANCH: Final = "the repository has another branch with data that this volume lacks, up to snapshot "
_BRANCH_CHOICES: Final = "the backups have branches with different data: choose "
_INCONSISTENT: Final = "the snapshot is not consistent"
_DUMP: Final = compile_lazily(r", but it also has a dump in the file '(.+)'(?: \(for ([\w ]+)\))?")


def format_inconsistency(databases: str, dump: str = "", tools: Sequence[str] = ()) -> str:
    """Return a task's warning or error about a snapshot of live database files.

    The text is stored in the task's status, because managers of 0.3.0 can't store a field for it. The functions
    below read it.
    """
    text = f"{_INCONSISTENT}: it has the files of {databases}, which can be corrupt after a restore"
    readers = f" (for {' and '.join(tools)})" if tools else ""
    return f"{text}, but it also has a dump in the file {dump!r}{readers}" if dump else text


def reports_inconsistency(message: str) -> bool:
    return message.startswith(_INCONSISTENT)


def reports_live_sqlite(message: str) -> bool:
    return message.startswith(f"{_INCONSISTENT}: it has the files of a running SQLite database")


def parse_dump_path(message: str) -> str:
    """Return the path inside the volume of the dump that a task's message names, or an empty string."""
    found = _DUMP.search(message) if reports_inconsistency(message) else None
    return found[1] if found else ""


def parse_dump_tools(message: str) -> list[str]:
    """Return the programs that read the dump in a task's message: a decompressor, a database client, or both."""
    found = _DUMP.search(message)
    return found[2].split(" and ") if found and found[2] else []


def format_branch_conflict(snapshot_id: str, time: str) -> str:
    """Return a backup task's warning about the head of another open branch. A task's status has no field for it."""
    return f"{_OTHER_BRANCH}{snapshot_id} of {time}"


def parse_conflicting_snapshot(message: str) -> str:
    """Return the snapshot ID from a warning about another branch, or an empty string."""
    found = re.match(r"[0-9a-f]+\b", message.rpartition(_OTHER_BRANCH)[2]) if _OTHER_BRANCH in message else None
    return found[0] if found else ""


def format_branch_choices(choices: Iterable[str]) -> str:
    """Return the error of a restore task whose selection is ambiguous."""
    return _BRANCH_CHOICES + " or ".join(choices)


def reports_branch_choices(message: str) -> bool:
    return message.startswith(_BRANCH_CHOICES)


def format_backup_reason(volume: str) -> str:
    """Return the ``Task.reason`` of a task that stops for a backup."""
    return f"volume {volume}{_BACKED_UP}"


def was_stopped_for_backup(task: Task) -> bool:
    return task.reason.endswith(_BACKED_UP)


def with_pin_option(notice: str, no_pin: str = "volume-pin=no") -> str:
    """Return a leader's notice, which has the option name of 0.2.0, with the caller's syntax for unpinning a volume."""
    return notice.replace("volume-keep=", "volume-pin=").replace("volume-pin=no", no_pin)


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


def is_denied_to_role(error: SwarmError, role: str) -> bool:
    """Return whether a leader of an earlier release rejected a request because of the caller's role."""
    return isinstance(error, PermissionDenied) and error.message.endswith(f" to a {role}")


def parse_dependents(error: SwarmError) -> tuple[str, str]:
    """Return the type and the names from an earlier leader's ``is used by services a, b``, or empty strings."""
    reason = next((each.reason for each in error.details.problems), "")
    kind, _, names = reason.rpartition(" by ")[2].partition(" ")
    return kind, names


_DOCKERS_TEXTS = (
    (compile_lazily(r"\bport (\d+)/\w+ is already published by service"), r"port '\1' is already in use by service"),
    (compile_lazily(r"\bnetwork '([^']+)' is used by:"), r"network \1 is in use by service"),
)
"""Maps swarmbus wording to the Docker wording that clients search for in messages.

A port conflict is stored as text with its transaction's result. The network's pattern is only for earlier leaders.
"""


def to_docker_wording(message: str) -> str:
    for ours, dockers in _DOCKERS_TEXTS:
        message = ours.sub(dockers, message)
    return message


# -- display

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
