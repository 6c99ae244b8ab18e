"""Removes the services of a stack and the objects that it created, but not its data."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from swarmbus.kit.errors import DeadlineExceeded, NotFound, PermissionDenied, SwarmError
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.apps.app import App, AppChange
from swarmbus.kit.model.networking.port_policies import get_error_page_config_names, get_port_secret_names
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.retained_objects import (
    RETAINED_LABEL,
    describe_retained_objects,
    find_retaining_service,
    outlives_stack,
)
from swarmbus.kit.model.specs import Annotations
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.storage.local_volumes import can_mount_volume, find_local_volume_mounts, get_volume_key
from swarmbus.kit.model.workloads.stack_expiry import StackEnd, expires_with_stack, expiry_record_name
from swarmbus.kit.state.transaction_checks import current_and_rollback_specs
from swarmbus.operations.apps import fetch_app, store_app_change
from swarmbus.operations.context import Context, fetch_cluster_time
from swarmbus.operations.stacks import (
    list_secrets_and_configs,
    list_stack_expiries,
    list_stack_services,
    record_expiry,
    select_current_versions,
)
from swarmbus.releases.workflows.deploying.retained_variables import (
    finish_removal,
    has_data,
    prepare_removal,
)
from swarmbus.releases.workflows.deploying.turns import cancel_preparations
from swarmbus.releases.workflows.planning.apply import fetch_networks_by_name, filter_keys_by_stack
from swarmbus.releases.workflows.planning.retained import list_retained_objects
from swarmbus.releases.workflows.rollout.cleanup import remove_stack_resource
from swarmbus.spec.stack.network_changes import list_stack_network_names as networks_of_stack
from swarmbus.spec.stack.networks import NOUN as NETWORK

RELEASE_END_S = 30.0
"""How long ``stack rm`` waits for a release to end after its services are removed."""
RELEASE_POLL_S = 0.2


class _Contents(NamedTuple):
    services: Sequence[Service]
    others: Sequence[tuple[str, str]]
    """The type and name of each secret, config, and network."""
    retained: Sequence[tuple[str, Annotations]]
    stored: App
    end: StackEnd | None
    """None unless the stack is a preview environment."""


class RemovalEffects(NamedTuple):
    removed: list[str]
    kept: list[str]


async def _fetch_contents(context: Context, stack: str) -> _Contents:
    services = await list_stack_services(context, stack, with_one_off=True)
    # Treat the stack as a preview environment only if all of its services expire. Otherwise, it was redeployed as a
    # permanent stack.
    is_preview = all(expires_with_stack(each.spec.annotations.labels, stack) for each in services)
    end = (await list_stack_expiries(context)).get(stack) if is_preview else None
    others = sorted(
        filter_keys_by_stack(
            select_current_versions(await list_secrets_and_configs(context.client)), STACK_LABEL, stack
        )
    )
    others += [(NETWORK, name) for name in networks_of_stack(await fetch_networks_by_name(context), STACK_LABEL, stack)]
    others = [each for each in others if end is None or each != ("config", expiry_record_name(stack))]
    retained = [each for each in await list_retained_objects(context, stack) if end is None or outlives_stack(each[1])]
    return _Contents(services, others, retained, await fetch_app(context.client, stack), end)


async def describe_stack_removal(context: Context, stack: str) -> RemovalEffects:
    """Return a line for each thing that ``remove_stack`` would remove or keep. Changes nothing."""
    services, others, retained, stored, end = await _fetch_contents(context, stack)
    keepers = await _list_keepers(context, stack)
    needed = await _list_needed_objects(context, keepers)
    removed, kept = [f"service {service.name}" for service in services], list[str]()
    for noun, name in others:
        (kept if (noun, name) in needed else removed).append(f"{noun} {name}")
    if count := len(await context.client.releases.list(stack)):
        removed.append(f"the release history, so that no rollback can restore the stack (releases: {count})")
    expiring = _list_expiring_volumes(end, keepers) if end else []
    removed += (f"volume {name}, with its data" for name in expiring)
    mounted = {mount.source for service in services for mount in find_local_volume_mounts(service.spec.task)}
    kept += (f"volume {name}" for name in sorted(mounted - {"", *expiring}))
    if stored.entries:
        has_retained = any(noun == "service" for noun, _ in retained)
        is_kept = has_retained or (end is None and await has_data(context, stack, services, stored))
        (kept if is_kept else removed).append("the variables and settings")
    if retained:
        kept.append(describe_retained_objects(stack, retained))
    return RemovalEffects(removed, kept)


async def remove_stack(
    context: Context, stack: str, *, is_quiet: bool = False, on_removed: Callable[[str], None] = lambda _: None
) -> list[SwarmError]:
    """Remove everything that a stack created, except its retained objects and the objects that they use.

    The error of one object doesn't stop the remaining removals, and is returned. ``on_removed`` gets each service's ID.

    A preview environment's expiry time is set to now, which makes the cluster remove its volumes too.
    With ``is_quiet``, the caller deals with the variables and the data that remain.
    """
    was_pending = await cancel_preparations(context, stack)
    has_release = await _has_active_release(context, stack)
    services, others, retained, stored, end = await _fetch_contents(context, stack)
    if not (services or others or retained or has_release or stored.entries or was_pending) and end is None:
        raise NotFound(f"there is no stack {stack!r}")
    if stored.entries and end is None:  # If the record can't change, fail before anything is removed.
        await store_app_change(context.client, stack, AppChange())
    has_retained = any(noun == "service" for noun, _ in retained)
    keeps_variables = (end is None or has_retained) and await prepare_removal(
        context, stack, stored, services, has_retained=has_retained
    )
    remove_services = partial(_remove_services, context, is_quiet=is_quiet, on_removed=on_removed)
    errors = await remove_services(services)
    deadline = context.clock.monotonic() + RELEASE_END_S
    while has_release and not errors:  # A release or its rollback can create services until it finishes.
        if context.clock.monotonic() >= deadline:
            raise DeadlineExceeded(f"a release of stack {stack} is still in progress: run this command again")
        await asyncio.sleep(RELEASE_POLL_S)
        has_release = await _has_active_release(context, stack)
        errors = await remove_services(await list_stack_services(context, stack, with_one_off=True))
    are_services_gone, keepers = not errors, await _list_keepers(context, stack)
    needed = await _list_needed_objects(context, keepers)
    for noun, name in (each for each in others if each not in needed):
        try:
            await remove_stack_resource(context, noun, name)
        except SwarmError as error:
            errors.append(error)
    if end is not None:
        if names := _list_expiring_volumes(end, keepers):
            context.output.print_to_stderr(f"removing volume {', '.join(names)} after the tasks stop")
        await record_expiry(context, stack, replace(end, at=min(end.at, await fetch_cluster_time(context))))
    elif not is_quiet:
        await _report_remaining_volumes(context, services, keepers)
    if is_quiet:
        return errors
    # The leader removes a preview's variables after its data.
    if are_services_gone and (keeps_variables or end is None):
        await finish_removal(context, stack, services, has_retained=has_retained, may_have_data=keeps_variables)
    if retained:
        context.output.print_to_stderr(describe_retained_objects(stack, retained))
    return errors


async def _remove_services(
    context: Context, services: Sequence[Service], *, is_quiet: bool, on_removed: Callable[[str], None]
) -> list[SwarmError]:
    errors = []
    for service in services:
        context.output.print_to_stderr(f"{'stopping' if is_quiet else 'removing service'} {service.name}")
        try:
            with suppress(NotFound):  # A release may have removed the service.
                await context.client.services.remove(service.id)
                on_removed(service.id)
        except SwarmError as error:
            errors.append(error)
    return errors


async def _list_keepers(context: Context, stack: str) -> Sequence[Service]:
    return await context.client.services.list(Filters(labels={STACK_LABEL: stack, RETAINED_LABEL: ""}))


def _list_expiring_volumes(end: StackEnd, keepers: Sequence[Service]) -> list[str]:
    lasting = [each for each in keepers if outlives_stack(each.spec.annotations)]
    kept = {each.source for service in lasting for each in find_local_volume_mounts(service.spec.task)}
    return [name for each in end.volumes if (name := each.partition("/")[2]) not in kept]


async def _list_needed_objects(context: Context, services: Sequence[Service]) -> set[tuple[str, str]]:
    """Return the types and names of the secrets, configs, and networks that can't be removed while services remain."""
    specs = [*current_and_rollback_specs(each) for each in services]
    networks = {each.id: each.name for each in await context.client.networks.list()} if specs else {}
    needed: set[tuple[str, str]] = set()
    for spec in specs:
        needed.update(("secret", each.secret_name) for each in spec.task.container.secrets)
        needed.update(("secret", name) for name in get_port_secret_names(spec))
        needed.update(("config", each.config_name) for each in spec.task.container.configs)
        needed.update(("config", name) for name in get_error_page_config_names(spec))
        needed.update((NETWORK, networks.get(each.target, "")) for each in spec.task.networks)
    return needed


async def _has_active_release(context: Context, stack: str) -> bool:
    with suppress(PermissionDenied, NotFound):
        return any(each.state.is_active for each in await context.client.releases.list(stack))
    return False


async def _report_remaining_volumes(context: Context, services: Sequence[Service], retained: Sequence[Service]) -> None:
    """Report the volumes that remain, and how to remove them."""
    if not any(True for service in services for _ in find_local_volume_mounts(service.spec.task)):
        return
    try:
        volumes, nodes = await context.client.volumes.list_local(), await context.fetch_node_names()
    except SwarmError:  # Skip the report if the user is limited to this stack.
        return
    for volume in (each.volume for each in volumes):
        key = get_volume_key(volume.held)
        if any(can_mount_volume(each.spec.task, key) for each in services) and not find_retaining_service(
            retained, key
        ):
            node = nodes.get(volume.node_id, volume.node_id)
            context.output.print_to_stderr(
                f"its data is retained: to delete it, run `swarmctl volume rm --node {node} {volume.name}`"
            )
