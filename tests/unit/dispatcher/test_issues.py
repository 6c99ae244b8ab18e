"""Tests for the issue list: one issue per problem, and none for problems that resolve on their own."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest
from msgspec.structs import replace

from swarmbus.agent.drivers.local_volumes import build_missing_directory_error
from swarmbus.dispatcher.core.allocator.volume_driver_steps import (
    Attach,
    Create,
    Delete,
    Detach,
    VolumeStep,
    record_operation_failure,
)
from swarmbus.dispatcher.core.health.context import IssueContext
from swarmbus.dispatcher.core.health.listing import list_issues
from swarmbus.dispatcher.core.health.placement import PlacementAnalyzer
from swarmbus.dispatcher.core.planning.pending_state import PendingState
from swarmbus.kit.bus.node_key import generate_key
from swarmbus.kit.messages.host_usage import DiskCategory
from swarmbus.kit.messages.issues import Issue
from swarmbus.kit.messages.routes import PortProblem
from swarmbus.kit.messages.session import DiskUsage
from swarmbus.kit.model.ids import NodeId, SecretId, ServiceId, VolumeId
from swarmbus.kit.model.objects import JobStatus, NodeCertificate, NodeStatus, SavedVolume, Secret, Volume
from swarmbus.kit.model.security.certificates import ORDERED_FROM, parse_validity_period
from swarmbus.kit.model.specs import (
    Annotations,
    ContainerSpec,
    CronSchedule,
    Dependency,
    DriverConfig,
    EndpointSpec,
    HttpConfig,
    IngressConfig,
    Placement,
    PortConfig,
    ReplicatedJob,
    RestartPolicy,
    SecretSpec,
    TaskSpec,
    UpdateConfig,
    VolumeCopy,
)
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.states import FailureAction, NodeState, RestartCondition, TaskState
from swarmbus.kit.model.storage.volumes import Publication, VolumeSpec
from swarmbus.kit.state.transaction import build_update_op, create
from swarmbus.web.core.storage_view import StorageObjects, build_storage_view
from tests.support.fakes.pki import Authority
from tests.support.inputs.node_messages import format_restarting_message
from tests.support.simulated.convergence import MemorySwarm, a_service_spec
from tests.unit.dispatcher.test_volume_pinning import a_database

DAY_S = 86400.0


def issues(swarm: MemorySwarm, **overrides: object) -> tuple[Issue, ...]:
    view = PendingState(swarm.state)
    inputs = {"now": swarm.now, **overrides}
    *_, last = list_issues(IssueContext(state=swarm.state, view=view, placements=PlacementAnalyzer(view), **inputs))
    return last.issues


def only_issue(swarm: MemorySwarm, **overrides: object) -> Issue:
    (issue,) = issues(swarm, **overrides)
    return issue


def test_healthy_cluster_has_no_issues() -> None:
    swarm = MemorySwarm(2)
    swarm.create_service(replicas=3)
    assert issues(swarm) == (), "tasks that are starting are not an issue"
    swarm.settle()
    assert issues(swarm) == ()


def test_failing_service_issue_has_start_time_and_failed_task() -> None:
    swarm = MemorySwarm(1)
    labels = {STACK_LABEL: "shop"}
    spec = a_service_spec(replicas=2, restart=RestartPolicy(delay_s=5))
    swarm.create_service(replace(spec, annotations=Annotations(name="web", labels=labels)))
    swarm.settle()
    first_failed_at = 0.0
    for _ in range(3):
        task = next(each for each in swarm.running() if each.slot == 1)
        swarm.end_task(task, TaskState.FAILED, error="task: non-zero exit (3)")
        first_failed_at = first_failed_at or swarm.now
        swarm.advance_time(2)
        failed = task
        issue = only_issue(swarm)
        swarm.advance_time(4)
    assert (issue.kind, issue.id, issue.name, issue.stack) == ("service", swarm.service().id, "web", "shop")
    assert issue.severity == "bad"
    assert issue.text == "service web runs 1 of 2 tasks: failed 3 times: exit code 3"
    assert issue.since == pytest.approx(first_failed_at, abs=1)
    assert issue.task == failed.id
    assert "`swarmctl logs --tail 50 web`" in issue.remedy
    swarm.advance_time(60)
    assert issues(swarm) == (), "no log lines are expected once the task runs again"


@pytest.mark.parametrize("node", ["", "other"])
def test_issue_of_missing_bind_source_ends_when_task_runs(node: str) -> None:
    swarm = MemorySwarm(1)
    swarm.create_service(a_service_spec(replicas=1, restart=RestartPolicy(delay_s=5)))
    swarm.settle()
    for _ in range(4):
        swarm.end_task(swarm.running()[0], TaskState.REJECTED, error=str(build_missing_directory_error("/data", node)))
        swarm.advance_time(2)
        assert "/data" in only_issue(swarm).remedy
        swarm.advance_time(4)
    swarm.advance_time(1)
    assert (len(swarm.running()), issues(swarm)) == (1, ())


def test_length_of_outage_omits_earlier_wait_for_bind_source() -> None:
    swarm = MemorySwarm(1)
    swarm.create_service(replicas=1, restart=RestartPolicy(delay_s=5))
    swarm.settle()
    for _ in range(2):
        swarm.advance_time(90)
        started_at = swarm.now
        swarm.end_task(swarm.running()[0], TaskState.FAILED, error="task: non-zero exit (3)")
        for _ in range(20):
            swarm.advance_time(6)
            error = str(build_missing_directory_error("/data", ""))
            swarm.end_task(swarm.running()[0], TaskState.REJECTED, error=error)
        swarm.advance_time(1)
        assert only_issue(swarm).since == pytest.approx(started_at, abs=10)


@pytest.mark.parametrize("state", [TaskState.ACCEPTED, TaskState.PREPARING, TaskState.STARTING, TaskState.RUNNING])
def test_issue_refers_to_failed_task_whatever_state_its_replacement_is_in(state: TaskState) -> None:
    swarm = MemorySwarm(1)
    swarm.create_service(replicas=1, restart=RestartPolicy(delay_s=1))
    swarm.settle()
    for _ in range(3):
        (failed,) = swarm.running()
        swarm.end_task(failed, TaskState.FAILED, error="task: non-zero exit (3)")
        swarm.advance_time(2)
    (failed,) = swarm.running()
    swarm.responsive_nodes.clear()
    swarm.end_task(failed, TaskState.FAILED, error="task: non-zero exit (3)")
    swarm.advance_time(2)
    (next_one,) = swarm.tasks(where=lambda task: task.desired_state is TaskState.RUNNING)
    swarm.end_task(next_one, state)
    swarm.settle(agents=False)
    assert only_issue(swarm).task == failed.id


def test_failure_start_time_is_estimated_after_old_tasks_are_pruned() -> None:
    swarm = MemorySwarm(1, history=3)
    swarm.create_service(restart=RestartPolicy(delay_s=5))
    swarm.settle()
    started_at = swarm.now
    for _ in range(20):
        swarm.end_task(swarm.running()[0], TaskState.FAILED, error="task: non-zero exit (3)")
        swarm.advance_time(6)
    assert only_issue(swarm).since == pytest.approx(started_at, abs=10)


def test_unschedulable_service_is_reported() -> None:
    swarm = MemorySwarm(1)
    task = TaskSpec(driver="fake", placement=Placement(constraints=("node.labels.disk==ssd",)))
    swarm.create_service(a_service_spec(task=task))
    swarm.settle()
    issue = only_issue(swarm)
    assert issue.severity == "bad"
    assert issue.text.startswith("service web runs 0 of 1 task: no node can run it: ")
    assert issue.remedy.startswith("label a node to satisfy node.labels.disk==ssd")


def test_task_that_takes_too_long_to_start_is_reported() -> None:
    swarm = MemorySwarm(1)
    swarm.create_service(a_service_spec(depends_on=(Dependency(service="db"),)))
    swarm.settle()
    assert issues(swarm) == ()
    swarm.advance_time(700)
    issue = only_issue(swarm)
    assert issue.severity == "warn"
    assert "service db to exist" in issue.text


def test_task_that_is_not_restarted_is_reported() -> None:
    swarm = MemorySwarm(1)
    swarm.create_service(restart=RestartPolicy(condition=RestartCondition.NONE))
    swarm.settle()
    swarm.end_task(swarm.running()[0], TaskState.FAILED, error="task: non-zero exit (1)")
    swarm.advance_time(5)
    assert only_issue(swarm).text == "service web runs 0 of 1 task: exit code 1; it will not be restarted"


@pytest.mark.parametrize("state", [TaskState.FAILED, TaskState.REJECTED])
def test_rolled_back_update_is_reported_until_next_update(state: TaskState) -> None:
    swarm = MemorySwarm(1)
    config = UpdateConfig(failure_action=FailureAction.ROLLBACK, monitor_s=10)
    swarm.create_service(update=config)
    swarm.settle()
    swarm.set_image("web", "broken", config)
    while not (fresh := [task for task in swarm.running() if task.spec_version == 2]):
        swarm.advance_time(1)
    swarm.end_task(fresh[0], state, error="task: non-zero exit (1)")
    swarm.advance_time(60)
    issue = only_issue(swarm)
    assert (issue.kind, issue.severity) == ("update", "warn")
    assert issue.text.startswith("service web: the last update was rolled back because web.1")
    assert issue.task == fresh[0].id
    assert (f"`swarmctl logs {issue.task}`" in issue.remedy) == (state is TaskState.FAILED)
    swarm.set_image("web", "good", config)
    swarm.advance_time(60)
    assert issues(swarm) == ()


def test_down_node_is_reported_but_restarting_node_is_not() -> None:
    swarm = MemorySwarm(2)
    restarts = NodeStatus(
        state=NodeState.DISCONNECTED, message=format_restarting_message(swarm.now + 300), since=swarm.now
    )
    swarm.change_node("n1", status=restarts)
    assert issues(swarm) == ()
    swarm.set_node_state("n2", NodeState.DOWN)
    issue = only_issue(swarm)
    assert (issue.kind, issue.id, issue.severity) == ("node", "n2", "bad")
    assert issue.text.startswith("node n2 is down")
    assert "swarmctl node rm n2" in issue.remedy


def test_service_with_unavailable_volume_gets_one_issue_that_names_node_of_volume() -> None:
    swarm, pinned_node = a_database()
    swarm.set_node_state(pinned_node, NodeState.DOWN)
    swarm.advance_time(30)
    by_kind = {issue.kind: issue for issue in issues(swarm)}
    assert set(by_kind) == {"node", "service"}
    assert by_kind["service"].name == "db"
    assert pinned_node in by_kind["service"].text
    assert f"start {pinned_node} again" in by_kind["service"].remedy


def test_unresponsive_port_is_reported() -> None:
    swarm = MemorySwarm(1)
    service = swarm.create_service()
    swarm.settle()
    problem = PortProblem(service_id=ServiceId(service.id), port="80/tcp", cause="it is taken")
    issue = only_issue(swarm, gateways={NodeId("n1"): (problem,)})
    assert (issue.kind, issue.id) == ("port", f"{service.id}:80/tcp")
    assert issue.text == "service web waits for port 80/tcp to respond on n1: it is taken"


@pytest.mark.parametrize(("left_days", "severity"), [(30, None), (10, "warn"), (-1, "bad")])
def test_unrenewed_node_certificate_is_reported(left_days: float, severity: str | None) -> None:
    swarm = MemorySwarm(1)
    ends_at = swarm.now + left_days * DAY_S
    swarm.change_node("n1", certificate=NodeCertificate(issued_at=ends_at - 90 * DAY_S, not_after=ends_at))
    assert [(issue.kind, issue.severity) for issue in issues(swarm)] == (
        [("certificate", severity)] if severity else []
    )


@pytest.mark.parametrize(
    ("size_gib", "free_gib", "severity"),
    [(40, 5, None), (40, 3, "warn"), (40, 0.5, "bad"), (4000, 100, None), (4000, 1, "bad")],
)
def test_low_disk_space_is_reported(size_gib: float, free_gib: float, severity: str | None) -> None:
    disk = DiskUsage(path="/var/lib/swarm", size_bytes=int(size_gib * 2**30), free_bytes=int(free_gib * 2**30))
    found = issues(MemorySwarm(1), disks={NodeId("n1"): (disk,)})
    expected = [("disk", "n1:/var/lib/swarm", severity)] if severity else []
    assert [(issue.kind, issue.id, issue.severity) for issue in found] == expected


@pytest.mark.parametrize(("free", "severity"), [(50, "warn"), (0, "bad")])
def test_low_inodes_are_reported(free: int, severity: str) -> None:
    disk = DiskUsage(path="/srv", size_bytes=100, free_bytes=90, inodes=1000, free_inodes=free)
    (issue,) = issues(MemorySwarm(1), disks={NodeId("n1"): (disk,)})
    assert issue.severity == severity
    assert f"low on inodes: {free} of 1000 are free at /srv" in issue.text


@pytest.mark.parametrize(("freeable", "suggests_prune"), [(1, False), (20, True)])
def test_disk_issue_suggests_prune_only_when_it_frees_enough(freeable: int, *, suggests_prune: bool) -> None:
    category = DiskCategory(kind="engine_images", used_bytes=90, freeable_bytes=freeable)
    disk = DiskUsage(path="/srv", size_bytes=100, free_bytes=5, categories=(category,))
    (issue,) = issues(MemorySwarm(1), disks={NodeId("n1"): (disk,)})
    assert "largest: engine images 90" in issue.text
    assert ("node df --prune" in issue.remedy) is suggests_prune


def create_backup_job(swarm: MemorySwarm, *, saved_days_ago: float) -> None:
    schedule = CronSchedule(cron="0 3 * * *")
    task = TaskSpec(driver="process", container=ContainerSpec(command=("true",)), copies=VolumeCopy(name="data"))
    swarm.create_service(a_service_spec("backup-data", mode=ReplicatedJob(schedule=schedule), task=task))
    job = swarm.service("backup-data")
    saved = (SavedVolume(id="1", at=swarm.now - saved_days_ago * DAY_S),)
    swarm.write(build_update_op(replace(job, job_status=replace(job.job_status or JobStatus(), saved=saved))))


@pytest.mark.parametrize(("days", "is_late"), [(0.5, False), (3, True)])
def test_missed_backup_is_reported_as_overdue(days: float, is_late: bool) -> None:
    swarm = MemorySwarm(1)
    create_backup_job(swarm, saved_days_ago=days)
    found = issues(swarm)
    assert [issue.kind for issue in found] == ["backup"] * is_late
    if is_late:
        last = datetime.fromtimestamp(swarm.now, UTC) - timedelta(days=days)
        assert found[0].text == f"the backup of data is overdue: the last one is from {last:%Y-%m-%d %H:%M UTC}"


def test_issues_are_sorted_by_severity_then_age() -> None:
    swarm = MemorySwarm(3)
    create_backup_job(swarm, saved_days_ago=5)
    swarm.set_node_state("n2", NodeState.DOWN)
    swarm.advance_time(10)
    swarm.set_node_state("n1", NodeState.DOWN)
    assert [(issue.severity, issue.name) for issue in issues(swarm)] == [("bad", "n2"), ("bad", "n1"), ("warn", "data")]


def publish_website(swarm: MemorySwarm, labels: dict[str, str]) -> float:
    """Publish a website, and return its certificate's expiry time."""
    pem = Authority().issue(public_key=generate_key().public, days=90)
    secret = SecretSpec(annotations=Annotations(name="shop", labels=labels), data=pem)
    swarm.write(create(Secret(id=SecretId("s"), spec=secret)))
    ingress = IngressConfig(tls_secret="shop", tls_auto=bool(labels), http=HttpConfig(hosts=("shop.example.org",)))
    port = PortConfig(target_port=80, published_port=443, ingress=ingress)
    service = swarm.create_service()
    swarm.write(build_update_op(replace(service, spec=replace(service.spec, endpoint=EndpointSpec(ports=(port,))))))
    swarm.settle()
    return parse_validity_period(pem)[1]


