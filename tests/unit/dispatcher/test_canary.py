"""Tests for canary releases: steps, promotion, rollback, and their interaction with other changes and failures."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.control.secrets_configs import create_secret_or_config, rotate_secret_or_config
from swarmbus.dispatcher.core.control.services import compute_service_status, update_service
from swarmbus.dispatcher.core.orchestrator.rebalance import find_best_task_moves
from swarmbus.dispatcher.core.scheduler.scheduler import Scheduler
from swarmbus.dispatcher.core.tasks.lifecycle import CANARY_ENDED_REASON
from swarmbus.dispatcher.core.versions.secret_rotation import CONFIGS, SECRETS
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument
from swarmbus.kit.messages.control import build_spec_update
from swarmbus.kit.messages.service_load import ResponseCounts
from swarmbus.kit.model.ids import ConfigId, NodeId, SecretId
from swarmbus.kit.model.liveness import is_task_active
from swarmbus.kit.model.objects import Secret
from swarmbus.kit.model.previous_release.status_parsing import is_paused_without_evidence
from swarmbus.kit.model.releases.canary_results import CheckOutcome, CheckResult
from swarmbus.kit.model.scaling_specs import Autoscale, ScaleStatus, ScaleTarget
from swarmbus.kit.model.specs import (
    Annotations,
    ConfigReference,
    ConfigSpec,
    ContainerSpec,
    EndpointSpec,
    FileTarget,
    NodeSpec,
    Placement,
    PortConfig,
    Replicated,
    ResourceRequirements,
    Resources,
    RestartPolicy,
    SecretReference,
    SecretSpec,
    ServiceSpec,
    TaskSpec,
    UpdateConfig,
)
from swarmbus.kit.model.states import (
    Availability,
    FailureAction,
    Protocol,
    PublishMode,
    RestartCondition,
    TaskState,
    UpdateState,
)
from swarmbus.kit.model.status.status_reasons import get_update_reason
from swarmbus.kit.model.syntax.scaling_syntax import parse_canary_steps
from swarmbus.kit.model.workloads.canary import count_canary_tasks, is_waiting_for_promotion
from swarmbus.kit.model.workloads.scaling import with_autoscale
from swarmbus.kit.state.transaction import build_remove_op, build_update_op, create
from tests.support.simulated.canary_releases import HEALTHY, Behavior, CanarySwarm, build_http_endpoint
from tests.support.simulated.convergence import a_service_spec

STEPS = "5%:10s,50%:10s"
STABLE = ["v1"] * 4


def start_release(steps: str = STEPS, **fields: object) -> CanarySwarm:
    swarm = CanarySwarm(**fields)  # type: ignore[arg-type]
    swarm.release(steps=steps)
    return swarm


def change_spec(swarm: CanarySwarm, spec: ServiceSpec) -> None:
    swarm.write(*update_service(swarm.state, build_spec_update(swarm.service(), spec), swarm.now).ops)
    swarm.settle()


def request(swarm: CanarySwarm, **options: bool) -> None:
    swarm.update_service("web", **options)
    swarm.settle()


def break_canary(swarm: CanarySwarm, errors: float = 0.5) -> None:
    swarm.traffic.behavior = lambda *_: (HEALTHY, Behavior(errors=errors))


def hold_starts(swarm: CanarySwarm) -> None:
    """Keep new tasks from reaching RUNNING."""
    swarm.behavior = lambda task: TaskState.STARTING if task.status.state < TaskState.STARTING else None
    original = swarm._next_task_state
    swarm._next_task_state = lambda task: (  # type: ignore[method-assign]
        None if task.status.state is TaskState.STARTING and is_task_active(task) else original(task)
    )


def allow_starts(swarm: CanarySwarm) -> None:
    swarm.behavior = lambda task: None
    del swarm._next_task_state
    swarm.settle()


# -- steps and promotion


@pytest.mark.parametrize(
    ("steps", "index", "replicas", "count"),
    [
        ("5%", 0, 4, 1),
        ("7%", 0, 100, 7),
        ("30%", 0, 4, 2),
        ("0%,100%", 0, 4, 4),
        ("0%:manual", 0, 4, 1),
        ("5%", 0, 0, 0),
    ],
)
def test_canary_task_count_rounds_up(steps: str, index: int, replicas: int, count: int) -> None:
    assert count_canary_tasks(parse_canary_steps(steps, "steps"), index, replicas) == count


def test_canary_runs_steps_alongside_stable_tasks_and_then_rolls_out() -> None:
    swarm = start_release()
    stable = swarm.list_running("v1")
    assert (swarm.list_running_images(), swarm.status.message) == ([*STABLE, "v2"], "canary at 5% (step 1 of 2)")
    status = compute_service_status(swarm.state, swarm.service())
    assert (status.running, status.desired, status.canary) == (4, 4, 1)
    version = swarm.state.version
    swarm.run_traffic(9)
    assert swarm.state.version == version, "a step in progress writes nothing"
    swarm.run_traffic(3)
    assert (swarm.canary.percent, swarm.list_running("v1")) == (50, stable)
    canaries, counts = swarm.list_running("v2"), []
    swarm.on_events.append(lambda events: counts.append(len(swarm.running())))
    swarm.run_traffic(12)
    swarm.advance_time(30)
    assert (swarm.status.message, swarm.list_running_images()) == ("update completed", ["v2"] * 4)
    assert swarm.running()[:2] == canaries
    assert min(counts) >= 3


def test_canary_share_and_timer_start_when_tasks_of_step_run() -> None:
    swarm = start_release()
    hold_starts(swarm)
    swarm.run_traffic(60)
    assert (swarm.canary.step, swarm.canary.percent, swarm.canary.started_at) == (1, 5, 0)
    allow_starts(swarm)
    swarm.run_traffic(9)
    assert (swarm.canary.step, swarm.canary.percent) == (1, 50)


def test_blue_green_waits_for_promotion_and_keeps_stable_tasks_at_full_traffic() -> None:
    swarm = start_release("0%:manual,100%:10s")
    swarm.run_traffic(200)
    assert is_waiting_for_promotion(swarm.service())
    assert (swarm.canary.percent, swarm.list_running_images()) == (0, STABLE + ["v2"] * 4)
    request(swarm, promote=True)
    swarm.run_traffic(5)
    green = swarm.list_running("v2")
    assert (swarm.canary.percent, len(swarm.running())) == (100, 8)
    swarm.run_traffic(10)
    assert swarm.running() == green


def test_full_promotion_skips_remaining_canary_steps() -> None:
    swarm = start_release()
    request(swarm, promote=True, promote_fully=True)
    swarm.advance_time(30)
    assert (swarm.status.state, swarm.list_running_images()) == (UpdateState.COMPLETED, ["v2"] * 4)
    with pytest.raises(FailedPrecondition, match="has no canary release in progress"):
        request(swarm, promote=True)
    with pytest.raises(FailedPrecondition, match="no update of service 'web' is in progress"):
        request(swarm, abort=True)


def test_canary_with_few_responses_is_extended_and_then_checked() -> None:
    swarm = start_release("50%:10s")
    swarm.traffic.rate = lambda second: 0
    swarm.run_traffic(200)
    swarm.advance_time(30)
    assert 60 <= swarm.seconds <= 63
    assert swarm.status.message == "update completed; canary judged only by its check: GET / returned 200"


@pytest.mark.parametrize("outcome", [None, CheckOutcome.SKIPPED, CheckOutcome.UNCLEAR])
def test_idle_canary_pauses_without_passed_check_and_stays_paused_under_new_leader(
    outcome: CheckOutcome | None,
) -> None:
    swarm = start_release("50%:3s")
    swarm.traffic.rate = lambda second: 0
    swarm.check_result = None if outcome is None else CheckResult(outcome, "why")
    for _ in range(2):
        swarm.run_traffic(60)
        assert (is_paused_without_evidence(swarm.status), swarm.canary.percent) == (True, 0)
        assert swarm.list_running_images() == [*STABLE, "v2", "v2"]
        swarm.become_leader()
    swarm.traffic.rate = lambda second: 1000
    request(swarm, resume=True)
    swarm.run_traffic(10)
    swarm.advance_time(30)
    assert swarm.status.message == "update completed"


def test_new_leader_checks_canary_whose_earlier_responses_it_has_not_seen() -> None:
    swarm = start_release("50%:10s")
    swarm.run_traffic(8)
    swarm.become_leader()
    swarm.traffic.rate = lambda second: 0
    swarm.check_result = CheckResult(CheckOutcome.FAILED, "GET / returned 500")
    swarm.run_traffic(100)
    assert "the canary failed at 50%: GET / returned 500" in swarm.status.message
    assert swarm.list_running_images() == STABLE


def test_canary_pauses_when_gateway_sends_no_reports() -> None:
    swarm = CanarySwarm()
    swarm.traffic.silent = {"n3"}
    swarm.release(steps=STEPS)
    swarm.run_traffic(120)
    assert is_paused_without_evidence(swarm.status)
    assert swarm.status.message.endswith("traffic reports from n3 are missing")
    request(swarm, promote=True)
    assert (swarm.status.state, swarm.canary.step) == (UpdateState.UPDATING, 1)


def test_canary_with_only_udp_port_and_no_health_check_pauses() -> None:
    port = PortConfig(target_port=53, published_port=53, protocol=Protocol.UDP)
    swarm = start_release(endpoint=EndpointSpec(ports=(port,)))
    swarm.run_traffic(30)
    assert is_paused_without_evidence(swarm.status)


def test_canary_that_may_be_worse_extends_early_step_and_is_then_paused() -> None:
    swarm = start_release("50%:10s,80%:10s")
    swarm.run_traffic(5)
    break_canary(swarm)
    swarm.run_traffic(3)  # These errors are enough for doubt, but not for a rollback.
    swarm.traffic.rate = lambda second: 0
    swarm.run_traffic(45)
    assert swarm.canary.step == 0
    swarm.run_traffic(10)
    assert (swarm.status.state, swarm.canary.step, swarm.canary.percent) == (UpdateState.PAUSED, 0, 0)
    assert " requests failed, stable " in swarm.status.message


@pytest.mark.parametrize(
    ("ports", "basis"),
    [((), "its tasks"), ((PortConfig(target_port=1, published_port=8080),), "its tasks and their connections")],
)
def test_canary_without_http_port_reports_its_limited_analysis(ports: tuple[PortConfig, ...], basis: str) -> None:
    swarm = start_release(endpoint=EndpointSpec(ports=ports))
    swarm.check_result = CheckResult(CheckOutcome.SKIPPED, "its check is turned off")
    swarm.traffic.loss = 0 if ports else 1
    swarm.run_traffic(30)
    swarm.advance_time(30)
    assert swarm.status.message == f"update completed; canary judged only by {basis}, because it has no HTTP port"


# -- failure and abort


def test_failed_canary_is_rolled_back_without_touching_stable_tasks() -> None:
    swarm = start_release("25%")
    stable, (canary,) = swarm.list_running("v1"), swarm.list_running("v2")
    break_canary(swarm)
    swarm.run_traffic(10)
    assert swarm.status.message.startswith("rollback completed, after the canary failed at 25%: ")
    assert (swarm.running(), swarm.state.tasks[canary.id].reason) == (stable, CANARY_ENDED_REASON)
    assert swarm.service().previous_spec is None
    assert "health check" not in swarm.status.message


@pytest.mark.parametrize("refuses", [True, False])
def test_failed_canary_suggests_health_check_only_when_it_refuses_connections(refuses: bool) -> None:
    swarm = start_release("25%")
    swarm.traffic.behavior = lambda *_: (HEALTHY, Behavior(errors=1, refuses=refuses))
    swarm.run_traffic(10)
    assert "the canary failed" in swarm.status.message
    assert swarm.status.message.endswith("add a health check") == refuses


@pytest.mark.parametrize("history", [0, 5])
@pytest.mark.parametrize("state", [TaskState.FAILED, TaskState.COMPLETE])
def test_canary_task_that_exits_fails_release_immediately(state: TaskState, history: int) -> None:
    swarm = start_release("5%:manual", history=history)
    swarm.run_traffic(60)
    (canary,) = swarm.list_running("v2")
    swarm.end_task(canary, state, ran_s=60.0)
    swarm.settle()
    assert f"the canary failed at 5% due to failure or early termination of task {canary.id}" in swarm.status.message
    assert swarm.list_running_images() == STABLE


def test_canary_that_never_starts_is_rolled_back() -> None:
    swarm = CanarySwarm()
    swarm.behavior = lambda task: TaskState.REJECTED
    swarm.release()
    swarm.advance_time(10)
    assert (swarm.status.state, swarm.list_running_images()) == (UpdateState.ROLLBACK_COMPLETED, STABLE)


def test_failed_canary_is_paused_without_traffic_when_failure_action_is_continue() -> None:
    swarm = CanarySwarm()
    swarm.release(steps=STEPS, failure_action=FailureAction.CONTINUE)
    swarm.end_task(swarm.list_running("v2")[0], TaskState.FAILED)
    swarm.settle()
    assert swarm.list_running_images() == STABLE, "the restart delay applies"
    swarm.run_traffic(60)
    swarm.advance_time(30)
    assert swarm.status.message.startswith("update paused after the canary failed at 5%")
    assert (swarm.canary.percent, swarm.list_running_images()) == (0, [*STABLE, "v2"])
    request(swarm, resume=True)
    swarm.run_traffic(60)
    swarm.advance_time(30)
    assert swarm.list_running_images() == ["v2"] * 4


def test_abort_stops_canary_tasks_in_same_write_and_cannot_be_repeated() -> None:
    swarm = start_release("0%:manual,100%")
    stable = swarm.list_running("v1")
    swarm.update_service("web", abort=True)
    assert swarm.running() == stable
    with pytest.raises(FailedPrecondition, match="already being rolled back"):
        swarm.update_service("web", abort=True)


def test_rollback_never_runs_as_canary() -> None:
    swarm = start_release(update=UpdateConfig(canary=parse_canary_steps(STEPS, "steps")))
    request(swarm, promote=True, promote_fully=True)
    swarm.advance_time(30)
    request(swarm, rollback=True)
    assert swarm.status.canary is None
    swarm.advance_time(30)
    assert swarm.list_running_images() == STABLE


def test_pause_holds_canary_step_while_analysis_continues() -> None:
    swarm = start_release("25%:10s,50%")
    swarm.run_traffic(6)
    request(swarm, pause=True)
    swarm.run_traffic(30)
    assert (swarm.canary.step, swarm.canary.percent) == (0, 25)
    with pytest.raises(FailedPrecondition, match="is paused"):
        request(swarm, promote=True)
    request(swarm, resume=True)
    swarm.run_traffic(6)
    assert swarm.canary.step == 1
    request(swarm, pause=True)
    break_canary(swarm)
    swarm.run_traffic(10)
    assert swarm.status.state is UpdateState.ROLLBACK_COMPLETED


# -- evidence of harm

GOOD, FAILED, REJECTED = (ResponseCounts(total=1, errors=n, client_errors=m) for n, m in ((0, 0), (1, 0), (0, 1)))


def start_quiet_release(steps: str, *responses: ResponseCounts) -> CanarySwarm:
    """Start a release whose only traffic is these canary responses, and one good stable response for each."""
    swarm = start_release(steps)
    swarm.traffic.rate = lambda second: 0
    for response in responses:
        swarm.send_requests(GOOD, response)
    return swarm


@pytest.mark.parametrize("steps", ["50%:3s", "25%:3s,50%:3s", "100%:3s", "50%:manual"])
@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.parametrize(("response", "how"), [(FAILED, ""), (REJECTED, " with a 4xx status or timed out")])
def test_canary_with_few_failed_requests_is_paused_until_resumed(
    steps: str, count: int, response: ResponseCounts, how: str
) -> None:
    swarm = start_quiet_release(steps, *[response] * count)
    swarm.run_traffic(100)
    assert (swarm.status.state, swarm.canary.percent) == (UpdateState.PAUSED, 0)
    assert swarm.status.message.endswith(f": {count} of {count} requests failed{how}, stable 0 of {count}")
    swarm.become_leader()
    swarm.run_traffic(50)
    assert (swarm.status.state, swarm.canary.percent) == (UpdateState.PAUSED, 0)


@pytest.mark.parametrize("fails_again", [False, True])
def test_resumed_canary_is_judged_only_by_new_requests(fails_again: bool) -> None:
    swarm = start_quiet_release("50%:3s", FAILED, FAILED)
    swarm.run_traffic(30)
    request(swarm, resume=True)
    assert swarm.canary.percent == 50
    swarm.send_requests(GOOD, FAILED if fails_again else GOOD)
    swarm.run_traffic(30)
    expected = "1 of 1 requests failed" if fails_again else "canary judged only by its check"
    assert expected in swarm.status.message


def test_promoted_canary_is_not_paused_by_earlier_evidence() -> None:
    swarm = start_quiet_release("25%:manual,50%:3s", FAILED, FAILED)
    request(swarm, promote=True)
    swarm.run_traffic(30)
    assert swarm.status.canary is None
    assert "v2" in swarm.list_running_images()


def test_secret_rotation_does_not_erase_canary_evidence() -> None:
    swarm = CanarySwarm()
    secret = Secret(id=SecretId("s1"), spec=SecretSpec(annotations=Annotations(name="key"), data=b"1"))
    swarm.write(create(secret))
    secrets = (SecretReference(secret_id=secret.id, secret_name="key", target=FileTarget(name="key")),)
    spec = swarm.service().spec
    task = replace(spec.task, container=replace(spec.task.container, secrets=secrets))
    update = replace(spec.update, canary=parse_canary_steps("50%:3s", "steps"))
    change = build_spec_update(swarm.service(), replace(spec, task=task, update=update))
    swarm.write(*update_service(swarm.state, change, swarm.now).ops)
    swarm.settle()
    swarm.traffic.rate = lambda second: 0
    swarm.send_requests(GOOD, FAILED)
    swarm.write(*rotate_secret_or_config(swarm.state, SECRETS, "key", b"2", "", "s2", swarm.now)[0].ops)
    swarm.run_traffic(60)
    assert swarm.status.state is UpdateState.PAUSED
    assert "1 of 1 requests failed" in swarm.status.message


def test_pause_and_resume_by_user_do_not_erase_canary_evidence() -> None:
    swarm = start_quiet_release("50%:3s", FAILED)
    request(swarm, pause=True)
    request(swarm, resume=True)
    swarm.run_traffic(30)
    assert swarm.status.state is UpdateState.PAUSED


def test_canary_with_4xx_surge_is_paused_and_can_be_accepted() -> None:
    swarm = start_release("25%:60s")
    swarm.traffic.behavior = lambda *_: (HEALTHY, Behavior(client_errors=0.6))
    swarm.run_traffic(12)
    assert (swarm.status.state, swarm.canary.percent) == (UpdateState.PAUSED, 0)
    assert "requests failed with a 4xx status" in swarm.status.message
    request(swarm, resume=True)
    swarm.run_traffic(400)
    swarm.advance_time(30)
    assert swarm.status.message == "update completed"


@pytest.mark.parametrize("steps", ["25%:10s", "0%:10s,100%:10s"])
@pytest.mark.parametrize("baseline", [None, 0.0, 0.5])
def test_canary_is_paused_when_stable_version_fails_more_than_before(steps: str, baseline: float | None) -> None:
    swarm = CanarySwarm()
    swarm.loop.get_baseline_error_ratio = lambda service, before: baseline
    swarm.traffic.behavior = lambda *_: (Behavior(errors=0.5), HEALTHY)
    swarm.release(steps=steps)
    swarm.run_traffic(200)
    if baseline != 0.5:
        assert swarm.status.state is UpdateState.PAUSED
        assert "requests to the stable version failed" in swarm.status.message
        assert swarm.canary.percent == swarm.service().spec.update.canary[0].percent
        request(swarm, resume=True)
        swarm.run_traffic(200)
    swarm.advance_time(30)
    assert swarm.status.message == "update completed"


# -- tasks and nodes


@pytest.mark.parametrize("history", [0, 5])
def test_stable_task_next_to_canary_gets_stable_successor_after_restart_delay(history: int) -> None:
    swarm = start_release("100%:manual", history=history)
    swarm.end_task(swarm.list_running("v1")[0], TaskState.FAILED)
    swarm.write(build_remove_op(swarm.list_running("v1")[1]))
    swarm.settle()
    assert len(swarm.list_running("v1")) == 3 or not history
    swarm.run_traffic(10)
    assert swarm.list_running_images() == STABLE + ["v2"] * 4


def test_waiting_stable_and_canary_tasks_of_one_slot_both_start_when_their_predecessors_stop() -> None:
    swarm = start_release("100%:manual", nodes=1, replicas=1)
    swarm.add_node("other")
    swarm.responsive_nodes.remove(NodeId("n1"))
    swarm.change_node("n1", spec=NodeSpec(availability=Availability.DRAIN))
    swarm.advance_time(10)
    waiting = swarm.tasks(where=lambda task: task.desired_state is task.status.state is TaskState.READY)
    assert sorted(swarm.images(waiting)) == ["v1", "v2"]
    swarm.responsive_nodes.add(NodeId("n1"))
    swarm.advance_time(1)
    assert swarm.list_running_images() == ["v1", "v2"]


def test_stable_task_next_to_canary_is_not_restarted_against_its_policy() -> None:
    swarm = start_release("5%:manual", restart=RestartPolicy(condition=RestartCondition.NONE))
    swarm.end_task(swarm.list_running("v1")[0], TaskState.FAILED)
    swarm.run_traffic(10)
    assert swarm.list_running_images() == ["v1"] * 3 + ["v2"]


def test_canary_starts_when_all_stable_tasks_have_exited_permanently() -> None:
    swarm = CanarySwarm(restart=RestartPolicy(condition=RestartCondition.NONE))
    for task in swarm.running():
        swarm.end_task(task, TaskState.FAILED)
    swarm.settle()
    swarm.release(steps=STEPS)
    assert swarm.list_running_images() == ["v2"]
    swarm.run_traffic(30)
    swarm.advance_time(30)
    assert swarm.list_running_images() == ["v2"] * 4


def test_canary_with_higher_priority_does_not_evict_stable_tasks() -> None:
    resources = ResourceRequirements(reservations=Resources(nano_cpus=2 * 10**9))
    task = TaskSpec(driver="fake", container=ContainerSpec(image="v1"), resources=resources)
    swarm = CanarySwarm(nodes=1, task=task)
    cluster = swarm.state.cluster
    assert cluster is not None
    scheduling = replace(cluster.spec.scheduling, evictions_max=10)
    swarm.write(build_update_op(replace(cluster, spec=replace(cluster.spec, scheduling=scheduling))))
    stable = swarm.running()
    urgent = replace(task, container=ContainerSpec(image="v2"), placement=Placement(priority=10))
    update = UpdateConfig(canary=parse_canary_steps(STEPS, "steps"))
    change_spec(swarm, replace(swarm.service().spec, task=urgent, update=update))
    swarm.run_traffic(30)
    assert swarm.running() == stable


def test_drained_node_does_not_fail_canary() -> None:
    swarm = start_release("100%:manual")
    swarm.change_node("n1", spec=NodeSpec(availability=Availability.DRAIN))
    swarm.run_traffic(10)
    assert (swarm.canary.percent, swarm.list_running_images()) == (100, STABLE + ["v2"] * 4)


def test_errors_of_crashed_node_do_not_fail_canary() -> None:
    swarm = start_release("25%:60s")
    swarm.run_traffic(10)
    node = swarm.list_running("v2")[0].node_id
    assert node is not None
    swarm.responsive_nodes.discard(node)
    break_canary(swarm, 1)
    swarm.run_traffic(15)
    swarm.lose_node(node)
    swarm.settle()
    break_canary(swarm, 0)
    swarm.run_traffic(70)
    swarm.advance_time(30)
    assert (swarm.status.message, swarm.list_running_images()) == ("update completed", ["v2"] * 4)


def test_host_reboot_does_not_fail_canary() -> None:
    swarm = start_release("25%:manual")
    error = "task: the host was restarted, and its exit status is not known"
    swarm.end_task(swarm.list_running("v2")[0], TaskState.FAILED, error=error)
    swarm.run_traffic(10)
    assert (swarm.canary.percent, swarm.list_running_images()) == (25, [*STABLE, "v2"])


def test_canary_share_drops_while_lost_tasks_are_replaced() -> None:
    swarm = start_release("100%:manual")
    hold_starts(swarm)
    for task in swarm.list_running("v2")[:3]:
        swarm.write(build_remove_op(task))
    swarm.settle()
    assert swarm.canary.percent == 25
    allow_starts(swarm)
    assert swarm.canary.percent == 100


@pytest.mark.parametrize(
    "fields",
    [
        {
            "endpoint": EndpointSpec(
                ports=(PortConfig(target_port=1, published_port=81, publish_mode=PublishMode.HOST),)
            )
        },
        {"task": TaskSpec(driver="fake", container=ContainerSpec(image="v1"), placement=Placement(max_replicas=1))},
    ],
)
def test_canary_without_capacity_waits_and_stops_no_stable_task(fields: dict[str, object]) -> None:
    swarm = start_release(nodes=4, **fields)
    swarm.run_traffic(100)
    assert (swarm.list_running_images(), swarm.canary.percent) == (STABLE, 0)
    assert get_update_reason(swarm.status).waiting_for_node
    swarm.add_node("n5")
    swarm.settle()
    assert (swarm.list_running_images(), swarm.canary.percent) == ([*STABLE, "v2"], 5)


# -- other changes during a release


def test_second_update_replaces_canary_and_keeps_stable_rollback_target() -> None:
    swarm = start_release()
    stable = swarm.list_running("v1")
    swarm.run_traffic(12)
    swarm.release("v3", STEPS)
    assert (swarm.canary.step, swarm.list_running_images()) == (0, [*STABLE, "v3"])
    request(swarm, abort=True)
    assert swarm.running() == stable


def test_update_to_stable_spec_ends_canary() -> None:
    swarm = start_release()
    stable = swarm.list_running("v1")
    swarm.release("v1", STEPS)
    assert (swarm.status.state, swarm.running()) == (UpdateState.COMPLETED, stable)


def test_canary_after_paused_update_rolls_back_to_last_working_version() -> None:
    swarm = CanarySwarm()
    swarm.behavior = lambda task: TaskState.FAILED if swarm.images([task]) == ["v2"] else None
    swarm.set_image("web", "v2")
    swarm.settle()
    assert swarm.status.state is UpdateState.PAUSED
    swarm.release("v3", "5%:manual")
    swarm.run_traffic(20)
    assert swarm.list_running_images() == [*STABLE, "v3"]


def test_rebalancing_skips_service_with_paused_canary() -> None:
    swarm = start_release("100%:manual", nodes=1)
    request(swarm, pause=True)
    swarm.add_node("n2")
    swarm.settle()
    scheduler = swarm.planning.loop(Scheduler).state
    assert not find_best_task_moves(scheduler, swarm.planning.pending, [swarm.service()], 10, swarm.now)


def test_label_and_scale_changes_keep_canary_and_its_timer() -> None:
    swarm = start_release("25%:10s,50%:manual")
    canary = swarm.list_running("v2")
    swarm.run_traffic(6)
    change_spec(swarm, replace(swarm.service().spec, annotations=Annotations(name="web", labels={"a": "b"})))
    assert swarm.list_running("v2") == canary
    swarm.run_traffic(6)
    assert swarm.canary.step == 1
    for replicas, canaries in ((8, 4), (2, 1), (0, 0), (4, 2)):
        change_spec(swarm, replace(swarm.service().spec, mode=Replicated(replicas=replicas)))
        assert swarm.list_running_images() == ["v1"] * replicas + ["v2"] * canaries
    request(swarm, abort=True)
    assert swarm.list_running_images() == STABLE


def test_canary_follows_replica_count_of_autoscaler() -> None:
    swarm = CanarySwarm()
    autoscale = Autoscale(min_replicas=4, max_replicas=20, targets=(ScaleTarget(metric="requests", value=10),))
    change_spec(swarm, with_autoscale(swarm.service().spec, autoscale))
    spec = swarm.service().spec
    task = replace(spec.task, container=ContainerSpec(image="v2"))
    change_spec(swarm, replace(spec, task=task, update=UpdateConfig(canary=parse_canary_steps("25%", "steps"))))
    assert swarm.list_running_images() == [*STABLE, "v2"]
    swarm.write(build_update_op(replace(swarm.service(), scale=ScaleStatus(replicas=10))))
    swarm.settle()
    assert (swarm.canary.percent, swarm.list_running_images()) == (25, ["v1"] * 10 + ["v2"] * 3)


def test_update_wakes_sleeping_service_with_stable_task_and_canary() -> None:
    swarm = CanarySwarm(replicas=1)
    change_spec(swarm, with_autoscale(swarm.service().spec, Autoscale(min_replicas=0, max_replicas=1)))
    swarm.write(build_update_op(replace(swarm.service(), scale=ScaleStatus(replicas=0))))
    swarm.settle()
    assert not swarm.running()
    spec = swarm.service().spec
    task = replace(spec.task, container=ContainerSpec(image="v2"))
    change_spec(swarm, replace(spec, task=task, update=UpdateConfig(canary=parse_canary_steps("25%", "steps"))))
    assert (swarm.canary.percent, swarm.list_running_images()) == (25, ["v1", "v2"])


def test_editing_canary_steps_restarts_release_and_removing_them_is_rejected() -> None:
    swarm = start_release()
    swarm.run_traffic(12)
    swarm.release("v2", "10%:manual")
    assert (swarm.canary.step, swarm.canary.percent, swarm.list_running_images()) == (0, 10, [*STABLE, "v2"])
    with pytest.raises(InvalidArgument, match="cannot be removed during a canary release"):
        change_spec(swarm, replace(swarm.service().spec, update=UpdateConfig()))


def test_canary_cannot_change_target_port() -> None:
    swarm = start_release()
    with pytest.raises(InvalidArgument, match="cannot change a target port"):
        change_spec(swarm, replace(swarm.service().spec, endpoint=build_http_endpoint(target_port=9000)))


def test_service_without_replicas_is_updated_without_canary() -> None:
    swarm = start_release(replicas=0)
    assert swarm.status.state is UpdateState.COMPLETED


def start_release_with_secret() -> CanarySwarm:
    """Start a release of ``web``, which shares a secret with the service ``other``."""
    swarm = CanarySwarm()
    secret = SecretSpec(annotations=Annotations(name="key"), data=b"1")
    swarm.write(*create_secret_or_config(swarm.state, SECRETS, secret, "", "key1").ops)
    reference = SecretReference(secret_id=SecretId("key1"), secret_name="key", target=FileTarget(name="key"))
    task = TaskSpec(driver="fake", container=ContainerSpec(image="v1", secrets=(reference,)))
    change_spec(swarm, replace(swarm.service().spec, task=task))
    swarm.create_service(a_service_spec("other", task=task))
    swarm.advance_time(30)
    swarm.release(steps="5%:10s,50%:manual")
    return swarm


def rotate_secret(swarm: CanarySwarm, new_id: str) -> None:
    swarm.write(*rotate_secret_or_config(swarm.state, SECRETS, "key", new_id.encode(), "", new_id, swarm.now)[0].ops)
    swarm.settle()


def test_secret_rotation_restarts_canary_step_and_retains_secret_of_stable_version() -> None:
    swarm = start_release_with_secret()
    stable = swarm.list_running("v1")
    swarm.run_traffic(12)
    rotate_secret(swarm, "key2")
    assert (swarm.canary.step, swarm.list_running_images()) == (1, [*STABLE, "v2", "v2"])
    assert "key1" in swarm.state.secrets
    assert swarm.list_running("v1") == stable


def test_rotation_that_fails_in_other_service_does_not_promote_canary() -> None:
    swarm = start_release_with_secret()
    swarm.behavior = lambda task: TaskState.FAILED if (task.service_id, task.spec_version) == ("id-other", 2) else None
    rotate_secret(swarm, "key2")
    swarm.advance_time(130)
    assert swarm.service().spec.task.container.secrets[0].secret_id == "key1"
    assert (swarm.canary.step, swarm.list_running_images()) == (0, [*STABLE, "v2"])


def test_failed_canary_of_rotation_restores_previous_config() -> None:
    swarm = start_release_with_secret()
    config = ConfigSpec(annotations=Annotations(name="file"), data=b"1")
    swarm.write(*create_secret_or_config(swarm.state, CONFIGS, config, "", "file1").ops)
    spec = swarm.service().spec
    reference = ConfigReference(config_id=ConfigId("file1"), config_name="file", target=FileTarget(name="file"))
    change_spec(
        swarm, replace(spec, task=replace(spec.task, container=replace(spec.task.container, configs=(reference,))))
    )
    request(swarm, promote=True, promote_fully=True)
    swarm.advance_time(30)
    swarm.write(*rotate_secret_or_config(swarm.state, CONFIGS, "file", b"2", "", "file2", swarm.now)[0].ops)
    swarm.settle()
    assert swarm.canary.percent == 5
    break_canary(swarm, 1)
    swarm.run_traffic(10)
    assert swarm.state.configs[ConfigId("file1")].superseded_by is None


def test_new_leader_restarts_timer_of_canary_step() -> None:
    swarm = start_release()
    swarm.run_traffic(8)
    swarm.become_leader()
    swarm.run_traffic(9)
    assert (swarm.canary.step, swarm.canary.percent, swarm.list_running_images()) == (0, 5, [*STABLE, "v2"])
    swarm.run_traffic(4)
    assert swarm.canary.step == 1


def test_lost_reports_do_not_count_toward_canary_step() -> None:
    swarm = start_release()
    swarm.traffic.silent = {"n2"}
    swarm.run_traffic(100)
    swarm.traffic.silent = set()
    swarm.run_traffic(9)
    assert swarm.canary.step == 0
    swarm.run_traffic(3)
    assert swarm.canary.step == 1


@pytest.mark.parametrize("is_resumed", [False, True])
def test_canary_task_that_fails_after_promotion_rolls_update_back(is_resumed: bool) -> None:
    swarm = CanarySwarm(replicas=2)
    swarm.release(steps="50%:manual", failure_action=FailureAction.ROLLBACK, delay_s=60)
    swarm.advance_time(20)
    (canary,) = swarm.list_running("v2")
    if is_resumed:
        request(swarm, pause=True)
        request(swarm, resume=True)
    request(swarm, promote=True)
    swarm.advance_time(1)
    assert (swarm.status.state, swarm.status.canary) == (UpdateState.UPDATING, None)
    swarm.end_task(canary, TaskState.FAILED)
    swarm.advance_time(200)
    assert swarm.status.state is UpdateState.ROLLBACK_COMPLETED
    assert swarm.list_running_images() == ["v1"] * 2
