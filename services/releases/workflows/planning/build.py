"""Handles ``build`` for a service without an image: builds it, and stores it in the cluster.

For a native process, the files of the source directory are uploaded instead. A service that also specifies an image
runs that image, which must be built and pushed separately.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Container, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, AsyncExitStack, asynccontextmanager
from functools import partial
from typing import IO, ClassVar, NamedTuple, Protocol, TextIO

from msgspec import Struct, field
from msgspec.structs import replace

from swarmbus.client.images import with_image, with_resolved_image
from swarmbus.kit.errors import PermissionDenied
from swarmbus.kit.features import FeaturePart, load_parts
from swarmbus.kit.messages.images import RegistryImage
from swarmbus.kit.model.apps.app import App
from swarmbus.kit.model.grouping import group_values
from swarmbus.kit.model.objects import get_spec_stack
from swarmbus.kit.model.releases.build_log import BuildLog
from swarmbus.kit.model.releases.build_records import BuildRecord, BuildVariables, pack_build
from swarmbus.kit.model.releases.records import HintScope
from swarmbus.kit.model.security.app_sharing import format_share_command
from swarmbus.kit.model.specs import Platform, ServiceSpec
from swarmbus.kit.model.syntax import image_names
from swarmbus.kit.model.syntax.value_parsing import format_transfer_size
from swarmbus.kit.model.text import format_count
from swarmbus.kit.model.workloads.confinement import is_confined
from swarmbus.operations.context import Context
from swarmbus.operations.images import push
from swarmbus.operations.images.docker_command import build_image
from swarmbus.operations.images.platforms import choose_image_platform
from swarmbus.releases.core.build_arguments import record_dockerfile_arguments
from swarmbus.releases.workflows.stack.build_history import BuildLogs, fetch_input_digests, fetch_pins
from swarmbus.releases.workflows.stack.options import DeployOptions
from swarmbus.spec.stack.build import DockerfileOptions, ImageBuildOptions
from swarmbus.spec.stack.file import StackFile


class ImageArchive(Protocol):
    """An image on this host."""

    @property
    def image_id(self) -> str: ...

    @property
    def platforms(self) -> tuple[Platform, ...]: ...

    @property
    def layer_sizes(self) -> Mapping[str, int]: ...

    @property
    def deferred(self) -> frozenset[str]: ...

    def pack_deferred(self, held: Container[str]) -> None: ...

    def open_archive(self) -> AbstractContextManager[IO[bytes]]: ...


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


class SourceBuild(Struct, frozen=True):
    """A source directory or a Dockerfile to build. The last fields are the arguments of ``package_apps``."""

    build: ImageBuildOptions
    owners: Sequence[ServiceSpec]
    """The services that run it."""
    variables: App
    options: DeployOptions
    existing: Collection[ServiceSpec] = ()
    scope: HintScope | None = None
    log: BuildLog = field(default_factory=BuildLog)
    _pins: dict[bool, dict[str, str]] = field(default_factory=dict)

    @property
    def stack(self) -> str:
        return get_spec_stack(self.owners[0])

    @property
    def is_confined(self) -> bool:
        return all(is_confined(each.task) for each in self.owners)

    @property
    def deploy_command(self) -> str:
        return self.scope.format_deploy_command(self.stack) if self.scope else ""

    async def fetch_pins(self, context: Context, *, needs_trust: bool) -> dict[str, str]:
        if needs_trust not in self._pins:
            self._pins.update(await fetch_pins(context, self.owners, needs_trust=needs_trust))
        return dict(self._pins[needs_trust])


class DockerfileBuild(NamedTuple):
    source: DockerfileOptions
    names: Sequence[str]
    """The image's name for each service that runs it."""
    owners: Sequence[ServiceSpec]
    image_stack: str
    """The stack whose part of the image store receives the image, or empty for the cluster's own store."""
    options: DeployOptions
    log: BuildLog


_UNKNOWN_DIGEST = f"sha256:{'0' * 64}"
REPORTED_UPLOAD_BYTES = 1_000_000
"""A smaller upload is too quick to report."""


