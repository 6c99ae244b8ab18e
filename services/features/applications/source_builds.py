"""Packages the source directories of a deployment as images."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping, Sequence
from threading import Event

from swarmbus.features.applications.builders import packaging, sensitive_files, source_files
from swarmbus.features.applications.builders.app_image import PackedApplication
from swarmbus.features.applications.builders.architectures import (
    check_command_executables,
    check_node_releases,
)
from swarmbus.features.applications.builders.build_request import create_build_request
from swarmbus.features.applications.builders.toolchain import BuildRequest, Toolchain
from swarmbus.features.applications.core.build_hints import hints_for_app
from swarmbus.features.applications.workflows.source.app_source import compute_version_name
from swarmbus.features.releases.interface.planning import PackagedApp, SourceBuildsPart, choose_image_tag
from swarmbus.features.releases.interface.values import HintScope
from swarmbus.kit.model.attachments import list_attachments
from swarmbus.kit.model.objects import Node
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.workloads.confinement import is_confined
from swarmbus.operations.context import Context
from swarmbus.operations.variables_record import AppVariables
from swarmbus.spec.stack.build import ImageBuildOptions


async def _warn_about_files(context: Context, builds: Mapping[str, ImageBuildOptions], is_app: bool) -> None:
    """Warn about secret files that aren't uploaded, and about uploaded SQLite databases, whose changes won't persist."""
    folders = dict.fromkeys((each.folder, each.include) for each in builds.values() if each.folder is not None)
    for folder, include in folders:
        if names := await asyncio.to_thread(source_files.list_excluded_secret_files, folder, include):
            listed = ", ".join(names[: source_files.REPORTED_MAX]) + (
                f" and {len(names) - source_files.REPORTED_MAX} more" if len(names) > source_files.REPORTED_MAX else ""
            )
            context.output.print_to_stderr(f"warning: files with keys or passwords are not uploaded: {listed}")
            context.output.print_to_stderr(
                "  hint: use `swarmctl secret create` to pass secrets to an application, or name the file in x-include "
                "to upload it (except .env); a build reads the file only if Git tracks it"
            )
            if any(name.rpartition("/")[2] in sensitive_files.REGISTRY_FILES for name in names):
                context.output.print_to_stderr(
                    "  hint: a build always reads registry settings such as .npmrc; to upload them too, replace the "
                    "credential with a variable such as ${NPM_TOKEN}"
                )
        # The nodes report which databases an application really writes.
        if not is_app and (names := await asyncio.to_thread(source_files.find_sqlite_databases, folder, include)):
            listed = ", ".join(names[: source_files.REPORTED_MAX])
            context.output.print_to_stderr(
                f"warning: each new version starts with the local copy of {listed}, and loses data written in the cluster"
            )
            context.output.print_to_stderr(
                "  hint: to persist a database, store it on a volume (volumes: [data:/data])"
            )


async def _package_directory(
    context: Context,
    build: ImageBuildOptions,
    owners: Sequence[ServiceSpec],
    existing: Collection[ServiceSpec],
    variables: AppVariables,
    scope: HintScope | None,
) -> PackagedApp:
    assert build.folder is not None, "the caller selects the builds of native processes"
    nodes = await context.client.nodes.list(stale=True)
    loop = asyncio.get_running_loop()

    app = owners[0].annotations.labels.get(STACK_LABEL, "")

    def report(message: str) -> None:
        loop.call_soon_threadsafe(context.output.print_to_stderr, message)

    is_operator = await context.is_operator()
    allowed = packaging.mask_variables(variables.environment, variables.by_operators, is_operator=is_operator)
    if withheld := [name for name, value in variables.environment.items() if allowed.get(name) != value]:
        names = ", ".join(sorted(withheld)[: source_files.REPORTED_MAX])
        report(f"note: build commands don't receive the values of variables that were not set by an admin: {names}")
    attached = {name for spec in owners for each in list_attachments(spec) for name in each.variables}
    env = packaging.select_build_variables(owners, allowed, dict(build.args), attached)
    canceled = Event()
    try:
        with hints_for_app(app, scope.format_deploy_command(app) if scope else ""):
            request = await asyncio.to_thread(
                create_build_request, build, env, owners, nodes, context.clock, report, canceled
            )
            program, toolchains = await asyncio.to_thread(_build_image, request, owners, nodes)
    finally:
        canceled.set()
    warnings = [warning for each in toolchains for warning in each.warnings]
    version = await asyncio.to_thread(compute_version_name, build.folder, context.clock)
    tag = choose_image_tag(version, program.tag, existing)
    # Upload to the stack's own area of the image store only if all of the services are confined, because only confined
    # processes can run from there. Do so for admins too, so that the image's name doesn't depend on the user.
    stack = app if all(is_confined(each.task) for each in owners) else ""
    runtimes = ", ".join(each.version for each in toolchains if each.version)
    summaries, advice = [each.summary for each in toolchains], [x for each in toolchains for x in each.advice]
    return PackagedApp(program, tag, summaries, warnings, stack, runtimes, advice)


def _build_image(
    request: BuildRequest, owners: Sequence[ServiceSpec], nodes: Sequence[Node]
) -> tuple[PackedApplication, Sequence[Toolchain]]:
    toolchains = packaging.prepare_toolchains(request)
    runtimes = [path for each in toolchains for paths in each.runtimes.values() for path in paths]
    check_node_releases(nodes, owners, runtimes)
    built, built_files = packaging.build_app_files(request, toolchains)
    check_command_executables(request.directory, frozenset(built_files), nodes, owners, built)
    packaging.check_app_binaries(request, built, built_files, toolchains)
    return packaging.pack_app_files(built, built_files, toolchains), toolchains


PART = SourceBuildsPart(warn_about_files=_warn_about_files, package_directory=_package_directory)
