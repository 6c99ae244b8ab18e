"""Handles ``build`` for a service without an image: builds it with the local docker and uploads it to the nodes.

For a native process, the files of the source directory are uploaded instead. A service that also specifies an image
runs that image, which must be built and pushed separately.
"""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import AsyncIterator, Callable, Collection, Container, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager
from functools import partial
from threading import Event
from typing import NamedTuple, TextIO

from msgspec.structs import replace

from swarmbus.addons.images.archive import read_layer_sizes
from swarmbus.client.images import with_image, with_resolved_image
from swarmbus.features.applications.builders import packaging, sensitive_files, source_files
from swarmbus.features.applications.builders.app_image import PackedApplication, detect_binary_platforms
from swarmbus.features.applications.builders.architectures import (
    check_command_executables,
    check_node_releases,
    choose_architectures,
    choose_image_platform,
)
from swarmbus.features.applications.builders.toolchain import BuildRequest, Toolchain
from swarmbus.features.applications.core.build_hints import complete_commands, rewrite_hints
from swarmbus.features.applications.detection.node_workspaces import find_enclosing_workspace
from swarmbus.features.applications.detection.procfile import extract_shell_line, format_cd_command, read_build_command
from swarmbus.features.releases.core.attachments import list_attachments
from swarmbus.features.releases.records import HintScope
from swarmbus.features.releases.workflows.deploying.deploy_output import describe_upload
from swarmbus.features.releases.workflows.stack.app_source import compute_version_name
from swarmbus.features.releases.workflows.stack.variables_record import AppVariables
from swarmbus.features.releases.workflows.stack.versions import choose_image_tag
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.messages.images import RegistryImage
from swarmbus.kit.model.objects import Node
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.syntax import image_names
from swarmbus.kit.model.workloads.confinement import is_confined
from swarmbus.kit.runtime.clock import Clock
from swarmbus.operations.context import Context
from swarmbus.operations.images import push
from swarmbus.operations.images.docker_command import run_docker
from swarmbus.operations.packages.build_cache import get_cache_directory
from swarmbus.spec.stack.build import ImageBuildOptions


class PackagedApp(NamedTuple):
    """An application that is packaged and ready to upload."""

    program: PackedApplication
    tag: str
    """The image tag in the cluster.

    If the files are unchanged, the tag stays the same, so that no tasks are replaced.
    """
    toolchains: Sequence[Toolchain]
    """What each of the application's languages added to the image."""
    is_deployed: bool
    """Whether any service already runs this version."""
    stack: str = ""
    """The stack whose part of the image store receives the application, or empty for the cluster's own store."""


Programs = Mapping[ImageBuildOptions, PackagedApp]
"""Packaged applications by their ``build`` options."""


async def warn_about_files(context: Context, builds: Mapping[str, ImageBuildOptions], *, is_app: bool = False) -> None:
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


@asynccontextmanager
async def package_apps(
    context: Context,
    builds: Mapping[str, ImageBuildOptions],
    specs: Sequence[ServiceSpec],
    existing: Collection[ServiceSpec],
    variables: AppVariables,
    scope: HintScope | None = None,
) -> AsyncIterator[Programs]:
    """Package each source directory once, for the nodes that can run it. ``existing`` has the current service specs.

    ``variables`` must be those that the plan checks. An operator could otherwise set one only while the build reads it.
    ``scope`` is that of an application's deployment, and None for a stack.
    """
    found: dict[ImageBuildOptions, PackagedApp] = {}
    with ExitStack() as stack:
        for build in builds.values():
            if build.folder is not None and build not in found:
                owners = [spec for spec in specs if builds.get(spec.annotations.name) == build]
                one = await _package_directory(context, build, owners, existing, variables, scope)
                found[build] = one._replace(program=stack.enter_context(one.program))
        yield found


