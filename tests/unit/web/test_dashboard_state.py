"""Tests the task, service, and cluster status for the dashboard and ``swarmctl top``."""

from __future__ import annotations

import re
from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus import service_spec
from swarmbus.cli.top.view_model import render_as_plain_text
from swarmbus.kit.messages.control import ServiceStatus
from swarmbus.kit.messages.volumes import VolumeProblem
from swarmbus.kit.model.ids import NodeId, ServiceId, TaskId
from swarmbus.kit.model.objects import ManagerStatus, Node, NodeStatus, Service, Task, TaskStatus, UpdateStatus
from swarmbus.kit.model.specs import Annotations, NodeSpec, ReplicatedJob
from swarmbus.kit.model.states import Availability, NodeState, Reachability, TaskState, UpdateState
from swarmbus.kit.model.status.health_summary import PENDING, STEADY_S
from swarmbus.web.core.dashboard_state import RUNS_MAX, build_dashboard_state
from swarmbus.web.core.storage_view import StorageObjects

COMMAND = ["sh", "-c", "echo 'two words'; exit 3"]
WEB = Service(id=ServiceId("s"), spec=service_spec("web", command=COMMAND, replicas=1))
JOB = replace(WEB, spec=replace(WEB.spec, mode=ReplicatedJob()))
NOW = 1_000_000.0


def task(
    name: str, state: TaskState, *, attempt: int = 0, error: str = "", message: str = "", ago: float = 0.0
) -> Task:
    return Task(
        id=TaskId(name),
        service_id=WEB.id,
        spec_version=1,
        slot=1,
        node_id=NodeId("n"),
        attempt=attempt,
        desired_state=TaskState.SHUTDOWN if state > TaskState.RUNNING else TaskState.RUNNING,
        status=TaskStatus(state=state, error=error, message=message, timestamp=NOW - ago),
    )


def drawn(*tasks: Task, service: Service = WEB, desired: int = 1, **counts: int) -> dict[str, Any]:
    running = sum(each.status.state is TaskState.RUNNING for each in tasks)
    status = ServiceStatus(service_id=WEB.id, desired=desired, running=running, **counts)
    return build_dashboard_state((), (service,), (status,), tasks, (), now=NOW)


def reasons(*tasks: Task) -> dict[str, str]:
    return {each["id"]: each["why"] for each in drawn(*tasks)["tasks"]}


FIRST = task("a", TaskState.FAILED, error="task: non-zero exit (1)", ago=20)
SECOND = task("b", TaskState.FAILED, attempt=1, error="task: non-zero exit (3)", ago=10)


def test_http_port_maps_to_website_url() -> None:
    names = "host=*.example.org,host=shop.example.org,path=/buy,tls=auto"
    ports = (f"published=443,target=80,{names}", "published=8080,target=80,http=true", "6379:6379")
    spec = service_spec("web", image="x", ports=ports)
    assert drawn(service=replace(WEB, spec=spec))["services"][0]["websites"] == {
        "443": "https://shop.example.org/buy",
        "8080": "http:///",
    }


def test_restarting_task_reports_previous_failures() -> None:
    waits = task("c", TaskState.READY, attempt=2)
    assert reasons(waits, SECOND, FIRST) == {"a": "exit code 1", "b": "exit code 3", "c": "failed 2 times: exit code 3"}
    runs = task("c", TaskState.RUNNING, attempt=2, ago=STEADY_S)
    assert reasons(runs, SECOND, FIRST)["c"] == ""
    replacement = replace(waits, attempt=0)
    assert reasons(replacement, SECOND, FIRST)["c"] == "", "a replacement for another reason must show no failure"


UNPLACED = "no suitable node (insufficient memory on 2 nodes)"
STOPPED = UpdateStatus(state=UpdateState.PAUSED, message="too many failures")
ROLLED_BACK = UpdateStatus(state=UpdateState.ROLLBACK_COMPLETED, message="rollback completed")
AUTO_ROLLED_BACK = replace(
    ROLLED_BACK,
    message="rollback completed, due to failure or early termination of task u3dh (web.1 on n2): exit code 3",
)
UPDATING = UpdateStatus(state=UpdateState.UPDATING, message="update in progress")


