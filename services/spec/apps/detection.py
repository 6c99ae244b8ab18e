"""Chooses the command that starts an application that has no Procfile."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from swarmbus.spec.apps.go import detect_go_commands
from swarmbus.spec.apps.node import NodePackage, detect_built_site, detect_node_server, read_node_package
from swarmbus.spec.apps.python import detect_python_commands
from swarmbus.spec.apps.source_tree import StartCommand
from swarmbus.spec.apps.static_site import detect_static_site, format_serve_command

CANDIDATES_MAX: Final = 8
_NODE_SERVER_PACKAGES: Final = ("express", "fastify", "koa", "hono", "next", "nuxt", "@nestjs/core", "@hapi/hapi")


def list_start_commands(directory: Path) -> list[StartCommand]:
    """Return the commands that could start the web process of the application in a directory.

    Raises InvalidArgument if a file that describes the application is invalid.
    """
    package = read_node_package(directory)
    servers = [*detect_python_commands(directory), *detect_go_commands(directory)]
    # Alongside a server in another language, package.json usually only builds the assets.
    if package is not None and (
        not any(each.is_certain for each in servers)
        or any(each in package.dependencies for each in _NODE_SERVER_PACKAGES)
    ):
        servers += detect_node_server(directory, package)
    if certain := [each for each in servers if each.is_certain]:
        return certain[:CANDIDATES_MAX]
    return [*servers, *_detect_sites(directory, package)][:CANDIDATES_MAX]


def detect_start_command(directory: Path) -> StartCommand | None:
    """Return the command that starts the web process, or None if there is no single certain command."""
    found = list_start_commands(directory)
    return found[0] if len(found) == 1 and found[0].is_certain else None


def _detect_sites(directory: Path, package: NodePackage | None) -> list[StartCommand]:
    if package is None:
        return detect_static_site(directory)
    if any(each in package.dependencies for each in _NODE_SERVER_PACKAGES if each != "next"):
        return [StartCommand("Node.js", "node SERVER.js", is_certain=False)]
    found = detect_built_site(directory, package) or detect_static_site(directory)
    if not found and package.build_script:
        return [StartCommand("a site with an unknown build tool", format_serve_command("dist"), is_certain=False)]
    return found
