"""Prepares the build of a source directory, for this computer or for a node."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from textwrap import indent
from threading import Event

from msgspec.structs import replace

from swarmbus.features.applications.builders.architectures import list_command_executables
from swarmbus.features.applications.builders.build_request import create_build_request
from swarmbus.features.applications.builders.packaging import mask_variables, select_build_variables
from swarmbus.features.applications.builders.python.project_files import find_workspace_root
from swarmbus.features.applications.builders.toolchain import BuildRequest
from swarmbus.features.applications.cluster_builds.build_requests import SourceBuild
from swarmbus.features.applications.cluster_builds.jobs import SourceJob
from swarmbus.features.applications.cluster_builds.messages import BuildNeeds
from swarmbus.features.applications.cluster_builds.session import ClusterBuild, NoBuildNode, start_job
from swarmbus.features.applications.core.build_hints import format_retry_command
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.attachments import list_attachments
from swarmbus.operations.admin_only import describe_operator_access, fetch_admin_only
from swarmbus.operations.context import Context


async def is_open_to_operators(context: Context, source: SourceBuild) -> bool:
    """Return whether operators may supply a build's variables, versions, and cache. A confined service can be admin-only."""
    if not source.is_confined:
        return False
    if not await context.is_admin():
        return True
    if not (source.variables.by_operators or await describe_operator_access(context, source.stack)):
        return False  # The build stays on a trusted node, and the admin's local builds reuse its versions.
    admin_only = await fetch_admin_only(context, source.owners)
    return not any(map(admin_only.describe, source.owners))


async def select_variables(
    context: Context, source: SourceBuild, *, on_cluster: bool
) -> tuple[dict[str, str], list[str]]:
    """Return a build's variables, and the names of those whose values are masked.

    An operator's variable can run code, which is harmless only in a confined build of services that they can change.
    """
    stored = source.variables
    untrusted = () if on_cluster and await is_open_to_operators(context, source) else stored.by_operators
    allowed = mask_variables(stored.environment, untrusted, is_operator=await context.is_operator())
    attached = {*each.variables for spec in source.owners for each in list_attachments(spec)}
    env = select_build_variables(source.owners, allowed, dict(source.build.args), attached)
    return env, sorted(name for name, value in stored.environment.items() if allowed.get(name) != value)


async def select_pins(context: Context, source: SourceBuild, *, on_cluster: bool) -> dict[str, str]:
    """Return the versions to reuse. Another version of a package runs other code, so the rule for variables applies."""
    is_harmless = (on_cluster and await is_open_to_operators(context, source)) or await context.is_operator()
    return await source.fetch_pins(context, needs_trust=not is_harmless)


@asynccontextmanager
async def open_request(
    context: Context, source: SourceBuild, report: Callable[[str], None]
) -> AsyncIterator[BuildRequest]:
    """Yield the request for a build in a thread, which is canceled when the context exits."""
    env, _ = await select_variables(context, source, on_cluster=False)
    nodes, canceled, loop = await context.client.nodes.list(stale=True), Event(), asyncio.get_running_loop()

    def report_from_thread(message: str) -> None:
        loop.call_soon_threadsafe(report, message)

    def log_from_thread(lines: str) -> None:
        loop.call_soon_threadsafe(source.log.add, indent(lines, "    "))

    try:
        request = await asyncio.to_thread(
            create_build_request, source.build, env, source.owners, nodes, context.clock, report_from_thread, canceled
        )
        pins = await select_pins(context, source, on_cluster=False)
        yield replace(request, pins=pins, log=log_from_thread, no_cache=source.options.no_cache)
    finally:
        canceled.set()


@asynccontextmanager
async def start_source_job(
    context: Context,
    source: SourceBuild,
    request: BuildRequest,
    report: Callable[[str], None],
    probe: tuple[str, ...] = (),
) -> AsyncIterator[ClusterBuild]:
    """Send a request to a node. This runs none of the application's code, and needs no language runtime."""
    try:
        target = await asyncio.to_thread(request.choose_architectures)
    except FailedPrecondition as error:
        raise NoBuildNode("no node can build: the builders don't support the nodes' architecture") from error
    directory = await asyncio.to_thread(request.directory.resolve)
    if await asyncio.to_thread(find_workspace_root, directory) not in {None, directory}:
        raise NoBuildNode(
            "no node can build: the project's uv workspace and lock file are outside its directory",
            hint="deploy the workspace's top directory, or deploy with --build local",
        )
    env, _ = await select_variables(context, source, on_cluster=True)
    constraints = [set(each.task.placement.constraints) for each in source.owners]
    needs = BuildNeeds(
        stack=source.stack,
        is_trusted=not await is_open_to_operators(context, source),
        is_confined=source.is_confined,
        architectures=tuple(target.nodes),
        constraints=tuple(sorted(set.intersection(*constraints))),
        memory=source.options.build_memory_bytes,
        secrets=source.options.build_secrets,
    )
    job = SourceJob(
        app=source.stack,
        deploy_command=source.deploy_command,
        retry_command=format_retry_command(source.deploy_command or "swarmctl deploy"),
        build_only_files=tuple(request.build_only_files),
        command=request.command,
        packages=request.packages,
        env=env,
        start_commands=tuple(request.start_commands),
        updates_runtimes=request.updates_runtimes,
        no_cache=request.no_cache,
        pins=await select_pins(context, source, on_cluster=True),
        nodes=dict(target.nodes),
        services=target.services,
        glibc=dict(target.glibc),
        executables=list_command_executables(source.owners),
        probe=probe,
    )
    files = (*request.files, *request.build_only_files)
    async with start_job(context, needs, job, request.directory, files, report) as running:
        yield running
