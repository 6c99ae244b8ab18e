"""Packages the source directories of a deployment as images."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager

from msgspec import Struct
from msgspec.structs import replace

from swarmbus.features.applications.builders import sensitive_files, source_files
from swarmbus.features.applications.builders.app_image import PackedApplication
from swarmbus.features.applications.builders.architectures import (
    check_command_executables,
    list_command_executables,
)
from swarmbus.features.applications.builders.build_step import select_credentials
from swarmbus.features.applications.builders.node.language import predict_foreign_modules
from swarmbus.features.applications.cluster_builds.build_requests import SourceBuild
from swarmbus.features.applications.cluster_builds.image_build import build_app_image
from swarmbus.features.applications.cluster_builds.input_digest import hash_build_inputs
from swarmbus.features.applications.cluster_builds.jobs import BuildResult
from swarmbus.features.applications.cluster_builds.location import run_where_possible
from swarmbus.features.applications.cluster_builds.source_jobs import (
    is_open_to_operators,
    open_request,
    select_pins,
    select_variables,
    start_source_job,
)
from swarmbus.features.applications.core.build_hints import hints_for_app
from swarmbus.features.applications.core.build_inputs import collect_values, record_variables
from swarmbus.features.applications.workflows.source.app_source import compute_version_name
from swarmbus.kit.model.releases.build_records import BuildVariables
from swarmbus.kit.model.specs import Platform
from swarmbus.kit.model.text import format_names
from swarmbus.operations.context import Context
from swarmbus.releases.core.build_arguments import hash_arguments
from swarmbus.releases.workflows.planning.build import BuiltApp
from swarmbus.releases.workflows.stack.versions import choose_image_tag
from swarmbus.spec.stack.build import ImageBuildOptions


class NodeImage(Struct):
    """An image in a build task, which occupies its node until the image is stored or released."""

    image_id: str
    platforms: tuple[Platform, ...]
    store_image: Callable[[str], Awaitable[tuple[int, str]]]
    release: Callable[[], Awaitable[None]]
    _stored: tuple[int, str] | None = None

    async def store(self) -> tuple[int, str]:
        """Move the image to the image store, once. Return the port at which nodes pull it, and its digest."""
        if self._stored is None:
            self._stored = await self.store_image(self.image_id)
            await self.release()
        return self._stored


class PackagedApp(BuiltApp):
    """An application that is packaged and ready to upload."""

    program: PackedApplication | NodeImage
    stack: str
    """The stack whose part of the image store receives the application, or empty for the cluster's own store."""
    pins: Mapping[str, str]
    """The versions that the build selected."""
    is_trusted: bool
    """Whether the build ran on this computer, or in a task whose cache no operator can change."""
    variables: BuildVariables | None


async def warn_about_files(context: Context, builds: Mapping[str, ImageBuildOptions], *, has_stack_file: bool) -> None:
    """Warn about secret files that aren't uploaded."""
    selections = dict.fromkeys((x.folder, x.include, x.secret_files) for x in builds.values() if x.folder is not None)
    for selection in selections:
        if names := await asyncio.to_thread(source_files.list_excluded_secret_files, *selection):
            listed = format_names(names)
            context.output.print_to_stderr(f"warning: files with keys or passwords are not uploaded: {listed}")
            context.output.print_to_stderr(
                "  hint: use `swarmctl secret create` to pass secrets to an application, or name the file in x-include "
                "to upload it (except .env); a build reads the file only if Git tracks it, and the stack doesn't "
                "declare it as a secret or env file"
                if has_stack_file
                else "  hint: pass their values to the application with `swarmctl env set`"
            )
            if any(name.rpartition("/")[2] in sensitive_files.REGISTRY_FILES for name in names):
                context.output.print_to_stderr(
                    "  hint: a build always reads registry settings such as .npmrc; to upload them too, replace the "
                    "credential with a variable such as ${NPM_TOKEN}"
                )


@asynccontextmanager
async def package_directory(context: Context, source: SourceBuild) -> AsyncIterator[PackagedApp]:
    assert source.build.folder is not None, "the caller selects the builds of native processes"
    log = source.log
    for variables in (os.environ, (await select_variables(context, source, on_cluster=True))[0]):
        log.secrets += select_credentials(variables).values()

    def report(text: str) -> None:
        log.add(text)
        context.output.print_to_stderr(text)

    async def report_masked(*, on_cluster: bool) -> None:
        if masked := (await select_variables(context, source, on_cluster=on_cluster))[1]:
            names = ", ".join(masked[: source_files.REPORTED_MAX])
            report(f"note: build commands don't receive the values of variables that were not set by an admin: {names}")
        used = await select_pins(context, source, on_cluster=True) if on_cluster else request.pins
        if used != await source.fetch_pins(context, needs_trust=False):
            report("note: this build doesn't reuse the versions that an operator or a confined build selected")

    async def build_locally() -> tuple[PackedApplication | NodeImage, BuildResult]:
        await report_masked(on_cluster=False)
        image, result = await asyncio.to_thread(
            build_app_image, request, list_command_executables(source.owners), may_defer=True
        )
        return resources.enter_context(image), result

    async def build_on_cluster() -> tuple[PackedApplication | NodeImage, BuildResult]:
        await report_masked(on_cluster=True)
        async with AsyncExitStack() as stack:
            job = await stack.enter_async_context(start_source_job(context, source, request, report))
            result = await job.read(BuildResult)
            # A later error, such as a rejected plan, isn't the build's.
            release = resources.push_async_callback(stack.pop_all().aclose)
        return NodeImage(result.image_id, result.platforms, job.store_image, release), result

    async with AsyncExitStack() as resources:
        with hints_for_app(source.stack, source.deploy_command):
            async with open_request(context, source, report) as request:
                obstacle = await asyncio.to_thread(predict_foreign_modules, request)
                image, result = await run_where_possible(
                    source.options, build_locally, build_on_cluster, report, obstacle
                )
        nodes = await context.client.nodes.list(stale=True)
        await asyncio.to_thread(check_command_executables, request.directory, result.executables, nodes, source.owners)
        version = await asyncio.to_thread(compute_version_name, source.build.folder, context.clock)
        log.add("\n".join((*result.summaries, *(f"warning: {each}" for each in result.warnings), f"built {version}")))
        yield PackagedApp(
            program=image,
            tag=choose_image_tag(version, result.image_id.removeprefix("sha256:")[:12], source.existing),
            summaries=result.summaries,
            warnings=result.warnings,
            # Only confined processes can run from the stack's own area of the image store. Admins use it too, so that
            # the image's name doesn't depend on the user.
            stack=source.stack if source.is_confined else "",
            runtimes=result.runtimes,
            advice=result.advice,
            pins=result.pins,
            is_trusted=not (isinstance(image, NodeImage) and await is_open_to_operators(context, source)),
            variables=await _record_variables(context, source, result, on_cluster=isinstance(image, NodeImage)),
        )


async def _record_variables(
    context: Context, source: SourceBuild, result: BuildResult, *, on_cluster: bool
) -> BuildVariables | None:
    if result.written_variables is None:
        return None
    _, masked = await select_variables(context, source, on_cluster=on_cluster)
    received = {name: value for name, value in source.variables.environment.items() if name not in masked}
    values = collect_values(source.owners, received)
    recorded = record_variables(values, result.written_variables, has_front_end=result.has_front_end)
    return replace(recorded, secrets=source.options.build_secrets, arguments=hash_arguments(source.build.args))


async def hash_inputs(context: Context, source: SourceBuild) -> str:
    with hints_for_app(source.stack, source.deploy_command):
        return await hash_build_inputs(context, source)
