"""Tests for stuck jobs, server errors, quorum warnings, and the order of root causes and their effects."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmbus.cli.subcommands.why import format_issues
from swarmbus.dispatcher.core.control.services import update_service
from swarmbus.dispatcher.core.metrics.intake import ReportIntake
from swarmbus.dispatcher.core.planning.pending_state import PendingState
from swarmbus.kit.messages.control import UpdateServiceRequest
from swarmbus.kit.messages.routes import PortProblem, TrafficReport
from swarmbus.kit.messages.service_load import ResponseCounts, ServiceTraffic, pack_rows
from swarmbus.kit.messages.store import Member, RaftStatus
from swarmbus.kit.model.ids import NodeId, ServiceId
from swarmbus.kit.model.objects import NodeStatus
from swarmbus.kit.model.specs import (
    CronSchedule,
    Dependency,
    EndpointSpec,
    Global,
    NodeSpec,
    Placement,
    PortConfig,
    Replicated,
    ReplicatedJob,
    RestartPolicy,
    ServiceMode,
    TaskSpec,
    UpdateConfig,
)
from swarmbus.kit.model.states import (
    Availability,
    DependencyCondition,
    NodeState,
    Reachability,
    RestartCondition,
    TaskState,
    UpdateOrder,
)
from swarmbus.kit.model.status.node_conditions import NodeCondition
from swarmbus.kit.model.workloads.one_off_tasks import ONE_OFF_LABEL
from tests.support.inputs.node_messages import format_restarting_message
from tests.support.simulated.convergence import MemorySwarm, a_service_spec
from tests.support.simulated.diagnosis import why
from tests.unit.dispatcher.test_issues import issues, only_issue
from tests.unit.dispatcher.test_node_conditions import CONTAINER, describe, docker_swarm
from tests.unit.dispatcher.test_volume_pinning import a_database
from tests.unit.volume_backups.test_backup_state import Cluster

NEVER = RestartPolicy(condition=RestartCondition.NONE)
CRASH = "task: non-zero exit (1)"


def constrained_task(constraint: str) -> TaskSpec:
    return TaskSpec(driver="fake", placement=Placement(constraints=(constraint,)))


def list_causes(swarm: MemorySwarm, **overrides: object) -> list[tuple[str, str]]:
    return [(issue.name, issue.caused_by) for issue in issues(swarm, **overrides)]


# -- jobs


@pytest.mark.parametrize(
    "dependency", [Dependency(service="absent"), Dependency(service="web", condition=DependencyCondition.COMPLETED)]
)
def test_job_with_impossible_dependency_is_reported_as_stuck(dependency: Dependency) -> None:
    swarm = MemorySwarm(1)
    swarm.create_service()
    swarm.create_service(a_service_spec("release", mode=ReplicatedJob(), depends_on=(dependency,)))
    swarm.advance_time(5)
    assert issues(swarm) == ()
    swarm.advance_time(15)
    assert only_issue(swarm).text.startswith("service release is stuck: ")


def test_one_off_task_is_not_reported() -> None:
    swarm = MemorySwarm(1)
    spec = a_service_spec("run", mode=ReplicatedJob(), task=constrained_task("node.labels.gpu==yes"))
    swarm.create_service(replace(spec, annotations=replace(spec.annotations, labels={ONE_OFF_LABEL: "web"})))
    swarm.advance_time(30)
    assert swarm.tasks("run")
    assert issues(swarm) == ()


def test_service_that_waits_for_running_job_is_not_reported() -> None:
    swarm = MemorySwarm(1)
    swarm.create_service(a_service_spec("release", mode=ReplicatedJob()))
    swarm.create_service(depends_on=(Dependency(service="release", condition=DependencyCondition.COMPLETED),))
    swarm.advance_time(300)
    assert issues(swarm) == ()


def test_job_is_reported_when_only_some_completions_succeed() -> None:
    swarm = MemorySwarm(1)
    swarm.create_service(mode=ReplicatedJob(max_concurrent=2, total_completions=2), restart=NEVER)
    swarm.settle()
    first, second = swarm.tasks()
    swarm.end_task(first, TaskState.COMPLETE)
    swarm.end_task(second, TaskState.FAILED, error=CRASH)
    swarm.advance_time(5)
    assert only_issue(swarm).text.startswith("service web fails: ")


def test_scheduled_job_is_reported_when_long_run_blocks_later_runs() -> None:
    swarm = MemorySwarm(1)
    swarm.create_service(mode=ReplicatedJob(schedule=CronSchedule(cron="*/2 * * * *")))
    for _ in range(10):
        swarm.advance_time(60)
    assert issues(swarm) == ()
    swarm.advance_time(300)
    assert "blocks the following scheduled runs" in only_issue(swarm).text
    swarm.end_task(swarm.tasks()[0], TaskState.COMPLETE)
    swarm.advance_time(5)
    assert issues(swarm) == ()


def test_failing_backup_hook_is_reported_while_job_is_retried() -> None:
    cluster = Cluster()
    cluster.run_again()
    cluster.finish(TaskState.FAILED, error="before: exited with code 1")
    assert only_issue(cluster.swarm).text == "the last backup of data failed: before: exited with code 1"


# -- start time


def fail_repeatedly(swarm: MemorySwarm) -> None:
    swarm.create_service(restart=RestartPolicy(delay_s=1))
    swarm.settle()
    for _ in range(4):
        swarm.end_task(swarm.running()[0], TaskState.FAILED, error=CRASH)
        swarm.advance_time(20)
    swarm.advance_time(100)
    assert issues(swarm) == ()


def test_issue_start_time_ignores_failures_from_before_task_recovered() -> None:
    swarm = MemorySwarm(1)
    fail_repeatedly(swarm)
    swarm.end_task(swarm.running()[0], TaskState.FAILED, error=CRASH, timestamp=swarm.now)
    swarm.settle()
    assert only_issue(swarm).since == pytest.approx(swarm.now, abs=1)


def test_old_task_failures_are_not_reported_when_task_moves_off_dead_node() -> None:
    swarm = MemorySwarm(2)
    fail_repeatedly(swarm)
    dead = str(swarm.running()[0].node_id)
    swarm.lose_node(dead)
    for _ in range(5):
        swarm.advance_time(3)
        assert list_causes(swarm) == [(dead, "")]


# -- root causes


def test_dead_node_is_listed_first_followed_by_issues_that_it_caused() -> None:
    swarm, dead = a_database()
    swarm.create_service(a_service_spec("unrelated", task=constrained_task("node.labels.gpu==yes")))
    swarm.advance_time(100)
    swarm.lose_node(dead)
    swarm.create_service(a_service_spec("cache", task=constrained_task(f"node.id=={dead}")))
    swarm.create_service(a_service_spec("api", depends_on=(Dependency(service="cache"),)))
    swarm.advance_time(30)
    problem = PortProblem(service_id=swarm.service("db").id, port="5432/tcp", cause="no task responds")
    found = issues(swarm, gateways={NodeId("n2"): (problem,)})
    effects = [(name, f"node:{dead}") for name in ("cache", "db", "api", "db")]
    assert [(each.name, each.caused_by) for each in found] == [(dead, ""), *effects, ("unrelated", "")]
    assert found[1].remedy.startswith(f"start {dead} again")
    lines = list(format_issues(found, swarm.now))
    assert lines[0].startswith(f"node {dead} is down")
    assert lines[2].startswith("  as a result: service cache runs 0 of 1 task")
    assert lines[3].startswith("    to fix: ")
    assert next(format_issues(found[1:], swarm.now)).startswith("service cache"), "a stack's user sees no node issue"


def test_dead_node_is_reported_as_cause_of_unreachable_backups_stored_on_it() -> None:
    cluster = Cluster()
    cluster.swarm.lose_node(cluster.node)
    cluster.swarm.advance_time(30)
    assert list_causes(cluster.swarm) == [(cluster.node, ""), ("data", f"node:{cluster.node}")]


# -- quorum


def build_raft_status(managers: int, unreachable: int = 0) -> RaftStatus:
    members = tuple(
        Member(
            node_id=NodeId(f"n{number}"),
            raft_addr=f"10.0.0.{number}:4244",
            leader=number == 1,
            reachability=Reachability.UNREACHABLE if number > managers - unreachable else Reachability.REACHABLE,
        )
        for number in range(1, managers + 1)
    )
    return RaftStatus(
        node_id=NodeId("n1"),
        state="leader",
        term=1,
        commit_index=1,
        applied_index=1,
        version=1,
        leader=NodeId("n1"),
        members=members,
    )


@pytest.mark.parametrize(
    ("managers", "down", "is_at_risk"),
    [
        (1, 0, False),
        (2, 0, True),
        (3, 0, False),
        (3, 1, True),
        (4, 0, False),
        (4, 1, True),
        (5, 1, False),
        (5, 2, True),
    ],
)
def test_quorum_risk_is_reported_when_one_more_manager_failure_would_lose_it(
    managers: int, down: int, is_at_risk: bool
) -> None:
    swarm = MemorySwarm(managers)
    for number in range(managers - down, managers):
        swarm.lose_node(f"n{number + 1}")
    found = issues(swarm, raft=build_raft_status(managers, down))
    assert [bool(each.caused_by) for each in found if each.id == "quorum"] == [down > 0] * is_at_risk
    assert all("node rm --force" in each.remedy for each in found if each.id != "quorum")


@pytest.mark.parametrize(("managers", "unreachable"), [(2, 1), (3, 2), (4, 2)])
def test_lost_quorum_is_not_reported_as_risk(managers: int, unreachable: int) -> None:
    raft = build_raft_status(managers, unreachable)
    members = tuple(replace(member, leader=False) for member in raft.members)
    found = issues(MemorySwarm(managers), raft=replace(raft, state="follower", leader=None, members=members))
    (quorum,) = (each for each in found if each.id == "quorum")
    assert (quorum.severity, quorum.text.partition(":")[0]) == ("bad", "the cluster has lost its quorum")
    assert "disaster recovery" in quorum.remedy


def test_unreachable_manager_is_reported_as_root_cause_before_its_heartbeat_expires() -> None:
    assert list_causes(MemorySwarm(3), raft=build_raft_status(3, 1)) == [("n3", ""), ("quorum", "node:n3")]


def test_announced_manager_restart_is_not_reported() -> None:
    swarm = MemorySwarm(3)
    message = format_restarting_message(swarm.now + 300)
    swarm.change_node("n3", status=NodeStatus(state=NodeState.DISCONNECTED, message=message))
    assert issues(swarm, raft=build_raft_status(3, 1)) == ()


# -- server errors


class Website:
    def __init__(self, *ports: PortConfig) -> None:
        self.swarm = MemorySwarm(1)
        self.intake = ReportIntake(self.swarm.state, self.swarm.planning, history=None)
        self.traffic = self.intake.traffic
        self.swarm.create_service(endpoint=EndpointSpec(ports=ports))
        self.swarm.settle()

    def serve(self, responses: int, errors: int, *, seconds: int = 10) -> None:
        """Report these counts every ten seconds."""
        row = ServiceTraffic(
            service_id=self.swarm.service().id, responses=ResponseCounts(total=responses, errors=errors)
        )
        report = TrafficReport(other_duration_s=10, other_services=pack_rows([row]))
        for _ in range(0, seconds, 10):
            self.swarm.advance_time(10)
            self.intake.record_traffic(NodeId("n1"), report, self.swarm.now)

    def is_failing(self) -> bool:
        found = issues(self.swarm, traffic=self.traffic)
        assert len(why(self.swarm.planning.pending, "web", self.swarm.now, traffic=self.traffic).findings) == len(found)
        return bool(found)


@pytest.mark.parametrize(
    ("responses", "errors", "is_failing"),
    [(100, 51, True), (100, 50, False), (5, 5, True), (4, 4, False), (1, 9, False)],
)
def test_service_is_reported_when_most_responses_are_server_errors(
    responses: int, errors: int, is_failing: bool
) -> None:
    website = Website()
    website.serve(responses, errors)
    assert website.is_failing() is is_failing


def test_http_5xx_issue_is_raised_and_cleared_quickly_for_high_traffic_service() -> None:
    website = Website()
    website.serve(1000, 0, seconds=600)
    website.serve(1000, 1000, seconds=30)
    started_at = website.swarm.now
    website.serve(1000, 1000, seconds=600)
    issue = only_issue(website.swarm, traffic=website.traffic)
    assert (issue.kind, issue.severity, issue.since) == ("service", "bad", started_at)
    assert issue.text == "service web returns mostly 5xx responses: 4000 of its last 4000 responses were server errors"
    website.serve(1000, 0, seconds=20)
    assert not website.is_failing()
    website.serve(1000, 1000, seconds=20)
    website.serve(1000, 1000)
    assert only_issue(website.swarm, traffic=website.traffic).since >= website.swarm.now - 10


def test_http_5xx_responses_of_low_traffic_service_accumulate_and_then_expire() -> None:
    website = Website()
    for _ in range(5):
        website.swarm.advance_time(40)
        website.serve(1, 1)
    assert website.is_failing()
    website.swarm.advance_time(300)
    assert not website.is_failing()


def test_http_5xx_responses_are_ignored_after_service_is_updated_or_stopped() -> None:
    website = Website()
    website.serve(10, 10)
    website.swarm.advance_time(1)
    website.swarm.set_image("web", "v2")
    website.swarm.advance_time(60)
    assert not website.is_failing()
    website.serve(10, 10)
    assert "`swarmctl service rollback web`" in only_issue(website.swarm, traffic=website.traffic).remedy
    website.swarm.scale("web", 0)
    website.swarm.advance_time(30)
    assert not website.is_failing()


def test_server_error_issue_names_connections_for_tcp_port() -> None:
    website = Website(PortConfig(target_port=5432, published_port=5432))
    website.serve(10, 9)
    assert only_issue(website.swarm, traffic=website.traffic).text == (
        "service web fails most connections: 9 of its last 10 connections failed or received a 5xx response"
    )


def test_traffic_of_unknown_service_is_not_kept() -> None:
    website, unknown = Website(), ServiceId("unknown")
    row = ServiceTraffic(service_id=unknown, responses=ResponseCounts(total=9, errors=9))
    report = TrafficReport(duration_s=1, services=pack_rows([row]))
    website.intake.record_traffic(NodeId("n1"), report, website.swarm.now)
    assert website.traffic.find_server_errors(replace(website.swarm.service(), id=unknown), website.swarm.now) is None


@pytest.mark.parametrize("mode", [Replicated(replicas=1), Global()])
@pytest.mark.parametrize("obstacle", ["drained", "down", "no-driver"])
def test_remedy_ignores_nodes_that_would_still_be_unsuitable(mode: ServiceMode, obstacle: str) -> None:
    swarm = MemorySwarm(3)
    for name in ("n2", "n3"):
        if obstacle == "drained":
            swarm.change_node(name, spec=NodeSpec(availability=Availability.DRAIN))
        elif obstacle == "down":
            swarm.set_node_state(name, NodeState.DOWN)
        else:
            swarm.change_node(name, description=replace(swarm.state.nodes[name].description, drivers=("process",)))
    swarm.create_service(a_service_spec(mode=mode, task=constrained_task("node.labels.disk==ssd")))
    swarm.settle()
    (issue,) = (each for each in issues(swarm) if each.kind == "service")
    assert issue.remedy.startswith("label a node to satisfy node.labels.disk==ssd")
    assert "n2" not in issue.text


@pytest.mark.parametrize("mode", [Replicated(replicas=1), Global()])
@pytest.mark.parametrize(("availability", "state"), [(Availability.DRAIN, "drained"), (Availability.PAUSE, "paused")])
def test_issue_names_only_suitable_node_when_it_is_unavailable(
    mode: ServiceMode, availability: Availability, state: str
) -> None:
    swarm = MemorySwarm(3)
    swarm.change_node("n2", spec=NodeSpec(availability=availability))
    swarm.create_service(a_service_spec(mode=mode, task=constrained_task("node.id==n2")))
    swarm.settle()
    issue = only_issue(swarm)
    assert f"node n2 is {state}" in issue.text
    assert issue.remedy.startswith("run `swarmctl node activate n2`")


def test_remedy_is_to_start_docker_when_only_engine_is_stopped() -> None:
    swarm = MemorySwarm(3)
    describe(swarm, "n1", NodeCondition.ENGINE_DOWN)
    swarm.change_node("n3", spec=NodeSpec(availability=Availability.DRAIN))
    swarm.create_service(task=CONTAINER)
    swarm.settle()
    root, effect = issues(swarm)
    assert effect.caused_by == root.key
    assert effect.remedy.startswith("start Docker on n1")
    assert why(PendingState(swarm.state), "web", swarm.now).findings[0].remedy.startswith("start Docker")


def test_remedy_is_to_start_docker_when_task_is_bound_to_node() -> None:
    swarm = docker_swarm(1)
    swarm.create_service(task=CONTAINER, mode=Global())
    swarm.settle()
    swarm.responsive_nodes.clear()
    swarm.end_task(swarm.running()[0], TaskState.FAILED, error=CRASH)
    swarm.settle()
    describe(swarm, "n1", NodeCondition.ENGINE_DOWN)
    swarm.advance_time(30)
    root, effect = issues(swarm)
    assert (effect.caused_by, effect.remedy) == (root.key, root.remedy)


def test_why_command_omits_failed_task_when_older_task_serves_its_slot() -> None:
    swarm, config = MemorySwarm(1), UpdateConfig(order=UpdateOrder.START_FIRST)
    swarm.create_service(update=config)
    swarm.settle()
    swarm.behavior = lambda task: TaskState.FAILED if task.spec_version == 2 else None
    swarm.set_image("web", "broken", config)
    swarm.advance_time(30)
    assert "paused" in only_issue(swarm).text
    service = swarm.service()
    request = UpdateServiceRequest(
        service_id=service.id, version=service.meta.version, spec=service.spec, rollback=True
    )
    swarm.write(*update_service(swarm.state, request, swarm.now).ops)
    swarm.advance_time(30)
    assert [task.spec_version for task in swarm.running()] == [1]
    assert why(PendingState(swarm.state), "web", swarm.now).findings == ()


def test_failed_scheduled_job_is_reported_until_later_run_succeeds() -> None:
    def end_run(state: TaskState, error: str = "") -> None:
        (task,) = swarm.tasks(where=lambda each: each.status.state is TaskState.RUNNING)
        swarm.end_task(task, state, error=error)
        swarm.settle()

    swarm = MemorySwarm(1)
    swarm.create_service(mode=ReplicatedJob(schedule=CronSchedule(cron="* * * * *")), restart=NEVER)
    swarm.advance_time(60)
    for _ in range(5):
        end_run(TaskState.FAILED, CRASH)
        between_runs = only_issue(swarm)
        swarm.advance_time(60)
        during_run = only_issue(swarm)
        assert between_runs.text == during_run.text == "service web fails: exit code 1 in its last run"
        assert between_runs.task == during_run.task != ""
    end_run(TaskState.COMPLETE)
    assert issues(swarm) == ()
    swarm.advance_time(60)
    assert issues(swarm) == ()


def test_full_disk_is_root_cause_of_update_that_paused_on_its_node() -> None:
    swarm = docker_swarm(1)
    swarm.create_service()
    swarm.settle()
    swarm.set_image("web", "v2")
    swarm.settle()
    swarm.end_task(swarm.running()[0], TaskState.FAILED, error="no space left on device")
    swarm.advance_time(30)
    assert not only_issue(swarm).caused_by
    describe(swarm, "n1", NodeCondition.DISK_FULL)
    disk, update = why(PendingState(swarm.state), "web", swarm.now).issues
    assert (disk.kind, update.kind, update.caused_by) == ("disk", "update", disk.key)
