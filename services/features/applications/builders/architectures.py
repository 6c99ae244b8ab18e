"""Selects the CPU architectures to build an application for.

The choice depends on the nodes that can run the application's tasks, not on the local host.
"""

from __future__ import annotations

import os
import shlex
from collections.abc import Container, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from swarmbus.features.applications.detection.procfile import extract_shell_line
from swarmbus.kit.errors import FailedPrecondition, Problem, reject
from swarmbus.kit.model.liveness import is_node_up
from swarmbus.kit.model.networking.engine_names import GLIBC_LABEL, normalize_architecture
from swarmbus.kit.model.objects import Node
from swarmbus.kit.model.specs import ContainerSpec, Platform, ServiceSpec
from swarmbus.kit.model.states import Availability
from swarmbus.kit.model.text import format_names
from swarmbus.kit.model.typed_data.node_reports import has_capability
from swarmbus.kit.model.typed_data.report_types import NodeCapability
from swarmbus.kit.runtime.host.executable_headers import read_binary_platform
from swarmbus.operations.images.platforms import list_eligible_nodes
from swarmbus.operations.packages.uv import PLATFORMS

_COMMAND_PREFIXES: Final = frozenset({"exec", "env"})
"""Prefixes that can precede the executable in a shell command."""
_ENVIRONMENTS: Final = (".venv/", "venv/")
_INCLUDE_HINT: Final = (
    "if git ignores the file, include it in a stack file (generate one with `swarmctl deploy --print`): build: "
    "{{context: ., x-include: [{}]}}"
)
_DRIVER: Final = "process"


class TargetArchitectures(NamedTuple):
    """The architectures and nodes on which an application can run."""

    nodes: Mapping[str, tuple[str, ...]]
    """Node names by architecture."""
    services: tuple[str, ...] = ()
    """The services whose tasks run on these nodes."""
    glibc: Mapping[str, int] = {}
    """The minor version of the oldest glibc by architecture, or 0 if a node doesn't report its version."""


def choose_architectures(
    nodes: Sequence[Node], specs: Sequence[ServiceSpec], compiled: Iterable[Platform]
) -> TargetArchitectures:
    """Return the architectures of the nodes that satisfy the placement rules of at least one service.

    ``compiled`` lists the platforms of any executables in the source directory. A placement rule that no node satisfies
    yet is ignored. Down and drained nodes are included, because they can return. Rebuilding the application for them at
    that point would replace the tasks on all other nodes.

    Raises FailedPrecondition if uv supports none of the architectures.
    """
    own = {normalize_architecture(each.architecture) for each in compiled}
    eligible = list_eligible_nodes(nodes, specs)
    found: dict[str, list[str]] = {}
    glibc: dict[str, list[int]] = {}
    for node in [node for node in eligible if node.description.platform.architecture in own] or eligible:
        found.setdefault(node.description.platform.architecture, []).append(node.name)
        minor = node.description.engine.labels.get(GLIBC_LABEL, "").partition(".")[2]
        glibc.setdefault(node.description.platform.architecture, []).append(int(minor) if minor.isdecimal() else 0)
    if not found.keys() & PLATFORMS:
        raise FailedPrecondition(
            f"Python packages are available only for {', '.join(PLATFORMS)}, but the nodes use "
            f"{', '.join(sorted(found))}"
        )
    services = tuple(spec.annotations.name for spec in specs)
    names = {each: tuple(found[each]) for each in sorted(found.keys() & PLATFORMS)}
    return TargetArchitectures(names, services, {each: min(glibc[each]) for each in names})


def check_package_support(nodes: Sequence[Node], specs: Sequence[ServiceSpec]) -> None:
    """Raise FailedPrecondition if a task could be assigned to a node that can't run an application's conda packages."""
    unable = (x for x in list_eligible_nodes(nodes, specs) if not has_capability(x, NodeCapability.APP_PACKAGES))
    if names := sorted(node.name for node in unable if _accepts_processes(node)):
        raise FailedPrecondition(
            f"cannot deploy conda packages: these nodes have no glibc: {format_names(names)}",
            hint="exclude these nodes with a placement constraint",
        )


def _accepts_processes(node: Node) -> bool:
    is_active = is_node_up(node) and node.spec.availability is Availability.ACTIVE
    return is_active and _DRIVER in node.description.drivers


def list_command_executables(specs: Iterable[ServiceSpec]) -> tuple[str, ...]:
    return tuple(os.path.normpath(_find_command_executable(each.task.container)) for each in specs)


def describe_executables(directory: Path, names: Iterable[str]) -> dict[str, tuple[str, str] | None]:
    """Return the system and architecture of each file, or None if it isn't compiled."""
    found = {x: read_binary_platform(directory / x) if os.path.isfile(directory / x) else None for x in names}
    return {name: (each.system, each.architecture) if each else None for name, each in found.items()}


def check_command_executables(
    directory: Path,
    files: Mapping[str, tuple[str, str] | None],
    nodes: Sequence[Node],
    specs: Iterable[ServiceSpec],
) -> None:
    """Reject commands whose executable is in the source directory but would be missing or unusable on the nodes.

    Raises InvalidArgument if the executable isn't among the uploaded ``files``, or if it is compiled for another
    platform, such as the laptop that deploys it. ``files`` is the result of ``describe_executables``.
    """
    problems = []
    for spec in specs:
        executable = _find_command_executable(spec.task.container)
        name = os.path.normpath(executable)
        if (
            "/" not in executable
            or name.startswith(("/", ".."))
            or not (name in files or os.path.isfile(directory / name))
        ):
            continue
        node_architectures = {node.description.platform.architecture for node in list_eligible_nodes(nodes, (spec,))}
        if name not in files:
            reason, hint = "is not included in the upload", _INCLUDE_HINT.format(name)
            if name.startswith(_ENVIRONMENTS):
                hint = f"use {os.path.basename(name)} without a path to run the uploaded executable"
        elif compiled_for := _find_incompatible_platform(files[name], node_architectures):
            reason = (
                f"is compiled for {compiled_for}, but the nodes run Linux on {' and '.join(sorted(node_architectures))}"
            )
            hint = "compile it for the nodes; for Go, set GOOS=linux and GOARCH=amd64 or arm64"
        else:
            continue
        problems.append(Problem(path=spec.annotations.name, reason=f"{executable} {reason}", hint=hint))
    reject(problems)


def _find_incompatible_platform(compiled: tuple[str, str] | None, architectures: Container[str]) -> str:
    """Return the platform that an executable is compiled for, or an empty string if the given architectures can run it."""
    if compiled is None:
        return ""
    system, own = compiled[0], normalize_architecture(compiled[1])
    # Accept architectures that aren't in PLATFORMS, because 64-bit CPUs can also run 32-bit code.
    runs = system == "Linux" and (own not in PLATFORMS or own in architectures)
    return "" if runs else own or system


def _find_command_executable(container: ContainerSpec) -> str:
    """Return the executable of a command, looking inside ``sh -c``, or an empty string if it can't be determined."""
    argv = [*container.command, *container.args]
    if (line := extract_shell_line(argv)) is not None:
        try:
            argv = shlex.split(line)
        except ValueError:  # Leave it to the shell to report an unterminated quote.
            return ""
    return next((arg for arg in argv if arg not in _COMMAND_PREFIXES and "=" not in arg), "")
