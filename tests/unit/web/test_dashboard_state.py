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
from swarmbus.kit.model.objects import (
    Endpoint,
    ManagerStatus,
    Node,
    NodeStatus,
    Service,
    Task,
    TaskStatus,
    UpdateStatus,
)
from swarmbus.kit.model.specs import Annotations, NodeSpec, ReplicatedJob
from swarmbus.kit.model.states import Availability, NodeState, Reachability, TaskState, UpdateState
from swarmbus.kit.model.status.health_summary import STEADY_S
from swarmbus.kit.model.status.issues import Issue
from swarmbus.kit.model.status.status_text import PENDING
from swarmbus.web.core.activity_feed import ActivityFeed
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


def drawn(
    *tasks: Task, service: Service = WEB, desired: int = 1, issues: tuple[Issue, ...] = (), **counts: int
) -> dict[str, Any]:
    running = sum(each.status.state is TaskState.RUNNING for each in tasks)
    status = ServiceStatus(service_id=WEB.id, desired=desired, running=running, **counts)
    return build_dashboard_state((), (service,), (status,), tasks, (), now=NOW, issues=issues)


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
ROLLED_BACK = UpdateStatus(state=UpdateState.ROLLBACK_COMPLETED, message="rollback completed")
FAILING = Issue(kind="service", id=WEB.id, name="web", severity="bad", text="service web runs 0 of 1 task")
STOPPED = Issue(kind="update", id=WEB.id, name="web", severity="warn", text="service web: too many failures")
UPDATING = UpdateStatus(state=UpdateState.UPDATING, message="update in progress")


@pytest.mark.parametrize(
    ("expected_status", "why", "tasks", "more"),
    [
        ("good", "", [task("c", TaskState.RUNNING)], {}),
        ("wait", "", [task("c", TaskState.STARTING)], {}),
        ("wait", "", [], {}),
        ("wait", "failed 2 times: exit code 3", [task("c", TaskState.READY, attempt=2), SECOND, FIRST], {}),
        ("wait", "failed 2 times: exit code 3", [task("c", TaskState.RUNNING, attempt=2, ago=1), SECOND, FIRST], {}),
        ("good", "", [task("c", TaskState.RUNNING, attempt=2, ago=STEADY_S), SECOND, FIRST], {}),
        ("bad", "runs 0 of 1 task", [SECOND], {"issues": (STOPPED, FAILING)}),
        (
            "wait",
            "no node can run it: insufficient memory on 2 nodes",
            [task("c", TaskState.PENDING, message=PENDING, error=UNPLACED)],
            {},
        ),
        ("wait", "", [task("c", TaskState.PENDING, message=PENDING)], {}),
        ("wait", "waiting for service db", [task("c", TaskState.NEW, message="waiting for service db")], {}),
        ("good", "", [], {"desired": 0}),
        ("warn", "too many failures", [task("c", TaskState.RUNNING)], {"issues": (STOPPED,)}),
        ("good", "", [task("c", TaskState.RUNNING)], {"service": replace(WEB, update_status=ROLLED_BACK)}),
        ("wait", "", [task("c", TaskState.RUNNING)], {"service": replace(WEB, update_status=UPDATING)}),
        ("wait", "the node is not responding for 1 of its tasks", [task("c", TaskState.RUNNING)], {"unknown": 1}),
        ("good", "", [task("c", TaskState.COMPLETE)], {"service": JOB, "completed": 1}),
        ("wait", "", [task("c", TaskState.RUNNING)], {"service": JOB}),
        ("wait", "failed 2 times: exit code 3", [task("c", TaskState.READY, attempt=2), SECOND], {"service": JOB}),
    ],
)
def test_service_status_is_derived_from_issues_and_progress(
    expected_status: str, why: str, tasks: list[Task], more: dict[str, Any]
) -> None:
    (entry,) = drawn(*tasks, **more)["services"]
    assert (entry["standing"], entry["why"]) == (expected_status, why)


def test_restarted_task_counts_as_running_only_when_stable() -> None:
    for ago, running in ((1, 0), (STEADY_S, 1)):
        (entry,) = drawn(task("c", TaskState.RUNNING, attempt=2, ago=ago), SECOND, FIRST)["services"]
        assert entry["running"] == running


@pytest.mark.parametrize(
    ("error", "cause"),
    [
        ("task: non-zero exit (3)", "exit code 3"),
        ("cannot pull image shop:2: manifest for shop:2 not found: manifest unknown", "cannot pull image shop:2"),
        ("cannot start the container: " + "failed to create shim task: " * 3, "cannot start the container"),
    ],
)
def test_activity_feed_shortens_task_errors(error: str, cause: str) -> None:
    [line] = ActivityFeed().update_and_list_entries(drawn(task("a", TaskState.FAILED, error=error)), NOW)
    assert line["text"] == f"web.1 failed: {cause}"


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
            "bad",
            "1 of 3 nodes is failing",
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
    absent = (each for each in nodes if each.status.state is not NodeState.READY and not each.status.archived)
    issues = [Issue(kind="node", id=each.id, name=each.name, severity="bad", text="is absent") for each in absent]
    issues += [FAILING] if SECOND in tasks else []
    verdict = build_dashboard_state(nodes, (WEB,), (status,), tasks, (), now=NOW, issues=issues)["verdict"]
    assert verdict["standing"] == expected_status
    assert text is None or verdict["text"] == text


def test_services_sort_by_severity_then_natural_order() -> None:
    names = ("job-10", "job-2", "broken", "all")
    services = [Service(id=ServiceId(name), spec=service_spec(name, command=["x"])) for name in names]
    failed = replace(SECOND, service_id=ServiceId("broken"))
    statuses = [ServiceStatus(service_id=each.id, desired=1, running=each.id != "broken") for each in services]
    entries = build_dashboard_state(
        (), services, statuses, (failed,), (), now=NOW, issues=(replace(FAILING, id="broken"),)
    )["services"]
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
    issues = (
        replace(FAILING, text=waits.what),
        Issue(kind="volume", id="old@n2", name="old", severity="warn", text=idle.what, remedy=idle.remedy),
    )
    seen = build_dashboard_state(
        (),
        (WEB,),
        (status,),
        (task("c", TaskState.RUNNING),),
        (),
        now=NOW,
        issues=issues,
        data=StorageObjects(problems=(waits, idle)),
    )
    [web] = seen["services"]
    assert (web["standing"], web["why"], web["running"]) == ("bad", "web.1 waits", 0)
    assert "1 service is failing" in seen["verdict"]["text"].replace("1 of ", "")
    assert "1 other issue needs attention" in seen["verdict"]["text"]
    assert seen["data"] == [
        {"what": "web.1 waits", "mend": "go", "waits": True, "volumes": ["data"], "service": "web"},
        {"what": "volume old is away", "mend": "look", "waits": False, "volumes": ["old"], "service": ""},
    ]
    assert "old: volume old is away\n  to fix: look" in "\n".join(
        render_as_plain_text(seen, width=80, table_width=None)
    )


def test_only_public_http_ports_get_links() -> None:
    spec = service_spec("web", image="x", ports=("8000:80", "5432:5432", "published=8001,target=80,address=127.0.0.1"))
    service = replace(WEB, spec=spec, endpoint=Endpoint(ports=spec.endpoint.ports))
    node = Node(id=NodeId("n"), status=NodeStatus(state=NodeState.READY, addr="192.0.2.1"))
    (row,) = build_dashboard_state((node,), (service,), (), (), (), now=NOW)["services"]
    assert row["links"] == {"8000": {"host": "192.0.2.1", "is_on_every_node": True}}
