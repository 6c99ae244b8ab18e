"""Tests for the causes and remedies of failing requests, and for the diagnosis of a whole stack."""

from __future__ import annotations

import asyncio

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.metrics.intake import ReportIntake
from swarmbus.kit.errors import NotFound
from swarmbus.kit.messages.diagnosis import WhyReply
from swarmbus.kit.messages.issues import Issue
from swarmbus.kit.messages.routes import TrafficReport
from swarmbus.kit.messages.service_load import ResponseCounts, ServiceTraffic, pack_rows
from swarmbus.kit.model.ids import NodeId, ResourceId
from swarmbus.kit.model.liveness import is_task_running
from swarmbus.kit.model.objects import Extension
from swarmbus.kit.model.releases.records import RELEASE_KIND_SPEC, Release, ReleaseRecord, ReleaseState, encode_release
from swarmbus.kit.model.specs import Annotations, Dependency, ReplicatedJob, RestartPolicy
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.states import Availability, NodeState, TaskState
from swarmbus.kit.state.transaction import create
from tests.support.simulated.convergence import MemorySwarm, a_service_spec
from tests.support.simulated.diagnosis import why
from tests.support.simulated.simulated_control import client_of
from tests.unit.dispatcher.test_issue_causes import CRASH, NEVER, constrained_task
from tests.unit.dispatcher.test_issues import issues, only_issue
from tests.unit.dispatcher.test_volume_pinning import a_database
from tests.unit.releases.test_rotation_and_releases import build_swarm, change_container, rotate

SLOW_RESTART = RestartPolicy(delay_s=3600)


class Shop:
    """A cluster whose service ``web`` gets requests."""

    def __init__(self, swarm: MemorySwarm | None = None, stack: str = "shop") -> None:
        self.swarm = swarm or MemorySwarm(2)
        self.intake = ReportIntake(self.swarm.state, self.swarm.planning, history=None)
        if swarm is None:
            self.add("web", stack)

    def add(self, name: str, stack: str = "shop", **fields: object) -> None:
        spec = a_service_spec(name, **{"restart": SLOW_RESTART, **fields})
        self.swarm.create_service(replace(spec, annotations=Annotations(name=name, labels={STACK_LABEL: stack})))
        self.swarm.advance_time(30)

    def crash(self, name: str) -> None:
        task = self.swarm.tasks(name, where=is_task_running)[0]
        self.swarm.end_task(task, TaskState.FAILED, error=CRASH, timestamp=self.swarm.now)
        self.swarm.settle()

    def serve(self, errors: int, *, seconds: int = 30, gateway_errors: int = 0, name: str = "web") -> None:
        counts = ResponseCounts(total=100, errors=errors, gateway_errors=gateway_errors)
        rows = pack_rows([ServiceTraffic(service_id=self.swarm.service(name).id, responses=counts)])
        for _ in range(0, seconds, 10):
            self.swarm.advance_time(10)
            report = TrafficReport(other_duration_s=10, other_services=rows)
            self.intake.record_traffic(NodeId("n1"), report, self.swarm.now)

    def list_issues(self) -> tuple[Issue, ...]:
        return issues(self.swarm, traffic=self.intake.traffic)

    def fail_requests(self) -> Issue:
        self.serve(100)
        reply = why(self.swarm.planning.pending, "web", self.swarm.now, traffic=self.intake.traffic)
        return next(each for each in reply.issues if each.id.endswith(":5xx"))

    def record_release(self, stack: str = "shop") -> None:
        release = Release(id=ResourceId("r1"), stack=stack, number=1, by="", started_at=0, state=ReleaseState.SUCCEEDED)
        self.swarm.write(create(Extension(id="releases", spec=RELEASE_KIND_SPEC)))
        self.swarm.write(create(encode_release(ReleaseRecord(release=release, packed_plan=b""))))
        self.swarm.advance_time(1)


def test_failing_service_of_same_stack_is_root_cause_of_server_errors() -> None:
    shop = Shop()
    shop.add("db")
    shop.swarm.set_image("web", "v2")
    shop.serve(0)
    shop.crash("db")
    issue = shop.fail_requests()
    assert [(each.name, each.caused_by) for each in shop.list_issues()] == [("db", ""), ("web", "service:id-db")]
    assert issue.remedy.startswith("fix service db first")
    assert "rollback" not in issue.remedy
    assert issue.task == shop.swarm.running()[0].id


