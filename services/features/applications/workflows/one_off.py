"""Runs a command in a one-off task of an application. Used by ``swarmctl run``.

The command starts only after the exec session is open, so no output is lost, and nothing runs if the client is gone.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

from msgspec.structs import replace

from swarmbus.client.task_exec import ExecSession
from swarmbus.features.applications.core.one_off_command import build_one_off_command
from swarmbus.features.applications.detection.procfile import WEB
from swarmbus.kit.errors import NotFound, PermissionDenied
from swarmbus.kit.messages.exec import RunCommand
from swarmbus.kit.model.apps.rendering import render_variables
from swarmbus.kit.model.liveness import is_task_serving
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.one_off_spec import build_one_off_spec
from swarmbus.kit.model.previous_release.linked_paths import check_nodes_are_upgraded, split_links
from swarmbus.kit.model.security.admin_only import HOST_ACCESS_ONLY
from swarmbus.kit.model.security.app_sharing import format_share_command, is_unconfined
from swarmbus.kit.model.spec_edits import replace_container
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.text import parse_assignments
from swarmbus.kit.model.validation.validate import NAME_LENGTH_MAX
from swarmbus.kit.model.workloads.app_variables import escape_template, is_app_process
from swarmbus.kit.model.workloads.completion import is_unscheduled_job
from swarmbus.kit.runtime.ids import SystemIds
from swarmbus.operations.admin_only import fetch_admin_only
from swarmbus.operations.apps import fetch_app
from swarmbus.operations.context import Context
from swarmbus.operations.local_volumes import list_local_volumes
from swarmbus.operations.one_off_tasks import open_one_off_task, start_detached_task
from swarmbus.operations.stacks import list_stack_services


@asynccontextmanager
async def open_one_off_command(
    context: Context, app: str, command: RunCommand, process: str
) -> AsyncIterator[ExecSession]:
    """Start a one-off task, and yield the session of the command in it. The task is removed when the context exits."""
    client, source = context.client, await _fetch_source(context, app, process)
    context.output.on_interrupt = "interrupted: the command was not started"
    async with open_one_off_task(context, await plan_one_off_task(context, app, source)) as task_id:
        context.output.on_interrupt = "interrupted: the cluster kills the command if it is still running"
        act = replace(command, argv=build_one_off_command(source.spec, command.argv))
        async with client.exec.open(task_id, act) as session:
            yield session
        context.output.on_interrupt = ""


async def start_detached_command(context: Context, app: str, command: RunCommand, process: str) -> str:
    """Start a command that continues without this client, and return the name under which its logs are."""
    # A leader of 0.5.0 would remove the task, because no exec session is open.
    check_nodes_are_upgraded(await context.client.nodes.list(), f"detach a command of {app}")
    source = await _fetch_source(context, app, process)
    spec, original = await plan_one_off_task(context, app, source), source.spec.task.container
    env = parse_assignments((*spec.task.container.env, *map(escape_template, command.env)))
    spec = replace_container(
        spec,
        command=tuple(map(escape_template, build_one_off_command(source.spec, command.argv))),
        env=tuple(map("=".join, env.items())),
        dir=command.dir or original.dir,
        stop_signal=original.stop_signal,
    )
    context.output.on_interrupt = f"stopped waiting; see `swarmctl logs {spec.annotations.name}`"
    await start_detached_task(context, spec)
    return spec.annotations.name


async def _fetch_source(context: Context, app: str, process: str) -> Service:
    """Return the service to copy, with the application's current variables."""
    source = choose_source_service(app, await list_stack_services(context, app), process)
    if is_unconfined(source.spec) and await context.is_operator():
        raise PermissionDenied(
            f"service {source.name} has host access: ask an admin to run {format_share_command(app)}"
        )
    if not is_app_process(source.spec):
        return source
    variables = await fetch_app(context.client, app)
    admin_only = await fetch_admin_only(context, [source.spec]) if variables.unapproved else HOST_ACCESS_ONLY
    return replace(source, spec=render_variables(source.spec, variables, admin_only))


async def plan_one_off_task(context: Context, app: str, source: Service) -> ServiceSpec:
    client = context.client
    if split_links(source.spec.task.container.command)[0]:
        check_nodes_are_upgraded(await client.nodes.list(), f"run a command for {app}")
    has_mounts = bool(source.spec.task.container.mounts)
    volumes = await list_local_volumes(client) if has_mounts else ()
    tasks = await client.services.tasks(source.id) if has_mounts else ()
    running = (each for each in tasks if is_task_serving(each))
    name = f"{app}_run-{SystemIds().new('run')[:8]}"[:NAME_LENGTH_MAX].rstrip("_-")
    return build_one_off_spec(source, name, volumes, [each.node_id for each in running if each.node_id])


def choose_source_service(app: str, services: Sequence[Service], process: str) -> Service:
    """Return the service that a one-off task is copied from: the named one, or else preferably the web process."""
    if not services:
        raise NotFound(
            f"application {app!r} not found in the cluster",
            hint="`swarmctl app ls` lists the applications; to run an image, use `swarmctl service create`",
        )
    if process:
        candidates = [each for each in services if each.name in {process, f"{app}_{process}"}]
    else:
        candidates = [each for each in services if is_app_process(each.spec)]
    if not candidates:
        error = NotFound(f"{app} has no process {process!r}" if process else f"{app} has no process built from source")
        names = ", ".join(each.name.removeprefix(f"{app}_") for each in services)
        error.add_note(f"choose one with --process: {names}")
        raise error
    # Prefer the web process, and choose a one-time job last, because such a job keeps the failed version after a failed
    # deployment or a rollback.
    return min(candidates, key=lambda each: (each.name != f"{app}_{WEB}", is_unscheduled_job(each.spec), each.name))