@pytest.mark.parametrize("labels", [{}, {ORDERED_FROM: "https://ca.example.org"}])
@pytest.mark.parametrize(("days_left", "severity"), [(40, None), (10, "warn"), (-1, "bad")])
def test_expiring_port_certificate_is_reported(labels: dict[str, str], days_left: float, severity: str | None) -> None:
    swarm = MemorySwarm(1)
    found = issues(swarm, now=publish_website(swarm, labels) - days_left * DAY_S)
    assert [(issue.kind, issue.id, issue.severity) for issue in found] == (
        [("certificate", "shop", severity)] if severity else []
    )
    if severity:
        assert found[0].text.startswith("the certificate for shop.example.org (service web) expire")
        assert "swarmctl secret rotate shop FILE" in found[0].remedy


@pytest.mark.parametrize("step", [Create(), Attach(NodeId("n1")), Detach(NodeId("n1")), Delete()])
def test_volume_driver_error_is_reported_in_list_and_dashboard(step: VolumeStep) -> None:
    swarm = MemorySwarm(1)
    spec = VolumeSpec(
        annotations=Annotations(name="disk", labels={STACK_LABEL: "shop"}), driver=DriverConfig(name="csi")
    )
    swarm.write(create(Volume(id=VolumeId("v"), spec=spec, publications=(Publication(node_id=NodeId("n1")),))))
    assert issues(swarm) == ()
    volume = record_operation_failure(swarm.state.volumes[VolumeId("v")], step, "quota exceeded")
    swarm.write(build_update_op(volume))
    issue = only_issue(swarm)
    assert (issue.kind, issue.stack, issue.text) == (
        "volume",
        "shop",
        "the driver of volume disk fails: quota exceeded",
    )
    (row,) = build_storage_view(StorageObjects(cluster_volumes=(volume,)), (), (), {}, (issue,))["volumes"]
    assert (row["standing"], row["why"]) == ("warn", issue.text)
