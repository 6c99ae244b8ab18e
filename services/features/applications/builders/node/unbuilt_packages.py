"""Names a ``package.json`` whose build script doesn't run, because a site then silently lacks its scripts or styles."""

from __future__ import annotations

import posixpath
import re
import shlex
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Final

from swarmbus.features.applications.builders.node.language import DISABLE_VARIABLE
from swarmbus.features.applications.builders.toolchain import BuildRequest, Toolchain
from swarmbus.features.applications.detection.command_tokens import list_command_tokens
from swarmbus.features.applications.detection.node import PACKAGE_JSON, NodePackage, read_node_package
from swarmbus.features.applications.detection.node_workspaces import read_workspace_members
from swarmbus.features.applications.detection.source_tree import find_source_files
from swarmbus.kit.errors import InvalidArgument

_LIBRARY_DIRECTORIES: Final = frozenset({"static", "public", "lib", "libs", "bower_components", "third_party"})
"""These have copies of packages, which are already built."""
_FILES_MAX: Final = 10


def warn_about_unbuilt_packages(request: BuildRequest, toolchains: Sequence[Toolchain]) -> Iterator[str]:
    """Yield a warning for each such file, with a build command that also does what the build does now."""
    if request.command or request.is_set(DISABLE_VARIABLE):
        return
    commands = [*each.build_commands for each in toolchains]
    lines = [f"(cd {shlex.quote(x.directory)} && {x.line})" if x.directory else x.line for x in commands]
    root = _read_package(request, "")
    members = read_workspace_members(request.directory) if root else {}
    covered = {
        *members,
        *list_command_tokens(request.directory, [*lines, "npm postinstall"], [root.scripts] if root else []),
    }
    if any(
        each.compiles_front_end or "NODE_ENV" in each.task_env for each in toolchains
    ):  # A Node.js server may need no build.
        covered.add("")
    for path in map(posixpath.dirname, find_source_files(request.directory, PACKAGE_JSON)[:_FILES_MAX]):
        if (
            path in covered
            or _LIBRARY_DIRECTORIES & {*path.split("/")}
            or not (package := _read_package(request, path))
        ):
            continue
        if script := package.build_script or next(
            (x for x in package.scripts if re.fullmatch(r"build[:_-]\S+", x)), ""
        ):
            line = f"npm run {shlex.quote(script)}"
            # Only the packages of one package.json are installed without a command.
            if path and (root or any(each.directory for each in commands)):
                line = f"npm install --include=dev && {line} && rm -rf node_modules"
            line = " && ".join((f"(cd {shlex.quote(path)} && {line})" if path else line, *lines))
            yield (
                f"the {script} script in {posixpath.join(path, PACKAGE_JSON)} didn't run; if the application needs its "
                f"output, add this line to the Procfile: `build: {line}`"
            )


def _read_package(request: BuildRequest, path: str) -> NodePackage | None:
    with suppress(InvalidArgument):  # A file that the build doesn't use can be a template.
        return (
            read_node_package(request.directory / path) if posixpath.join(path, PACKAGE_JSON) in request.files else None
        )
    return None
