"""Finds unmet dependencies and dependency cycles between services.

The allocator uses this module to delay tasks until their dependencies are met. The control API uses it to reject
cycles, and ``swarmctl why`` uses it to explain delays.

Invariant: dependencies order a deployment, so they never delay a version that has already run.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from swarmbus.dispatcher.core.planning.control_loop import can_node_keep_tasks, get_slot_key
from swarmbus.dispatcher.core.tasks.started_versions import has_version_run
from swarmbus.kit.model import specs
from swarmbus.kit.model.liveness import is_task_active
from swarmbus.kit.model.objects import Service, Task, get_job_iteration
from swarmbus.kit.model.specs import is_job
from swarmbus.kit.model.states import DependencyCondition, TaskState
from swarmbus.kit.model.workloads.canary import is_canary_task
from swarmbus.kit.model.workloads.completion import Completion, get_permitted_completion, runs_to_completion
from swarmbus.kit.model.workloads.scaling import get_desired_replicas
from swarmbus.kit.model.workloads.spec_equivalence import is_task_up_to_date
from swarmbus.kit.state.view import StoreView


def describe_unmet_dependencies(view: StoreView, service: Service, version: int | None = None) -> list[str]:
    """Describe each dependency that delays the tasks of a spec version, which is the current one by default."""
    return [_describe_unmet_dependency(view, each) for each in list_unmet_dependencies(view, service, version)]


def list_unmet_dependencies(view: StoreView, service: Service, version: int | None = None) -> list[specs.Dependency]:
    unmet = [each for each in service.spec.depends_on if _describe_unmet_dependency(view, each)]
    return [] if not unmet or has_version_run(view, service, version or service.spec_version) else unmet


def find_dependency_cycle(view: StoreView, spec: specs.ServiceSpec) -> tuple[str, ...]:
    """Return the services in a dependency cycle that this spec would create, if any."""
    start = spec.annotations.name.lower()
    required_by: dict[str, str] = {}
    found = [start]
    for name in found:  # This is a breadth-first search: the loop appends unvisited services to ``found``.
        service = None if name == start else view.find_service_by_name(name)
        if name == start:
            depends_on = spec.depends_on
        elif service is None:
            depends_on = ()
        else:
            depends_on = service.spec.depends_on
        for dependency in depends_on:
            following = dependency.service.lower()
            if following == start:
                return (*_trace_dependency_path(name, required_by), start)
            if following not in required_by:
                required_by[following] = name
                found.append(following)
    return ()


def _trace_dependency_path(name: str, required_by: Mapping[str, str]) -> tuple[str, ...]:
    path = [name]
    while path[-1] in required_by:
        path.append(required_by[path[-1]])
    return tuple(reversed(path))


def iter_awaited_services(view: StoreView, service: Service) -> Iterator[tuple[specs.Dependency, Service | None]]:
    """Yield the direct and indirect dependencies that can delay a service's current version, with their services."""
    found, seen = [service], {service.id}
    for each in found:  # The loop appends to ``found``.
        if not each.spec.depends_on or _is_at_zero(each) or has_version_run(view, each, each.spec_version):
            continue
        for dependency in each.spec.depends_on:
            awaited = view.find_service_by_name(dependency.service)
            yield dependency, awaited
            if awaited is not None and awaited.id not in seen:
                seen.add(awaited.id)
                found.append(awaited)


def _describe_unmet_dependency(view: StoreView, dependency: specs.Dependency) -> str:
    """Describe what is missing. A service's old tasks don't count while its new version waits, as for a migration."""
    if unmet := _describe_unmet_condition(view, dependency):
        return unmet
    service = view.find_service_by_name(dependency.service)
    assert service is not None, "a missing service meets no condition"
    is_delayed = any(_describe_unmet_condition(view, each) for each, _ in iter_awaited_services(view, service))
    return f"service {dependency.service} to start its new version" if is_delayed else ""


def _describe_unmet_condition(view: StoreView, dependency: specs.Dependency) -> str:
    name = dependency.service
    service = view.find_service_by_name(name)
    if service is None:
        return f"service {name} to exist"
    tasks = [
        task
        for task in view.tasks_of_service(service.id).values()
        if task.job_iteration == get_job_iteration(service)
        and not is_canary_task(task, service, view.spec(service.id, task.spec_version))
    ]
    if dependency.condition is DependencyCondition.COMPLETED:
        return _describe_missing_completions(view, service, tasks)
    is_healthy_needed = dependency.condition is DependencyCondition.HEALTHY
    # A service that is scaled to zero counts, because a request wakes it or the user turned it off.
    if _is_at_zero(service) or any(
        _has_started(view, service, task, is_healthy_needed=is_healthy_needed) for task in tasks
    ):
        return ""
    return f"service {name} to {'be running and healthy' if is_healthy_needed else 'start'}"


def _is_at_zero(service: Service) -> bool:
    return isinstance(service.spec.mode, specs.Replicated) and not get_desired_replicas(service)


def _has_started(view: StoreView, service: Service, task: Task, *, is_healthy_needed: bool) -> bool:
    """Return whether a task meets a dependency. A completed task is healthy if its service runs to completion."""
    if _has_completed(view, service, task):
        return not is_healthy_needed or runs_to_completion(service.spec, (task,))
    min_state = TaskState.RUNNING if is_healthy_needed else TaskState.STARTING
    return is_task_active(task) and min_state <= task.status.state <= TaskState.RUNNING


def _has_completed(view: StoreView, service: Service, task: Task) -> bool:
    """Return whether a task did the work of the current version. An earlier migration doesn't count for a new one."""
    return task.status.state is TaskState.COMPLETE and (
        is_job(service.spec) or is_task_up_to_date(task, service, view.spec(service.id, task.spec_version))
    )


def _describe_missing_completions(view: StoreView, service: Service, tasks: list[Task]) -> str:
    if get_permitted_completion(service.spec) is Completion.NEVER:
        return f"service {service.name} to complete, but that service is not a job and never completes"
    done = {get_slot_key(task) for task in tasks if _has_completed(view, service, task)}
    mode = service.spec.mode
    if isinstance(mode, specs.ReplicatedJob | specs.Replicated):
        is_met = len(done) >= (mode.replicas if isinstance(mode, specs.Replicated) else mode.total_completions)
    else:  # Unlike a job's task, a one-shot service's task becomes inactive when it exits.
        due = (
            task for task in tasks if (is_task_active(task) if is_job(service.spec) else _is_on_usable_node(view, task))
        )
        is_met = bool(done) and all(get_slot_key(task) in done for task in due)
    return "" if is_met else f"service {service.name} to complete"


def _is_on_usable_node(view: StoreView, task: Task) -> bool:
    return task.node_id is not None and can_node_keep_tasks(view.nodes.get(task.node_id))
