"""Tests for detecting whether a service has converged to its spec."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmbus import service_spec
from swarmbus.cli.formatting.progress import format_overall_progress
from swarmbus.client.waiting import StabilityCheck
from swarmbus.features.volume_backups.workflows.backup import fail_at_first_attempt
from swarmbus.kit.convergence.tracker import Convergence, Stage
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.ids import NodeId, ServiceId, TaskId, build_spec_version_id
from swarmbus.kit.model.objects import JobStatus, Meta, Service, SpecVersion, Task, TaskStatus, UpdateStatus
from swarmbus.kit.model.specs import (
    CronSchedule,
    EndpointSpec,
    Global,
    IngressConfig,
    PortConfig,
    Replicated,
    ReplicatedJob,
    RestartPolicy,
    ServiceMode,
    ServiceSpec,
)
from swarmbus.kit.model.states import RestartCondition, TaskState, UpdateState
from swarmbus.kit.model.workloads.restarts import restart_delay
from swarmbus.kit.state.transaction import Action
from tests.support.fakes.clock_and_ids import ManualClock
from tests.support.simulated.convergence import MemorySwarm, a_service_spec

WEB = ServiceId("web")


def spec(mode: ServiceMode, command: str = "run", restart: RestartCondition = RestartCondition.ANY) -> ServiceSpec:
    base = service_spec("web", command=(command,), restart=RestartPolicy(condition=restart))
    return replace(base, mode=mode)


def service(mode: ServiceMode = Replicated(replicas=2), version: int = 2, **more: object) -> Service:
    base = Service(id=WEB, spec=spec(mode), spec_version=version, meta=Meta(version=10))
    return replace(base, **more)


def task(name: str, slot: int, state: TaskState, *, version: int = 2, at: float = 0.0, **more: object) -> Task:
    base = Task(
        id=TaskId(name),
        meta=Meta(version=5, created_at=at),
        service_id=WEB,
        spec_version=version,
        slot=slot,
        status=TaskStatus(state=state),
    )
    return replace(base, **more)


def template(version: int, command: str) -> SpecVersion:
    base = spec(Replicated(), command)
    return SpecVersion(
        id=build_spec_version_id(WEB, version),
        service_id=WEB,
        version=version,
        annotations=base.annotations,
        task=base.task,
        endpoint=base.endpoint,
    )


RUNNING = TaskState.RUNNING


def test_converged_when_all_slots_are_running() -> None:
    view = Convergence(service(), [task("a", 1, RUNNING), task("b", 2, RUNNING)], [])
    assert view.progress().stage is Stage.CONVERGED


def test_tasks_of_older_spec_version_count_as_up_to_date_when_task_template_is_unchanged() -> None:
    tasks = [task("a", 1, RUNNING, version=1), task("b", 2, RUNNING)]
    assert Convergence(service(), tasks, [template(1, "run")]).progress().done == 2
    assert Convergence(service(), tasks, [template(1, "other")]).progress().done == 1
    assert Convergence(service(), tasks, []).progress().done == 1


@pytest.mark.parametrize(("version", "reason"), [(1, ""), (2, "no image")])
def test_starting_task_shows_only_errors_of_current_update(version: int, reason: str) -> None:
    status = TaskStatus(state=TaskState.REJECTED, error="no image")
    rejected = task("a", 1, TaskState.REJECTED, version=version, status=status, desired_state=TaskState.SHUTDOWN)
    view = Convergence(service(), [rejected, task("b", 1, TaskState.STARTING, at=660)], [template(1, "run")])
    assert view.progress().slots[0].reason == reason


def test_crash_loop_is_not_explained_by_error_of_earlier_update() -> None:
    status = TaskStatus(state=TaskState.REJECTED, error="no image")
    rejected = task("a", 1, TaskState.REJECTED, version=1, status=status, desired_state=TaskState.SHUTDOWN)
    exited = task("b", 1, TaskState.COMPLETE, at=660, desired_state=TaskState.SHUTDOWN)
    tasks = [rejected, exited, task("c", 1, TaskState.READY, at=661, attempt=10)]
    progress = Convergence(service(), tasks, [template(1, "run")]).progress()
    assert (progress.stage, "no image" in progress.message) == (Stage.FAILED, False)


def test_not_converged_until_surplus_tasks_stop() -> None:
    tasks = [task("a", 1, RUNNING), task("b", 2, RUNNING), task("c", 3, RUNNING)]
    view = Convergence(service(), tasks, [])
    assert view.progress().stage is Stage.WORKING
    view.absorb("update", replace(tasks[2], desired_state=TaskState.REMOVE))
    assert view.progress().stage is Stage.CONVERGED


def test_scale_to_zero_converges_when_no_tasks_remain() -> None:
    view = Convergence(service(Replicated(replicas=0)), [task("a", 1, RUNNING)], [])
    assert view.progress().stage is Stage.WORKING
    view.absorb("remove", task("a", 1, RUNNING))
    assert view.progress().stage is Stage.CONVERGED


def test_not_converged_while_update_is_in_progress() -> None:
    tasks = [task("a", 1, RUNNING), task("b", 2, RUNNING)]
    updating = service(update_status=UpdateStatus(state=UpdateState.UPDATING))
    assert Convergence(updating, tasks, []).progress().stage is Stage.WORKING


def test_rollback_counts_as_failure_unless_user_requested_it() -> None:
    tasks = [task("a", 1, RUNNING), task("b", 2, RUNNING)]
    rolled = service(update_status=UpdateStatus(state=UpdateState.ROLLBACK_COMPLETED))
    assert Convergence(rolled, tasks, []).progress().stage is Stage.FAILED
    assert Convergence(rolled, tasks, [], rollback=True).progress().stage is Stage.CONVERGED


def test_slot_progress_shows_last_task_error_of_current_spec_version() -> None:
    failed = replace(
        task("old", 1, TaskState.FAILED, at=1, desired_state=TaskState.SHUTDOWN),
        status=TaskStatus(state=TaskState.FAILED, error="exit status 1"),
    )
    view = Convergence(service(Replicated()), [failed, task("new", 1, TaskState.STARTING, at=2)], [])
    (slot,) = view.progress().slots
    assert (slot.task_id, slot.reason) == ("new", "exit status 1")
    view = Convergence(service(ReplicatedJob()), [failed, task("new", 1, TaskState.COMPLETE, at=2)], [])
    (slot,) = view.progress().slots
    assert (slot.task_id, slot.reason) == ("new", ""), "a completed slot must show no error"


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        ("started", ""),
        ("started, image 0123456789ab", ""),
        ("started, volume data was made otherwise", "volume data was made otherwise"),
        ("started, image 0123456789ab; volume data was made otherwise",) * 2,
    ],
)
def test_slot_progress_shows_status_message_of_running_task(message: str, expected: str) -> None:
    status = TaskStatus(state=TaskState.RUNNING, message=message)
    view = Convergence(service(Replicated()), [replace(task("a", 1, RUNNING), status=status)], [])
    (slot,) = view.progress().slots
    assert slot.reason == expected.removeprefix("started, ")


def test_stale_events_are_ignored() -> None:
    view = Convergence(service(), [task("a", 1, RUNNING), task("b", 2, RUNNING)], [])
    view.absorb("update", task("a", 1, TaskState.NEW, meta=Meta(version=4)))
    view.absorb("update", service(Replicated(replicas=9), meta=Meta(version=9)))
    view.absorb("create", task("x", 3, RUNNING, service_id=ServiceId("other")))
    assert view.progress().stage is Stage.CONVERGED


def test_convergence_fails_when_service_is_removed() -> None:
    view = Convergence(service(), [], [])
    view.absorb("remove", service())
    assert view.progress().stage is Stage.FAILED


def test_completed_one_shot_task_counts_as_done() -> None:
    once = Service(
        id=WEB, spec=spec(Replicated(), restart=RestartCondition.ON_FAILURE), spec_version=2, meta=Meta(version=1)
    )
    complete = task("a", 1, TaskState.COMPLETE, desired_state=TaskState.SHUTDOWN)
    assert Convergence(once, [complete], []).progress().stage is Stage.CONVERGED
    failed = task("a", 1, TaskState.FAILED, desired_state=TaskState.SHUTDOWN)
    assert Convergence(once, [failed], []).progress().stage is Stage.WORKING


def test_permanently_failed_task_does_not_count_as_done() -> None:
    once = Service(id=WEB, spec=spec(Replicated(), restart=RestartCondition.NONE), spec_version=2, meta=Meta(version=1))
    progress = Convergence(once, [task("a", 1, TaskState.FAILED)], []).progress()
    assert (progress.stage, progress.done) == (Stage.FAILED, 0)


def test_global_service_waits_for_first_task() -> None:
    view = Convergence(service(Global()), [], [])
    assert view.progress().stage is Stage.WORKING
    view.absorb("create", task("a", 0, RUNNING, node_id=NodeId("n1")))
    view.absorb("create", task("b", 0, TaskState.STARTING, node_id=NodeId("n2")))
    assert (view.progress().done, view.progress().desired) == (1, 2)


def test_job_counts_completions_of_current_run() -> None:
    job = service(ReplicatedJob(max_concurrent=1, total_completions=2), job_status=JobStatus(iteration=1))
    done = [task("old", 1, TaskState.COMPLETE, job_iteration=0), task("a", 1, TaskState.COMPLETE, job_iteration=1)]
    view = Convergence(job, done, [])
    assert (view.progress().done, view.progress().stage) == (1, Stage.WORKING)
    view.absorb("create", task("b", 2, TaskState.COMPLETE, job_iteration=1))
    assert view.progress().stage is Stage.CONVERGED


def test_job_fails_when_task_is_not_retried() -> None:
    job = Service(id=WEB, spec=spec(ReplicatedJob(), restart=RestartCondition.NONE), spec_version=2)
    assert Convergence(job, [task("a", 1, TaskState.FAILED)], []).progress().stage is Stage.FAILED
    again = replace(job, spec=spec(ReplicatedJob(), restart=RestartCondition.ON_FAILURE))
    assert Convergence(again, [task("a", 1, TaskState.FAILED)], []).progress().stage is Stage.WORKING


def test_convergence_fails_when_slot_runs_out_of_restart_attempts() -> None:
    policy = RestartPolicy(max_attempts=2, window_s=100)
    with_attempt_limit = replace(service(Replicated()), spec=service_spec("web", command=("run",), restart=policy))
    tasks = [
        task(name, 1, TaskState.FAILED, at=at, status=TaskStatus(state=TaskState.FAILED, timestamp=at + 1, error=name))
        for name, at in (("a", 10.0), ("b", 20.0), ("c", 30.0))
    ]
    assert Convergence(with_attempt_limit, tasks[:2], []).progress().stage is Stage.WORKING
    progress = Convergence(with_attempt_limit, tasks, []).progress()
    assert (progress.stage, progress.message.rpartition(": ")[2]) == (Stage.FAILED, "c")
    long_ago = [replace(tasks[0], meta=Meta(created_at=-500)), replace(tasks[1], meta=Meta(created_at=-400)), tasks[2]]
    assert Convergence(with_attempt_limit, long_ago, []).progress().stage is Stage.WORKING


def test_convergence_fails_when_task_keeps_failing() -> None:
    failed = [
        task(name, 1, TaskState.FAILED, at=at, attempt=attempt, desired_state=TaskState.SHUTDOWN)
        for name, at, attempt in (("a", 1.0, 8), ("b", 2.0, 9))
    ]
    waiting = task("c", 1, TaskState.READY, at=3.0, attempt=9, desired_state=TaskState.READY)
    assert Convergence(service(Replicated()), [*failed, waiting], []).progress().stage is Stage.WORKING
    again = replace(waiting, attempt=10)
    assert Convergence(service(Replicated()), [*failed, again], []).progress().stage is Stage.FAILED
    running = replace(again, status=TaskStatus(state=RUNNING), desired_state=RUNNING)
    assert Convergence(service(Replicated()), [*failed, running], []).progress().stage is Stage.CONVERGED
    fixed = service(Replicated(), version=3)
    assert Convergence(fixed, [*failed, again], [template(2, "other")]).progress().stage is Stage.WORKING


BACKOFF = RestartPolicy(delay_s=2, backoff_factor=2, delay_max_s=30)


@pytest.mark.parametrize("state", [TaskState.FAILED, TaskState.REJECTED])
@pytest.mark.parametrize(
    ("command", "policy", "start_s", "earlier", "failures"),
    [
        pytest.param("swarmctl", BACKOFF, 1, 0, 4, id="database"),
        pytest.param("swarmctl", BACKOFF, 600, 0, 3, id="slow database"),
        pytest.param("swarmctl", BACKOFF, 1, 6, 1, id="database that already failed"),
        pytest.param("swarmctl", RestartPolicy(), 1, 0, 4, id="image store"),
        pytest.param("run", RestartPolicy(), 1, 0, 10, id="application"),
        pytest.param("run", RestartPolicy(), 90, 0, 3, id="never healthy"),
        pytest.param("run", RestartPolicy(backoff_factor=2), 1, 0, 5, id="backoff"),
        pytest.param("run", RestartPolicy(max_attempts=20), 90, 0, 10, id="limited attempts"),
    ],
)
def test_crash_loop_ends_wait_once_task_cannot_recover_in_time(
    state: TaskState, command: str, policy: RestartPolicy, start_s: float, earlier: int, failures: int
) -> None:
    head, now = task("t0", 1, TaskState.READY, attempt=earlier), 0.0
    view = Convergence(service(spec=service_spec("web", command=(command,), restart=policy)), [head], [])
    for number in range(1, failures + 1):
        assert view.progress().stage is Stage.WORKING
        status = TaskStatus(state=state, applied_at=now + start_s, error="no such user")
        view.absorb(Action.UPDATE, replace(head, status=status))
        view.absorb(Action.REMOVE, head)  # The rule must not depend on the task history.
        now += start_s + restart_delay(policy, head)
        head = task(f"t{number}", 1, TaskState.READY, at=now, attempt=earlier + number)
        view.absorb(Action.CREATE, head)
    assert view.progress().stage is Stage.FAILED
    assert view.progress().message.endswith("no such user")


def test_job_that_fails_after_long_runs_ends_wait() -> None:
    view = Convergence(service(ReplicatedJob()), [], [])
    for number in range(3):
        assert view.progress().stage is Stage.WORKING
        status = TaskStatus(state=TaskState.FAILED, applied_at=number * 400, ran_s=395)
        view.absorb(Action.UPDATE, task(f"t{number}", 1, TaskState.FAILED, at=number, status=status))
        view.absorb(Action.CREATE, task(f"t{number + 1}", 1, TaskState.READY, at=number + 1))
    assert view.progress().stage is Stage.FAILED


def test_scheduled_job_is_converged_until_its_first_run() -> None:
    daily = ReplicatedJob(schedule=CronSchedule(cron="@daily"))
    assert Convergence(service(daily, job_status=JobStatus()), [], []).progress().stage is Stage.CONVERGED
    job = service(daily, job_status=JobStatus(iteration=1))
    view = Convergence(job, [task("a", 1, RUNNING, job_iteration=1)], [])
    assert view.progress().stage is Stage.WORKING
    view.absorb("update", task("a", 1, TaskState.COMPLETE, job_iteration=1))
    assert view.progress().stage is Stage.CONVERGED


@pytest.mark.parametrize(
    ("state", "stage"),
    [(TaskState.FAILED, Stage.FAILED), (TaskState.COMPLETE, Stage.CONVERGED), (TaskState.SHUTDOWN, Stage.WORKING)],
)
def test_run_has_its_own_outcome_although_next_one_starts_immediately(state: TaskState, stage: Stage) -> None:
    mode = ReplicatedJob(schedule=CronSchedule(cron="* * * * *"))
    job = service(spec=spec(mode, restart=RestartCondition.NONE), job_status=JobStatus(iteration=1))
    view = Convergence(job, [task("a", 1, RUNNING, job_iteration=1)], [])
    view.absorb("update", task("a", 1, state, job_iteration=1))
    view.absorb("update", replace(job, job_status=JobStatus(iteration=2)))
    view.absorb("create", task("b", 1, RUNNING, job_iteration=2))
    assert view.progress().stage is stage


def test_wait_for_backup_fails_while_retry_is_pending() -> None:
    job = service(ReplicatedJob())
    waiting = task("a", 1, TaskState.PENDING, status=TaskStatus(state=TaskState.PENDING, message="no suitable node"))
    fail_at_first_attempt(Convergence(job, [waiting], []).progress())
    status = TaskStatus(state=TaskState.FAILED, error="the bucket is gone")
    failed = task("a", 1, TaskState.FAILED, status=status, desired_state=TaskState.SHUTDOWN)
    retry = task("b", 1, TaskState.READY, at=30, desired_state=TaskState.READY)
    with pytest.raises(FailedPrecondition, match="the bucket is gone"):
        fail_at_first_attempt(Convergence(job, [failed, retry], []).progress())


def test_completed_job_is_reported_converged_without_stability_check() -> None:
    clock = ManualClock()
    job = Convergence(service(ReplicatedJob()), [task("a", 1, TaskState.COMPLETE)], []).progress()
    assert StabilityCheck(clock, 1.0).judge(job) == (job, None)
    web = Convergence(service(Replicated()), [task("a", 1, RUNNING)], []).progress()
    assert StabilityCheck(clock, 1.0).judge(web)[0].stage is Stage.VERIFYING


def test_job_progress_uses_docker_wording() -> None:
    job = service(ReplicatedJob(max_concurrent=2, total_completions=2))
    view = Convergence(job, [task("a", 1, TaskState.COMPLETE), task("b", 2, RUNNING)], [])
    assert format_overall_progress(view.progress()) == "job progress: 1 out of 2 complete"
    view.absorb("update", task("b", 2, TaskState.COMPLETE))
    assert format_overall_progress(view.progress()) == "job progress: 2 out of 2 complete, job complete"
    daily = service(ReplicatedJob(schedule=CronSchedule(cron="@daily")), job_status=JobStatus())
    assert format_overall_progress(Convergence(daily, [], []).progress()).endswith("waiting for its next run")


def test_service_is_converged_after_update_that_requires_no_task_replacement() -> None:
    swarm, port = MemorySwarm(), PortConfig(target_port=80, published_port=8080)
    swarm.create_service(replace(a_service_spec("web", replicas=2), endpoint=EndpointSpec(ports=(port,))))
    swarm.settle()
    before, spec = swarm.running(), swarm.service().spec
    drained = EndpointSpec(ports=(replace(port, ingress=IngressConfig(drain_s=5.0)),))
    labelled = replace(spec.annotations, labels={"a": "b"})
    swarm.update_service("web", replace(spec, endpoint=drained, annotations=labelled))
    swarm.advance_time(60)
    assert [task.id for task in swarm.running()] == [task.id for task in before]
    base = swarm.service()
    seen = Convergence(base, swarm.tasks(), swarm.state.get_spec_versions(base.id).values()).progress()
    assert seen.stage is Stage.CONVERGED


def test_manual_canary_step_is_reported_only_after_stable_period() -> None:
    clock = ManualClock()
    check = StabilityCheck(clock, 5.0)
    progress = replace(Convergence(service(), [], []).progress(), stage=Stage.AWAITING_PROMOTION)
    assert check.judge(progress)[0].stage is Stage.VERIFYING
    clock.advance(5.0)
    assert check.judge(progress) == (progress, None)