async def build_and_push(
    context: Context,
    builds: Mapping[str, ImageBuildOptions],
    specs: Sequence[ServiceSpec],
    programs: Programs,
    log: TextIO | None,
) -> tuple[ServiceSpec, ...]:
    """Build and upload each image once, and return the specs with the resulting images.

    ``builds`` is keyed by service name, and ``log`` receives Docker's output. Raises a SwarmError.
    """
    users: dict[tuple[str, ...], list[str]] = {}
    folders: dict[ImageBuildOptions, list[str]] = {}
    for service, build in builds.items():
        if build.folder is None:
            users.setdefault(build.options, []).append(service)
        else:
            folders.setdefault(build, []).append(service)
    images: dict[str, tuple[str, RegistryImage]] = {}
    for key, services in folders.items():
        images |= dict.fromkeys(services, await _upload_app(context, programs[key], builds[services[0]].image))
    for options, services in users.items():
        names = [builds[service].image for service in services]
        context.output.print_to_stderr(f"building {', '.join(names)}")
        owners = [each for each in specs if each.annotations.name in services]
        platform = choose_image_platform(await context.client.nodes.list(stale=True), owners)
        flags = [arg for name in names for arg in ("--tag", name)] + (["--platform", platform] if platform else [])
        await run_docker("build", *flags, *options, output=log)
        stack = specs[0].annotations.labels.get(STACK_LABEL, "") if await context.is_operator() else ""
        references, found = await push.push_image(context, *names, stack=stack)
        images |= {service: (name, found) for service, name in zip(services, references, strict=True)}

    def with_pushed_image(spec: ServiceSpec) -> ServiceSpec:
        if spec.annotations.name not in images:
            return spec
        name, found = images[spec.annotations.name]
        return with_resolved_image(with_image(spec, name, spec.task.placement.platforms), found)

    return tuple(map(with_pushed_image, specs))


async def _upload_app(context: Context, packed: PackagedApp, name: str) -> tuple[str, RegistryImage]:
    """Upload an application's files to the nodes, and return its reference in the cluster."""
    program = packed.program
    with program.open_archive() as archive:
        sizes = read_layer_sizes(archive)

    def report_upload_size(held: Container[str] | None) -> None:
        if held is not None or not packed.is_deployed:
            context.output.print_to_stderr(f"  {describe_upload(sizes, held)}")

    port, digest = await push.upload_image(
        context,
        push.ImageUploadSource(program.image_id, program.open_archive),
        notify=report_upload_size,
        stack=packed.stack,
    )
    return push.build_cluster_image_reference(f"{name}:{packed.tag}", port, packed.stack), RegistryImage(
        digest=digest, platforms=program.platforms
    )


def specs_for_plan(
    builds: Mapping[str, ImageBuildOptions],
    specs: Sequence[ServiceSpec],
    existing: Mapping[str, ServiceSpec],
    programs: Programs,
) -> tuple[ServiceSpec, ...]:
    """Return the service specs to plan with. Planning builds nothing, so services keep their current images.

    The exception is a native process whose source directory has changed. Its tag can be computed without an upload, so
    its spec gets the new image reference.
    """

    def with_planned_image(spec: ServiceSpec) -> ServiceSpec:
        build = builds.get(spec.annotations.name)
        if build is None:
            return spec
        as_before = with_current_image(spec, existing)
        if build.folder is None:
            return as_before
        packed = programs[build]
        return as_before if _runs_packaged_version(as_before, packed) else _with_app_image(spec, build.image, packed)

    return tuple(map(with_planned_image, specs))


def _runs_packaged_version(spec: ServiceSpec, packed: PackagedApp) -> bool:
    image = spec.task.container.image
    return image_names.split_image(image)[1] == packed.tag and image_names.find_image_stack(image) == packed.stack


