"""Reads the specs in which 0.5.0 linked the relative ``PERSISTENT_PATHS`` to a volume, with a script before the command.

That volume is now the application's directory. A spec keeps the script and the mount until its next deployment, because
a 0.5.0 node needs them. Other nodes run the task without them.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from msgspec.structs import replace

from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.objects import Node
from swarmbus.kit.model.previous_release.nodes import is_outdated
from swarmbus.kit.model.specs import TaskSpec
from swarmbus.kit.model.storage.app_directories import (
    PERSISTENT_PATHS,
    list_declared_paths,
)
from swarmbus.kit.model.storage.local_volumes import is_directory_mount

MOVE_LABEL: Final = "swarmbus.moves-files"
"""A container label with which 0.5.0 moved written files to that volume."""


def split_links(command: Sequence[str]) -> tuple[list[str], tuple[str, ...]]:
    """Return the entries of ``PERSISTENT_PATHS`` that a command links, and the command without the script."""
    if tuple(command[3:4]) != ("swarmbus-persistent-paths",) or "--" not in command[5:]:
        return [], tuple(command)
    end = command.index("--", 5)
    return [f"file:{each[2:]}" if each[0] == "f" else f"{each[2:]}/" for each in command[5:end]], tuple(
        command[end + 1 :]
    )


def without_links(task: TaskSpec) -> TaskSpec:
    container = task.container
    entries, command = split_links(container.command)
    mounts = tuple(each for each in container.mounts if not is_directory_mount(task, each))
    if mounts == container.mounts:
        return task
    env = container.env
    if entries and not list_declared_paths(env, PERSISTENT_PATHS):
        env = (f"{PERSISTENT_PATHS}={','.join(entries)}", *env)
    return replace(task, container=replace(container, command=command, mounts=mounts, env=env))


def check_nodes_are_upgraded(nodes: Iterable[Node], action: str) -> None:
    for node in filter(is_outdated, nodes):
        raise FailedPrecondition(
            f"cannot {action} while node {node.name} runs version 0.5.0, which doesn't keep an application's files",
            hint="finish the upgrade with `swarmctl node upgrade`",
        )
