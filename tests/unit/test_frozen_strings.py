"""Pins the message text that swarmbus parses.

This text is stored or sent between processes that can run different releases. If a test here fails, restore the text
instead of changing the test. To improve the wording, translate the text where it is displayed.
``tests/unit/kit/test_reasons.py`` pins the text of the statuses that have a typed reason.
"""

from __future__ import annotations

import ast
from functools import cache
from pathlib import Path

import pytest

import swarmbus
from swarmbus.agent.core.driver_results import Exit
from swarmbus.dispatcher.core.brokers.exec import describe_exec_action
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.messages.exec import RunCommand
from swarmbus.kit.messages.redaction import redact_exec_command
from swarmbus.kit.model.objects import TaskStatus
from swarmbus.kit.model.previous_release.status_parsing import parse_task_error
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.status.reasons import describe_reason
from swarmbus.kit.model.status.status_reasons import get_wait_message, lacked_disk_space
from swarmbus.kit.model.status.status_text import NO_DISK_SPACE_MESSAGE
from swarmbus.web.core import errors as docker_errors

SOURCE = Path(swarmbus.__file__).parent
TASK_FINDINGS = "dispatcher/core/health/tasks.py"
FINDINGS = "dispatcher/core/health/services.py"
BACKUP_MESSAGES = "features/volume_backups/task_messages.py"

# Maps text to the files that produce or parse it. ^ and $ mark the start and end of a string, and {} is a placeholder.
FROZEN = {
    "^exec: runs $": ["kit/messages/redaction.py"],
    "^ in stacks$": ["kit/model/security/users.py"],
    "^(withheld)$": ["kit/model/security/secret_fingerprints.py"],
    "^rejected: no room$": ["kit/model/status/status_text.py"],
    "^pending task scheduling$": ["dispatcher/core/tasks/lifecycle.py"],
    "no room for {} MB more": ["addons/images/store.py"],
    "no room for [0-9]+ MB more": ["agent/drivers/docker/owned_images.py"],
    "^pulling {}": ["agent/drivers/docker/pull_progress.py"],
    "^getting {}": ["agent/drivers/process/app_cache.py"],
    "^pulling $": ["kit/model/previous_release/status_parsing.py"],
    "^getting $": ["kit/model/previous_release/status_parsing.py"],
    "^task {}$": [TASK_FINDINGS],
    "^service {}$": [FINDINGS, "dispatcher/core/health/certificates.py"],
    "^nothing: $": ["kit/model/previous_release/finding_text.py"],
    "^the host was restarted$": ["agent/taskd/task.py"],
    "^task: {}, and its exit status is not known$": ["agent/taskd/task.py"],
    "^bad: {}$": ["features/volume_backups/workflows/restore_tests.py"],
    "^the repository has another branch with data that this volume lacks, up to snapshot $": [BACKUP_MESSAGES],
    "^the backups have branches with different data: choose $": [BACKUP_MESSAGES],
    "^the canary has too little evidence for a promotion: $": ["kit/model/status/status_text.py"],
    "^canary ended$": ["dispatcher/core/tasks/lifecycle.py"],
    "^node was drained$": ["dispatcher/core/tasks/lifecycle.py"],
    "the task listens on port ": ["agent/shell/health.py", "features/applications/core/log_hints.py"],
    "^user {} on {}$": ["dispatcher/shell/requests.py"],
    "^user {} ({}) on {}$": ["dispatcher/shell/requests.py"],
    "^port {}/{} is already published by service": ["kit/state/transaction_checks.py"],
    "^another program listens there$": ["gateway/shell/data_plane_workers.py"],
    "^supervisor: {}": ["cli/supervisor.py", "supervisor/shell/run.py"],
    "^supervisor: $": ["cli/node/detached.py", "operations/provision/remote_install.py"],
    "^node is ready$": ["supervisor/shell/node.py", "cli/demo/nodes.py"],
}


@cache
def string_literals(path: str) -> list[str]:
    """Return the strings in a source file, except docstrings, in the notation of ``FROZEN``."""
    nodes = list(ast.walk(ast.parse((SOURCE / path).read_text())))
    skipped = {node.value for node in nodes if isinstance(node, ast.Expr)}
    skipped |= {part for node in nodes if isinstance(node, ast.JoinedStr) for part in node.values}
    literals = []
    for node in nodes:
        if isinstance(node, ast.JoinedStr):
            literals.append(
                "".join(str(part.value) if isinstance(part, ast.Constant) else "{}" for part in node.values)
            )
        elif isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in skipped:
            literals.append(node.value)
    return [f"^{literal}$" for literal in literals]


@pytest.mark.parametrize(("text", "path"), [(text, path) for text, paths in FROZEN.items() for path in paths])
def test_message_strings_parsed_by_other_code_are_unchanged(text: str, path: str) -> None:
    assert any(text in literal for literal in string_literals(path))


def test_exec_command_is_hidden_from_viewers() -> None:
    cause = describe_exec_action(RunCommand(argv=("mysql", "--password=secret")))
    assert cause == "exec: runs mysql --password=secret"
    assert redact_exec_command(cause) == "exec: runs a command"


def test_task_status_messages_are_recognized() -> None:
    assert get_wait_message(TaskStatus(state=TaskState.NEW, message="waiting for db")) == "waiting for db"
    assert lacked_disk_space(TaskStatus(state=TaskState.REJECTED, message=NO_DISK_SPACE_MESSAGE))


def test_exit_code_is_parsed_from_task_error() -> None:
    assert describe_reason(parse_task_error(Exit(code=3).reason)) == "exit code 3"


def test_conflicts_are_translated_to_docker_messages() -> None:
    port = FailedPrecondition("port 80/tcp is already published by service 'web'")
    assert "port '80' is already in use by service 'web'" in docker_errors.to_http_error(port)[1]
