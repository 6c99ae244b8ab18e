"""The autoscaling loop, driven through the leader's report intake in virtual time."""

from __future__ import annotations

from collections.abc import Iterable

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.autoscaling.targets import resolve_target_value
from swarmbus.dispatcher.core.control.quotas import set_quota
from swarmbus.dispatcher.core.control.secrets_configs import rotate_secret_or_config
from swarmbus.dispatcher.core.control.services import update_service
from swarmbus.dispatcher.core.versions.secret_rotation import SECRETS
from swarmbus.kit.messages.control import build_spec_update
from swarmbus.kit.messages.routes import TrafficReport, WakeServices
from swarmbus.kit.messages.service_load import MetricValue, ResponseCounts, ServiceTraffic, ServiceUsage
from swarmbus.kit.model.ids import NodeId, SecretId, ServiceId
from swarmbus.kit.model.objects import Secret
from swarmbus.kit.model.quotas import Quota, QuotaLimits
from swarmbus.kit.model.scaling_specs import CanaryStep
from swarmbus.kit.model.specs import (
    Annotations,
    EndpointSpec,
    FileTarget,
    IngressConfig,
    Placement,
    PortConfig,
    Replicated,
    ResourceRequirements,
    Resources,
    SecretReference,
    SecretSpec,
    ServiceSpec,
    UpdateConfig,
)
from swarmbus.kit.model.states import Availability, FailureAction, NodeState, TaskState, UpdateState
from swarmbus.kit.model.workloads.scaling import with_replica_range
from swarmbus.kit.state.tables import Table
from swarmbus.kit.state.transaction import build_remove_op, create
from tests.support.simulated.autoscaled_swarm import AutoscaledSwarm, an_autoscaled_spec
from tests.support.simulated.convergence import a_service_spec

WEB = ServiceId("id-web")
NODES = ("n1", "n2")


