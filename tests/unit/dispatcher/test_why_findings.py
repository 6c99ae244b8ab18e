"""Tests for ``why`` findings on objects that haven't reached their desired state."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.local_volumes.problems import find_volume_problems
from swarmbus.dispatcher.core.planning.pending_state import PendingState
from swarmbus.dispatcher.core.tasks.exit_reason import describe_exit
from swarmbus.kit.errors import NotFound
from swarmbus.kit.messages.routes import PortProblem
from swarmbus.kit.model.ids import NodeId, ServiceId, TaskId
from swarmbus.kit.model.objects import Task, TaskStatus
from swarmbus.kit.model.specs import (
    CronSchedule,
    Dependency,
    Global,
    NodeSpec,
    Placement,
    ReplicatedJob,
    ResourceRequirements,
    Resources,
    RestartPolicy,
    TaskSpec,
    UpdateConfig,
)
from swarmbus.kit.model.states import (
    Availability,
    DependencyCondition,
    FailureAction,
    NodeState,
    RestartCondition,
    Role,
    TaskState,
)
from swarmbus.kit.model.status.issues import Issue
from swarmbus.kit.model.storage.local_volumes import HeldVolume
from tests.support.simulated.convergence import MemorySwarm, a_service_spec
from tests.support.simulated.diagnosis import why
from tests.unit.dispatcher.test_local_volumes import pin
from tests.unit.dispatcher.test_volume_pinning import DATA, a_database, drain, spread, with_volume

MOVE_REMEDY = "run `swarmctl volume mv data n2` to move db to another node"


def findings(swarm: MemorySwarm, ref: str = "web") -> tuple[Issue, ...]:
    return why(PendingState(swarm.state), ref, swarm.now).findings


def only_finding(swarm: MemorySwarm, ref: str = "web") -> Issue:
    (finding,) = findings(swarm, ref)
    return finding


def test_healthy_objects_have_no_findings() -> None:
    swarm = MemorySwarm(2)
    swarm.create_service(replicas=2)
    swarm.settle()
    for ref in ("web", "n1", swarm.running()[0].id):
        assert findings(swarm, ref) == ()


def test_unknown_reference_raises_not_found() -> None:
    with pytest.raises(NotFound):
        findings(MemorySwarm(1), "nothing")


def test_pending_tasks_with_same_cause_share_one_finding_that_names_closest_matching_node() -> None:
    swarm = MemorySwarm(2)
    swarm.change_node("n2", spec=NodeSpec(availability=Availability.PAUSE))
    reservations = Resources(memory_bytes=40 << 30)
    task = TaskSpec(driver="fake", resources=ResourceRequirements(reservations=reservations))
    swarm.create_service(a_service_spec(replicas=3, task=task))
    swarm.settle()
    finding = only_finding(swarm)
    assert finding.about.startswith("3 tasks")
    assert finding.waits_for == "a suitable node"
    assert sorted((r.reason, r.nodes) for r in finding.refusals) == [
        ("1 node not available for new tasks", 1),
        ("insufficient resources on 1 node", 1),
    ]
    assert finding.nearest is not None
    assert finding.nearest.node_name == "n1"
    assert finding.nearest.lacks == ("40 GiB of memory requested, 16 GiB of memory free",)
    assert finding.remedy
    assert finding.since > 0


def test_finding_lists_constraints_that_closest_matching_node_fails() -> None:
    swarm = MemorySwarm(1)
    task = TaskSpec(driver="fake", placement=Placement(constraints=("node.role==worker", "node.labels.disk==ssd")))
    swarm.create_service(a_service_spec(task=task))
    swarm.settle()
    nearest = only_finding(swarm).nearest
    assert nearest is not None
    assert nearest.lacks == ("does not satisfy constraint node.labels.disk==ssd",)


@pytest.mark.parametrize(
    ("constraint", "remedy"),
    [("node.labels.disk==ssd", "label a node to satisfy"), ("node.hostname==m1", "add a node that satisfies")],
)
def test_suggested_fix_for_constraint_depends_on_its_type(constraint: str, remedy: str) -> None:
    swarm = MemorySwarm(1)
    swarm.create_service(a_service_spec(task=TaskSpec(driver="fake", placement=Placement(constraints=(constraint,)))))
    swarm.settle()
    assert only_finding(swarm).remedy.startswith(remedy)


def test_finding_reports_cluster_without_nodes() -> None:
    swarm = MemorySwarm(0)
    swarm.create_service()
    swarm.settle()
    assert only_finding(swarm).waits_for == "a node: the cluster has no nodes"


def test_finding_names_unmet_dependency() -> None:
    swarm = MemorySwarm(1)
    depends_on = (Dependency(service="db", condition=DependencyCondition.HEALTHY),)
    swarm.create_service(a_service_spec(depends_on=depends_on))
    swarm.settle()
    assert only_finding(swarm).waits_for == "service db to exist"


def test_finding_shows_remaining_restart_delay() -> None:
    swarm = MemorySwarm(1)
    swarm.create_service(restart=RestartPolicy(delay_s=30))
    swarm.settle()
    swarm.end_task(swarm.running()[0], TaskState.FAILED)
    swarm.advance_time(10)
    assert [finding.waits_for for finding in findings(swarm)] == ["the next attempt in 20.0 s: the task failed"]


@pytest.mark.parametrize("condition", [RestartCondition.ANY, RestartCondition.NONE])
def test_task_that_exited_during_node_outage_is_not_reported_as_failed(condition: RestartCondition) -> None:
    swarm = MemorySwarm(1)
    swarm.create_service(with_volume("web", restart=RestartPolicy(condition=condition, delay_s=30)))
    swarm.advance_time(60)
    [task] = swarm.running()
    swarm.set_node_state("n1", NodeState.DOWN)
    swarm.advance_time(60)
    swarm.set_node_state("n1", NodeState.READY)
    swarm.advance_time(1)
    swarm.end_task(task, TaskState.FAILED, exit_code=137)
    swarm.advance_time(2)
    finding = only_finding(swarm)
    assert "exited while node n1 was down" in finding.waits_for
    assert "fail" not in f"{finding.waits_for} {finding.remedy}"
    assert ("the next attempt in" in finding.waits_for) is (condition is RestartCondition.ANY)
    assert ("service update --force web" in finding.remedy) is (condition is RestartCondition.NONE)


def test_finding_reports_starting_task() -> None:
    swarm = MemorySwarm(1)
    swarm.behavior = lambda task: TaskState.STARTING
    swarm.create_service()
    swarm.settle()
    assert only_finding(swarm).waits_for == "the task to start and pass its health check, if it has one"


@pytest.mark.parametrize(
    ("status", "remedy"),
    [
        ({"error": "never healthy: no answer"}, "allow more time for startup with --health-start-period"),
        (
            {"exit_code": 127},
            "; if the log shows that a program was not found, install it on the nodes, or use an absolute path or set --workdir",
        ),
        ({"exit_code": 127, "container_id": "c"}, "check `swarmctl logs --tail 50 web`"),
        ({"exit_code": 1}, "check `swarmctl logs --tail 50 web`"),
    ],
)
def test_suggested_fix_mentions_common_cause_of_task_failure(status: dict[str, object], remedy: str) -> None:
    swarm = MemorySwarm(1)
    swarm.create_service(restart=RestartPolicy(delay_s=30))
    swarm.settle()
    task = swarm.running()[0]
    swarm.end_task(task, TaskState.FAILED, **status)
    swarm.advance_time(10)
    assert only_finding(swarm).remedy.endswith(remedy)


def test_why_command_suggests_running_in_foreground_when_task_keeps_exiting_with_zero() -> None:
    """This is typical of a process that daemonizes. A shorter restart delay wouldn't help."""
    swarm = MemorySwarm(1)
    swarm.behavior = lambda task: TaskState.COMPLETE
    swarm.create_service(a_service_spec(restart=RestartPolicy(delay_s=5, backoff_factor=1.0)))
    swarm.settle()
    finding = only_finding(swarm)
    assert finding.waits_for.endswith("the process exited with code 0")
    assert "run the process in the foreground" in finding.remedy
    swarm.advance_time(16)
    swarm.behavior = lambda task: TaskState.RUNNING
    swarm.advance_time(5)
    finding = only_finding(swarm)
    assert finding.waits_for.startswith("the task to stay up: ")
    assert finding.waits_for.endswith("exited with code 0")
    swarm.advance_time(20)
    assert findings(swarm) == ()


