"""Returns a migrated stack to Docker Swarm, and starts it here again if that breaks it."""

from __future__ import annotations

from collections.abc import Sequence

from swarmbus.features.swarm_migration.core import changes, return_plan
from swarmbus.features.swarm_migration.core.docker_objects import DockerSwarmState
from swarmbus.features.swarm_migration.core.standby import list_old_services
from swarmbus.features.swarm_migration.core.steps import Action, Difference, ImportStep, check_not_blocked
from swarmbus.features.swarm_migration.workflows.clusters import fetch_clusters
from swarmbus.features.swarm_migration.workflows.cutover import Cutover
from swarmbus.features.swarm_migration.workflows.reporting import Outcome, VerificationFailed
from swarmbus.features.swarm_migration.workflows.stack_move import MovePlan, StackMove
from swarmbus.kit.model.objects import Config, Secret
from swarmbus.operations.stacks import list_secrets_and_configs


async def plan_return(move: StackMove) -> MovePlan:
    source, stack = move.source, move.options.stack
    docker, cluster = await fetch_clusters(move.context, source)
    olds = {each.name: each for each in list_old_services(docker, stack)}
    steps = []
    for step in return_plan.plan_return(docker, cluster, stack):
        image = return_plan.find_replaced_image(step, cluster)
        if image is not None and not source.has_image(image):
            step = return_plan.block_pruned_image(step, image, cluster)
        steps.append(return_plan.check_protections(step, cluster))
    host = source.read_hostname()
    steps = [return_plan.check_volumes_exist(each, olds.get(each.name), docker, cluster, host) for each in steps]
    return MovePlan(docker=docker, cluster=cluster, steps=steps)


async def list_changes(move: StackMove, plan: MovePlan) -> list[Difference]:
    """Return the changes since the migration, which the return would undo."""
    olds = list_old_services(plan.docker, move.options.stack)
    services = (plan.cluster.services[each.name] for each in olds if each.name in plan.cluster.services)
    configs = {each.config_name for service in services for each in service.spec.task.container.configs}
    payloads: dict[str, Secret | Config] = {
        x.id: x for x in await list_secrets_and_configs(move.context.client, configs)
    }
    return changes.list_changes(olds, plan.docker, plan.cluster, payloads)


async def apply_return(move: StackMove, plan: MovePlan) -> Outcome:
    """Return a stack. If that breaks a service that worked here, start the stack here again."""
    cutover = Cutover(move.context, move.observer, move.source, await move.plan_verification(plan))
    with move.explain_abort():
        working = await cutover.list_working_services()
        try:
            await cutover.roll_back(plan.steps)
        except VerificationFailed as failure:
            if return_plan.should_resume(failure.services, working, cutover.stopped):
                await _resume(move, cutover, failure)
            else:
                _report_failure(move, failure)
            return Outcome(is_ok=False, cause=failure.error)
        return _report_return(move, plan.docker, plan.steps)


async def undo_migration(move: StackMove, cutover: Cutover) -> Outcome:
    """Return a stack whose migration has just failed. The outcome is that of the migration."""
    stack = move.options.stack
    docker, cluster = await fetch_clusters(move.context, move.source)
    steps = return_plan.plan_return(docker, cluster, stack)
    move.observer.on_plan(steps)
    check_not_blocked(steps)
    move.context.output.print_to_stderr(f"the migration failed, so stack {stack} returns to Docker Swarm")
    try:
        await cutover.roll_back(steps)
    except VerificationFailed as failure:
        _report_failure(move, failure)
        return Outcome(is_ok=False, cause=failure.error)
    _report_return(move, docker, steps)
    return Outcome(is_ok=False)


async def _resume(move: StackMove, cutover: Cutover, failure: VerificationFailed) -> None:
    output, stack = move.context.output, move.options.stack
    move.observer.on_error(failure.error)
    output.print_to_stderr(f"the return failed, so stack {stack} starts in swarmbus again")
    try:
        await cutover.resume()
    except VerificationFailed as second:
        move.observer.on_error(second.error)
        output.print_to_stderr(f"stack {stack} is in swarmbus again, but failed its verification: see `swarmctl why`")
    else:
        move.observer.on_result(f"stack {stack} was not returned, and runs in swarmbus as before")


def _report_failure(move: StackMove, failure: VerificationFailed) -> None:
    stack = move.options.stack
    move.observer.on_error(failure.error)
    move.context.output.print_to_stderr(
        f"stack {stack} stays in Docker Swarm, and doesn't work: see `docker service logs {min(failure.services)}`, or "
        f"migrate it again with `swarmctl import docker --stack {stack} --apply`"
    )


def _report_return(move: StackMove, docker: DockerSwarmState, steps: Sequence[ImportStep]) -> Outcome:
    stack = move.options.stack
    if staying := [each.name for each in steps if each.action is Action.STAY]:
        hint = "remove them here, and wait until their tasks have exited before you start them in Docker Swarm"
        move.observer.on_problem(f"these services were not returned to Docker Swarm: {', '.join(staying)}", hint)
        return Outcome(is_ok=False)
    stopped = [each.name for each in list_old_services(docker, stack) if each.record.replicas == 0]
    exception = f", but these services have no replicas: {', '.join(stopped)}" if stopped else ""
    move.observer.on_result(f"stack {stack} runs in Docker Swarm{exception}")
    return Outcome(is_ok=True)
