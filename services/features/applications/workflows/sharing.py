"""Gives a stack's operators control of an application that an admin deployed. Used by ``swarmctl app share``.

One release confines the native processes, and the leader finishes or undoes it (``core/releases/sharing.py``).
Database servers aren't changed, so they keep running, and their backups stay admin-only.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from swarmbus.client.images import with_image
from swarmbus.dispatcher.core.permissions.protection import Protection
from swarmbus.features.applications.core.sharing import list_obstacles, put_objects, select_database_objects
from swarmbus.kit.errors import Conflict, FailedPrecondition, NotFound, PermissionDenied
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.messages.deployments import CheckDeploymentRequest
from swarmbus.kit.messages.quotas import PlannedService
from swarmbus.kit.model.ids import NetworkId, ServiceId
from swarmbus.kit.model.networking.network_rules import OVERLAY
from swarmbus.kit.model.objects import Network, Service
from swarmbus.kit.model.security.app_sharing import format_share_command, is_unconfined
from swarmbus.kit.model.specs import DriverConfig, Global, ServiceSpec
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.typed_data.node_reports import CAPABILITIES
from swarmbus.kit.model.typed_data.report_types import NodeCapability
from swarmbus.kit.model.workloads.confinement import CONFINEMENT_REQUIREMENTS
from swarmbus.kit.model.workloads.stack_expiry import EXPIRY_LABEL
from swarmbus.kit.model.workloads.system_tasks import classify_system_task
from swarmbus.kit.runtime.polling import Poll
from swarmbus.kit.state.state import StoreState
from swarmbus.operations.apps import fetch_app
from swarmbus.operations.confinement import check_nodes_can_confine, confine_stored_spec, find_confinement_conflicts
from swarmbus.operations.context import Context
from swarmbus.operations.images.push import copy_image_to_stack
from swarmbus.operations.stacks import list_secrets_and_configs, list_stack_services
from swarmbus.releases.workflows.deploying.deployment import Deployment, in_turn
from swarmbus.releases.workflows.deploying.sharing import release_sharing
from swarmbus.releases.workflows.planning.providers import StackState, restore_attachments
from swarmbus.spec.stack.file import StackFile
from swarmbus.spec.stack.networks import build_default_network

OLD_TASKS_TIMEOUT_S: Final = 60.0
POLL_INTERVAL_S: Final = 0.25


@in_turn
async def share_app(deployment: Deployment, app: str) -> bool:
    """Share an application, and return whether that started a release. Its failures are in ``deployment``.

    Raises FailedPrecondition, before any change, if operators can't have one of the services.
    """
    context, client = deployment.context, deployment.context.client
    if not await context.is_admin():
        raise PermissionDenied(f"only admins can share an application: ask an admin to run {format_share_command(app)}")
    context.output.on_interrupt = "interrupted: no service was changed"
    services = [each for each in await list_stack_services(context, app) if classify_system_task(each.spec) is None]
    if not services:
        raise NotFound(f"application {app!r} not found in the cluster")
    if active := [each.number for each in await client.releases.list(app) if each.state.is_active]:
        raise Conflict(
            f"release {active[-1]} is in progress: try again when `swarmctl history {app}` shows its outcome"
        )
    state = await _fetch_state(context, services)
    network = _choose_network(state, app, services)
    specs = await _plan_specs(context, app, services, network, state)
    shared = select_database_objects(state, app, specs.values())
    protection = Protection(state)
    if not shared and not any(protection.get_reason("service", each.name) for each in services):
        return False
    joins = any(use.target == network.id for each in specs.values() for use in each.task.networks)
    created = (network.spec,) if joins and network.id not in state.networks else ()
    put_objects(state, [network])
    _reject_obstacles(app, list_obstacles(state, app, specs))
    changed = [each for each in services if is_unconfined(each.spec)]
    await _check_current_nodes(context, app, changed, state)
    planned = tuple(PlannedService(name=each.name, spec=specs[each.id]) for each in changed)
    await client.services.check_deployment(CheckDeploymentRequest(stack=app, networks=created, services=planned))

    images = {each.spec.task.container.image for each in changed}
    copies = {image: await copy_image_to_stack(context, image, app) for image in sorted(images)}
    if created:
        specs = await _plan_specs(context, app, services, await client.networks.create(network.spec), state)
    for each in changed:
        task = each.spec.task
        specs[each.id] = with_image(specs[each.id], copies[task.container.image], task.placement.platforms)
    old_tasks = {each.id: each.spec_version for each in changed}
    await release_sharing(deployment, app, [(x, specs[x.id]) for x in services], [each.id for each in shared])
    if deployment.options.wait and deployment.is_complete:
        await _wait_for_old_tasks(context, old_tasks)
        await _check_outcome(context, app, services)
    return True


async def _fetch_state(context: Context, services: Sequence[Service] = ()) -> StoreState:
    """Return the objects that permission checks read. ``services`` replace any newer versions."""
    client, state = context.client, StoreState()
    put_objects(state, [await client.clusters.get()])
    put_objects(state, await list_secrets_and_configs(client))
    for objects in (client.nodes, client.networks, client.volumes, client.resources, client.services):
        put_objects(state, await objects.list())
    put_objects(state, services)
    return state


def _choose_network(state: StoreState, app: str, services: Sequence[Service]) -> Network:
    """Return the stack's default network. If it doesn't exist yet, its ID is its name."""
    spec = build_default_network(app, STACK_LABEL).spec
    assert spec is not None, "the default network isn't external"
    labels = {k: v for k, v in services[0].spec.annotations.labels.items() if k in {STACK_LABEL, EXPIRY_LABEL}}
    spec = replace(spec, annotations=replace(spec.annotations, labels=labels), driver=DriverConfig(name=OVERLAY))
    new = Network(id=NetworkId(spec.annotations.name), spec=spec)
    return next((each for each in state.networks.values() if each.name == new.name), new)


async def _plan_specs(
    context: Context, app: str, services: Sequence[Service], network: Network, state: StoreState
) -> dict[ServiceId, ServiceSpec]:
    """Return each service's spec, with the native processes confined. Raises FailedPrecondition."""
    current = {each.id: each.spec for each in services}
    confined = {key: confine_stored_spec(spec, network.id) for key, spec in current.items() if is_unconfined(spec)}
    if not confined:
        return current
    problems = (*find_confinement_conflicts(spec) for spec in confined.values())
    _reject_obstacles(app, [f"{x.path} {x.reason}" + (x.value and f": {x.value}") for x in problems])
    check_nodes_can_confine(StackFile(name=app, services=tuple(confined.values())), state.nodes.values())
    stack = StackState(app, {x.name: x.spec for x in services}, await fetch_app(context.client, app))
    attached = await restore_attachments(context, [*(current | confined).values()], stack)
    return current | {key: spec for key, spec in zip(current, attached, strict=True) if key in confined}


