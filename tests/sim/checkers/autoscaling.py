"""Checks the replica counts of autoscaled services, the clients that wait for a wake, and requests during scale-in."""

from __future__ import annotations

from swarmbus.dispatcher.core.autoscaling.law import TOLERANCE
from swarmbus.kit.model.objects import Service, Task
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.workloads.scaling import get_active_autoscale, get_desired_replicas
from tests.sim.checkers.placement import running_tasks
from tests.sim.promise import Broken, Checker
from tests.sim.reference import Commit
from tests.sim.traffic import LATENCY_S, Traffic
from tests.sim.world import World

IN_RANGE = "an autoscaled service stays within its range"
KEEPS_COUNT = "a deployment doesn't reset the number of replicas"
COVERS_LOAD = "a service doesn't scale in or sleep below its steady load"
SERVED = "a request to a sleeping service is served"
DRAINED = "scaling in stops a task only after its requests finish"
STEADY_S = 20.0
"""A load that has lasted this long must be known to the leader, or be known to be missing."""
SERVED_WITHIN_S = 30.0
"""The longest wait of a client while there are no faults."""


class Autoscaling(Checker):
    def __init__(self, traffic: Traffic) -> None:
        self._traffic = traffic
        self.has_converged = False
        """Whether the cluster has recovered from the faults, so that every gateway's requests reach the leader."""

    def committed(self, commit: Commit) -> None:
        for event in commit.events:
            if isinstance(event.new, Service):
                _check_range(commit, event.new)
                if isinstance(event.old, Service):
                    self._check_change(event.old, event.new, commit.at)
            elif event.old is None and isinstance(event.new, Task):
                _check_range(commit, commit.state.services[event.new.service_id], event.new)

    def _check_change(self, old: Service, new: Service, now: float) -> None:
        autoscale = get_active_autoscale(new.spec)
        before, after = get_desired_replicas(old), get_desired_replicas(new)
        if autoscale is None:
            return
        if old.spec != new.spec:
            expected = min(max(before, autoscale.min_replicas), autoscale.max_replicas)
            if after < expected or (after > max(expected, 1) and old.scale is None):
                raise Broken(KEEPS_COUNT, f"{new.name} went from {before} to {after} replicas")
        elif after < before and (load := self._traffic.loads.get(new.name)) is not None:
            in_flight = load.find_lowest_rate(now - STEADY_S, now) * LATENCY_S
            if in_flight > after * autoscale.targets[0].value * (1 + TOLERANCE):
                change = f"{new.name} went from {before} to {after} replicas"
                raise Broken(COVERS_LOAD, f"{change} with {in_flight:g} requests in flight: {new.scale}")

    def ticked(self, world: World) -> None:
        now = world.loop.time()
        if world.faulty or world.quiet_since is None:
            return
        for node in world.nodes.values():
            for service_id, since in node.plane.held.items():
                if now - max(since, world.quiet_since) > SERVED_WITHIN_S:
                    raise Broken(SERVED, f"{node.name} has held a client of {service_id} since {since:.1f}")
            for task_id in node.plane.count_draining_requests(now) if self.has_converged else ():
                task = world.reference.state.tasks.get(task_id)
                host = None if task is None else world.by_id(task.node_id)
                if host is None or (task.desired_state is TaskState.REMOVE and task_id not in running_tasks(host)):
                    raise Broken(DRAINED, f"{node.name} has a request in flight to task {task_id}")

    def healed(self, world: World) -> None:
        for node in world.nodes.values():
            if node.plane.held:
                raise Broken(SERVED, f"{node.name} still holds clients of {sorted(node.plane.held)}")


def _check_range(commit: Commit, service: Service, created: Task | None = None) -> None:
    autoscale, scale = get_active_autoscale(service.spec), service.scale
    if autoscale is None:
        if scale is not None:
            raise Broken(IN_RANGE, f"{service.name} isn't autoscaled, but has {scale}")
        return
    if scale is not None and not autoscale.min_replicas <= scale.replicas <= autoscale.max_replicas:
        raise Broken(IN_RANGE, f"{service.name} has {scale}")
    if created is not None:
        tasks = commit.state.tasks_of_service(service.id).values()
        slots = {task.slot for task in tasks if task.desired_state <= TaskState.RUNNING}
        if len(slots) > autoscale.max_replicas and sum(task.slot == created.slot for task in tasks) == 1:
            raise Broken(IN_RANGE, f"{service.name} has tasks in the slots {sorted(slots)}")
