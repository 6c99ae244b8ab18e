"""Defines build tasks, which a node runs so that they can't take resources from its other tasks.

A driver option marks them. Operators can't set driver options.
"""

from __future__ import annotations

from typing import Final

from swarmbus.kit.model.specs import TaskSpec

BUILD_OPTION: Final = "build_cache"
"""The option's value names the task's cache, as ``STACK.TRUST``: confined, trusted, root, or trusted-root."""
NODES_OPTION: Final = "build_nodes"
"""The addresses of the cluster's nodes, separated by spaces. Each serves the published ports of every stack."""
PROXY_OPTION: Final = "node_proxy"
"""Gives another confined task the node's proxy, CAs, and host names, which every build has."""
CACHE_DIR: Final = "/cache"
"""The directory that the next build with the same cache may find again."""
SCRATCH_DIR: Final = "/build"
"""The task's working and home directory. Like ``/tmp``, it starts empty, and is on the same disk as the cache."""
PROCESSES_MAX: Final = 1024


def is_build_task(task: TaskSpec) -> bool:
    return BUILD_OPTION in task.driver_options


def is_root_build(task: TaskSpec) -> bool:
    """Return whether a build's commands run as the root of a user namespace, which Dockerfiles need."""
    return task.driver_options.get(BUILD_OPTION, "").endswith((".root", ".trusted-root"))


def is_untrusted_build(task: TaskSpec) -> bool:
    """Return whether an operator of the stack could have started a build."""
    return task.driver_options.get(BUILD_OPTION, "").endswith((".confined", ".root"))


def get_cache_stack(cache: str) -> str:
    return cache.rpartition(".")[0]