@pytest.mark.parametrize(
    ("expected_status", "why", "tasks", "more"),
    [
        ("good", "", [task("c", TaskState.RUNNING)], {}),
        ("wait", "", [task("c", TaskState.STARTING)], {}),
        ("wait", "", [], {}),
        ("bad", "failed 2 times: exit code 3", [task("c", TaskState.READY, attempt=2), SECOND, FIRST], {}),
        ("bad", "failed 2 times: exit code 3", [task("c", TaskState.RUNNING, attempt=2, ago=1), SECOND, FIRST], {}),
        ("good", "", [task("c", TaskState.RUNNING, attempt=2, ago=STEADY_S), SECOND, FIRST], {}),
        ("bad", "exit code 3; it will not be restarted", [SECOND], {}),
        ("warn", "its tasks have exited; it will not be restarted", [task("c", TaskState.COMPLETE)], {}),
        (
            "bad",
            "no node can run it: insufficient memory on 2 nodes",
            [task("c", TaskState.PENDING, message=PENDING, error=UNPLACED)],
            {},
        ),
        ("wait", "", [task("c", TaskState.PENDING, message=PENDING)], {}),
        ("wait", "waiting for service db", [task("c", TaskState.NEW, message="waiting for service db")], {}),
        ("good", "", [], {"desired": 0}),
        ("warn", "too many failures", [task("c", TaskState.RUNNING)], {"service": replace(WEB, update_status=STOPPED)}),
        ("good", "", [task("c", TaskState.RUNNING)], {"service": replace(WEB, update_status=ROLLED_BACK)}),
        (
            "warn",
            "the last update was rolled back because web.1 on n2 failed: exit code 3",
            [task("c", TaskState.RUNNING)],
            {"service": replace(WEB, update_status=AUTO_ROLLED_BACK)},
        ),
        (
            "wait",
            "update in progress",
            [task("c", TaskState.RUNNING)],
            {"service": replace(WEB, update_status=UPDATING)},
        ),
        ("wait", "the node is not responding for 1 of its tasks", [task("c", TaskState.RUNNING)], {"unknown": 1}),
        ("good", "", [task("c", TaskState.COMPLETE)], {"service": JOB, "completed": 1}),
        ("wait", "", [task("c", TaskState.RUNNING)], {"service": JOB}),
        ("bad", "failed 2 times: exit code 3", [task("c", TaskState.READY, attempt=2), SECOND], {"service": JOB}),
    ],
)
def test_service_status_is_derived_from_tasks(
    expected_status: str, why: str, tasks: list[Task], more: dict[str, Any]
) -> None:
    (entry,) = drawn(*tasks, **more)["services"]
    assert (entry["standing"], entry["why"]) == (expected_status, why)


def test_restarted_task_counts_as_running_only_when_stable() -> None:
    for ago, running in ((1, 0), (STEADY_S, 1)):
        (entry,) = drawn(task("c", TaskState.RUNNING, attempt=2, ago=ago), SECOND, FIRST)["services"]
        assert entry["running"] == running


def test_failure_reason_is_deduplicated_across_attempts() -> None:
    again = [replace(task(str(slot), TaskState.READY, attempt=slot), slot=slot) for slot in (1, 2)]
    ended = [replace(SECOND, id=TaskId(f"e{slot}"), slot=slot) for slot in (1, 2)]
    (entry,) = drawn(*again, *ended, desired=2)["services"]
    assert entry["why"] == "failed 2 times: exit code 3"
    more = [replace(each, attempt=8 + each.slot) for each in again]
    (entry,) = drawn(*more, *ended, desired=2)["services"]
    assert entry["why"] == "failed 10 times: exit code 3"


def node(name: str, state: NodeState = NodeState.READY, *, leads: bool | None = None, **status: Any) -> Node:
    reachability = Reachability.REACHABLE if state is NodeState.READY else Reachability.UNREACHABLE
    return Node(
        id=NodeId(name),
        spec=NodeSpec(annotations=Annotations(name=name)),
        status=NodeStatus(state=state, **status),
        manager_status=None if leads is None else ManagerStatus(leader=leads, reachability=reachability),
    )


LEADER = node("a", leads=True)


