"""Tests that an anonymous HTTP client can't read what a health check printed."""

from __future__ import annotations

import urllib.request
from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmbus import BlockingClient, service_spec
from swarmbus.kit.model.objects import TaskStatus
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.status.issues import Issue
from swarmbus.kit.model.status.probe_output import without_probe_output
from swarmbus.kit.model.status.reasons import Reason, ReasonCode
from swarmbus.kit.model.status.status_text import format_reason
from swarmbus.web.core.anonymous_replies import redact_for_anonymous
from tests.support.components.web_harness import WebHarness
from tests.support.fakes.control_server import ControlServer
from tests.support.hosts.ports import free_remote_api
from tests.support.waiting import scaled

ERROR = "never healthy: exit code 1: hunter2"


def test_anonymous_client_gets_no_health_check_output(tmp_path: Path) -> None:
    address = free_remote_api()
    with closing(WebHarness(tmp_path, address)) as web, BlockingClient(tmp_path / "control.sock") as client:
        service = client.services.create(service_spec("web", image="web:1"))

        def fail_check(server: ControlServer) -> None:
            server.add_task(service, 2, TaskState.FAILED, error=ERROR)
            task = next(iter(server.state.tasks))
            server.findings = (Issue(about="web", state="failing", waits_for=ERROR),)
            issue = Issue(kind="service", id=service.id, name="web", severity="bad", text=ERROR, task=task)
            server.leader_issues, server.issues = (issue,), (replace(issue, id="web"),)

        web.call(fail_check)
        assert ERROR in {task.status.error for task in client.tasks.list()}
        for path in ("/tasks", "/ui/why/web", "/ui/pictures"):
            with urllib.request.urlopen(f"http://{address}{path}", timeout=scaled(20)) as response:
                body = next(line for line in response if line.strip()).decode()
            assert "never healthy: exit code 1 (output hidden)" in body, path
            assert "hunter2" not in body, path
        assert not web.server.log_requests


@pytest.mark.parametrize(
    "text",
    [
        "unhealthy: exit code 1: unhealthy: hunter2",
        "task: non-zero exit (137): unhealthy: exit code -1: a; hunter2",
        "update paused due to failure or early termination of task t: exit code 1 (unhealthy: exit code None: hunter2)",
        "never healthy: received 'hunter2', which is not an HTTP response",
        "unhealthy: HTTP 500 hunter2",
        "the metric has no value: exit code 2: hunter2",
    ],
)
def test_probe_output_is_removed_from_text(text: str) -> None:
    assert "hunter2" not in without_probe_output(text)


@pytest.mark.parametrize("text", ["failed once: exit code 3; it will not be restarted", "unhealthy: exit code 1"])
def test_text_without_probe_output_is_unchanged(text: str) -> None:
    assert without_probe_output(text) == text


@pytest.mark.parametrize("detail", ["HTTP 500 hunter2", "received 'hunter2'", "exit code 1: hunter2"])
def test_probe_output_is_removed_from_typed_reason(detail: str) -> None:
    reason = Reason(code=ReasonCode.NEVER_HEALTHY, detail=detail)
    status = redact_for_anonymous(TaskStatus(error=format_reason(reason), reason=reason))
    assert "hunter2" not in repr(status)
    assert format_reason(status.reason) == status.error
