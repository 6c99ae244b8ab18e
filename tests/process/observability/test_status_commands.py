"""Runs status commands in real tasks, and reads their warnings and facts."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from swarmbus.kit.model.status.issues import Issue
from swarmbus.kit.model.workloads.task_reports import STATUS_COMMAND_LABEL
from tests.support.nodes.swarm import Swarm, SwarmNode
from tests.support.waiting import wait_until

pytestmark = pytest.mark.timeout(300)

TIMERS = {"swarmbus.agent.core.status_commands:GRACE_S": 1.0, "swarmbus.agent.shell.status_commands:INTERVAL_S": 0.3}
LAG = {"code": "lag", "message": "the archive\n\x1b[31mlags", "remedy": "add a disk"}
LAG_TEXT = "reports: the archive [31mlags"


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SwarmNode]:
    with Swarm(tmp_path_factory.mktemp("status"), timers=TIMERS) as swarm:
        started = swarm.start("n1")
        started.set_heartbeat()
        yield started


def write_report(path: Path, **report: object) -> None:
    path.with_suffix(".new").write_text(json.dumps(report))
    path.with_suffix(".new").replace(path)


def create_service(node: SwarmNode, name: str, status_command: str, script: str = "") -> None:
    options = (
        "--driver",
        "process",
        "--isolation",
        "none",
        "--container-label",
        f"{STATUS_COMMAND_LABEL}={status_command}",
    )
    node.swarmctl("service", "create", "--name", name, *options, "--", "sh", "-c", f"{script}\nexec sleep 9999")


def wait_for_issue(node: SwarmNode, name: str, text: str) -> Issue:
    with node.client() as client:
        return wait_until(
            lambda: next((each for each in client.issues.list() if each.name == name and text in each.text), None),
            f"an issue of {name} has {text!r}",
        )


def wait_for_no_issue(node: SwarmNode, name: str) -> None:
    with node.client() as client:
        wait_until(lambda: all(each.name != name for each in client.issues.list()), f"{name} has no issue")


def test_status_facts_come_from_working_directory_of_task(node: SwarmNode) -> None:
    create_service(node, "facts", "cat status.json", """echo '{"facts": {"version": "18.6"}}' > status.json""")
    with node.client() as client:
        (found,) = wait_until(lambda: client.services.status_reports("facts"), "the task has a report")
    assert (found.service_name, found.report.facts) == ("facts", {"version": "18.6"})


def test_status_warning_is_shown_and_does_not_stop_task(node: SwarmNode, tmp_path: Path) -> None:
    path = tmp_path / "status.json"
    write_report(path, warnings=[LAG])
    create_service(node, "warned", f"cat {path}")
    wait_for_issue(node, "warned", LAG_TEXT)
    assert LAG_TEXT in node.swarmctl("service", "ls")
    assert "the service suggests: add a disk" in node.swarmctl("why", "warned")
    node.swarmctl("service", "scale", "warned=2")

    write_report(path, written_at=time.time(), max_age_s=0.1)
    wait_for_issue(node, "warned", "hasn't updated its status report")
    path.write_text("not JSON")
    wait_for_issue(node, "warned", "failing status command: the report is invalid")
    path.write_text("{}" + " " * 100_000)
    wait_for_issue(node, "warned", "more than 16384 bytes")
    path.unlink()
    wait_for_issue(node, "warned", "failing status command: exit code 1")
    write_report(path)
    wait_for_no_issue(node, "warned")
    with node.client() as client:
        assert len(client.services.tasks("warned")) == 2


def test_status_warning_does_not_fail_stack_deployment(node: SwarmNode, tmp_path: Path) -> None:
    for replicas in (1, 2):
        service = {
            "x-driver": "process",
            "command": ["sh", "-c", "printenv REPORT > status.json; exec sleep 9999"],
            "environment": {"REPORT": json.dumps({"warnings": [LAG]})},
            "deploy": {"replicas": replicas},
            "labels": {STATUS_COMMAND_LABEL: "cat status.json"},
        }
        (tmp_path / "stack.yaml").write_text(json.dumps({"services": {"web": service}}))
        node.swarmctl("stack", "deploy", "--stable", "1s", "-c", str(tmp_path / "stack.yaml"), "shop")
        wait_for_issue(node, "shop_web", LAG_TEXT)


def test_status_warning_returns_with_same_key_after_leader_and_agent_restart(tmp_path: Path) -> None:
    path = tmp_path / "status.json"
    write_report(path, warnings=[LAG])
    with Swarm(tmp_path, timers=TIMERS) as swarm:
        node = swarm.start("n1")
        node.set_heartbeat()
        create_service(node, "db", f"cat {path}")
        key = wait_for_issue(node, "db", LAG_TEXT).key
        node.kill_process("dispatcher")
        assert wait_for_issue(node, "db", LAG_TEXT).key == key
        node.kill_process("agent")
        write_report(path, warnings=[{**LAG, "message": "it still lags"}])
        assert wait_for_issue(node, "db", "it still lags").key == key
