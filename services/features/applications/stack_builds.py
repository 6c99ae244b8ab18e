"""Handles ``build`` for a service without an image: builds it, and stores it in the cluster.

For a native process, the files of the source directory are uploaded instead. A service that also specifies an image
runs that image, which must be built and pushed separately. The planner uses this module as its ``Builder``, and the
parser calls ``find_procfile_command``.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Container, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from typing import TextIO

from msgspec.structs import replace

from swarmbus.client.images import with_image, with_resolved_image
from swarmbus.features.applications.builders.app_image import PackedApplication
from swarmbus.features.applications.cluster_builds.build_requests import DockerfileBuild, SourceBuild
from swarmbus.features.applications.cluster_builds.dockerfile.client import build_dockerfile
from swarmbus.features.applications.detection.procfile import find_procfile_command as find_procfile_command
from swarmbus.features.applications.source_builds import (
    NodeImage,
    PackagedApp,
    hash_inputs,
    package_directory,
    warn_about_files,
)
from swarmbus.kit.errors import PermissionDenied
from swarmbus.kit.messages.images import RegistryImage
from swarmbus.kit.model.apps.app import App
from swarmbus.kit.model.grouping import group_values
from swarmbus.kit.model.releases.build_records import BuildRecord, pack_build
from swarmbus.kit.model.releases.records import HintScope
from swarmbus.kit.model.security.app_sharing import format_share_command
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.syntax import image_names
from swarmbus.kit.model.syntax.value_parsing import format_transfer_size
from swarmbus.kit.model.text import format_count
from swarmbus.kit.model.workloads.confinement import is_confined
from swarmbus.operations.context import Context
from swarmbus.operations.images import push
from swarmbus.releases.core.build_arguments import record_dockerfile_arguments
from swarmbus.releases.workflows.planning.build import BuiltImages, Programs
from swarmbus.releases.workflows.planning.plan import DeploymentPlan
from swarmbus.releases.workflows.planning.planner import ClusterSnapshot
from swarmbus.releases.workflows.stack.build_history import (
    BuildLogs,
    collect_build_logs,
    fetch_input_digests,
)
from swarmbus.releases.workflows.stack.options import DeployOptions
from swarmbus.spec.stack.build import ImageBuildOptions
from swarmbus.spec.stack.file import StackFile

_Apps = Mapping[ImageBuildOptions, PackagedApp]
_UNKNOWN_DIGEST = f"sha256:{'0' * 64}"
REPORTED_UPLOAD_BYTES = 1_000_000
"""A smaller upload is too quick to report."""


async def build_images(
    context: Context,
    file: StackFile,
    snapshot: ClusterSnapshot,
    options: DeployOptions,
    scope: HintScope | None,
    output: TextIO | None,
    plan: Callable[[StackFile, Programs], Awaitable[DeploymentPlan]],
) -> tuple[DeploymentPlan, BuiltImages]:
    await _check_may_upload(context, file)
    await warn_about_files(context, file.builds, has_stack_file=not (scope and scope.keeps_replicas))
    existing, variables = snapshot.service_specs, snapshot.variables
    async with (
        collect_build_logs(context, file.name) as logs,
        package_apps(context, file, existing.values(), variables, options, scope, logs=logs) as programs,
    ):
        planned = await plan(replace(file, services=_specs_for_plan(file, existing, programs)), programs)
        services = await _build_and_push(context, file, programs, output, options, logs)
    file = replace(file, services=services)
    return planned, BuiltImages(file, variables, programs, _pack_builds(file, programs, logs))


async def _check_may_upload(context: Context, file: StackFile) -> None:
    """Raise PermissionDenied if an operator deploys a source directory for a process that isn't confined."""
    built = {name for name, build in file.builds.items() if build.folder is not None}
    if (
        any(x.annotations.name in built and not is_confined(x.task) for x in file.services)
        and await context.is_operator()
    ):
        command = format_share_command(file.name)
        raise PermissionDenied(f"only admins can deploy an unconfined native process: ask an admin to run {command}")