def test_dead_node_of_failing_service_is_root_cause_of_server_errors() -> None:
    shop = Shop()
    other = next(each for each in ("n1", "n2") if each != shop.swarm.running()[0].node_id)
    shop.add("db", task=constrained_task(f"node.id=={other}"))
    shop.serve(0, seconds=300)
    shop.serve(100)
    shop.swarm.lose_node(other)
    assert shop.fail_requests().caused_by == f"node:{other}"


@pytest.mark.parametrize(
    "fields",
    [
        {"stack": "blog"},
        {"replicas": 2},
        {"mode": ReplicatedJob(), "restart": NEVER},
        {"depends_on": (Dependency(service="web"),)},
    ],
    ids=["other stack", "has a working replica", "job", "client"],
)
def test_failing_service_is_not_cause_of_server_errors_when_requests_do_not_need_it(fields: dict) -> None:
    shop = Shop()
    shop.add("other", **fields)
    shop.crash("other")
    assert shop.fail_requests().caused_by == ""
    assert len(shop.list_issues()) == 2


def test_services_without_stack_are_not_suspected() -> None:
    shop = Shop(stack="")
    shop.add("other", stack="")
    shop.crash("other")
    assert shop.fail_requests().caused_by == ""


def test_failing_service_is_not_cause_when_requests_succeeded_without_it() -> None:
    shop = Shop()
    shop.add("worker")
    shop.crash("worker")
    shop.serve(0, seconds=120)
    before = shop.swarm.service()
    shop.swarm.set_image("web", "v2")
    shop.swarm.advance_time(30)
    shop.intake.traffic.on_service_change(before, shop.swarm.service())
    issue = shop.fail_requests()
    assert (issue.caused_by, "rollback" in issue.remedy) == ("", True)


def test_failing_service_is_not_cause_of_earlier_errors() -> None:
    shop = Shop()
    shop.add("worker")
    shop.serve(100, seconds=120)
    shop.crash("worker")
    assert shop.fail_requests().caused_by == ""


def test_replica_that_cannot_pull_its_image_is_not_cause_of_other_replicas_errors() -> None:
    shop = Shop()
    shop.swarm.responsive_nodes.clear()
    shop.swarm.scale("web", 2)
    shop.swarm.settle()
    (task,) = shop.swarm.tasks(where=lambda each: each.slot == 2)
    shop.swarm.end_task(task, TaskState.REJECTED, error="cannot pull image example.org/web:1: denied")
    assert shop.fail_requests().caused_by == ""
    assert ["`swarmctl registry login example.org" in each.remedy for each in shop.list_issues()] == [True, False]


@pytest.mark.parametrize(("version", "noun"), [("key2", "secret"), ("file2", "config")])
def test_recent_rotation_is_suspected_instead_of_last_update(version: str, noun: str) -> None:
    shop, name = Shop(build_swarm()), version[:-1]
    rotate(shop.swarm, version)
    shop.swarm.advance_time(100)
    remedy = shop.fail_requests().remedy
    assert remedy.startswith(f"{noun} {name} was just rotated to version 2")
    assert f"`swarmctl {noun} rotate {name} FILE`" in remedy
    assert "rollback" not in remedy
    shop.serve(0, seconds=700)
    shop.serve(100)
    assert shop.fail_requests().remedy == "find the cause with `swarmctl logs --tail 50 web`"


def test_recent_rotation_is_suspected_before_later_update() -> None:
    shop = Shop(build_swarm())
    rotate(shop.swarm, "key2")
    shop.swarm.advance_time(100)
    change_container(shop.swarm, env=("A=1",))
    shop.swarm.advance_time(100)
    remedy = shop.fail_requests().remedy
    assert remedy.index("secret rotate key") < remedy.index("service rollback web")


@pytest.mark.parametrize("is_rotation", [False, True])
def test_change_is_not_suspected_when_requests_succeeded_after_it(is_rotation: bool) -> None:
    shop = Shop(build_swarm())
    if is_rotation:
        rotate(shop.swarm, "key2")
    else:
        change_container(shop.swarm, env=("A=1",))
    shop.serve(0, seconds=200)
    shop.serve(100, seconds=60)
    assert shop.fail_requests().remedy == "find the cause with `swarmctl logs --tail 50 web`"


