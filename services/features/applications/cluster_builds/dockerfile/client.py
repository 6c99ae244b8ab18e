"""Builds a Dockerfile with the local Docker, or sends it to a node."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final, TextIO

from msgspec.structs import replace

from swarmbus.features.applications.builders.build_step import select_credentials
from swarmbus.features.applications.cluster_builds.build_requests import DockerfileBuild
from swarmbus.features.applications.cluster_builds.dockerfile.context_files import (
    ContextFiles,
    copy_context,
    find_ignore_file,
    scan_context,
)
from swarmbus.features.applications.cluster_builds.jobs import BuildResult, DockerfileJob
from swarmbus.features.applications.cluster_builds.location import run_where_possible
from swarmbus.features.applications.cluster_builds.messages import BuildKind, BuildNeeds
from swarmbus.features.applications.cluster_builds.session import start_job
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.messages.images import RegistryImage
from swarmbus.kit.model.objects import get_spec_stack
from swarmbus.kit.model.text import format_names
from swarmbus.operations.context import Context
from swarmbus.operations.images.docker_command import build_image
from swarmbus.operations.images.platforms import choose_image_platform, list_eligible_nodes
from swarmbus.operations.images.push import PushedImage, build_cluster_image_reference, push_image
from swarmbus.spec.stack.build import DockerfileOptions
from swarmbus.spec.text_files import read_user_file

_RUN_FLAGS: Final = re.compile(r"(?im)^[ \t]*RUN((?:[\s\\]+--[^\s\\]+)+)")
_UNSUPPORTED_FLAG: Final = re.compile(r"--(?:network=(?:host|none)|security=insecure|device|mount=\S*\btype=ssh)\b")
"""Matches flags that would fail obscurely or have no effect. The task's confinement doesn't depend on this check."""


async def build_dockerfile(context: Context, build: DockerfileBuild, output: TextIO | None) -> PushedImage:
    """Build on a node, or with the local Docker, which writes to ``output``."""

    def report(text: str) -> None:
        build.log.add(text)
        context.output.print_to_stderr(text)

    build.log.secrets += select_credentials(dict(build.source.args)).values()
    source = build.source
    found = await asyncio.to_thread(scan_context, source.context, source.path, source.secret_files)
    ignore_file = await asyncio.to_thread(find_ignore_file, source.context, source.path)
    if found.secret:
        report(f"warning: the build doesn't get files with keys or passwords: {format_names(found.secret)}")
        report(f"  hint: to include one, add a line such as !{found.secret[0]} to the end of {ignore_file}")

    async def build_locally() -> PushedImage:
        if not found.secret and ignore_file == source.context / ".dockerignore":
            return await _build_with_docker(context, output, build)
        # Docker has no flag that excludes a file, and only BuildKit reads a Dockerfile's own ignore file.
        with TemporaryDirectory(prefix="swarmbus-context-") as parent:
            copy = Path(parent, "context")
            await asyncio.to_thread(copy_context, source.context, found.require_readable(), copy)
            options = replace(source, context=copy, dockerfile=str(source.path.absolute()))
            return await _build_with_docker(context, output, build._replace(source=options))

    on_cluster = partial(_build_on_cluster, context, build, found, report)
    return await run_where_possible(build.options, build_locally, on_cluster, report)


async def _build_with_docker(context: Context, output: TextIO | None, build: DockerfileBuild) -> PushedImage:
    platform = choose_image_platform(await context.client.nodes.list(stale=True), build.owners)
    flags = [arg for name in build.names for arg in ("--tag", name)] + (["--platform", platform] if platform else [])
    flags += ["--no-cache"] * build.options.no_cache
    await build_image(build.names[0], *flags, *build.source.list_docker_args(), output=output)
    build.log.add("built with the local Docker, whose output is not stored")
    return await push_image(context, *build.names, stack=build.image_stack)


def create_job(options: DockerfileOptions, *, no_cache: bool) -> DockerfileJob:
    """Read a Dockerfile. Raises InvalidArgument."""
    text = read_user_file(options.path, "build.dockerfile")
    for flags in _RUN_FLAGS.finditer(text):
        if found := _UNSUPPORTED_FLAG.search(flags[1]):
            line = text.count("\n", 0, flags.start()) + 1
            raise InvalidArgument.at(
                f"{options.path.name}:{line}",
                f"RUN {found[0]} is not supported on the cluster",
                hint="remove the flag, or deploy with --build local",
            )
    return DockerfileJob(
        dockerfile=text,
        target=options.target,
        args=dict(options.args),
        labels=dict(options.labels),
        pull=options.pull,
        no_cache=no_cache or options.no_cache,
    )


async def _build_on_cluster(
    context: Context, build: DockerfileBuild, found: ContextFiles, report: Callable[[str], None]
) -> PushedImage:
    source, owners = build.source, build.owners
    job = await asyncio.to_thread(create_job, source, no_cache=build.options.no_cache)
    files = found.require_readable()
    if source.cache_from:
        report("warning: cache_from is ignored, because a build on the cluster uses its node's cache")
    nodes = list_eligible_nodes(await context.client.nodes.list(stale=True), owners, "docker")
    architectures = sorted(filter(None, (each.description.platform.architecture for each in nodes)))
    needs = BuildNeeds(
        stack=get_spec_stack(owners[0]),
        is_trusted=not build.image_stack,
        kind=BuildKind.DOCKERFILE,
        # The image has one architecture, which must not depend on the node that happens to be free.
        architectures=(max(architectures, key=architectures.count),) if architectures else (),
        constraints=tuple(sorted(set.intersection(*(set(each.task.placement.constraints) for each in owners)))),
        memory=build.options.build_memory_bytes,
        secrets=build.options.build_secrets,
    )
    async with start_job(context, needs, job, source.context, files, report) as running:
        result = await running.read(BuildResult)
        port, digest = await running.store_image(result.image_id)
    references = tuple(build_cluster_image_reference(name, port, build.image_stack) for name in build.names)
    return references, RegistryImage(digest=digest, platforms=result.platforms)
