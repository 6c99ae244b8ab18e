"""Tests the result that a waiting command derives from the leader's issues, and the causes that the issues name."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.health.context import IssueContext
from swarmbus.dispatcher.core.health.placement import PlacementAnalyzer
from swarmbus.dispatcher.core.health.services import find_service_issues
from swarmbus.kit.convergence.tracker import Convergence, Stage
from swarmbus.kit.convergence.verdicts import _confirm_convergence, _diagnose_stall
from swarmbus.kit.messages.routes import PortProblem
from swarmbus.kit.messages.session import DiskUsage
from swarmbus.kit.model.objects import NodeStatus
from swarmbus.kit.model.specs import CronSchedule, EndpointSpec, Global, ReplicatedJob
from swarmbus.kit.model.states import NodeState, Overlap, TaskState
from swarmbus.kit.model.status.node_conditions import NodeCondition
from swarmbus.kit.model.workloads.app_variables import PROGRAM
from tests.support.inputs.node_messages import format_restarting_message
from tests.support.simulated.convergence import MemorySwarm, a_service_spec
from tests.support.simulated.diagnosis import why
from tests.unit.dispatcher.test_health import OUT_OF_MEMORY, PORT, create_limited_service, end, report_gateway_errors
from tests.unit.dispatcher.test_issue_causes import CRASH, Website, build_raft_status
from tests.unit.dispatcher.test_issues import issues, only_issue
from tests.unit.dispatcher.test_node_conditions import CONTAINER, NEVER, describe, docker_swarm


def finish_wait(swarm: MemorySwarm, stalled_s: float = 3600, **inputs: object):
    """Return the progress of a wait for the service web, by default after its time is up."""
    service, reply = swarm.service(), why(swarm.planning.pending, "web", swarm.now, **inputs)
    progress = Convergence(service, swarm.tasks(), swarm.state.get_spec_versions(service.id).values()).progress()
    if progress.stage is Stage.CONVERGED:
        return _confirm_convergence(progress, reply, stalled_s=stalled_s, idle_s=60)
    return _diagnose_stall(progress, reply.findings, is_timed_out=True)


def test_service_does_not_converge_while_access_change_is_pending() -> None:
    swarm = MemorySwarm(1)
    swarm.create_service()
    swarm.settle()
    assert finish_wait(swarm, 300, is_access_change_pending=lambda _: True).stage is Stage.WORKING
    assert finish_wait(swarm, is_access_change_pending=lambda _: True).is_timed_out
    assert finish_wait(swarm).stage is Stage.CONVERGED


def test_running_container_does_not_converge_while_its_engine_is_down() -> None:
    swarm = docker_swarm(1)
    swarm.create_service(task=CONTAINER)
    swarm.create_service(name="native")
    swarm.settle()
    describe(swarm, "n1", NodeCondition.ENGINE_DOWN)
    engine, effect = issues(swarm)
    assert effect.text == "service web runs 0 of 1 task: it waits for a running Docker engine on node n1"
    assert (effect.caused_by, effect.remedy) == (engine.key, engine.remedy)
    result = finish_wait(swarm)
    assert (result.stage, result.is_timed_out) == (Stage.FAILED, True)
    describe(swarm, "n1")
    assert (issues(swarm), finish_wait(swarm).stage) == ((), Stage.CONVERGED)


@pytest.mark.parametrize("is_announced", [False, True])
def test_running_task_on_disconnected_node_converges_only_during_announced_restart(is_announced: bool) -> None:
    swarm = MemorySwarm(1)
    swarm.create_service()
    swarm.settle()
    message = format_restarting_message(swarm.now + 300) if is_announced else ""
    swarm.change_node("n1", status=NodeStatus(state=NodeState.DISCONNECTED, message=message))
    assert [each.caused_by for each in issues(swarm)] == ([] if is_announced else ["", "node:n1"])
    assert finish_wait(swarm).stage is (Stage.CONVERGED if is_announced else Stage.FAILED)


def test_wait_for_container_that_is_bound_to_stopped_engine_ends_with_cause() -> None:
    swarm = docker_swarm(1)
    swarm.responsive_nodes.clear()
    swarm.create_service(task=CONTAINER, mode=Global())
    swarm.settle()
    describe(swarm, "n1", NodeCondition.ENGINE_DOWN)
    swarm.advance_time(60)
    result = finish_wait(swarm)
    assert result.stage is Stage.FAILED
    assert "a running Docker engine on node n1" in result.message
    assert result.notes[0].startswith("to fix: start Docker on n1")


@pytest.mark.parametrize("mode", [{"replicas": 2}, {"mode": Global()}], ids=["replicated", "global"])
def test_run_once_service_converges_when_only_some_tasks_have_succeeded(mode) -> None:
    swarm = MemorySwarm(2)
    swarm.create_service(restart=NEVER, **mode)
    swarm.settle()
    swarm.end_task(swarm.running()[0], TaskState.COMPLETE, timestamp=swarm.now)
    swarm.advance_time(16)
    result = finish_wait(swarm)
    assert (result.stage, result.message) == (Stage.CONVERGED, "1 of its tasks exited with code 0")
    assert issues(swarm) == ()
    swarm.change_node(swarm.running()[0].node_id, status=NodeStatus(state=NodeState.DISCONNECTED))
    assert "is disconnected" in finish_wait(swarm).message


@pytest.mark.parametrize("is_state_disk_full", [True, False])
def test_full_state_disk_is_root_cause_of_unreachable_manager(is_state_disk_full: bool) -> None:
    free = (0, 30 << 30) if is_state_disk_full else (30 << 30, 0)
    disks = [DiskUsage(path=f"/disk{at}", size_bytes=40 << 30, free_bytes=each) for at, each in enumerate(free)]
    swarm, inputs = MemorySwarm(3), {"raft": build_raft_status(3, 1), "disks": {"n3": tuple(disks)}}
    causes = {each.id: each.caused_by for each in issues(swarm, **inputs)}
    expected = ("disk:n3:/disk0", "disk:n3:/disk0") if is_state_disk_full else ("", "node:n3")
    assert (causes["n3"], causes["quorum"]) == expected
    assert why(swarm.planning.pending, "n3", swarm.now, **inputs).issues


def test_wait_continues_and_then_times_out_while_task_refuses_connections() -> None:
    swarm = MemorySwarm(2)
    service = swarm.create_service(endpoint=EndpointSpec(ports=(PORT,)))
    swarm.settle()
    relayed = PortProblem(service_id=service.id, port="8080/tcp", cause="no task is reachable")
    gateways = {"n1": (relayed,), "n2": (replace(relayed, cause="nothing is listening", is_refused=True),)}
    assert finish_wait(swarm, 59, gateways=gateways).stage is Stage.WORKING
    result = finish_wait(swarm, 60, gateways=gateways)
    assert (result.stage, result.is_timed_out) == (Stage.FAILED, True)
    assert result.message.endswith("on n2: nothing is listening")
    assert finish_wait(swarm, gateways={"n1": (relayed,)}).stage is Stage.CONVERGED


def test_wait_continues_while_gateways_fail_most_requests() -> None:
    website = Website(PORT)
    report_gateway_errors(website)
    problem = PortProblem(service_id=website.swarm.service().id, port="8080/tcp", cause="no task is reachable")
    assert finish_wait(website.swarm, 59, traffic=website.traffic, gateways={"n1": (problem,)}).stage is Stage.WORKING


def test_port_has_one_issue_although_each_node_reports_another_cause() -> None:
    swarm = MemorySwarm(3)
    service = swarm.create_service(endpoint=EndpointSpec(ports=(PORT,)))
    swarm.settle()
    gateways = {node: (PortProblem(service_id=service.id, port="8080/tcp", cause=node),) for node in swarm.state.nodes}
    view = swarm.planning.pending
    context = IssueContext(state=view.state, view=view, now=0, placements=PlacementAnalyzer(view), gateways=gateways)
    assert len(list(find_service_issues(context, swarm.service()))) == 1


def end_job_tasks(swarm: MemorySwarm, state: TaskState, error: str = "") -> None:
    for task in swarm.tasks(where=lambda each: each.status.state is TaskState.RUNNING):
        swarm.end_task(task, state, error=error)
    swarm.settle()


def test_failed_scheduled_run_is_superseded_by_run_with_fewer_tasks() -> None:
    swarm, mode = MemorySwarm(1), ReplicatedJob(schedule=CronSchedule(cron="* * * * *"))
    swarm.create_service(mode=replace(mode, total_completions=2, max_concurrent=2), restart=NEVER)
    swarm.advance_time(60)
    end_job_tasks(swarm, TaskState.FAILED, CRASH)
    swarm.update_service("web", replace(swarm.service().spec, mode=mode))
    swarm.advance_time(60)
    end_job_tasks(swarm, TaskState.COMPLETE)
    assert issues(swarm) == ()


def test_failed_job_of_application_is_not_replaced_by_its_earlier_run() -> None:
    swarm = MemorySwarm(1)
    spec = a_service_spec(mode=ReplicatedJob(), restart=NEVER)
    spec = replace(spec, annotations=replace(spec.annotations, labels={PROGRAM: "app"}))
    swarm.create_service(spec)
    swarm.settle()
    end_job_tasks(swarm, TaskState.COMPLETE)
    swarm.set_image("web", "web:2")
    swarm.settle()
    end_job_tasks(swarm, TaskState.FAILED, CRASH)
    (finding,) = why(swarm.planning.pending, "web", swarm.now).findings
    assert finding.detail.endswith("its restart policy is none")
    assert "run `swarmctl deploy` again" in only_issue(swarm).remedy


def test_scheduled_run_that_next_run_replaced_is_not_a_failure() -> None:
    swarm = MemorySwarm(1)
    swarm.create_service(
        mode=ReplicatedJob(schedule=CronSchedule(cron="* * * * *", overlap=Overlap.REPLACE)), restart=NEVER
    )
    for _ in range(3):
        swarm.advance_time(60)
        assert len(swarm.tasks(where=lambda each: each.status.state is TaskState.RUNNING)) == 1
        assert issues(swarm) == ()


def test_remedy_is_for_last_exit_while_next_replacement_is_not_stored_yet() -> None:
    stored, planned = create_limited_service(), create_limited_service()
    for swarm in (stored, planned):
        swarm.advance_time(6)
        end(swarm, TaskState.FAILED, OUT_OF_MEMORY)
        swarm.advance_time(swarm.service().spec.task.restart.delay_s + 6)
    end(planned, TaskState.FAILED, OUT_OF_MEMORY)
    view = planned.planning.pending
    context = IssueContext(state=stored.state, view=view, now=stored.now, placements=PlacementAnalyzer(view))
    (issue,) = find_service_issues(context, stored.service())
    assert issue.is_unavailable
    assert "--limit-memory" in issue.remedy