class PackagedApp(NamedTuple):
    """An application that is packaged and ready to upload."""

    program: ImageArchive | NodeImage
    tag: str
    """The image tag in the cluster.

    If the files are unchanged, the tag stays the same, so that no tasks are replaced.
    """
    summaries: Sequence[str]
    """What each of the application's languages added to the image."""
    warnings: Sequence[str]
    stack: str = ""
    """The stack whose part of the image store receives the application, or empty for the cluster's own store."""
    runtimes: str = ""
    """The runtimes in the image, with their versions."""
    advice: Sequence[str] = ()
    """The warnings that later deployments don't repeat."""
    pins: Mapping[str, str] = {}
    """The versions that the build selected."""
    is_trusted: bool = False
    """Whether the build ran on this computer, or in a task whose cache no operator can change."""
    variables: BuildVariables | None = None


Programs = Mapping[ImageBuildOptions, PackagedApp]
"""Packaged applications by their ``build`` options."""


class SourceBuildsPart(FeaturePart, frozen=True, kw_only=True):
    """The part of the feature that deploys source directories. Without that feature, the parser rejects them."""

    MODULE: ClassVar[str] = "source_builds"

    warn_about_files: Callable[[Context, Mapping[str, ImageBuildOptions]], Awaitable[None]]
    package_directory: Callable[[Context, SourceBuild], AbstractAsyncContextManager[PackagedApp]]
    build_dockerfile: Callable[
        [Context, DockerfileBuild, Callable[[DockerfileBuild], Awaitable[push.PushedImage]]],
        Awaitable[push.PushedImage],
    ]
    """Builds on a node, or calls its last argument to build with the local Docker."""
    hash_inputs: Callable[[Context, SourceBuild], Awaitable[str]]
    """Returns a digest of a build's inputs, or an empty string if they are unknown. Runs none of the source's code."""


async def warn_about_files(context: Context, builds: Mapping[str, ImageBuildOptions]) -> None:
    """Warn about the files of source directories that aren't uploaded, or whose changes won't persist."""
    if any(each.folder is not None for each in builds.values()):
        (part,) = load_parts(SourceBuildsPart)
        await part.warn_about_files(context, builds)


async def check_may_upload(context: Context, file: StackFile) -> None:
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
) -> AsyncIterator[Programs]:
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
                (part,) = load_parts(SourceBuildsPart)
                with logs[build] as log:
                    source = SourceBuild(build, owners, variables, options, existing, scope, log)
                    log.input_digest = await _hash_inputs(context, source)
                    found[build] = await stack.enter_async_context(part.package_directory(context, source))
        yield found


async def build_and_push(
    context: Context,
    builds: Mapping[str, ImageBuildOptions],
    specs: Sequence[ServiceSpec],
    programs: Programs,
    log: TextIO | None,
    *,
    options: DeployOptions,
    logs: BuildLogs,
) -> tuple[ServiceSpec, ...]:
    """Build and upload each image once, and return the specs with the resulting images.

    ``builds`` is keyed by service name, and ``log`` receives Docker's output. Raises a SwarmError.
    """
    users: dict[DockerfileOptions, list[str]] = {}
    folders: dict[ImageBuildOptions, list[str]] = {}
    for service, build in builds.items():
        if build.dockerfile is not None:
            users.setdefault(build.dockerfile, []).append(service)
        else:
            folders.setdefault(build, []).append(service)
    images: dict[str, tuple[str, RegistryImage]] = {}
    for key, services in folders.items():
        images |= dict.fromkeys(services, await _upload_app(context, programs[key], builds[services[0]].image))
    for source, services in users.items():
        names = [builds[service].image for service in services]
        context.output.print_to_stderr(f"building {', '.join(names)}")
        owners = [each for each in specs if each.annotations.name in services]
        inputs = SourceBuild(builds[services[0]], owners, App(), options)
        with logs[inputs.build] as own_log:
            own_log.input_digest = await _hash_inputs(context, inputs)
            request = DockerfileBuild(source, names, owners, await _choose_store(context, inputs), options, own_log)
            locally, parts = partial(_build_with_docker, context, log), load_parts(SourceBuildsPart)
            references, found = await (
                parts[0].build_dockerfile(context, request, locally) if parts else locally(request)
            )
        images |= {service: (name, found) for service, name in zip(services, references, strict=True)}

    async def with_pushed_image(spec: ServiceSpec) -> ServiceSpec:
        if spec.annotations.name not in images:
            return spec
        located, found = images[spec.annotations.name]
        name = await push.name_stored_image(context, image_names.with_digest(located, found.digest))
        return with_resolved_image(with_image(spec, name, spec.task.placement.platforms), found)

    return tuple([await with_pushed_image(spec) for spec in specs])


