"""Finds out what an application already has, so that ``core/setup`` can decide what it lacks. Changes nothing."""

from __future__ import annotations

import re
import secrets
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from swarmbus.features.applications.core.setup.databases import ENGINE_NAMES
from swarmbus.features.applications.core.setup.model import AppState
from swarmbus.kit.errors import NotFound, PermissionDenied
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.networking.ingress import WILDCARD, effective_port, list_hostnames
from swarmbus.kit.model.networking.route_costs import DYNAMIC_PORTS
from swarmbus.kit.model.objects import Endpoint, Service
from swarmbus.kit.model.published_addresses import list_published_addresses
from swarmbus.kit.model.security.generated_secrets import collect_variables, retain_generated_secrets
from swarmbus.kit.model.spec_edits import replace_ports
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.storage.databases import recognize_database
from swarmbus.kit.model.storage.local_volumes import VolumeKey, can_mount_volume, get_volume_key, is_app_directory
from swarmbus.kit.model.text import bracket_host
from swarmbus.kit.model.workloads.app_variables import is_app_process
from swarmbus.kit.model.workloads.chosen_port import find_site, with_chosen_port
from swarmbus.kit.model.workloads.completion import is_unscheduled_job
from swarmbus.operations.context import Context
from swarmbus.operations.local_volumes import list_visible_volumes
from swarmbus.operations.reachability import find_public_hosts
from swarmbus.releases.workflows.planning.providers import StackState, load_setup_provider
from swarmbus.releases.workflows.rollback.rollback_target import has_only_failed
from swarmbus.spec.stack.file import StackFile

_ASSIGNMENT: Final = re.compile(r"(?<![^\s;&])([A-Z_][A-Z0-9_]*)=(\S*)")


def collect_environment(file: StackFile, stack: StackState, commands: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that the processes get without attachments, including those that their commands set."""
    deployed = [each for each in stack.specs.values() if is_app_process(each)]
    specs = [retain_generated_secrets(each, deployed) for each in file.services if is_app_process(each)]
    own = collect_variables(specs)
    inline = dict(found for line in commands.values() for found in _ASSIGNMENT.findall(line) if "$" not in found[1])
    return {**own, **stack.variables.environment, **inline}


async def fetch_app_state(
    context: Context, file: StackFile, stack: StackState, existing: Sequence[Service], base: AppState
) -> AppState:
    """Return ``base`` with the facts from the stack and the cluster."""
    processes, provider = [each for each in file.services if is_app_process(each)], load_setup_provider()
    deployed = [each for each in existing if is_app_process(each.spec)]
    others = [each for each in (*file.services, *stack.specs.values()) if not is_app_process(each)]
    engines = {found.engine for each in (*others, *processes) if (found := recognize_database(each.task))}
    uses = [*each.task.container.secrets for each in processes]
    volumes = [
        get_volume_key(x.held) for x in await list_visible_volumes(context.client) if x.name.startswith(f"{file.name}_")
    ]
    has_worked = bool(deployed) and not await has_only_failed(context, file.name)
    state = base._replace(
        secrets={name for use in uses for name in (use.target.name, use.secret_name.removeprefix(f"{file.name}_"))},
        databases=() if provider is None else await provider.list_databases(context, file, stack),
        servers={kind for kind, name in ENGINE_NAMES.items() if name in engines},
        service_names={*stack.specs, *(each.annotations.name for each in file.services)},
        has_release_job=any(map(is_unscheduled_job, processes)),
        has_mounts=base.has_stack_file and not file.persistent_paths and any(map(_has_data_mount, processes)),
        has_volumes=any(_has_data_mount(each.spec) for each in deployed) or await _has_unused_volume(context, volumes),
        persistent_paths=file.persistent_paths,
        has_processes=bool(deployed),
        has_worked=has_worked,
        # After a failed first deployment, the directory has only the files of a migration that lacked its database.
        has_files=(has_worked or not deployed) and any(map(is_app_directory, volumes)),
        is_preview=stack.is_preview,
        can_create_databases=provider is not None,
    )
    return await _with_address(context, state, file, stack, existing)


async def fetch_last_offer(context: Context, app: str) -> tuple[str, ...]:
    """Return the problems that the last deployment offered to fix with a setup."""
    with suppress(NotFound, PermissionDenied):
        if deployments := [each for each in await context.client.releases.list(app) if not each.is_partial]:
            plan = (await context.client.releases.get(app, deployments[-1].number)).plan
            return plan.hint_scope.offered if plan else ()
    return ()


def _has_data_mount(spec: ServiceSpec) -> bool:
    return any(each.type is not MountType.TMPFS and not each.read_only for each in spec.task.container.mounts)


async def _has_unused_volume(context: Context, own: Sequence[VolumeKey]) -> bool:
    """Return whether the stack has a volume that no service mounts, as it does after ``stack rm``."""
    tasks = [each.spec.task for each in await context.client.services.list()] if own else []
    # A database's volumes are `APP_db-TOKEN_data`, and belong to its services.
    return any(not any(can_mount_volume(task, key) for task in tasks) for key in own)


async def _with_address(
    context: Context, state: AppState, file: StackFile, stack: StackState, existing: Sequence[Service]
) -> AppState:
    """Return the state with the address that the deployment will report. A port without a number gets a free one."""
    if (site := find_site(file.services)) is None:
        return state
    port = site.endpoint.ports[0]
    ingress = effective_port(port, site.annotations.labels).ingress
    if stack.is_preview and not (ingress.sni or (ingress.http and ingress.http.hosts)):
        port = replace(port, published_port=0)
    site = replace_ports(site, (port,))
    number = with_chosen_port([site], stack.variables.environment)[0].endpoint.ports[0].published_port
    current = next((each.endpoint for each in existing if each.name == site.annotations.name), None)
    if not number and current is not None and any(not each.published_port for each in current.spec.ports):
        number = next((each.published_port for each in current.ports if each.target_port == port.target_port), 0)
    chosen = 0 if number else await _choose_free_port(context, file)
    endpoint = Endpoint(ports=(replace(port, published_port=number or chosen),))
    service, nodes = (
        Service(id=ServiceId(""), spec=site, endpoint=endpoint),
        await context.client.nodes.list(stale=True),
    )
    address = next(list_published_addresses(service, nodes, await find_public_hosts(context, [site])), None)
    if address is None or not address.host or WILDCARD in address.host:
        return state
    return state._replace(
        host=bracket_host(address.host),
        url=f"{address.scheme}://{replace(address, is_http=True).authority}{address.path.rstrip('/')}",
        chosen_port=chosen,
        has_named_host=bool(list_hostnames(ingress)),
        domains=stack.variables.hosts,
    )


async def _choose_free_port(context: Context, file: StackFile) -> int:
    """Return a dynamic port, or 0 if none is free. It is random, because a user may not see other stacks' ports."""
    services = await context.client.services.list()
    endpoints = [*(x.endpoint or x.spec.endpoint for x in services), *(x.endpoint for x in file.services)]
    free = sorted({*DYNAMIC_PORTS} - {port.published_port for each in endpoints for port in each.ports})
    return secrets.choice(free) if free else 0