@pytest.mark.parametrize(
    ("nodes", "tasks", "expected_status", "text"),
    [
        ([LEADER], [task("c", TaskState.RUNNING)], "good", "The service is healthy"),
        ([LEADER], [task("c", TaskState.STARTING)], "wait", "1 service is converging"),
        ([LEADER], [SECOND], "bad", "1 of 1 service is failing"),
        (
            [LEADER, node("b", NodeState.DOWN)],
            [SECOND],
            "bad",
            "1 of 2 nodes is down, 1 of 1 service is failing",
        ),
        (
            [node("a", leads=False)],
            [task("c", TaskState.RUNNING)],
            "bad",
            "No leader: tasks keep running, but changes are blocked",
        ),
        (
            [LEADER, node("b", NodeState.UNKNOWN, leads=False), node("d", leads=False)],
            [task("c", TaskState.RUNNING)],
            "warn",
            "1 of 3 managers is unreachable",
        ),
        ([LEADER, node("b", NodeState.DOWN, archived=True)], [task("c", TaskState.RUNNING)], "good", None),
        (
            [LEADER, replace(node("b"), spec=NodeSpec(availability=Availability.DRAIN))],
            [task("c", TaskState.RUNNING)],
            "good",
            None,
        ),
    ],
)
def test_health_summary_reflects_nodes_and_tasks(
    nodes: list[Node], tasks: list[Task], expected_status: str, text: str | None
) -> None:
    running = sum(each.status.state is TaskState.RUNNING for each in tasks)
    status = ServiceStatus(service_id=WEB.id, desired=1, running=running)
    verdict = build_dashboard_state(nodes, (WEB,), (status,), tasks, (), now=NOW)["verdict"]
    assert verdict["standing"] == expected_status
    assert text is None or verdict["text"] == text


def test_services_sort_by_severity_then_natural_order() -> None:
    names = ("job-10", "job-2", "broken", "all")
    services = [Service(id=ServiceId(name), spec=service_spec(name, command=["x"])) for name in names]
    failed = replace(SECOND, service_id=ServiceId("broken"))
    statuses = [ServiceStatus(service_id=each.id, desired=1, running=each.id != "broken") for each in services]
    entries = build_dashboard_state((), services, statuses, (failed,), (), now=NOW)["services"]
    assert [each["name"] for each in entries] == ["broken", "all", "job-2", "job-10"]


def test_command_is_shell_quoted_and_truncated_with_ellipsis() -> None:
    (entry,) = drawn()["services"]
    assert entry["runs"] == """process: sh -c 'echo '"'"'two words'"'"'; exit 3'"""
    long = Service(id=WEB.id, spec=service_spec("long", command=["x" * 200]))
    (entry,) = drawn(service=long)["services"]
    assert len(entry["runs"]) == RUNS_MAX
    assert entry["runs"].endswith("x…")


def test_dashboard_shows_only_executable_when_command_arguments_are_hidden() -> None:
    (entry,) = build_dashboard_state((), (WEB,), (), (), (), now=NOW, show_arguments=False)["services"]
    assert re.fullmatch(r"process: sh", entry["runs"])


def test_unavailable_volume_is_shown_as_failure_only_when_service_needs_it() -> None:
    waits = VolumeProblem(volume="data", node="n2", what="web.1 waits", remedy="go", service="web", tasks=("web.1",))
    idle = VolumeProblem(volume="old", node="n2", what="volume old is away", remedy="look")
    status = ServiceStatus(service_id=WEB.id, desired=1, running=1, unknown=1)
    seen = build_dashboard_state(
        (), (WEB,), (status,), (task("c", TaskState.RUNNING),), (), now=NOW, data=StorageObjects(problems=(waits, idle))
    )
    [web] = seen["services"]
    assert (web["standing"], web["why"], web["running"]) == ("bad", "web.1 waits", 0)
    assert "1 service is failing" in seen["verdict"]["text"].replace("1 of ", "")
    assert "1 volume needs attention" in seen["verdict"]["text"]
    assert seen["data"] == [
        {"what": "web.1 waits", "mend": "go", "waits": True, "volumes": ["data"], "service": "web"},
        {"what": "volume old is away", "mend": "look", "waits": False, "volumes": ["old"], "service": ""},
    ]
    assert "volume old is away; to fix: look" in render_as_plain_text(seen, width=80)
