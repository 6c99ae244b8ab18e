"""Runs the state machine of a release against the dispatcher's planners, in virtual time and without I/O."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus.kit.errors import Code
from swarmbus.kit.messages.diagnosis import WhyReply
from swarmbus.kit.model.port_responses import HttpResult
from swarmbus.kit.model.releases.records import PlanAction, ReleasePlan, ReleaseState, ReleaseStatus, ReleaseStep
from swarmbus.kit.model.rollback_data import CurrentMounts
from swarmbus.kit.model.specs import (
    Dependency,
    EndpointSpec,
    Global,
    NodeSpec,
    PortConfig,
    RestartPolicy,
    ServiceSpec,
    UpdateConfig,
)
from swarmbus.kit.model.states import Availability, RestartCondition, TaskState, UpdateOrder, UpdateState
from swarmbus.kit.model.status.issues import Issue
from swarmbus.kit.state.transaction import build_update_op
from swarmbus.releases.core.rollout import events
from swarmbus.releases.core.rollout.failures import StartupFailed
from swarmbus.releases.core.rollout.machine import ReleaseMachine
from swarmbus.releases.core.rollout.precedent import Precedent
from tests.support.seeds import SEED
from tests.support.simulated.convergence import MemorySwarm, a_service_spec

PORT = EndpointSpec(ports=(PortConfig(target_port=80, published_port=8080),))
WORKS, BROKEN, REFUSED = HttpResult("/", 200), HttpResult("/", 500), HttpResult("/", detail="refused")
SILENT = HttpResult("/", detail="timed out", is_timed_out=True)
PROBE_S = 0.05
"""The duration of a port check. Its result ends the pause before a snapshot."""


class Leader:
    """Performs the requests of a release. ``on_pause`` disturbs the cluster between two snapshots."""

    def __init__(self, swarm: MemorySwarm, *specs: ServiceSpec, **options: Any) -> None:
        self.swarm, self.status, self.notes = swarm, ReleaseStatus(), list[str]()
        self.plan = ReleasePlan(stack="s", steps=tuple(map(self._plan_step, specs)), **options)
        self.responses: dict[str, HttpResult | None] = {}
        self.probed: list[str] = []
        self.precedent = Precedent()
        self.findings: tuple[Issue, ...] = ()
        self.on_pause: Callable[[], object] = tuple

    def _plan_step(self, spec: ServiceSpec) -> ReleaseStep:
        name = spec.annotations.name
        if (old := self.swarm.state.find_service_by_name(name)) is None:
            return ReleaseStep(verb=PlanAction.CREATE, name=name, spec=spec)
        verb = PlanAction.LEAVE if old.spec == spec else PlanAction.UPDATE
        return ReleaseStep(verb=verb, name=name, spec=spec, service_id=old.id, old=old.spec)

    def run(self, requests_max: int = 100_000) -> ReleaseState:
        machine, event, probes = (
            ReleaseMachine(self.plan, self.status, self.precedent, verifies=True),
            None,
            [],
        )
        for _ in range(requests_max):
            actions, request = machine.step(self.swarm.now, event)
            for action in actions:
                self.status = action.status if isinstance(action, events.Save) else self.status
                self.notes += [action.text] if isinstance(action, events.Note) else []
                probes += [action] if isinstance(action, events.Probe) else []
            if request is None:
                break
            event = self._observe(request, probes) if isinstance(request, events.Observe) else self._send(request)
        return self.status.state

    def _observe(self, request: events.Observe, probes: list[events.Probe]) -> events.Snapshot:
        swarm, state = self.swarm, self.swarm.state
        images = swarm.images(state.tasks[each.task_id] for each in probes)
        results = tuple((each, self.responses[image]) for each, image in zip(probes, images, strict=True))
        self.probed += [each.task_id for each in probes]
        for each in probes:  # An exec session is recorded as a write to its task.
            swarm.write(build_update_op(state.tasks[each.task_id]))
        probes.clear()
        swarm.advance_time(min(request.pause_s, PROBE_S) if results else request.pause_s)
        self.on_pause()
        services = {each.name: each for each in state.services.values()}
        observed = [each for name, each in services.items() if name in request.with_tasks]
        return events.Snapshot(
            at=swarm.now,
            services=services,
            tasks={each.name: tuple(state.tasks_of_service(each.id).values()) for each in observed},
            specs={each.name: tuple(state.get_spec_versions(each.id).values()) for each in observed},
            diagnoses={
                name: WhyReply(noun="service", name=name, findings=self.findings) for name in request.with_diagnosis
            },
            nodes=dict(state.nodes) if request.with_nodes else None,
            results=results,
        )

    def _send(self, request: events.Request) -> events.Event:
        match request:
            case events.Apply(step=step, current=None):
                return events.Written(self.swarm.create_service(step.spec))
            case events.Apply(step=step, current=current):
                return events.Written(
                    current if current.spec == step.spec else self.swarm.update_service(step.name, step.spec)
                )
            case events.Resume(service=service):
                return events.Written(self.swarm.update_service(service.name, resume=True))
            case events.Explain(failure=failure):
                return events.Explained(StartupFailed(repr(failure)))
            case events.Inspect(restored=restored):
                return events.Inspected({each.name: CurrentMounts(each.spec) for each, _ in restored}, frozenset())
        steps = (each for each in self.plan.steps if each.name in request.status.undone)
        services = ((each.old, self.swarm.service(each.name)) for each in steps)
        return events.Undone(
            tuple(each if each.spec == old else self.swarm.update_service(each.name, old) for old, each in services)
        )


def start(*specs: ServiceSpec) -> MemorySwarm:
    swarm = MemorySwarm()
    for spec in specs:
        swarm.create_service(spec)
    swarm.advance_time(60)
    return swarm


def crash_each(
    swarm: MemorySwarm, image: str, times: int, *, after_s: float = 8, error: str = "exit status 1"
) -> Callable[[], None]:
    """Return a function that ends the tasks of an image once they have run for a while, a number of times in each slot."""
    crashed: list[object] = []

    def crash() -> None:
        for task in swarm.running():
            slot, ran_s = task.slot or task.node_id, swarm.now - task.status.applied_at
            if swarm.images([task]) == [image] and ran_s >= after_s and crashed.count(slot) < times:
                crashed.append(slot)
                swarm.end_task(task, TaskState.FAILED, error=error, exit_code=1)

    return crash


@pytest.mark.parametrize(
    ("old", "new", "state"),
    [
        (WORKS, WORKS, ReleaseState.SUCCEEDED),
        (WORKS, BROKEN, ReleaseState.ROLLED_BACK),
        (WORKS, SILENT, ReleaseState.ROLLED_BACK),
        (WORKS, REFUSED, ReleaseState.ROLLED_BACK),
        (BROKEN, BROKEN, ReleaseState.SUCCEEDED),
        (BROKEN, REFUSED, ReleaseState.ROLLED_BACK),
        (SILENT, SILENT, ReleaseState.SUCCEEDED),
        (SILENT, REFUSED, ReleaseState.ROLLED_BACK),
        (REFUSED, REFUSED, ReleaseState.SUCCEEDED),
        (REFUSED, BROKEN, ReleaseState.SUCCEEDED),
    ],
)
def test_release_fails_only_when_port_responds_worse(old: HttpResult, new: HttpResult, state: ReleaseState) -> None:
    leader = Leader(start(a_service_spec(endpoint=PORT)), a_service_spec(endpoint=PORT, image="v2"), rolls_back=True)
    leader.responses = {"v1": old, "v2": new}
    assert leader.run() is state
    assert [bool(each.problem) for each in leader.status.addresses] in ([], [new != WORKS])


@pytest.mark.parametrize("response", [WORKS, BROKEN])
@pytest.mark.parametrize("requests", range(1, 60, 3))
def test_another_leader_reaches_same_outcome_from_any_point(requests: int, response: HttpResult) -> None:
    swarm = start(a_service_spec(endpoint=PORT), a_service_spec("api"))
    new = a_service_spec(endpoint=PORT, image="v2"), a_service_spec("api", image="v2")
    leader = Leader(swarm, *new, rolls_back=True, timeout_s=10.0, watch_s=3.0)
    leader.responses = {"v1": WORKS, "v2": response}
    leader.run(requests)
    assert leader.run() is (ReleaseState.SUCCEEDED if response == WORKS else ReleaseState.ROLLED_BACK)
    assert swarm.images([*swarm.running(), *swarm.running("api")]) == ["v2" if response == WORKS else "v1"] * 2


@pytest.mark.parametrize("after_s", [1, 8])
@pytest.mark.parametrize(("times", "state"), [(2, ReleaseState.SUCCEEDED), (3, ReleaseState.FAILED)])
def test_update_fails_at_third_crash_in_same_slot(times: int, state: ReleaseState, after_s: float) -> None:
    swarm = start(a_service_spec(mode=Global()))
    leader = Leader(swarm, a_service_spec(mode=Global(), image="v2"))
    leader.on_pause = crash_each(swarm, "v2", times, after_s=after_s)
    assert leader.run() is state


def test_release_fails_at_first_task_that_never_becomes_healthy() -> None:
    leader = Leader(swarm := start(), a_service_spec())
    leader.on_pause = crash_each(swarm, "v1", 1, error="never healthy: connection refused")
    assert leader.run() is ReleaseState.FAILED


def test_release_does_not_resume_update_that_user_paused() -> None:
    def pause() -> None:
        if (update := swarm.service().update_status) and update.state is UpdateState.UPDATING:
            swarm.update_service("web", pause=True)

    leader = Leader(swarm := start(a_service_spec(replicas=2)), a_service_spec(replicas=2, image="v2"))
    leader.on_pause = pause
    assert (leader.run(), swarm.service().update_status.state) == (ReleaseState.FAILED, UpdateState.PAUSED)


def test_release_ends_when_task_waits_for_dependency_that_has_left() -> None:
    def remove_database() -> None:
        if swarm.state.find_service_by_name("db"):
            swarm.remove_service("db")

    nowhere = replace((db := a_service_spec("db")).task.placement, constraints=("node.hostname==missing",))
    db = replace(db, task=replace(db.task, placement=nowhere))
    leader = Leader(swarm := start(), db, a_service_spec(depends_on=(Dependency(service="db"),)))
    leader.on_pause = remove_database
    assert leader.run() is ReleaseState.FAILED
    assert "web: waits for db" in leader.status.errors[0].message


def test_wait_without_known_cause_ends_with_reason() -> None:
    leader = Leader(start(), a_service_spec(depends_on=(Dependency(service="elsewhere"),)))
    leader.findings = (Issue(about="web.1", state="new", waits_for="service elsewhere to exist"),)
    assert leader.run() is ReleaseState.FAILED
    (error,) = leader.status.errors
    assert (error.code, error.notes[0]) == (Code.DEADLINE_EXCEEDED, "web.1 waits for service elsewhere to exist")


def test_converged_service_fails_when_its_port_stays_closed() -> None:
    leader = Leader(start(), a_service_spec())
    leader.findings = (Issue(about="web", state="", waits_for="port 80 on n2", port="80/tcp"),)
    assert leader.run() is ReleaseState.FAILED
    assert leader.status.errors[0].message.endswith("is still waiting for port 80 on n2")


def test_long_restart_delay_extends_time_to_recover() -> None:
    leader = Leader(swarm := start(), a_service_spec(restart=RestartPolicy(delay_s=60)))
    leader.on_pause = crash_each(swarm, "v1", 2)
    assert leader.run() is ReleaseState.SUCCEEDED


def test_slow_response_before_release_does_not_excuse_server_error() -> None:
    leader = Leader(start(a_service_spec(endpoint=PORT)), a_service_spec(endpoint=PORT, image="v2"))
    leader.responses, leader.precedent = {"v1": SILENT, "v2": BROKEN}, Precedent(responded=(("web", 8080, 3),))
    assert leader.run() is ReleaseState.FAILED


def test_slow_starter_gets_new_deadline_when_its_task_is_moved() -> None:
    def move_and_warm_up() -> None:
        for task in swarm.running():
            ran_s = swarm.now - task.status.applied_at
            leader.responses["v2"] = WORKS if ran_s > 80 else REFUSED
            if ran_s > 60 and swarm.images([task]) == ["v2"] and not moved:
                moved.append(task)
                swarm.lose_node(task.node_id)

    swarm, moved = start(a_service_spec(endpoint=PORT)), []
    leader = Leader(swarm, a_service_spec(endpoint=PORT, image="v2"))
    leader.responses, leader.on_pause = {"v1": WORKS}, move_and_warm_up
    assert (leader.run(), len(moved)) == (ReleaseState.SUCCEEDED, 1)


@pytest.mark.parametrize("number", range(40))
def test_release_ends_in_time_and_succeeds_only_with_running_server(number: int) -> None:
    rng = random.Random(f"{SEED}/{number}")
    restart = RestartPolicy(condition=rng.choice(list(RestartCondition)), delay_s=rng.choice((0, 5, 20, 90)))
    old = a_service_spec(endpoint=PORT, restart=restart, replicas=rng.randint(1, 3))
    swarm, exit_chance = start(old), rng.choice((0, 0.02, 0.2))
    leader = Leader(swarm, replace(old, task=replace(old.task, container=replace(old.task.container, image="v2"))))
    results, started_at = rng.sample([WORKS, BROKEN, REFUSED, SILENT, None], rng.randint(1, 2)), swarm.now

    def disturb() -> None:
        assert swarm.now - started_at < 1800, "the release has no deadline"
        leader.responses = {"v1": WORKS, "v2": rng.choice(results)}
        for task in (each for each in swarm.running() if swarm.images([each]) == ["v2"] and rng.random() < exit_chance):
            swarm.end_task(task, rng.choice((TaskState.FAILED, TaskState.COMPLETE)))

    leader.on_pause = disturb
    if leader.run(5000) is ReleaseState.SUCCEEDED:
        assert WORKS in results or None in results
        assert swarm.running() or restart.condition is RestartCondition.ANY
    else:
        assert leader.status.state is ReleaseState.FAILED


LIVE = "web is live: the new version receives its traffic"


@pytest.mark.parametrize("order", [None, *UpdateOrder])
def test_live_note_follows_last_old_task_and_precedes_end_of_crash_watch(order: UpdateOrder | None) -> None:
    def record() -> None:
        is_switched = swarm.images(swarm.running()) == ["v2"] * 3
        times.setdefault((is_switched, LIVE in leader.notes), swarm.now)

    settings = {"endpoint": PORT, "replicas": 3, "update": UpdateConfig(order=order or UpdateOrder.STOP_FIRST)}
    swarm, times = start(a_service_spec(**settings)) if order else start(), {}
    leader = Leader(swarm, a_service_spec(image="v2", **settings), is_app=True)
    leader.responses, leader.on_pause = {"v1": WORKS, "v2": WORKS}, record
    assert (leader.run(), leader.notes.count(LIVE)) == (ReleaseState.SUCCEEDED, 1)
    assert (False, True) not in times
    assert times[True, True] - times[True, False] < 1
    assert swarm.now - times[True, True] > 13


@pytest.mark.parametrize("response", [BROKEN, REFUSED, SILENT, WORKS])
def test_live_note_is_omitted_when_task_or_published_port_does_not_work(response: HttpResult) -> None:
    leader = Leader(start(a_service_spec(endpoint=PORT)), a_service_spec(endpoint=PORT, image="v2"), is_app=True)
    leader.responses = {"v1": response, "v2": response}
    if response is WORKS:
        leader.findings = (Issue(about="web", state="", waits_for="port 80 on n2", port="80/tcp"),)
    leader.run()
    assert LIVE not in leader.notes


def test_live_note_does_not_wait_for_update_of_another_service() -> None:
    def create_specs(image: str) -> tuple[ServiceSpec, ServiceSpec]:
        web = a_service_spec(endpoint=PORT, image=image, update=UpdateConfig(order=UpdateOrder.START_FIRST))
        return web, a_service_spec("worker", image=image, replicas=2, update=UpdateConfig(delay_s=30))

    swarm, times = start(*create_specs("v1")), {}
    leader = Leader(swarm, *create_specs("v2"), is_app=True)
    leader.responses = {"v1": WORKS, "v2": WORKS}
    leader.on_pause = lambda: times.setdefault((*swarm.images(swarm.running()), LIVE in leader.notes), swarm.now)
    assert leader.run() is ReleaseState.SUCCEEDED
    assert times["v2", True] - times["v2", False] < 1


def test_crashes_after_live_note_roll_back_release() -> None:
    swarm = start(a_service_spec(endpoint=PORT))
    leader = Leader(swarm, a_service_spec(endpoint=PORT, image="v2"), is_app=True, rolls_back=True)
    leader.responses, leader.on_pause = {"v1": WORKS, "v2": WORKS}, crash_each(swarm, "v2", 3)
    assert (leader.run(), leader.notes.count(LIVE)) == (ReleaseState.ROLLED_BACK, 1)


def test_port_check_goes_to_newest_task() -> None:
    swarm = start(old := a_service_spec(endpoint=PORT))
    (warm,) = swarm.running()
    leader = Leader(swarm, replace(old, mode=replace(old.mode, replicas=2)))
    leader.responses = {"v1": WORKS}
    leader.on_pause = lambda: None if leader.status.applied else swarm.advance_time(1)
    assert leader.run() is ReleaseState.SUCCEEDED
    (new,) = {each.id for each in swarm.running()} - {warm.id}
    assert leader.probed == [warm.id, new, new]


@pytest.mark.parametrize(("exit_code", "is_reported"), [(137, True), (0, False)])
def test_release_waits_for_old_task_and_reports_its_kill(exit_code: int, is_reported: bool) -> None:
    def stop_slowly() -> None:
        task = swarm.state.tasks[old.id]
        if swarm.now > started_at + 30 and task.status.state is TaskState.RUNNING:
            swarm.end_task(task, TaskState.SHUTDOWN, exit_code=exit_code)

    update = UpdateConfig(order=UpdateOrder.START_FIRST)
    swarm = start(a_service_spec(update=update))
    (old,), started_at = swarm.running(), swarm.now
    swarm.responsive_nodes.discard(old.node_id)
    swarm.change_node(old.node_id, spec=NodeSpec(availability=Availability.PAUSE))
    leader = Leader(swarm, a_service_spec(update=update, image="v2"), is_app=True)
    leader.on_pause = stop_slowly
    assert leader.run() is ReleaseState.SUCCEEDED
    assert 30 < swarm.now - started_at < 35
    assert any(f"task {old.id} of web was killed" in each for each in leader.notes) is is_reported
