"""Puts the service steps of a plan in order, and determines what each step waits for. Does no I/O.

The cluster delays a task until its ``depends_on`` conditions are met, but by then the service's spec has changed and
its old tasks may have stopped. A deployment therefore doesn't change a service until the jobs that it needs have
succeeded. These *gating jobs* are the job named ``release`` and every job that a service waits for to complete.

Invariant: a step waits only for services whose steps come before it.
"""

from __future__ import annotations

from collections.abc import Collection, Container, Mapping, Sequence

from msgspec.structs import replace

from swarmbus.kit.model.networking.port_policies import get_login_service_names
from swarmbus.kit.model.releases.records import PlanAction
from swarmbus.kit.model.specs import Dependency, ServiceSpec, is_job
from swarmbus.kit.model.states import DependencyCondition
from swarmbus.kit.model.storage.databases import recognize_database
from swarmbus.kit.model.syntax.image_names import identify_repository
from swarmbus.kit.model.workloads.app_variables import RELEASE
from swarmbus.kit.model.workloads.completion import is_unscheduled_job
from swarmbus.kit.model.workloads.writers import (
    find_database_conflict,
    is_long_running,
    is_same_program,
    list_taken_data,
    locate_database,
    map_written_data,
)
from swarmbus.releases.core.port_changes import list_port_conflicts
from swarmbus.releases.core.references import refers_to
from swarmbus.releases.workflows.planning.plan import ServiceStep
from swarmbus.spec.stack.file import StackFile

Specs = Mapping[str, ServiceSpec]


def find_release_job(file: StackFile) -> str:
    """Return the name of the job that must succeed before the application changes, or an empty string."""
    name = f"{file.name}_{RELEASE}"
    return name if any(each.annotations.name == name and is_unscheduled_job(each) for each in file.services) else ""


def order_steps(steps: Sequence[ServiceStep], file: StackFile, running: Container[str]) -> tuple[ServiceStep, ...]:
    """Return the steps in execution order. ``running`` names the services that have a running task."""
    specs = {each.annotations.name: each for each in file.services}
    release, needs = find_release_job(file), _collect_transitive_dependencies(specs)
    awaited = {
        need.service
        for each in specs.values()
        for need in each.depends_on
        if need.condition is DependencyCondition.COMPLETED
    }
    gates = [name for name in specs if name == release or (name in awaited and is_unscheduled_job(specs[name]))]
    # Deploy backing services, such as databases, before the release job. If such a service is already running and the
    # job doesn't depend on it, update it after the job like any other service.
    planned = specs | {step.name: step.spec for step in steps if step.spec and step.name in specs}  # With variables.
    backing = _find_backing_services(file, planned, needs, release) if release else ()
    updated = {step.name for step in steps if step.verb is PlanAction.UPDATE and step.name in running}
    backing = [name for name in backing if name in needs[release] or name not in updated]
    before_release = {release, *(each for name in (release, *backing) if name for each in (name, *needs[name]))}

    def add_waits(step: ServiceStep) -> ServiceStep:
        waits = dict(needs.get(step.name, {})) if step.spec else dict.fromkeys(gates, DependencyCondition.COMPLETED)
        if step.name not in gates:
            waits = {name: DependencyCondition.COMPLETED for name in waits if name in gates}
        if release and step.name not in before_release:
            waits[release] = DependencyCondition.COMPLETED
        return replace(
            step,
            after=tuple(Dependency(service=name, condition=condition) for name, condition in waits.items()),
            after_backing=tuple(backing) if step.name == release else (),
        )

    by_name = {step.name: add_waits(step) for step in steps}
    stages: dict[str, int] = {}

    def get_stage(name: str) -> int:
        if name not in stages:
            step = by_name[name]
            waited_for = (*(each.service for each in step.after), *step.after_backing)
            earlier = (*(get_stage(each) + 1 for each in waited_for), *map(get_stage, needs.get(name, ())))
            stages[name] = max(earlier, default=0)
        return stages[name]

    ordered = sorted(by_name.values(), key=lambda step: (step.spec is None, get_stage(step.name)))
    return hand_over_first(ordered)