@pytest.mark.parametrize(
    ("policy", "text"),
    [
        (RestartPolicy(condition=RestartCondition.NONE), "its restart policy is none"),
        (RestartPolicy(max_attempts=1, delay_s=0), "all 1 restart attempts have been used"),
    ],
)
def test_finding_explains_why_task_is_not_restarted(policy: RestartPolicy, text: str) -> None:
    swarm = MemorySwarm(1)
    swarm.create_service(restart=policy)
    swarm.settle()
    for _ in range(2):
        for task in swarm.running():
            swarm.end_task(task, TaskState.FAILED)
        swarm.advance_time(1)
    assert text in only_finding(swarm).waits_for


def test_why_command_shows_failure_and_suggested_fix_for_paused_update() -> None:
    swarm = MemorySwarm(1)
    swarm.create_service(replicas=2, restart=RestartPolicy(condition=RestartCondition.NONE))
    swarm.settle()
    swarm.behavior = lambda task: TaskState.FAILED
    swarm.set_image("web", "v2")
    swarm.advance_time(30)
    first = findings(swarm)[0]
    assert "update paused because web.1 on n1 failed" in first.waits_for
    assert "resume" in first.remedy


def test_finding_reports_task_waiting_for_lost_node_to_reconnect() -> None:
    swarm = MemorySwarm(1)
    swarm.create_service()
    swarm.settle()
    swarm.set_node_state("n1", NodeState.UNKNOWN)
    assert "node n1, which is unknown, to reconnect" in only_finding(swarm).waits_for
    swarm.lose_node("n1")
    swarm.settle()
    states = [finding.waits_for for finding in findings(swarm)]
    assert any("the task may still be running" in text for text in states)