@asynccontextmanager
async def package_apps(
    context: Context,
    file: StackFile,
    existing: Collection[ServiceSpec],
    variables: App,
    options: DeployOptions,
    scope: HintScope | None,
    *,
    logs: BuildLogs,
) -> AsyncIterator[_Apps]:
    """Package each source directory once, for the nodes that can run it. ``existing`` has the current service specs.

    ``variables`` must be those that the plan checks. An operator could otherwise set one only while the build reads it.
    ``scope`` is that of an application's deployment, and None for a stack.
    """
    found: dict[ImageBuildOptions, PackagedApp] = {}
    async with AsyncExitStack() as stack:
        for build in file.builds.values():
            if build.folder is not None and build not in found:
                # A node runs one build at a time, so the previous image can't wait there for the plan.
                for earlier in (each.program for each in found.values() if isinstance(each.program, NodeImage)):
                    await earlier.store()
                owners = [spec for spec in file.services if file.builds.get(spec.annotations.name) == build]
                with logs[build] as log:
                    source = SourceBuild(build, owners, variables, options, existing, scope, log)
                    log.input_digest = await hash_inputs(context, source)
                    found[build] = await stack.enter_async_context(package_directory(context, source))
        yield found


async def _build_and_push(
    context: Context,
    file: StackFile,
    programs: _Apps,
    log: TextIO | None,
    options: DeployOptions,
    logs: BuildLogs,
) -> tuple[ServiceSpec, ...]:
    """Build and upload each image once, and return the specs with the resulting images.

    ``log`` receives Docker's output. Raises a SwarmError.
    """
    builds = file.builds
    users = group_values((build.dockerfile, service) for service, build in builds.items() if build.dockerfile)
    folders = group_values((build, service) for service, build in builds.items() if not build.dockerfile)
    images: dict[str, tuple[str, RegistryImage]] = {}
    for key, services in folders.items():
        images |= dict.fromkeys(services, await _upload_app(context, programs[key], key.image))
    for source, services in users.items():
        names = [builds[service].image for service in services]
        context.output.print_to_stderr(f"building {', '.join(names)}")
        owners = [each for each in file.services if each.annotations.name in services]
        inputs = SourceBuild(builds[services[0]], owners, App(), options)
        with logs[inputs.build] as own_log:
            own_log.input_digest = await hash_inputs(context, inputs)
            request = DockerfileBuild(source, names, owners, await _choose_store(context, inputs), options, own_log)
            references, found = await build_dockerfile(context, request, log)
        images |= {service: (name, found) for service, name in zip(services, references, strict=True)}

    async def with_pushed_image(spec: ServiceSpec) -> ServiceSpec:
        if spec.annotations.name not in images:
            return spec
        located, found = images[spec.annotations.name]
        name = await push.name_stored_image(context, image_names.with_digest(located, found.digest))
        return with_resolved_image(with_image(spec, name, spec.task.placement.platforms), found)

    return tuple([await with_pushed_image(spec) for spec in file.services])


async def _choose_store(context: Context, source: SourceBuild) -> str:
    """Return the stack whose part of the image store receives an image, or an empty string for the cluster's store."""
    is_in_stack = await context.is_operator() if source.build.folder is None else source.is_confined
    return source.stack if is_in_stack else ""


def _pack_builds(file: StackFile, programs: _Apps, logs: BuildLogs) -> list[BuildRecord]:
    """Return a record for each image that has a log. The file's services must have the uploaded images."""
    images = {file.builds.get(each.annotations.name): each.task.container.image for each in file.services}
    records = []
    for build, log in logs.items():
        if not (digest := log.text and image_names.split_image(images[build])[2]):
            continue
        if app := programs.get(build):
            record = pack_build(digest, log.text, app.pins, is_trusted=app.is_trusted, input_digest=log.input_digest)
            variables = app.variables
        else:
            record = pack_build(digest, log.text, {}, input_digest=log.input_digest)
            variables = record_dockerfile_arguments(build.dockerfile.args if build.dockerfile else ())
        records.append(replace(record, variables=variables))
    return records


async def _upload_app(context: Context, packed: PackagedApp, name: str) -> tuple[str, RegistryImage]:
    """Upload an application's files to the nodes, and return its reference in the cluster."""
    program = packed.program
    port, digest = await (
        program.store() if isinstance(program, NodeImage) else _upload_archive(context, program, packed.stack)
    )
    reference = push.build_cluster_image_reference(f"{name}:{packed.tag}", port, packed.stack)
    return reference, RegistryImage(digest=digest, platforms=program.platforms)


async def _upload_archive(context: Context, program: PackedApplication, stack: str) -> tuple[int, str]:
    sizes = program.layer_sizes

    def report_upload_size(held: Container[str] | None) -> None:
        missing = sum(size for layer, size in sizes.items() if held is not None and layer not in held)
        if missing >= REPORTED_UPLOAD_BYTES:
            context.output.print_to_stderr(f"  {describe_upload(sizes, held)}")

    async def pack(held: Container[str]) -> None:
        await asyncio.to_thread(program.pack_deferred, held)

    prepare = pack if program.deferred else None
    source = push.ImageUploadSource(program.image_id, program.open_archive, prepare, program.deferred)
    return await push.upload_image(context, source, notify=report_upload_size, stack=stack)