class Cluster(AutoscaledSwarm):
    """Two nodes that report the load in this object's attributes. All traffic arrives at n1."""

    def __init__(self, spec: ServiceSpec) -> None:
        super().__init__(nodes=len(NODES))
        self.in_flight = self.rate = self.cores = self.memory_bytes = self.young_cores = 0.0
        self.jobs: float | str | None = None
        self.silent_gateways: Iterable[str] = ()
        self.silent_agents: Iterable[str] = ()
        self.counts: list[int] = []
        self.create_service(spec)
        self.settle()

    def run(self, seconds: int, step_s: int = 1) -> int:
        """Send reports for this long, and return the final number of replicas."""
        for _ in range(seconds // step_s):
            self.advance_time(step_s)
            count = int(self.rate * step_s)
            row = ServiceTraffic(
                service_id=WEB, arrivals=count, completions=count, request_seconds=self.in_flight * step_s
            )
            for node in NODES:
                if node not in self.silent_gateways:
                    self.report_traffic(node, [row] if node == "n1" and (count or self.in_flight) else [], step_s)
                if node not in self.silent_agents and (step_s > 1 or self.now % 5 == 0):
                    self.send_heartbeat(node, self._measure_usage(node), self._run_metric(node))
            self.settle()
            if self.counts[-1:] != [self.get_replicas()]:
                self.counts.append(self.get_replicas())
        return self.get_replicas()

    def _measure_usage(self, node: str) -> list[ServiceUsage]:
        running = self.running()
        own = [task for task in running if task.node_id == node]
        young = sum(self.now - task.status.applied_at < 30 for task in own)
        cores, memory = (total / max(1, len(running)) for total in (self.cores, self.memory_bytes))
        row = ServiceUsage(
            service_id=WEB,
            tasks=len(own),
            cpu_cores=cores * len(own) + self.young_cores * young,
            memory_bytes=memory * len(own),
            young_tasks=young,
            young_cpu_cores=(cores + self.young_cores) * young,
        )
        return [row] if own else []

    def _run_metric(self, node: str) -> list[MetricValue]:
        tasks = [] if self.jobs is None else [task for task in self.running("redis") if task.node_id == node]
        result = {"error": self.jobs} if isinstance(self.jobs, str) else {"value": self.jobs}
        return [MetricValue(task_id=task.id, name="jobs", **result) for task in tasks]

    def wake(self, *, timed_out: bool = False) -> None:
        request = WakeServices(service_ids=(WEB,), timed_out=(WEB,) if timed_out else ())
        self.intake.record_wake(NodeId("n1"), request, self.now)

    def change_spec(self, spec: ServiceSpec) -> None:
        self._apply_service_change(update_service(self.state, build_spec_update(self.service(), spec), self.now))
        self.settle()

    def get_notes(self) -> str:
        return "\n".join(self.why().notes)


def a_busy_cluster(minimum: int = 1, **fields: object) -> Cluster:
    """Return a cluster whose service has scaled out to 4 replicas, and whose load has just stopped."""
    cluster = Cluster(an_autoscaled_spec(minimum, 10, "requests=10", delay_s=60, **fields))
    cluster.in_flight, cluster.rate = 40, 100
    assert cluster.run(10) == 4
    cluster.in_flight = cluster.rate = 0
    return cluster


def a_sleeping_cluster(**fields: object) -> Cluster:
    cluster = Cluster(an_autoscaled_spec(0, 1, delay_s=20, **fields))
    assert cluster.run(30, 5) == 0
    return cluster


def a_queue_cluster(minimum: int, maximum: int = 50, **fields: object) -> Cluster:
    cluster = Cluster(an_autoscaled_spec(minimum, maximum, "redis.jobs=100", delay_s=30, port=0, **fields))
    cluster.create_service(a_service_spec("redis", metrics={"jobs": "redis-cli llen jobs"}))
    cluster.jobs = 0.0
    return cluster


def with_image(spec: ServiceSpec, image: str) -> ServiceSpec:
    return replace(spec, task=replace(spec.task, container=replace(spec.task.container, image=image)))


def fail_web_tasks(cluster: Cluster) -> None:
    cluster.behavior = lambda task: TaskState.FAILED if task.service_id == WEB else None


# -- targets


@pytest.mark.parametrize(
    ("target", "load", "reason"),
    [
        ("requests=20", {"in_flight": 100, "rate": 50}, "100 requests in flight, target 20 per task"),
        ("rps=200", {"rate": 1000}, "1,000 requests per second, target 200 per task"),
        ("cpu=50%", {"cores": 2.5}, "2.50 cores of CPU, target 50% per task"),
        ("memory=100m", {"memory_bytes": 500 << 20}, "500MiB of memory, target 100m per task"),
    ],
)
def test_autoscaling_follows_target_and_writes_only_status(target: str, load: dict[str, float], reason: str) -> None:
    cluster = Cluster(an_autoscaled_spec(2, 10, target, delay_s=60))
    before = cluster.service()
    cluster.run(40, 5)
    vars(cluster).update(load)
    assert cluster.run(10) == len(cluster.running()) == 5
    assert cluster.service().scale.reason == reason
    assert replace(cluster.service(), scale=None, meta=before.meta) == before
    version = cluster.state.version
    cluster.run(120, 5)
    assert cluster.state.version == version
    assert cluster.why().notes[0] == f"5 replicas of 2..10: {reason}"
    vars(cluster).update(dict.fromkeys(load, 0))
    assert cluster.run(55, 5) == 5
    assert "scales in after" in cluster.get_notes()
    assert cluster.run(70, 5) == 2


def test_autoscaling_uses_highest_target() -> None:
    cluster = Cluster(an_autoscaled_spec(1, 10, "requests=10", "rps=100", delay_s=30))
    cluster.in_flight, cluster.rate = 25, 450
    assert cluster.run(200, 5) == 5
    cluster.rate = 10
    assert cluster.run(200, 5) == 3


def test_autoscaling_sums_gateways_with_different_intervals() -> None:
    cluster = Cluster(an_autoscaled_spec(1, 20, "rps=100"))
    for second in range(120):
        cluster.advance_time(0.4)
        if second % 7:  # The other reports are lost.
            cluster.report_traffic("n1", [ServiceTraffic(service_id=WEB, arrivals=300)])
        cluster.advance_time(0.6)
        if second % 5 == 0:
            cluster.report_traffic("n2", [ServiceTraffic(service_id=WEB, arrivals=1500)], 5.0)
    assert cluster.why().notes[0] == "6 replicas of 1..20: 600 requests per second, target 100 per task"


def test_percent_target_uses_reservation_then_limit_then_one_core() -> None:
    spec = an_autoscaled_spec(1, 2, "cpu=50%", "memory=50%")
    small, large = Resources(nano_cpus=5 * 10**8, memory_bytes=100), Resources(nano_cpus=4 * 10**9, memory_bytes=800)
    for reservations, limits, expected in (
        (small, large, [0.25, 50]),
        (Resources(), large, [2, 400]),
        (Resources(), Resources(), [0.5, 0]),
    ):
        task = replace(spec.task, resources=ResourceRequirements(reservations=reservations, limits=limits))
        assert [resolve_target_value(each, replace(spec, task=task)) for each in spec.autoscale.targets] == expected


def test_cpu_target_ignores_startup_usage_of_rollout() -> None:
    cluster = Cluster(an_autoscaled_spec(4, 50, "cpu=0.5", update=UpdateConfig(delay_s=10)))
    cluster.cores, cluster.young_cores = 1.8, 2.0
    cluster.run(60, 5)
    cluster.change_spec(with_image(cluster.service().spec, "v2"))
    cluster.run(120, 5)
    assert cluster.service().update_status.state is UpdateState.COMPLETED
    assert cluster.counts == [4]


# -- when scaling in waits


def test_scale_in_waits_for_one_delay_after_leader_change() -> None:
    cluster = a_busy_cluster()
    cluster.run(50, 5)
    cluster.become_leader()
    assert cluster.run(55, 5) == 4
    assert cluster.run(15, 5) == 1


def test_scale_in_waits_for_one_delay_after_leader_pause() -> None:
    cluster = a_busy_cluster(minimum=0)
    cluster.now += 3600
    assert cluster.run(55, 5) == 4
    assert cluster.run(15, 5) == 0


@pytest.mark.parametrize("state", [NodeState.READY, NodeState.UNKNOWN, NodeState.DISCONNECTED])
def test_scale_in_waits_while_gateway_is_silent(state: NodeState) -> None:
    cluster = a_busy_cluster(minimum=0)
    cluster.change_node("n2", spec=replace(cluster.state.nodes["n2"].spec, availability=Availability.DRAIN))
    cluster.set_node_state("n2", state)
    cluster.silent_gateways = {"n2"}
    assert cluster.run(200, 5) == 4
    assert "doesn't scale in, because node n2 has stopped reporting traffic" in cluster.why().notes
    cluster.silent_gateways = ()
    assert cluster.run(50, 5) == 4
    assert cluster.run(20, 5) == 0


def test_service_does_not_sleep_while_report_is_briefly_overdue() -> None:
    cluster = Cluster(an_autoscaled_spec(0, 1, delay_s=10))
    cluster.rate = 1  # A gateway with traffic reports every second, so its report is overdue before the delay ends.
    cluster.run(10)
    cluster.silent_gateways = {"n1"}
    assert cluster.run(15) == 1
    assert "node n1 hasn't reported its latest traffic yet" in cluster.get_notes()
    cluster.silent_gateways, cluster.rate = (), 0
    assert cluster.run(5) == 0


def test_scale_in_ignores_down_node() -> None:
    cluster = a_busy_cluster()
    cluster.silent_gateways = cluster.silent_agents = {"n2"}
    cluster.lose_node("n2")
    assert cluster.run(100, 5) == 1


@pytest.mark.parametrize("is_removed", [False, True])
@pytest.mark.parametrize("minimum", [0, 1])
def test_service_keeps_replicas_while_lost_nodes_traffic_moves(minimum: int, is_removed: bool) -> None:
    cluster = Cluster(an_autoscaled_spec(minimum, 10, "requests=10", delay_s=10))
    cluster.in_flight, cluster.rate = 40, 100
    assert cluster.run(30) == 4
    cluster.silent_gateways = cluster.silent_agents = {"n1"}
    cluster.run(15)
    if is_removed:
        cluster.write(build_remove_op(cluster.state.nodes["n1"]))
    else:
        cluster.lose_node("n1")
    assert cluster.run(15) == 4
    assert "doesn't scale in, because node n1 was just lost" in cluster.why().notes
    assert cluster.run(20) == minimum


def test_scale_in_waits_when_lost_node_took_usage_with_it() -> None:
    cluster = Cluster(an_autoscaled_spec(1, 4, "cpu=0.5", delay_s=10, port=0))
    cluster.cores = 2
    assert cluster.run(60, 5) == 4
    cluster.silent_gateways = cluster.silent_agents = {"n2"}
    cluster.lose_node("n2")
    cluster.cores = 1
    assert cluster.run(20, 5) == 4
    assert cluster.run(30, 5) == 3


def test_scale_in_ignores_repeated_loss_of_node_that_does_not_serve_port() -> None:
    port = PortConfig(target_port=80, published_port=80, ingress=IngressConfig(nodes=("node.hostname==n1",)))
    cluster = a_busy_cluster(endpoint=EndpointSpec(ports=(port,)))
    for _ in range(5):
        cluster.set_node_state("n2", NodeState.DOWN)
        cluster.set_node_state("n2", NodeState.READY)
        cluster.run(20, 5)
    assert cluster.get_replicas() == 1


def test_scale_in_ignores_node_that_does_not_serve_port() -> None:
    port = PortConfig(target_port=80, published_port=80, ingress=IngressConfig(nodes=("node.hostname==n1",)))
    cluster = a_busy_cluster(endpoint=EndpointSpec(ports=(port,)))
    cluster.silent_gateways = {"n2"}
    assert cluster.run(100, 5) == 1


def test_scale_in_waits_for_silent_gateway_but_scale_out_continues() -> None:
    cluster = a_busy_cluster()
    cluster.silent_gateways = {"n2"}
    assert cluster.run(200, 5) == 4
    assert "node n2 has stopped reporting traffic" in cluster.get_notes()
    cluster.in_flight, cluster.rate = 80, 100
    assert cluster.run(5) == 8


def test_scale_in_waits_for_agent_without_usage_reports() -> None:
    cluster = Cluster(an_autoscaled_spec(1, 4, "cpu=0.5", delay_s=30, port=0))
    cluster.silent_agents, cluster.cores = {"n2"}, 4
    assert cluster.run(60, 5) == 4
    cluster.cores = 0
    assert cluster.run(200, 5) == 4
    assert "node n2 doesn't report CPU and memory usage" in cluster.get_notes()


@pytest.mark.parametrize(
    "config", [UpdateConfig(delay_s=600), UpdateConfig(canary=(CanaryStep(percent=5, is_manual=True),))]
)
def test_update_delays_scale_in_but_not_scale_out(config: UpdateConfig) -> None:
    cluster = a_busy_cluster(minimum=0, update=config)
    cluster.change_spec(with_image(cluster.service().spec, "v2"))
    assert cluster.run(150, 5) == 4
    assert "doesn't scale in during an update" in cluster.why().notes
    status = cluster.service().update_status
    cluster.in_flight, cluster.rate = 80, 100
    assert cluster.run(5) == 8
    after = cluster.service().update_status
    assert (after.state, after.started_at) == (UpdateState.UPDATING, status.started_at)


def test_autoscaling_has_no_timer_and_changes_nothing_without_reports() -> None:
    cluster = Cluster(an_autoscaled_spec(0, 1, delay_s=10))
    cluster.advance_time(3600)
    assert cluster.planning.next_pass_time() is None
    assert cluster.get_replicas() == 1


# -- failing services


@pytest.mark.parametrize("is_unschedulable", [False, True])
def test_service_without_running_tasks_does_not_run_away(is_unschedulable: bool) -> None:
    cluster = a_queue_cluster(0)
    assert cluster.run(50, 5) == 0
    fail_web_tasks(cluster)
    if is_unschedulable:
        spec = cluster.service().spec
        placement = Placement(constraints=("node.labels.gpu==yes",))
        cluster.change_spec(replace(spec, task=replace(spec.task, placement=placement)))
    cluster.jobs = 1e6
    cluster.run(100, 5)
    assert cluster.counts == [1, 0, 1 if is_unschedulable else 4]
    assert "scaling out is limited while tasks are" in cluster.get_notes()


def test_service_that_crashes_after_starting_does_not_run_away() -> None:
    cluster = a_queue_cluster(1, 100)
    cluster.jobs = 1e6
    for _ in range(50):
        cluster.run(1)
        for task in cluster.running():
            if cluster.now - task.status.applied_at >= 8:
                cluster.end_task(task, TaskState.FAILED, error="exit code 1")
    assert cluster.counts == sorted(cluster.counts)
    assert cluster.get_replicas() <= 16


def test_failing_service_does_not_sleep() -> None:
    cluster = a_sleeping_cluster()
    fail_web_tasks(cluster)
    cluster.wake()
    assert cluster.run(100, 5) == 1
    assert "doesn't sleep until a task runs without failing" in cluster.why().notes


# -- sleeping and waking


def test_sleeping_service_is_healthy() -> None:
    cluster = a_sleeping_cluster()
    reply = cluster.why()
    assert (reply.findings, reply.notes) == ((), ("asleep: no request for 20s",))
    assert cluster.list_issues() == ()
    assert "its service was idle" in cluster.why(cluster.tasks()[0].id).findings[0].waits_for


def test_request_in_flight_prevents_sleep() -> None:
    cluster = Cluster(an_autoscaled_spec(0, 1, delay_s=20))
    cluster.in_flight = 1
    assert cluster.run(100, 5) == 1
    cluster.in_flight = 0
    assert cluster.run(15, 5) == 1
    assert "sleeps in 5 seconds if it stays idle" in cluster.why().notes
    assert cluster.run(10, 5) == 0


@pytest.mark.parametrize("is_new_leader", [False, True])
def test_wake_is_one_transaction_with_assigned_task(is_new_leader: bool) -> None:
    cluster = a_sleeping_cluster()
    if is_new_leader:
        cluster.become_leader()
        cluster.settle()
    cluster.wake()
    (proposal,) = cluster.plan()
    cluster.commit(proposal)
    assert cluster.service().scale.reason == "woken by a request"
    assert {op.table for op in proposal.ops} >= {Table.SERVICE, Table.TASK}
    assert cluster.tasks(where=lambda task: task.status.state is TaskState.ASSIGNED)
    assert cluster.run(15, 5) == 1


def test_wake_is_not_lost_while_sleep_is_being_stored() -> None:
    cluster = Cluster(an_autoscaled_spec(0, 1, delay_s=20))
    cluster.run(15, 5)
    cluster.now += 6
    for node in NODES:
        cluster.report_traffic(node, [], 5.0)
    assert cluster.plan()
    cluster.wake()
    cluster.plan()
    cluster.settle()
    assert cluster.service().scale.reason == "woken by a request"


def test_reported_request_wakes_service_when_wake_call_is_lost() -> None:
    cluster = a_sleeping_cluster()
    cluster.in_flight = 1
    assert cluster.run(1) == 1


def test_secret_rotation_wakes_service() -> None:
    cluster = a_sleeping_cluster()
    secret = Secret(id=SecretId("key"), spec=SecretSpec(annotations=Annotations(name="key"), data=b"1"))
    cluster.write(create(secret))
    spec, reference = (
        cluster.service().spec,
        SecretReference(secret_id=secret.id, secret_name="key", target=FileTarget(name="key")),
    )
    cluster.change_spec(
        replace(spec, task=replace(spec.task, container=replace(spec.task.container, secrets=(reference,))))
    )
    assert cluster.run(50, 5) == 0
    result, _ = rotate_secret_or_config(cluster.state, SECRETS, secret.id, b"2", "", "key2", cluster.now)
    cluster.write(*result.ops)
    cluster.settle()
    assert [task.spec_version for task in cluster.running()] == [cluster.service().spec_version]


def test_metric_wakes_service_and_keeps_it_awake() -> None:
    cluster = a_queue_cluster(0)
    assert cluster.run(45, 5) == 0
    assert cluster.why().notes == ("asleep: redis.jobs at 0 for 30s",)
    cluster.jobs = 1.0
    assert cluster.run(5, 5) == 1
    assert cluster.why().notes[0] == "1 replica of 0..50: redis.jobs is 1, target 100 per task"
    assert cluster.run(100, 5) == 1
    cluster.jobs = 1200.0
    assert cluster.run(30) == 12


@pytest.mark.parametrize(
    ("result", "text"), [("exit code 1: down", "failed: exit code 1: down"), (None, "has no recent value")]
)
def test_metric_without_value_holds_count_and_becomes_issue(result: str | None, text: str) -> None:
    cluster = a_queue_cluster(0)
    cluster.jobs = 300.0
    assert cluster.run(30, 5) == 3
    cluster.jobs = result
    cluster.run(40, 5)
    assert text in cluster.get_notes()
    assert cluster.list_issues() == ()
    assert cluster.run(100, 5) == 3
    (issue,) = cluster.list_issues()
    assert issue.text.startswith(f"service web stays at 3 replicas: metric redis.jobs {text}")
    cluster.jobs = 0.0
    assert cluster.run(20, 5) == 3
    assert cluster.list_issues() == ()
    assert cluster.run(30, 5) == 0


def test_removed_metric_service_becomes_issue_after_one_minute() -> None:
    cluster = a_queue_cluster(0)
    assert cluster.run(90, 5) == 0
    cluster.remove_service("redis")
    cluster.jobs = None
    cluster.run(50, 5)
    assert cluster.list_issues() == ()
    cluster.run(15, 5)
    (issue,) = cluster.list_issues()
    assert issue.text == "service web stays asleep: metric redis.jobs has no value: there is no service redis"


def test_failed_wake_is_issue_until_request_succeeds() -> None:
    cluster = a_sleeping_cluster()
    cluster.wake()
    cluster.in_flight = 1
    cluster.run(60, 5)
    cluster.wake(timed_out=True)
    (issue,) = cluster.list_issues()
    assert issue.text == "service web did not wake within 60s: it waits for its task to accept connections"
    cluster.report_traffic("n1", [ServiceTraffic(service_id=WEB, responses=ResponseCounts(total=1))])
    assert cluster.list_issues() == ()


@pytest.mark.parametrize("task_quota", [14, 12])
def test_maximum_becomes_issue_with_remedy_that_respects_quota(task_quota: int) -> None:
    annotations = Annotations(name="web", labels={"com.docker.stack.namespace": "shop"})
    cluster = Cluster(an_autoscaled_spec(2, 10, "rps=10", annotations=annotations))
    cluster.write(*set_quota(cluster.state, Quota(stack="shop", limits=QuotaLimits(tasks=task_quota))).ops)
    cluster.rate = 140
    cluster.run(590, 5)
    assert cluster.list_issues() == ()
    cluster.run(80, 5)
    (issue,) = cluster.list_issues()
    assert issue.text == "service web is at its maximum of 10 replicas; its load needs 14"
    assert issue.remedy.endswith("run `swarmctl service scale web=2..14`")
    assert ("quota" in issue.remedy) == (task_quota < 14)
    cluster.rate = 90
    cluster.run(90, 5)
    assert cluster.list_issues() == ()


# -- spec changes


def test_range_starts_at_fixed_count_and_fixed_count_clears_status() -> None:
    fixed = replace(an_autoscaled_spec(1, 10, "rps=10"), autoscale=None, mode=Replicated(replicas=6))
    cluster = Cluster(fixed)
    assert cluster.service().scale is None
    cluster.change_spec(an_autoscaled_spec(1, 10, "rps=10"))
    assert len(cluster.running()) == 6
    cluster.change_spec(replace(fixed, mode=Replicated(replicas=3)))
    assert (cluster.service().scale, len(cluster.running())) == (None, 3)


def test_pin_suspends_autoscaling_and_resume_starts_at_pinned_count() -> None:
    cluster = a_busy_cluster()
    spec = cluster.service().spec
    cluster.change_spec(replace(spec, mode=Replicated(replicas=7), autoscale=replace(spec.autoscale, is_pinned=True)))
    assert cluster.run(100, 5) == 7
    assert "pinned at 7 replicas" in cluster.get_notes()
    cluster.change_spec(spec)
    assert cluster.run(55, 5) == 7
    assert cluster.run(15, 5) == 1


def test_new_range_clamps_count_and_old_count_does_not_return() -> None:
    cluster = Cluster(an_autoscaled_spec(3, 10, "rps=10"))
    for minimum, maximum, expected in ((1, 10, 3), (1, 2, 2), (1, 10, 2), (5, 10, 5), (0, 10, 5)):
        cluster.change_spec(with_replica_range(cluster.service().spec, minimum, maximum))
        assert len(cluster.running()) == expected


def test_update_and_rollback_keep_count() -> None:
    cluster = a_busy_cluster()
    cluster.change_spec(with_image(cluster.service().spec, "v2"))
    cluster.advance_time(30)
    assert cluster.images(cluster.running()) == ["v2"] * 4
    cluster.update_service("web", rollback=True)
    cluster.advance_time(30)
    assert cluster.images(cluster.running()) == ["v1"] * 4


def test_automatic_rollback_to_range_starts_at_current_count() -> None:
    cluster = a_busy_cluster(update=UpdateConfig(failure_action=FailureAction.ROLLBACK))
    cluster.behavior = lambda task: TaskState.FAILED if task.spec_version > 1 else None
    cluster.change_spec(replace(with_image(cluster.service().spec, "v2"), autoscale=None, mode=Replicated(replicas=6)))
    cluster.advance_time(60)
    assert cluster.service().update_status.state is UpdateState.ROLLBACK_COMPLETED
    assert cluster.images(cluster.running()) == ["v1"] * 6


def test_update_wakes_service_so_that_broken_version_is_rolled_back() -> None:
    cluster = a_sleeping_cluster(update=UpdateConfig(failure_action=FailureAction.ROLLBACK))
    spec = cluster.service().spec
    cluster.change_spec(replace(spec, annotations=replace(spec.annotations, labels={"team": "docs"})))
    assert cluster.get_replicas() == 0
    broken = cluster.service().spec_version + 1
    cluster.behavior = lambda task: TaskState.FAILED if task.spec_version == broken else None
    cluster.change_spec(with_image(cluster.service().spec, "v2"))
    assert cluster.run(15, 5) == 1
    assert cluster.service().update_status.state is UpdateState.ROLLBACK_COMPLETED
    assert cluster.images(cluster.running()) == ["v1"]
    assert cluster.run(60, 5) == 0


@pytest.mark.parametrize(("target", "idle", "busy"), [("cpu=0.5", 0.01, 0.3), ("memory=100M", 5e7, 2e8)])
def test_service_sleeps_only_after_usage_target_has_been_idle_for_delay(target: str, idle: float, busy: float) -> None:
    cluster = Cluster(an_autoscaled_spec(0, 1, target, delay_s=20))
    cluster.cores = cluster.memory_bytes = busy
    assert cluster.run(120, 5) == 1
    assert "sleeps in" not in cluster.get_notes()
    cluster.cores = cluster.memory_bytes = idle
    assert cluster.run(10, 5) == 1
    assert cluster.run(30, 5) == 0


@pytest.mark.parametrize("slot", [1, 2, 3, 4])
def test_scale_in_retains_task_with_open_connection(slot: int) -> None:
    swarm = AutoscaledSwarm(2)
    swarm.create_service(replicas=4)
    swarm.settle()
    tasks = swarm.running()
    for node, busy in (("n1", tasks), ("n2", [tasks[slot - 1]]), ("n1", [])):
        swarm.intake.record_traffic(NodeId(node), TrafficReport(busy_tasks=tuple(task.id for task in busy)), swarm.now)
    swarm.scale("web", 1)
    swarm.settle()
    assert [task.slot for task in swarm.running()] == [slot]
