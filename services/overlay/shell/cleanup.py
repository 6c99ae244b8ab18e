"""Removes all of a node's overlay networking after the node has left its cluster and its processes have exited."""

from __future__ import annotations

import asyncio

from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.runtime.host.overlay_support import missing_overlay_requirement
from swarmbus.overlay.shell import task_namespaces
from swarmbus.overlay.shell.kernel import KernelNetworking


async def remove_node_networking(node: NodeId) -> None:
    """Remove all of a node's network resources from this host. Idempotent. Raises SystemCommandFailed if any remain."""
    if missing_overlay_requirement():
        return  # A host that doesn't meet the requirements can't have had overlay networks.
    kernel = KernelNetworking(node, 0)
    for task in await task_namespaces.list_attached_tasks(kernel.netns):
        await task_namespaces.remove(task)
    await asyncio.to_thread(task_namespaces.remove_orphaned_files, kernel.netns)
    await kernel.remove()