def test_later_restart_of_backend_is_suspected_instead_of_last_update() -> None:
    shop = Shop(MemorySwarm(2))
    shop.add("db", restart=RestartPolicy(delay_s=1))
    shop.add("web", depends_on=(Dependency(service="db"),))
    shop.swarm.set_image("web", "v2")
    shop.swarm.advance_time(300)
    shop.crash("db")
    shop.serve(100, seconds=60)
    remedy = shop.fail_requests().remedy
    assert remedy.startswith("service db restarted when the errors started")
    assert "rollback" not in remedy


@pytest.mark.parametrize(("earlier_s", "cause"), [(1, "service:id-db"), (600, "")])
def test_unschedulable_backend_is_cause_of_crashes_that_started_with_its_outage(earlier_s: int, cause: str) -> None:
    shop = Shop()
    shop.add("db")
    shop.add("worker", depends_on=(Dependency(service="db"),))
    shop.crash("worker")
    shop.swarm.advance_time(earlier_s)
    node = shop.swarm.running("db")[0].node_id
    for each in "n1", "n2":
        availability = Availability.DRAIN if each == node else Availability.PAUSE
        shop.swarm.change_node(each, spec=replace(shop.swarm.state.nodes[each].spec, availability=availability))
    shop.swarm.advance_time(60)
    found = {each.name: each.caused_by for each in shop.list_issues() if each.name != "web"}
    assert list(found.items()) == ([("db", ""), ("worker", cause)] if cause else [("worker", ""), ("db", "")])


@pytest.mark.parametrize(("stack", "argument"), [("shop", "shop"), ("b;touch X;#", "'b;touch X;#'")])
def test_update_of_stack_with_releases_is_undone_with_stack_rollback(stack: str, argument: str) -> None:
    shop = Shop(stack=stack)
    shop.record_release(stack)
    shop.swarm.set_image("web", "v2")
    shop.swarm.advance_time(30)
    assert shop.fail_requests().remedy.endswith(f"run `swarmctl stack rollback {argument}`")
    shop.swarm.set_image("web", "v3")
    shop.swarm.settle()
    shop.crash("web")
    (paused,) = (each for each in shop.list_issues() if each.kind == "update")
    assert paused.remedy.startswith(f"roll back with `swarmctl stack rollback {argument}`")


def test_setting_changed_after_last_release_is_undone_with_service_rollback() -> None:
    shop = Shop()
    shop.record_release()
    change_container(shop.swarm, env=("A=1",))
    shop.swarm.advance_time(30)
    assert shop.fail_requests().remedy.endswith("run `swarmctl service rollback web`")


def test_gateway_errors_from_outage_are_not_reported_after_node_returns() -> None:
    swarm, node = a_database()
    shop = Shop(swarm)
    swarm.lose_node(node)
    shop.serve(100, gateway_errors=100, seconds=60, name="db")
    swarm.change_node(node, status=replace(swarm.state.nodes[node].status, state=NodeState.READY, since=swarm.now))
    swarm.responsive_nodes.add(node)
    swarm.advance_time(1)
    assert swarm.running("db")
    assert shop.list_issues() == ()
    shop.serve(100, gateway_errors=100, name="db")
    assert "doesn't receive most requests" in only_issue(swarm, traffic=shop.intake.traffic).text


# -- the diagnosis of a stack


def explain(swarm: MemorySwarm, ref: str) -> WhyReply:
    async def call() -> WhyReply:
        async with client_of(swarm) as client:
            return await client.why(ref)

    return asyncio.run(call())


def test_why_reports_issues_of_stack_and_their_root_causes() -> None:
    shop = Shop()
    assert explain(shop.swarm, "shop") == WhyReply(noun="stack", name="shop")
    shop.add("db", task=constrained_task("node.id==n2"))
    shop.add("other", stack="blog", task=constrained_task("node.id==n2"))
    shop.swarm.lose_node("n2")
    shop.swarm.advance_time(30)
    reply = explain(shop.swarm, "shop")
    assert [each.name for each in reply.issues] == ["n2", "db"]
    assert reply.findings
    assert "other" not in str([each.about for each in reply.findings])


@pytest.mark.parametrize(("name", "noun"), [("web", "service"), ("n1", "node"), ("id", "stack")])
def test_why_prefers_names_of_other_objects_to_stack_but_not_id_prefixes(name: str, noun: str) -> None:
    shop = Shop(stack=name)
    assert explain(shop.swarm, name).noun == noun
    assert explain(shop.swarm, f"stack/{name}").noun == "stack"
    for unknown in ("stack/absent", "stack/", "absent"):
        with pytest.raises(NotFound):
            explain(shop.swarm, unknown)