def move_steps_early(steps: Sequence[ServiceStep], names: Collection[str]) -> tuple[ServiceStep, ...]:
    """Move the named steps ahead of others, but not ahead of a service that they wait for."""
    ordered = list(steps)
    for step in reversed([each for each in steps if each.name in names]):
        ordered.remove(step)
        needs = {*(each.service for each in step.after), *step.after_backing}
        ordered.insert(max((index + 1 for index, each in enumerate(ordered) if each.name in needs), default=0), step)
    return tuple(ordered)


def create_login_services_late(
    steps: Sequence[ServiceStep], trusted: Container[tuple[str, str]]
) -> tuple[ServiceStep, ...]:
    """Create each ``trusted`` login service after the services that protect it, unless a step must wait for it."""
    ordered = list(steps)
    logins = [each for each in steps if each.verb is PlanAction.CREATE and ("service", each.name.lower()) in trusted]
    for login in logins * len(logins):  # Repeat, because a login service can have a login service.
        start = end = ordered.index(login)
        for index, step in enumerate(ordered[start + 1 :], start + 1):
            if login.name in (*(each.service for each in step.after), *step.after_backing):
                break
            if step.spec is not None and login.name.lower() in get_login_service_names(step.spec):
                end = index
        ordered.insert(end, ordered.pop(start))
    return tuple(ordered)


def _collect_transitive_dependencies(specs: Specs) -> dict[str, dict[str, DependencyCondition]]:
    """Return each service's direct and indirect dependencies, indirect ones first. ``specs`` has dependencies first."""
    found: dict[str, dict[str, DependencyCondition]] = {}
    for name, spec in specs.items():
        own = found[name] = {}
        for need in spec.depends_on:
            for service, condition in (*found[need.service].items(), (need.service, need.condition)):
                if own.get(service, DependencyCondition.STARTED) is DependencyCondition.STARTED:
                    own[service] = condition
    return found


def _find_backing_services(
    file: StackFile, specs: Specs, needs: Mapping[str, Collection[str]], release: str
) -> list[str]:
    """Return the services that the release job may use without declaring it, such as a database.

    They are the database servers and the long-running services that the job names, unless they run the job's code or
    depend on a service that does. Any other service may be a client of the data that the job migrates.
    """

    def identify_code(name: str) -> object:
        if (build := file.built.get(name)) is not None:
            return build.source
        return identify_repository(specs[name].task.container.image) or name

    def may_be_used(name: str) -> bool:
        spec = specs[name]
        is_database = bool(recognize_database(spec.task) or locate_database(spec))
        return is_database or name in needs[release] or refers_to(specs[release], spec, files)

    job = specs[release].task.container
    mounted = {*(("secret", x.secret_name) for x in job.secrets), *(("config", x.config_name) for x in job.configs)}
    files = [each.data for each in file.payloads if each.data and (each.noun, each.name) in mounted]
    app = {name for name in specs if identify_code(name) == identify_code(release)}
    return [
        name
        for name, spec in specs.items()
        if not is_job(spec) and app.isdisjoint((name, *needs[name])) and may_be_used(name)
    ]


def hand_over_first(steps: list[ServiceStep]) -> tuple[ServiceStep, ...]:
    """Move the step in which a service gives up a port or its data ahead of the step that takes it, as in a rename."""
    givers = [step for step in steps if step.old is not None and step.verb is not PlanAction.LEAVE]
    for giver in givers:
        taker = next((step for step in steps if takes_over(step, giver, steps)), None)
        if taker is not None and giver.spec is None:
            steps.remove(giver)
            steps.insert(steps.index(taker), replace(giver, after=taker.after))
        elif taker is not None and steps.index(taker) < steps.index(giver):
            steps = list(move_steps_early(steps, (giver.name,)))
    return tuple(steps)


def takes_over(taker: ServiceStep, giver: ServiceStep, steps: Sequence[ServiceStep]) -> bool:
    """Return whether a step needs the port of a removed service, or data that another service stops writing to."""
    if giver.spec is None and list_port_conflicts(giver.old, taker.spec):
        return True
    taken = set(list_taken_data((giver.old, giver.spec), (taker.old, taker.spec)))
    if not (taken and giver.old and taker.spec):
        return False
    if is_same_program(giver.old, taker.spec) or find_database_conflict(giver.old, taker.spec):
        return True
    # Data that a third service keeps writing to is shared on purpose.
    for old, new in ((each.old, each.spec) for each in steps if each.old and each.spec and is_long_running(each.spec)):
        taken -= map_written_data(old).keys() & map_written_data(new).keys()
    return bool(taken)
