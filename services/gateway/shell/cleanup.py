"""Removes the data plane workers and kernel rules for a node's published ports, after its tasks have stopped.

This runs after the node itself has stopped.
"""

from __future__ import annotations

import contextlib
from pathlib import Path

from swarmbus.gateway.core.load_balancing import transparent_proxy
from swarmbus.gateway.plane.channel import ChannelLost, WorkerControlChannel
from swarmbus.gateway.plane.messages import DrainCommand
from swarmbus.gateway.shell import data_plane_process
from swarmbus.gateway.shell.nftables_data_plane import remove_forwarding_rules
from swarmbus.gateway.shell.transparent_proxy import remove_local_routing
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.runtime.host import system_commands
from swarmbus.kit.runtime.host.processes import wait_for_exit
from swarmbus.kit.runtime.host.system_commands import SystemCommandFailed

EXIT_TIMEOUT_S = 5.0
"""The time that a worker has to exit. It is short because the tasks that it proxies to have already stopped."""


async def clean_up_data_plane(run_dir: Path, node: NodeId) -> None:
    """Stop the workers that were left running, and remove the node's nftables rules. Idempotent."""
    for path, pid in _stop_workers(run_dir):
        if not await wait_for_exit(pid, timeout_s=EXIT_TIMEOUT_S):
            data_plane_process.kill_worker(path, pid)
    if not system_commands.can_run_nft():
        return  # Without root and nft, the node can't have loaded any rules.
    await remove_forwarding_rules(node)
    with contextlib.suppress(SystemCommandFailed):  # Most nodes have no table for transparent proxying.
        await system_commands.run("nft", "delete", "table", "inet", transparent_proxy.reply_nftables_table_name(node))
        await remove_local_routing(transparent_proxy.reply_firewall_mark(node))


def _stop_workers(run_dir: Path) -> list[tuple[Path, int]]:
    return [(path, pid) for path in run_dir.glob("plane*.sock") if (pid := _stop_worker(path))]


def _stop_worker(path: Path) -> int:
    """Request that a worker exit. Return its PID, or 0 if it isn't running."""
    sock = data_plane_process.connect_to_worker(path)
    if sock is None:
        return 0
    pid = data_plane_process.peer_pid(sock)
    with contextlib.closing(WorkerControlChannel(sock)) as channel, contextlib.suppress(ChannelLost):
        channel.send(DrainCommand(0.0))
    return pid
