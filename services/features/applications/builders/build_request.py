"""Collects the files and commands that a source directory is built from."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Mapping, Sequence
from threading import Event

from swarmbus.features.applications.builders import source_files
from swarmbus.features.applications.builders.app_image import detect_binary_platforms
from swarmbus.features.applications.builders.architectures import (
    check_package_support,
    choose_architectures,
)
from swarmbus.features.applications.builders.conda import list_package_names
from swarmbus.features.applications.builders.toolchain import BuildRequest
from swarmbus.features.applications.detection.node_workspaces import find_enclosing_workspace
from swarmbus.features.applications.detection.procfile import (
    extract_shell_line,
    format_cd_command,
    read_build_command,
    read_packages,
)
from swarmbus.kit.model.objects import Node
from swarmbus.kit.model.specs import ServiceSpec, get_argv
from swarmbus.kit.runtime.clock import Clock
from swarmbus.operations.packages.build_cache import get_cache_directory
from swarmbus.spec.stack.build import ImageBuildOptions


def create_build_request(
    build: ImageBuildOptions,
    env: Mapping[str, str],
    owners: Sequence[ServiceSpec],
    nodes: Sequence[Node],
    clock: Clock,
    report: Callable[[str], None],
    canceled: Event,
) -> BuildRequest:
    folder = build.folder
    assert folder is not None, "the caller selects the builds of native processes"
    commands = [get_argv(each.task.container) for each in owners]
    lines = [extract_shell_line(argv) or shlex.join(argv) for argv in commands]
    command, include = build.command or read_build_command(folder), build.include
    packages = build.packages or read_packages(folder, lines)
    if list_package_names(packages):
        check_package_support(nodes, owners)
    # Only Procfile lines change to a member's directory, so a member with other commands is built alone.
    if (workspace := find_enclosing_workspace(folder)) and all(
        argv[-1].startswith(f"{format_cd_command(workspace[1])}\n") for argv in commands
    ):
        folder, member = workspace
        prefix = f"{format_cd_command(member)} && "
        lines, command = [prefix + each for each in lines], command and prefix + command
        include = tuple(f"{member}/{each}" for each in include)
    files = source_files.list_application_files(folder, include, build.secret_files)
    return BuildRequest(
        directory=folder,
        files=files,
        build_only_files=source_files.list_build_only_files(folder, include, build.secret_files),
        secret_files=build.secret_files,
        command=command,
        packages=packages,
        env=env,
        start_commands=lines,
        cache=get_cache_directory(),
        clock=clock,
        choose_architectures=lambda: choose_architectures(nodes, owners, detect_binary_platforms(folder, files)),
        report=report,
        canceled=canceled,
        updates_runtimes=build.updates_runtimes,
    )
