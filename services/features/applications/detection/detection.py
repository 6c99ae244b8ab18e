"""Chooses the command that starts an application that has no Procfile."""

from __future__ import annotations

import re
import shlex
from contextlib import suppress
from pathlib import Path
from typing import Final

from swarmbus.features.applications.detection.go import GO_MOD, detect_go_commands
from swarmbus.features.applications.detection.node import (
    PACKAGE_JSON,
    NodePackage,
    detect_built_site,
    detect_node_commands,
    read_node_package,
)
from swarmbus.features.applications.detection.node_workspaces import read_workspace_members
from swarmbus.features.applications.detection.other_languages import find_other_language, find_server_code
from swarmbus.features.applications.detection.python import DEPENDENCY_FILES, detect_python_commands
from swarmbus.features.applications.detection.source_tree import StartCommand, find_source_files
from swarmbus.features.applications.detection.static_site import (
    MKDOCS,
    PLAIN_SITE,
    detect_mkdocs_site,
    detect_static_site,
    is_static_site,
)
from swarmbus.kit.errors import InvalidArgument

CANDIDATES_MAX: Final = 8


def list_start_commands(directory: Path) -> list[StartCommand]:
    """Return the commands that could start the application in a directory.

    Raises InvalidArgument if a file that describes the application is invalid.
    """
    package = read_node_package(directory)
    servers = [*detect_python_commands(directory), *detect_go_commands(directory)]
    # Alongside a server in another language, package.json usually only builds the assets.
    if package is not None and (package.is_server or not _has_web_process(servers)):
        servers += detect_node_commands(directory, package)
    if find_other_language(directory) and not (package and package.is_server):
        # Next to another language's manifest, a start script often only watches the assets.
        servers = [each._replace(is_certain=False) if each.kind == "Node.js" else each for each in servers]
    if certain := [each for each in servers if each.is_certain]:
        if package is not None and not _has_web_process(certain):
            certain += [each for each in detect_built_site(directory, package) if each.is_certain]
        return certain[:CANDIDATES_MAX]
    if package is not None and (members := _detect_workspace_members(directory)):
        builds_members = re.search(r"turbo|lerna|\bnx\b|workspace|--filter| -[rwF]\b", package.scripts.get("build", ""))
        if not builds_members:
            members += detect_built_site(directory, package)
        return _check_sites(directory, members)[:CANDIDATES_MAX]
    return [*servers, *_check_sites(directory, _detect_sites(directory, package))][:CANDIDATES_MAX]


def detect_start_command(directory: Path) -> StartCommand | None:
    """Return the command that starts the application, or None if there is no single certain command."""
    found = list_start_commands(directory)
    return found[0] if len(found) == 1 and found[0].is_certain else None


def list_nested_applications(directory: Path) -> list[str]:
    """Return the nearest subdirectories that have a Procfile, or a Node.js or Go application."""
    manifests = find_source_files(directory, (PACKAGE_JSON, GO_MOD, "Procfile"))
    found = []
    for path in list(dict.fromkeys(each.parent for each in manifests if each.parent.name))[:CANDIDATES_MAX]:
        with suppress(InvalidArgument):
            if str(path).isprintable() and (path / "Procfile" in manifests or detect_start_command(directory / path)):
                found.append(path)
    return [str(each) for each in found if len(each.parts) == len(found[0].parts)]


def _has_web_process(commands: list[StartCommand]) -> bool:
    return any(each.is_certain and each.process == "web" for each in commands)


def _check_sites(directory: Path, commands: list[StartCommand]) -> list[StartCommand]:
    """Return the commands, as guesses if they only serve files although the directory also has server code."""
    if not commands or not is_static_site(each.line for each in commands) or (directory / "static.json").is_file():
        return commands
    kind = commands[0].kind
    code = find_server_code(directory, is_python_site=kind == MKDOCS, is_published=kind == PLAIN_SITE)
    if not code:
        return commands
    remedy = f"if {code} belongs to a server, start it with a `web` line in a Procfile; a site would not run it"
    return [each._replace(kind=f"{each.kind}, but also {code}", is_certain=False, remedy=remedy) for each in commands]


def _detect_workspace_members(root: Path) -> list[StartCommand]:
    """Return the commands of a workspace's applications.

    A member that others depend on is a library, unless it starts a server, whose types a front end often imports.
    """
    members = read_workspace_members(root)
    has_server_code = bool(members) and any((root / name).exists() for name in (*DEPENDENCY_FILES, GO_MOD))
    return [
        each._replace(
            line=each.line and f"cd {shlex.quote(path)} && {each.line}",
            is_certain=each.is_certain and not has_server_code,
        )
        for path, package in members.items()
        if (package.is_server and "start" in package.scripts)
        or not any(other.depends_on(package.name) for other in members.values())
        for each in detect_node_commands(root / path, package) or detect_built_site(root / path, package)
    ]


def _detect_sites(directory: Path, package: NodePackage | None) -> list[StartCommand]:
    if package is not None and package.is_server and not package.depends_on("next"):
        return []
    built = detect_built_site(directory, package) if package is not None else []
    return built or detect_mkdocs_site(directory) or detect_static_site(directory)