def _specs_for_plan(file: StackFile, existing: Mapping[str, ServiceSpec], programs: _Apps) -> tuple[ServiceSpec, ...]:
    """Return the service specs with which a deployment checks its plan, before it uploads any image.

    Services keep their current images, except for a native process whose packaged application has changed.
    """

    def with_planned_image(spec: ServiceSpec) -> ServiceSpec:
        build = file.builds.get(spec.annotations.name)
        if build is None:
            return spec
        as_before = with_current_image(spec, existing)
        if build.folder is None:
            return as_before
        packed = programs[build]
        return as_before if _runs_packaged_version(as_before, packed) else _with_app_image(spec, build.image, packed)

    return tuple(map(with_planned_image, file.services))


def _runs_packaged_version(spec: ServiceSpec, packed: PackagedApp) -> bool:
    image = spec.task.container.image
    return image_names.split_image(image)[1] == packed.tag and image_names.find_image_stack(image) == packed.stack


def _with_app_image(spec: ServiceSpec, image: str, packed: PackagedApp) -> ServiceSpec:
    found = RegistryImage(digest=packed.program.image_id, platforms=packed.program.platforms)
    return _with_stored_image(spec, f"{image}:{packed.tag}", packed.stack, found)


def _with_stored_image(spec: ServiceSpec, image: str, stack: str, found: RegistryImage) -> ServiceSpec:
    port = image_names.STACK_IMAGES_PORT if stack else image_names.CLUSTER_IMAGES_PORT
    name = push.build_cluster_image_reference(image, port, stack)
    return with_resolved_image(with_image(spec, name, spec.task.placement.platforms), found)


async def predict_builds(
    context: Context, file: StackFile, snapshot: ClusterSnapshot, options: DeployOptions
) -> tuple[tuple[ServiceSpec, ...], list[str]]:
    """Let each service keep its image if that was built from the same inputs, and give it a placeholder otherwise."""
    groups = group_values(
        (build.dockerfile or build, spec) for spec in file.services if (build := file.builds.get(spec.annotations.name))
    )
    planned, rebuilt = {each.annotations.name: each for each in file.services}, []
    for owners in groups.values():
        source = SourceBuild(file.builds[owners[0].annotations.name], owners, snapshot.variables, options)
        digest, stack = await hash_inputs(context, source), await _choose_store(context, source)
        is_forced = options.no_cache or (options.updates_runtimes and source.build.folder is not None)
        for spec in owners:
            name, current = spec.annotations.name, with_current_image(spec, snapshot.service_specs)
            image = current.task.container.image
            is_reusable = not is_forced and image_names.find_image_stack(image) == stack
            if is_reusable and digest in await fetch_input_digests(context, file.name, image):
                planned[name] = current
                continue
            found = RegistryImage(digest=_UNKNOWN_DIGEST, platforms=current.task.placement.platforms)
            planned[name] = _with_stored_image(spec, f"{file.builds[name].image}:rebuilt", stack, found)
            rebuilt.append(name)
    return tuple(planned.values()), rebuilt


def with_current_image(spec: ServiceSpec, existing: Mapping[str, ServiceSpec]) -> ServiceSpec:
    """Return the spec with the image that the service currently runs.

    Planning uses this, because it doesn't build images.
    """
    before = existing.get(spec.annotations.name)
    if before is None:
        return spec
    return with_image(spec, before.task.container.image, before.task.placement.platforms)


def describe_upload(sizes: Mapping[str, int], held: Container[str] | None) -> str:
    """Describe the size of an upload and the number of new layers.

    ``sizes`` maps layer digests to sizes in bytes. ``held`` has the digests of the layers that the node already has, or
    is None if it has all of them.
    """
    new = [size for digest, size in sizes.items() if held is not None and digest not in held]
    if not new:
        return "nothing to upload"
    amount = format_transfer_size(sum(new))
    if len(new) < len(sizes):
        return f"uploading {amount}: {len(new)} of {format_count(len(sizes), 'layer')} {'is' if len(new) == 1 else 'are'} new"
    return f"uploading {amount}: {format_count(len(new), 'new layer')}"
