"""The control loops converge to the specs and then stay idle, whatever happens and whenever a leader is interrupted.

A scenario is a list of actions by users, nodes, tasks, and leaders, with zero or more rounds of the loops in between.
The simulator's invariant checkers inspect every transaction. At the end, all faults are healed, time passes, and the
actual state is compared with the desired state. A new leader must then find nothing to do.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Generator

import msgspec
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from swarmbus.dispatcher.core.orchestrator.replicated import Replicated as Orchestrator
from swarmbus.dispatcher.core.planning.time_slicing import run_to_completion
from swarmbus.kit.model.ids import NodeId, ServiceId
from swarmbus.kit.model.objects import Service, Task
from swarmbus.kit.model.specs import (
    Annotations,
    CronSchedule,
    Dependency,
    Global,
    GlobalJob,
    Placement,
    Replicated,
    ReplicatedJob,
    ResourceRequirements,
    Resources,
    RestartPolicy,
    ServiceMode,
    TaskSpec,
    UpdateConfig,
)
from swarmbus.kit.model.states import (
    Availability,
    DependencyCondition,
    FailureAction,
    NodeState,
    TaskState,
    UpdateOrder,
    UpdateState,
)
from swarmbus.kit.state.transaction import build_remove_op
from tests.sim.checkers.archived import Archived
from tests.sim.checkers.jobs import Jobs
from tests.sim.checkers.observed import Observed
from tests.support.oracles.core_invariants import check_idle_slots, check_pending_view
from tests.support.oracles.update_progress import check_update_progress
from tests.support.seeds import limit_examples
from tests.support.simulated.checked_transactions import watch
from tests.support.simulated.convergence import MemorySwarm, a_service_spec

_replace = msgspec.structs.replace

NAMES = ("a", "b", "c")
ARCHIVE_AFTER_S = 12.0
NODES = ("n1", "n2", "n3", "n4")
MODES: tuple[ServiceMode, ...] = (
    Replicated(replicas=0),
    Replicated(replicas=1),
    Replicated(replicas=4),
    Global(),
    ReplicatedJob(max_concurrent=2, total_completions=5),
    GlobalJob(),
)
ACTIONS = (
    "create",
    "create",
    "scale",
    "image",
    "image",
    "reserve",
    "remove",
    "fail",
    "fail",
    "complete",
    "lose",
    "return",
    "drain",
    "activate",
    "pause",
    "label",
    "label",
    "label",
    "leader",
    "leader",
    "time",
    "rollback",
    "pause_update",
    "resume_update",
    "delete_task",
)
scenarios = st.lists(
    st.tuples(st.sampled_from(ACTIONS), st.integers(0, 11), st.integers(0, 3)),
    max_size=25,
)
"""Each step is an action, a number that parameterizes it, and the number of rounds that the cluster runs afterward."""


class Scenario:
    """A cluster to which actions are applied."""

    def __init__(self) -> None:
        self.swarm = MemorySwarm(3)
        self.swarm.set_orchestration(archive_nodes_after_s=ARCHIVE_AFTER_S)
        watch(self.swarm, Archived(), Jobs(), Observed())

    # -- actions

    def act(self, action: str, number: int) -> None:
        """Apply one action, if it is applicable."""
        swarm = self.swarm
        name, node = NAMES[number % 3], NODES[number % 4]
        service = swarm.state.find_service_by_name(name)
        match action:
            case "create":
                if service is None and not swarm.state.get_spec_versions(ServiceId(f"id-{name}")):
                    self._create(name, number)
            case "lose":
                if NodeId(node) in swarm.responsive_nodes:
                    swarm.lose_node(node)
            case "leader":
                swarm.become_leader()
            case "time":
                swarm.advance_time(number * 3.0)
            case "return" | "activate" | "drain" | "pause" | "label":
                self._node(action, node, number)
            case _ if service is not None:
                self._to_service(action, service, number)
            case _:
                pass

    def _to_service(self, action: str, service: Service, number: int) -> None:
        swarm, name = self.swarm, service.spec.annotations.name
        match action:
            case "scale" if isinstance(service.spec.mode, Replicated):
                swarm.scale(name, number % 6)
            case "image":
                swarm.set_image(name, f"v{number}", self._config(service, number))
            case "reserve":
                memory = Resources(memory_bytes=number % 3 << 30)
                task = _replace(service.spec.task, resources=ResourceRequirements(reservations=memory))
                swarm.update_service(name, _replace(service.spec, task=task, update=self._config(service, number)))
            case "rollback" if service.previous_spec is not None:
                swarm.update_service(name, rollback=True)
            case "pause_update" if self._is(service, UpdateState.UPDATING):
                swarm.update_service(name, pause=True)
            case "resume_update" if self._is(service, UpdateState.PAUSED):
                swarm.update_service(name, resume=True)
            case "remove":
                swarm.remove_service(name)
            case "fail" | "complete" | "delete_task":
                self._to_task(action, swarm.tasks(name), number)
            case _:
                pass

    def _to_task(self, action: str, tasks: list[Task], number: int) -> None:
        if action == "delete_task":
            for task in tasks[number % 4 : number % 4 + 1]:
                self.swarm.write(build_remove_op(task))
            return
        state = TaskState.FAILED if action == "fail" else TaskState.COMPLETE
        running = [t for t in tasks if t.status.state is TaskState.RUNNING and t.node_id in self.swarm.responsive_nodes]
        for task in running[:1]:
            self.swarm.end_task(task, state)

    def _create(self, name: str, number: int) -> None:
        mode = MODES[number % len(MODES)]
        constraints = ("node.labels.disk!=hdd",) if number % 3 else ()
        template = TaskSpec(
            driver="fake", placement=Placement(constraints=constraints), restart=RestartPolicy(delay_s=number % 3)
        )
        others = (
            [Dependency(service=NAMES[0], condition=DependencyCondition.STARTED)] if name == "c" and number % 2 else []
        )
        spec = a_service_spec(name, mode=mode, task=template, depends_on=tuple(others))
        self.swarm.create_service(spec)

    def _config(self, service: Service, number: int) -> UpdateConfig:
        if isinstance(service.spec.mode, ReplicatedJob | GlobalJob):
            return UpdateConfig()
        order = UpdateOrder.START_FIRST if number % 2 else UpdateOrder.STOP_FIRST
        action = (FailureAction.PAUSE, FailureAction.CONTINUE, FailureAction.ROLLBACK)[number % 3]
        return UpdateConfig(parallelism=number % 3, order=order, failure_action=action, delay_s=number % 2)

    def _is(self, service: Service | None, state: UpdateState) -> bool:
        return service is not None and service.update_status is not None and service.update_status.state is state

    def _node(self, action: str, name: str, number: int) -> None:
        swarm = self.swarm
        node = swarm.state.nodes.get(NodeId(name))
        if node is None:
            if action == "return":
                swarm.add_node(name)
            return
        if action == "return":
            swarm.responsive_nodes.add(NodeId(name))
            swarm.set_node_state(name, NodeState.READY)
            return
        if action == "label":
            labels = {"disk": ("ssd", "hdd")[number % 2]}
            swarm.change_node(name, spec=_replace(node.spec, annotations=Annotations(labels=labels)))
            return
        availability = {"activate": Availability.ACTIVE, "drain": Availability.DRAIN, "pause": Availability.PAUSE}[
            action
        ]
        swarm.change_node(name, spec=_replace(node.spec, availability=availability))

    # -- final checks

    def heal(self) -> None:
        """Recover all nodes, resume updates, and run until everything converges and jobs finish."""
        swarm = self.swarm
        for node_id, node in list(swarm.state.nodes.items()):
            swarm.change_node(node_id, spec=_replace(node.spec, availability=Availability.ACTIVE))
            swarm.responsive_nodes.add(node_id)
            swarm.set_node_state(node_id, NodeState.READY)
        swarm.advance_time(1)  # a failure at the moment of resuming would count against the update
        for name in NAMES:
            service = swarm.state.find_service_by_name(name)
            if self._is(service, UpdateState.PAUSED) or self._is(service, UpdateState.ROLLBACK_PAUSED):
                swarm.update_service(name, resume=True)
        for _ in range(8):
            swarm.advance_time(150)
            for task in list(swarm.state.tasks.values()):
                if task.desired_state is TaskState.COMPLETE and task.status.state is TaskState.RUNNING:
                    swarm.end_task(task, TaskState.COMPLETE)
        swarm.advance_time(700)

    def check(self) -> None:
        """Compare the actual state with the desired state."""
        swarm = self.swarm
        check_pending_view(swarm.planning.pending)
        known = {service.id for service in swarm.state.services.values()}
        assert {task.service_id for task in swarm.state.tasks.values()} <= known, "tasks of a removed service are left"
        for service in swarm.state.services.values():
            if any(swarm.state.find_service_by_name(each.service) is None for each in service.spec.depends_on):
                continue
            self._check_service(service)

    def _check_service(self, service: Service) -> None:
        swarm, name = self.swarm, service.spec.annotations.name
        running = swarm.running(name)
        done = swarm.tasks(name, where=lambda t: t.status.state is TaskState.COMPLETE)
        iteration = 0 if service.job_status is None else service.job_status.iteration
        current = [task for task in done if task.job_iteration == iteration]
        eligible = self._eligible_nodes(service)
        assert {task.node_id for task in running} <= eligible, "a task remains on an ineligible node"
        match service.spec.mode:
            case Replicated(replicas=replicas) if eligible:
                assert len(running) == replicas, name
                assert len({task.slot for task in running}) == replicas
            case Global():
                assert Counter(task.node_id for task in running) == Counter(eligible)
            case ReplicatedJob(total_completions=total) if eligible:
                assert len({task.slot for task in current}) == len(current) == total
            case GlobalJob():
                assert {task.node_id for task in current} >= eligible
            case _:
                assert not running, "no task may run when no node is eligible"
        if not isinstance(service.spec.mode, ReplicatedJob | GlobalJob):
            versions = {task.spec_version for task in running}
            assert versions <= {service.spec_version} or not any(self._differs(v, service) for v in versions)
        lingering = [
            t for t in swarm.tasks(name) if t.desired_state > TaskState.COMPLETE and not t.status.state.terminal
        ]
        assert not lingering, "unwanted tasks must have stopped"

    def _eligible_nodes(self, service: Service) -> set[NodeId | None]:
        nodes = self.swarm.state.nodes.values()
        constrained = bool(service.spec.task.placement.constraints)
        return {node.id for node in nodes if not constrained or node.spec.annotations.labels.get("disk") != "hdd"}

    def _differs(self, version: int, service: Service) -> bool:
        spec = self.swarm.state.spec(service.id, version)
        return spec is None or spec.task != service.spec.task

    def check_caches(self) -> None:
        """Check that the per-slot caches of the updater and the orchestrator match a full scan."""
        planning = self.swarm.planning
        check_update_progress(planning, self.swarm.now)
        check_idle_slots(planning.loop(Orchestrator), planning.pending)

    def check_new_leader_is_idle(self) -> None:
        """Check that a new leader has nothing to do."""
        self.swarm.become_leader()
        assert self.swarm.plan() == [], "a converged cluster must need no changes"


def run_scenario(steps: list[tuple[str, int, int]], between: Callable[[MemorySwarm, int], None]) -> Scenario:
    scenario = Scenario()
    for action, number, rounds in steps:
        scenario.act(action, number)
        between(scenario.swarm, rounds)
        scenario.check_caches()
    scenario.heal()
    scenario.check()
    scenario.check_new_leader_is_idle()
    return scenario


FEW = settings(
    max_examples=limit_examples(120, ci=40),
    deadline=None,
    print_blob=True,
    suppress_health_check=[HealthCheck.too_slow],
)


@FEW
@given(scenarios)
def test_control_loops_converge_to_desired_state_in_random_scenarios(story: list[tuple[str, int, int]]) -> None:
    run_scenario(story, lambda swarm, rounds: swarm.settle_for(rounds) if rounds < 3 else swarm.advance_time(20))


@FEW
@given(scenarios, st.integers(0, 5))
@example([("create", 2, 0), ("image", 8, 0), ("fail", 2, 0), ("rollback", 2, 0)], 1)  # a rollback can be paused too
def test_new_leader_converges_cluster_when_previous_leader_stops_after_any_write(
    story: list[tuple[str, int, int]], cut: int
) -> None:
    """Each pass is committed only up to some transaction, and then a new leader starts from the stored state."""

    def interrupted(swarm: MemorySwarm, rounds: int) -> None:
        for turn in range(rounds + 1):
            proposals = swarm.plan()
            for proposal in proposals[: (cut + turn) % (len(proposals) + 1)]:
                swarm.commit(proposal)
            swarm.become_leader()
            swarm.run_agents()

    run_scenario(story, interrupted)


@FEW
@given(scenarios)
@example(
    [("create", 5, 0), ("create", 0, 0), ("lose", 0, 1), ("complete", 8, 0)]
)  # a global job completes once on each node
def test_control_loops_converge_despite_late_and_reordered_transaction_results(
    story: list[tuple[str, int, int]],
) -> None:
    """Transactions stay in flight while later passes plan on top of them, and are committed newest first."""

    def pending(swarm: MemorySwarm, rounds: int) -> None:
        proposals = []
        for _ in range(rounds + 1):
            proposals += swarm.plan()
            swarm.run_agents()
        for proposal in reversed(proposals):
            swarm.commit(proposal)

    run_scenario(story, pending)


def test_cron_job_runs_once_per_due_time_across_leader_changes() -> None:
    hour = 3600.0
    swarm = MemorySwarm(2)
    swarm.now = 1_700_000_000.0 // hour * hour + 60
    mode = ReplicatedJob(schedule=CronSchedule(cron="0 * * * *", keep_last=100))
    swarm.create_service(a_service_spec(mode=mode, restart=RestartPolicy(delay_s=0)))
    for turn in range(24):
        swarm.advance_time(hour)
        if turn % 3 == 0:
            swarm.become_leader()
        for task in swarm.tasks(where=lambda t: t.status.state is TaskState.RUNNING):
            swarm.end_task(task, TaskState.COMPLETE)
        swarm.settle()
    assert sorted(task.job_iteration for task in swarm.tasks()) == list(range(1, 25))


def test_control_loops_plan_no_changes_on_converged_cluster() -> None:
    """A loop plans no steps even when it examines every object."""
    scenario = Scenario()
    for index, name in enumerate(NAMES):
        scenario._create(name, index * 4 + 2)
    scenario.heal()
    swarm = scenario.swarm
    swarm.become_leader()
    for loop in swarm.planning._loops:
        keys = loop.load(swarm.planning.pending)
        if isinstance(keys, Generator):
            keys = run_to_completion(keys)
        plan = loop.plan(swarm.planning.pending, keys, swarm.now)
        if isinstance(plan, Generator):
            plan = run_to_completion(plan)
        assert list(plan.steps) == [], loop.name