def _with_app_image(spec: ServiceSpec, image: str, packed: PackagedApp) -> ServiceSpec:
    port = image_names.STACK_IMAGES_PORT if packed.stack else image_names.CLUSTER_IMAGES_PORT
    name = push.build_cluster_image_reference(f"{image}:{packed.tag}", port, packed.stack)
    found = RegistryImage(digest=packed.program.image_id, platforms=packed.program.platforms)
    return with_resolved_image(with_image(spec, name, spec.task.placement.platforms), found)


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
    name_app = partial(complete_commands, app=app, deploy_command=scope.format_deploy_command(app) if scope else "")

    def report(message: str) -> None:
        loop.call_soon_threadsafe(context.output.print_to_stderr, name_app(message))

    is_operator = await context.is_operator()
    allowed = packaging.mask_variables(variables.environment, variables.unapproved, is_operator=is_operator)
    if withheld := [name for name, value in variables.environment.items() if allowed.get(name) != value]:
        names = ", ".join(sorted(withheld)[: source_files.REPORTED_MAX])
        report(f"note: build commands don't receive the values of variables that were not set by an admin: {names}")
    attached = {name for spec in owners for each in list_attachments(spec) for name in each.variables}
    env = packaging.select_build_variables(owners, allowed, dict(build.args), attached)
    canceled = Event()
    try:
        program, toolchains = await asyncio.to_thread(
            _build_image, build, env, owners, nodes, context.clock, report, canceled
        )
    except SwarmError as error:
        rewrite_hints(error, name_app)
        raise
    finally:
        canceled.set()
    toolchains = [replace(each, warnings=tuple(map(name_app, each.warnings))) for each in toolchains]
    version = await asyncio.to_thread(compute_version_name, build.folder, context.clock)
    tag = choose_image_tag(version, program.tag, existing)
    is_deployed = any(image_names.split_image(each.task.container.image)[1] == tag for each in existing)
    # Upload to the stack's own area of the image store only if all of the services are confined, because only confined
    # processes can run from there. Do so for admins too, so that the image's name doesn't depend on the user.
    stack = app if all(is_confined(each.task) for each in owners) else ""
    return PackagedApp(program, tag, toolchains, is_deployed, stack)


def _build_image(
    build: ImageBuildOptions,
    env: Mapping[str, str],
    owners: Sequence[ServiceSpec],
    nodes: Sequence[Node],
    clock: Clock,
    report: Callable[[str], None],
    canceled: Event,
) -> tuple[PackedApplication, Sequence[Toolchain]]:
    folder = build.folder
    assert folder is not None, "the caller selects the builds of native processes"
    commands = [(*each.task.container.command, *each.task.container.args) for each in owners]
    lines = [extract_shell_line(argv) or shlex.join(argv) for argv in commands]
    command, include = build.command or read_build_command(folder), build.include
    # Only Procfile lines change to a member's directory, so a member with other commands is built alone.
    if (workspace := find_enclosing_workspace(folder)) and all(
        argv[-1].startswith(f"{format_cd_command(workspace[1])}\n") for argv in commands
    ):
        folder, member = workspace
        prefix = f"{format_cd_command(member)} && "
        lines, command = [prefix + each for each in lines], command and prefix + command
        include = tuple(f"{member}/{each}" for each in include)
    files = source_files.list_application_files(folder, include)
    request = BuildRequest(
        directory=folder,
        files=files,
        build_only_files=source_files.list_build_only_files(folder, include),
        command=command,
        env=env,
        start_commands=lines,
        cache=get_cache_directory(),
        clock=clock,
        choose_architectures=lambda: choose_architectures(nodes, owners, detect_binary_platforms(folder, files)),
        report=report,
        canceled=canceled,
    )
    toolchains = packaging.prepare_toolchains(request)
    runtimes = [path for each in toolchains for paths in each.runtimes.values() for path in paths]
    check_node_releases(nodes, owners, runtimes)
    built, built_files = packaging.build_app_files(request, toolchains)
    check_command_executables(folder, frozenset(built_files), nodes, owners, built)
    packaging.check_app_binaries(request, built, built_files, toolchains)
    return packaging.pack_app_files(built, built_files, toolchains), toolchains


def with_current_image(spec: ServiceSpec, existing: Mapping[str, ServiceSpec]) -> ServiceSpec:
    """Return the spec with the image that the service currently runs.

    Planning uses this, because it doesn't build images.
    """
    before = existing.get(spec.annotations.name)
    if before is None:
        return spec
    return with_image(spec, before.task.container.image, before.task.placement.platforms)