def test_finding_reports_task_waiting_to_be_accepted_or_to_stop() -> None:
    swarm = MemorySwarm(1)
    swarm.responsive_nodes.clear()
    swarm.create_service()
    swarm.settle()
    assert only_finding(swarm).waits_for == "the agent to accept the task"
    swarm.scale("web", 0)
    swarm.settle()
    assert "the task to stop" in only_finding(swarm).waits_for


def test_finding_for_restarting_task_refers_to_last_failed_task() -> None:
    swarm = MemorySwarm(1)
    swarm.behavior = lambda task: TaskState.FAILED
    swarm.create_service()
    swarm.advance_time(3)
    swarm.responsive_nodes.clear()
    swarm.advance_time(30)
    finding = only_finding(swarm)
    failed = [task.id for task in swarm.tasks() if task.status.state is TaskState.FAILED]
    assert finding.waits_for == "the agent to start the task"
    assert finding.failed_task == failed[-1]


def test_why_command_explains_paused_promoted_draining_and_down_nodes() -> None:
    swarm = MemorySwarm(2)
    swarm.create_service(replicas=2)
    swarm.settle()
    swarm.change_node("n1", spec=NodeSpec(availability=Availability.PAUSE))
    assert "it is paused" in only_finding(swarm, "n1").waits_for
    swarm.change_node("n1", spec=NodeSpec(desired_role=Role.MANAGER))
    assert "its role to become manager" in only_finding(swarm, "n1").waits_for
    swarm.responsive_nodes.clear()
    swarm.change_node("n1", spec=NodeSpec(availability=Availability.DRAIN))
    assert only_finding(swarm, "n1").waits_for == "1 tasks to move off the node"
    swarm.set_node_state("n2", NodeState.DOWN)
    assert "register" in only_finding(swarm, "n2").waits_for


def test_global_service_has_no_findings_for_lost_or_drained_nodes() -> None:
    swarm = MemorySwarm(3)
    swarm.create_service(mode=Global())
    swarm.settle()
    gone, drained = (next(task for task in swarm.running() if task.node_id == name) for name in ("n1", "n2"))
    swarm.lose_node("n1")
    swarm.change_node("n2", spec=NodeSpec(availability=Availability.DRAIN))
    swarm.advance_time(25 * 3600)
    assert findings(swarm) == ()
    for task in (gone, drained):
        finding = only_finding(swarm, task.id)
        assert "its node is down, drained, or no longer suitable" in finding.waits_for


def test_scheduled_job_finding_shows_next_run() -> None:
    swarm = MemorySwarm(1)
    swarm.now = 1_700_000_000.0 // 3600 * 3600 + 60
    schedule = CronSchedule(cron="0 * * * *")
    swarm.create_service(a_service_spec(mode=ReplicatedJob(schedule=schedule)))
    swarm.settle()
    assert only_finding(swarm).waits_for == "its next run, at 2023-11-14 23:00 UTC"
    mode = ReplicatedJob(schedule=CronSchedule(cron="5 0 * * * *"))
    swarm.update_service("web", a_service_spec(mode=mode))
    assert only_finding(swarm).waits_for == "its next run, at 2023-11-14 23:00:05 UTC"