def _reject_obstacles(app: str, obstacles: Sequence[str]) -> None:
    if obstacles:
        raise FailedPrecondition(
            f"cannot share {app}: {'; '.join(obstacles)}",
            hint=f"nothing was changed; deploy {app} without these settings, and run {format_share_command(app)} again",
        )


async def _check_current_nodes(context: Context, app: str, services: Sequence[Service], state: StoreState) -> None:
    """Raise FailedPrecondition if a task is tied to a node that can't confine it, by its volumes or its placement."""
    unable = {x.id: x.name for x in state.nodes.values() if NodeCapability.CONFINEMENT not in CAPABILITIES.read(x)}
    for service in services if unable else ():
        spec = service.spec
        if not (spec.task.container.mounts or spec.task.placement.constraints or isinstance(spec.mode, Global)):
            continue
        for task in await context.client.services.tasks(service.id):
            if task.node_id in unable and task.status.state is TaskState.RUNNING:
                raise FailedPrecondition(
                    f"cannot share {app}: {service.name} is placed on {unable[task.node_id]}, which cannot confine it",
                    hint=f"{CONFINEMENT_REQUIREMENTS}; `supervisor doctor` on a node shows what it lacks",
                )


async def _wait_for_old_tasks(context: Context, versions: Mapping[ServiceId, int]) -> None:
    """Wait until no task has one of these spec versions or an earlier one, because it keeps its service admin-only."""
    if not versions:
        return
    old = []
    async for _ in Poll(context.clock, OLD_TASKS_TIMEOUT_S, POLL_INTERVAL_S):
        tasks = await context.client.tasks.list(Filters(service_ids=tuple(versions)))
        old = [x.id for x in tasks if x.spec_version <= versions[x.service_id] and x.status.state <= TaskState.RUNNING]
        if not old:
            return
    context.output.print_to_stderr(f"warning: operators must wait until these unconfined tasks exit: {', '.join(old)}")


async def _check_outcome(context: Context, app: str, services: Sequence[Service]) -> None:
    protection = Protection(await _fetch_state(context))
    for service in services:
        if reason := protection.get_reason("service", service.name):
            raise FailedPrecondition(
                f"{app} is running, but is not shared, because {service.name} still {reason}",
                hint=f"remove the cause, and run {format_share_command(app)} again",
            )
