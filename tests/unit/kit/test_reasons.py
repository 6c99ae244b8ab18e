"""Tests the conversion between typed reasons and stored status text.

Version 0.5.0 parses the text in this file. If a test fails, restore the text instead of changing the test.
"""

from __future__ import annotations

import ast
from pathlib import Path

import pytest
from msgspec.structs import replace

import swarmbus
from swarmbus.kit.model.ids import ServiceId, TaskId
from swarmbus.kit.model.objects import NodeStatus, Task, TaskStatus, UpdateStatus
from swarmbus.kit.model.previous_release.backup_results import parse_restore_test_failure
from swarmbus.kit.model.previous_release.status_compatibility import omit_unsupported_reason
from swarmbus.kit.model.states import NodeState, TaskState, UpdateState
from swarmbus.kit.model.status.reasons import NO_REASON, Reason, ReasonCode, UpdateReason, describe_reason
from swarmbus.kit.model.status.status_reasons import (
    get_node_reason,
    get_status_reason,
    get_task_reason,
    get_update_reason,
    lacked_disk_space,
)
from swarmbus.kit.model.status.status_text import format_reason, with_update_reason

TASK = Task(id=TaskId("t"), service_id=ServiceId("s"), spec_version=1)
TASK_FAILED = UpdateReason(code=ReasonCode.TASK_FAILED, task_id="t1", task_name="web.1 on n2", detail="exit code 3")
TASK_FAILED_TEXT = "due to failure or early termination of task t1 (web.1 on n2): exit code 3"
STOP_FIRST = "update in progress; no node may run a new task beside the old ones, so slots stop before they start"


def read_reason(field: str, text: str) -> Reason:
    if field == "node":
        return get_node_reason(NodeStatus(state=NodeState.DISCONNECTED, message=text))
    if field == "shutdown":
        return get_task_reason(replace(TASK, reason=text))
    return get_task_reason(
        replace(TASK, status=TaskStatus(error=text) if field == "error" else TaskStatus(message=text))
    )


@pytest.mark.parametrize(
    ("field", "text", "reason"),
    [
        ("error", "task: non-zero exit (3)", Reason(code=ReasonCode.EXITED, exit_code=3)),
        ("error", "task: non-zero exit (126); see", Reason(code=ReasonCode.EXITED, exit_code=126, detail="; see")),
        ("error", "task: killed for exceeding its memory limit", Reason(code=ReasonCode.OUT_OF_MEMORY)),
        (
            "error",
            "exited before it became healthy: task: killed for exceeding its memory limit",
            Reason(code=ReasonCode.OUT_OF_MEMORY, before_healthy=True),
        ),
        ("error", "never healthy: {a}\nb", Reason(code=ReasonCode.NEVER_HEALTHY, detail="{a}\nb")),
        (
            "error",
            "cannot pull image r:5000/a:1: not found: 404",
            Reason(code=ReasonCode.IMAGE_UNAVAILABLE, subject="r:5000/a:1", detail="not found: 404"),
        ),
        ("error", "no suitable node", Reason(code=ReasonCode.NO_SUITABLE_NODE)),
        ("error", "no suitable node (a (b); c)", Reason(code=ReasonCode.NO_SUITABLE_NODE, detail="a (b); c")),
        (
            "error",
            "waiting for exclusive access to volume v: db uses it; to fix: stop db",
            Reason(code=ReasonCode.VOLUME_IN_USE, subject="v", detail="db uses it", remedy="stop db"),
        ),
        ("error", "unknown", Reason(code=ReasonCode.OTHER, detail="unknown")),
        ("message", "waiting for service db", Reason(code=ReasonCode.WAITING, detail="service db")),
        (
            "message",
            "waiting for a free address in network n",
            Reason(code=ReasonCode.WAITING_FOR_ADDRESS, subject="n"),
        ),
        ("message", "pulling a: 1 of 2 layers", Reason(code=ReasonCode.NOTE, detail="pulling a: 1 of 2 layers")),
        ("shutdown", "made room for service db", Reason(code=ReasonCode.PREEMPTED, subject="db")),
        ("shutdown", "volume v is being backed up", Reason(code=ReasonCode.STOPPED_FOR_BACKUP, subject="v")),
        ("shutdown", "idle", Reason(code=ReasonCode.IDLE)),
        ("node", "restarting, expected by 2001-09-09T01:46:40Z", Reason(code=ReasonCode.RESTARTING, expected_by=1e9)),
        ("node", "restarting, expected by noon", Reason(code=ReasonCode.NOTE, detail="restarting, expected by noon")),
        (
            "node",
            "two machines have the identity of this node: a and b",
            Reason(code=ReasonCode.DUPLICATE_IDENTITY, detail="a and b"),
        ),
    ],
)
def test_reason_round_trips_through_stored_text(field: str, text: str, reason: Reason) -> None:
    assert format_reason(reason) == text
    assert read_reason(field, text) == reason
    assert describe_reason(reason)