def test_finding_reports_global_service_without_eligible_node() -> None:
    swarm = MemorySwarm(2)
    nowhere = TaskSpec(driver="fake", placement=Placement(constraints=("node.labels.gpu==yes",)))
    swarm.create_service(a_service_spec(mode=Global(), task=nowhere))
    swarm.settle()
    finding = only_finding(swarm)
    assert (finding.is_idle, finding.waits_for) == (True, "a suitable node: no node is eligible yet")
    assert "node.labels.gpu==yes" in finding.remedy


def test_rolled_back_update_finding_names_task_node_and_exit_reason() -> None:
    swarm = MemorySwarm(1)
    swarm.create_service()
    swarm.settle()
    swarm.behavior = lambda task: TaskState.FAILED if swarm.images([task]) == ["v2"] else None
    swarm.set_image("web", "v2", UpdateConfig(failure_action=FailureAction.ROLLBACK))
    swarm.advance_time(60)
    failed = next(task for task in swarm.tasks() if task.status.state is TaskState.FAILED)
    finding = only_finding(swarm)
    assert finding.failed_task == failed.id
    assert "rolled back because web.1 on n1 failed" in finding.waits_for
    swarm.set_image("web", "v3")
    swarm.advance_time(60)
    assert findings(swarm) == ()


@pytest.mark.parametrize(
    ("error", "code", "expected"),
    [
        ("task: non-zero exit (3)", 3, "exit code 3"),
        (
            "task: non-zero exit (127), which usually means that a command was not found",
            127,
            "exit code 127, which usually means that a command was not found",
        ),
        ("never healthy: no answer within 30 s", 0, "never healthy: no answer within 30 s"),
        ("", 4, "exit code 4"),
        ("", None, ""),
    ],
)
def test_task_exit_reason_is_formatted_from_error_and_exit_code(error: str, code: int | None, expected: str) -> None:
    status = TaskStatus(state=TaskState.FAILED, error=error, exit_code=code)
    assert describe_exit(Task(id=TaskId("t"), service_id=ServiceId("s"), spec_version=1, status=status)) == expected


def test_port_problems_are_reported_for_service_and_node() -> None:
    swarm = MemorySwarm(3)
    service = swarm.create_service()
    swarm.settle()
    held = PortProblem(port="80/tcp", service_id=service.id, cause="another program listens at this port: x")
    lost = PortProblem(cause="the data plane was lost")
    port_problems = {NodeId("n1"): (held, lost), NodeId("n2"): (held,), NodeId("gone"): (held,)}

    def about(ref: str) -> list[tuple[str, str]]:
        return [
            (each.port, each.waits_for)
            for each in why(PendingState(swarm.state), ref, swarm.now, None, port_problems).findings
        ]

    assert about("web") == [("80/tcp", f"port 80/tcp to respond on n1 and 1 more nodes: {held.cause}")]
    assert about("n1") == [
        ("80/tcp", f"port 80/tcp to respond on n1: {held.cause}"),
        ("", f"its published ports to respond on n1: {lost.cause}"),
    ]
    assert about("n3") == []


# -- volumes


def test_why_command_suggests_fix_when_task_waits_for_drained_node_that_has_its_volume() -> None:
    swarm, node = a_database()
    drain(swarm, node)
    finding = only_finding(swarm, "db")
    assert finding.waits_for == f"node {node}, which has its volume data and is drained"
    assert (finding.remedy, finding.volume) == (f"run `swarmctl node activate {node}`, or {MOVE_REMEDY}", "data")
    assert finding.is_idle
    assert finding.needs_user
    assert [each.volume for each in findings(swarm, node)] == ["", "data"], (
        "the node's findings must name the waiting volume"
    )
    drain(swarm, node, activate=True)
    assert findings(swarm, "db") == findings(swarm, node) == ()


def test_why_command_explains_task_whose_volume_is_on_unreachable_node() -> None:
    swarm, node = a_database()
    swarm.lose_node(node)
    swarm.advance_time(60)
    finding = only_finding(swarm, "db")
    assert finding.waits_for == f"node {node}, which has its volume data and is down"
    assert finding.since == swarm.state.nodes[NodeId(node)].status.since
    assert not finding.needs_user, "a rebooting host returns without user action"
    assert f"start {node} again" in finding.remedy
    assert f"`swarmctl volume rm --force --node {node} data` to start db on another node" in finding.remedy
    assert [each.volume for each in findings(swarm, node)] == ["", "data"]


