"""Hashes the inputs of a build, so that a plan can predict a rebuild without running any of the repository's code.

A deployment stores the digest with its image. An empty digest means that the inputs are unknown, and matches no image.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from swarmbus import VERSION
from swarmbus.features.applications.builders.python.project_files import find_workspace_root
from swarmbus.features.applications.builders.toolchain import BuildRequest
from swarmbus.features.applications.cluster_builds.build_requests import SourceBuild
from swarmbus.features.applications.cluster_builds.dockerfile.context_files import scan_context
from swarmbus.features.applications.cluster_builds.source_jobs import open_request, select_variables
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument
from swarmbus.operations.context import Context
from swarmbus.operations.packages.build_cache import compute_cache_key, hash_files
from swarmbus.spec.stack.build import DockerfileOptions

_DEPENDENCY_FILES: Final = re.compile(r"requirements.*\.txt|pyproject\.toml|Pipfile|go\.(mod|work)|package\.json")
_OUTSIDE_PATH: Final = re.compile(rb"\.\./|file:/")


async def hash_build_inputs(context: Context, source: SourceBuild) -> str:
    """Return the digest. Raises InvalidArgument if a source directory can't be uploaded."""
    if source.build.dockerfile is not None:
        digest = await asyncio.to_thread(_hash_dockerfile_inputs, source.build.dockerfile)
    else:
        env, _ = await select_variables(context, source, on_cluster=True)
        async with open_request(context, source, context.output.print_to_stderr) as request:
            digest = await asyncio.to_thread(_hash_request, request, env)
    return digest and compute_cache_key(VERSION, digest, sorted(source.options.build_secrets))


def _hash_request(request: BuildRequest, env: Mapping[str, str]) -> str:
    if _may_depend_on_outside_files(request):
        return ""
    architectures: list[str] = []
    with suppress(FailedPrecondition):  # Only an application with a runtime needs a supported architecture.
        architectures = sorted(request.choose_architectures().nodes)
    files = hash_files(request.directory, (*request.files, *request.build_only_files))
    commands = sorted(set(request.start_commands))
    return compute_cache_key(files, request.command, request.packages, dict(env), commands, architectures)


def _may_depend_on_outside_files(request: BuildRequest) -> bool:
    directory = request.directory.resolve()
    paths = (directory / name for name in request.files if _DEPENDENCY_FILES.fullmatch(Path(name).name))
    has_path = any(each.is_file() and _OUTSIDE_PATH.search(each.read_bytes()) for each in paths)
    return has_path or find_workspace_root(directory) not in {None, directory}


def _hash_dockerfile_inputs(options: DockerfileOptions) -> str:
    if options.pull or options.no_cache:
        return ""
    try:
        paths = scan_context(options.context, options.path, options.secret_files).files
        names = [each for each in paths if (options.context / each).is_symlink() or (options.context / each).is_file()]
        files, dockerfile = hash_files(options.context, names), options.path.read_bytes().hex()
    except OSError, InvalidArgument:  # The build reports the error.
        return ""
    return compute_cache_key(paths, files, dockerfile, options.target, options.args, options.labels)