@pytest.mark.parametrize(
    ("status", "reason"),
    [
        (TaskStatus(state=TaskState.PENDING, message="pending task scheduling"), NO_REASON),
        (TaskStatus(state=TaskState.RUNNING, message="started"), NO_REASON),
        (TaskStatus(state=TaskState.RUNNING, message="started, image 0123456789ab"), Reason(subject="0123456789ab")),
        (TaskStatus(state=TaskState.RUNNING, message="started, slow"), Reason(code=ReasonCode.NOTE, detail="slow")),
        (
            TaskStatus(state=TaskState.REJECTED, message="rejected: no room", error="full"),
            Reason(code=ReasonCode.NO_DISK_SPACE, detail="full"),
        ),
    ],
)
def test_task_message_is_parsed(status: TaskStatus, reason: Reason) -> None:
    assert get_status_reason(status) == reason


@pytest.mark.parametrize(
    ("state", "text", "reason"),
    [
        (UpdateState.UPDATING, "update in progress", UpdateReason(detail="update in progress")),
        (UpdateState.PAUSED, f"update paused {TASK_FAILED_TEXT}", TASK_FAILED),
        (UpdateState.ROLLBACK_PAUSED, f"rollback paused {TASK_FAILED_TEXT}", TASK_FAILED),
        (UpdateState.ROLLBACK_COMPLETED, f"rollback completed, {TASK_FAILED_TEXT}", TASK_FAILED),
        (
            UpdateState.ROLLBACK_STARTED,
            f"update rolled back {TASK_FAILED_TEXT}; old tasks run on until a node takes a new one: full",
            replace(TASK_FAILED, waiting_for_node="full"),
        ),
        (
            UpdateState.ROLLBACK_STARTED,
            f"{STOP_FIRST}; update rolled back {TASK_FAILED_TEXT}",
            replace(TASK_FAILED, is_stop_first_fallback=True),
        ),
        (
            UpdateState.ROLLBACK_STARTED,
            f"update rolled back after the canary failed at 5% {TASK_FAILED_TEXT}",
            replace(TASK_FAILED, code=ReasonCode.CANARY_FAILED, detail=f"the canary failed at 5% {TASK_FAILED_TEXT}"),
        ),
        (
            UpdateState.ROLLBACK_STARTED,
            "update rolled back because service a failed to start with version 2 of secret s",
            UpdateReason(
                code=ReasonCode.ROTATION_FAILED, detail="service a failed to start with version 2 of secret s"
            ),
        ),
        (
            UpdateState.UPDATING,
            f"{STOP_FIRST}; canary inconclusive: only 1 response",
            UpdateReason(is_stop_first_fallback=True, canary_note="canary inconclusive: only 1 response"),
        ),
        (
            UpdateState.COMPLETED,
            "update completed; canary judged only by its tasks",
            UpdateReason(detail="update completed", canary_note="canary judged only by its tasks"),
        ),
        (
            UpdateState.COMPLETED,
            f"update completed; the canary failed at 5% {TASK_FAILED_TEXT}",
            UpdateReason(
                detail="update completed",
                canary_note=f"the canary failed at 5% {TASK_FAILED_TEXT}",
                is_canary_failure_ignored=True,
            ),
        ),
    ],
)
def test_update_reason_round_trips_through_stored_text(state: UpdateState, text: str, reason: UpdateReason) -> None:
    status = with_update_reason(UpdateStatus(state=state, reason=TASK_FAILED), reason)
    assert status == UpdateStatus(state=state, message=text, reason=reason)
    assert get_update_reason(replace(status, reason=None)) == reason


def test_only_codes_of_previous_release_are_stored() -> None:
    known = """none note other exited out-of-memory never-healthy host-restarted engine-stopped node-condition
    image-unavailable no-disk-space no-suitable-node waiting waiting-for-address volume-in-use host-volume-denied
    directory-missing preempted idle runs-as-root restarting duplicate-identity task-failed canary-failed check-failed
    rotation-failed"""
    assert {code.value for code in ReasonCode if omit_unsupported_reason(Reason(code=code))} == set(known.split())


def test_stored_reason_takes_precedence_over_text() -> None:
    reason = Reason(code=ReasonCode.NO_DISK_SPACE)
    assert get_status_reason(TaskStatus(error="never healthy", reason=reason)) == reason
    assert lacked_disk_space(TaskStatus(reason=reason))
    assert get_node_reason(NodeStatus(message="other", reason=reason)) == reason
    assert get_update_reason(UpdateStatus(message="other", reason=TASK_FAILED)) == TASK_FAILED


def test_code_that_rewrites_status_text_sets_or_clears_reason() -> None:
    stale = [
        f"{path}:{call.lineno}"
        for path in Path(swarmbus.__file__).parent.rglob("*.py")
        if "replace(" in (source := path.read_text()) and ("message=" in source or "error=" in source)
        for call in ast.walk(ast.parse(source))
        if isinstance(call, ast.Call) and ast.unparse(call.func).endswith("replace") and call.args
        if ast.unparse(call.args[0]).endswith(("status", "old"))
        if (names := {each.arg for each in call.keywords}) & {"message", "error"} and "reason" not in names
    ]
    assert not stale


def test_restore_test_result_is_parsed() -> None:
    assert parse_restore_test_failure("2026-01-02: bad: no data") == "2026-01-02: no data"
    assert not parse_restore_test_failure("2026-01-02: good")