def test_why_command_shows_resources_that_pinned_node_lacks() -> None:
    swarm, node = a_database()
    drain(swarm, node)
    spec = swarm.service("db").spec
    resources = ResourceRequirements(reservations=Resources(memory_bytes=20 << 30))
    swarm.update_service("db", replace(spec, task=replace(spec.task, resources=resources)))
    drain(swarm, node, activate=True)
    finding = findings(swarm, "db")[-1]
    lacks = "20 GiB of memory requested, 16 GiB of memory free"
    assert finding.waits_for == f"node {node}, which has its volume data: {lacks}"
    assert finding.remedy == "reduce the reservations, or free resources on that node"


def constrain(swarm: MemorySwarm, *constraints: str, keep: str = "") -> None:
    swarm.update_service("db", spread(with_volume(keep=keep), Placement(constraints=constraints)))
    swarm.advance_time(60)


@pytest.mark.parametrize("is_pinned", [False, True])
@pytest.mark.parametrize("keeps_last", [False, True])
def test_update_that_excludes_copy_in_use_offers_working_command_for_each_copy(
    is_pinned: bool, keeps_last: bool
) -> None:
    swarm, first = a_database()
    last = "n2" if first == "n1" else "n1"
    constrain(swarm, f"node.id=={last}", keep="no")
    constrain(swarm, f"node.id=={first}")
    if is_pinned:
        pin(swarm, last)
        swarm.advance_time(60)
    reply = why(PendingState(swarm.state), "db", swarm.now)
    (update,) = [issue for issue in reply.issues if issue.kind == "update"]
    assert "a choice between the copies of its volume data" in update.text
    for each in (update, *reply.findings):
        assert (
            f"to use the copy on {last} (in use last), run `swarmctl volume pin data {last}` and "
            f"`swarmctl service update --constraint-rm node.id=={first} db`; to use the copy on {first}, "
            f"run `swarmctl volume pin data {first}`"
        ) in each.remedy
    pin(swarm, last if keeps_last else first)
    if keeps_last:
        constrain(swarm)
    swarm.advance_time(60)
    assert [task.node_id for task in swarm.running("db")] == [last if keeps_last else first]
    assert findings(swarm, "db") == ()


def test_update_that_excludes_node_with_only_copy_names_volume() -> None:
    swarm, node = a_database()
    constrain(swarm, f"node.id!={node}")
    finding = findings(swarm, "db")[0]
    assert finding.waits_for.startswith(f"node {node}, which has its volume data: does not satisfy")
    assert finding.remedy.startswith(f"run `swarmctl service update --constraint-rm 'node.id!={node}' db`")


def test_report_of_unavailable_volume_lists_tasks_that_wait_for_it() -> None:
    swarm, node = a_database()
    assert find_volume_problems(swarm.state) == ()
    drain(swarm, node)
    [problem] = find_volume_problems(swarm.state)
    assert problem.what == f"db.1 waits for node {node}, which has its volume data and is drained"
    assert (problem.service, problem.tasks, problem.volume, problem.node) == ("db", ("db.1",), "data", node)
    assert problem.remedy == f"run `swarmctl node activate {node}`, or {MOVE_REMEDY}"
    drain(swarm, node, activate=True)
    swarm.lose_node(node)
    swarm.advance_time(60)
    [problem] = find_volume_problems(swarm.state)
    assert problem.tasks == ("db.1",), "the task on the unreachable node must be listed"
    assert problem.since == swarm.state.nodes[NodeId(node)].status.since
    swarm.remove_service("db")
    swarm.advance_time(60)
    [problem] = find_volume_problems(swarm.state)
    assert problem.what == f"volume data is on {node}, which is down; no task currently needs it"
    assert not problem.tasks


def test_volume_with_copies_on_several_nodes_is_reported_as_ambiguous() -> None:
    swarm = MemorySwarm(3)
    for node in ("n1", "n2"):
        swarm.held[NodeId(node)] = {DATA: HeldVolume(name="data", made_at=1.0)}
        swarm.report_volumes(NodeId(node))
    swarm.create_service(with_volume())
    swarm.advance_time(5)
    [problem] = find_volume_problems(swarm.state)
    assert problem.what.startswith("data is on n1 (created 1970-01-01) and n2 (created 1970-01-01), so db waits unless")
    assert "swarmctl volume pin data n1" in problem.remedy