async def _hash_inputs(context: Context, source: SourceBuild) -> str:
    parts = load_parts(SourceBuildsPart)
    return await parts[0].hash_inputs(context, source) if parts else ""


async def _choose_store(context: Context, source: SourceBuild) -> str:
    """Return the stack whose part of the image store receives an image, or an empty string for the cluster's store."""
    is_in_stack = await context.is_operator() if source.build.folder is None else source.is_confined
    return source.stack if is_in_stack else ""


async def _build_with_docker(context: Context, output: TextIO | None, build: DockerfileBuild) -> push.PushedImage:
    platform = choose_image_platform(await context.client.nodes.list(stale=True), build.owners)
    flags = [arg for name in build.names for arg in ("--tag", name)] + (["--platform", platform] if platform else [])
    flags += ["--no-cache"] * build.options.no_cache
    await build_image(build.names[0], *flags, *build.source.list_docker_args(), output=output)
    build.log.add("built with the local Docker, whose output is not stored")
    return await push.push_image(context, *build.names, stack=build.image_stack)


def pack_builds(file: StackFile, programs: Programs, logs: BuildLogs) -> list[BuildRecord]:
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


async def _upload_archive(context: Context, program: ImageArchive, stack: str) -> tuple[int, str]:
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


def specs_for_plan(
    builds: Mapping[str, ImageBuildOptions],
    specs: Sequence[ServiceSpec],
    existing: Mapping[str, ServiceSpec],
    programs: Programs,
) -> tuple[ServiceSpec, ...]:
    """Return the service specs with which a deployment checks its plan, before it uploads any image.

    Services keep their current images, except for a native process whose packaged application has changed.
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
    found = RegistryImage(digest=packed.program.image_id, platforms=packed.program.platforms)
    return _with_stored_image(spec, f"{image}:{packed.tag}", packed.stack, found)


def _with_stored_image(spec: ServiceSpec, image: str, stack: str, found: RegistryImage) -> ServiceSpec:
    port = image_names.STACK_IMAGES_PORT if stack else image_names.CLUSTER_IMAGES_PORT
    name = push.build_cluster_image_reference(image, port, stack)
    return with_resolved_image(with_image(spec, name, spec.task.placement.platforms), found)


async def predict_builds(
    context: Context,
    file: StackFile,
    existing: Mapping[str, ServiceSpec],
    variables: App,
    options: DeployOptions,
) -> tuple[tuple[ServiceSpec, ...], list[str]]:
    """Return the specs for a dry run, and the names of the services that would be rebuilt. Builds nothing.

    A service keeps its image if that was built from the same inputs. Otherwise, it gets a placeholder.
    """
    groups = group_values(
        (build.dockerfile or build, spec) for spec in file.services if (build := file.builds.get(spec.annotations.name))
    )
    planned, rebuilt = {each.annotations.name: each for each in file.services}, []
    for owners in groups.values():
        source = SourceBuild(file.builds[owners[0].annotations.name], owners, variables, options)
        digest, stack = await _hash_inputs(context, source), await _choose_store(context, source)
        is_forced = options.no_cache or (options.updates_runtimes and source.build.folder is not None)
        for spec in owners:
            name, current = spec.annotations.name, with_current_image(spec, existing)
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
