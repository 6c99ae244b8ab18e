"""The program of the published dashboard's tasks."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from swarmbus.cli.node.progress import open_cli_message_bus
from swarmbus.kit.bus.call_types import LocalAddress
from swarmbus.kit.messages import supervise
from swarmbus.kit.messages.method import Empty
from swarmbus.kit.model.networking.port_policies import format_task_socket_name
from swarmbus.kit.runtime import log
from swarmbus.web.shell.standalone import serve_behind_edge

_WORK_DIR_DEPTH: Final = 4
"""A task runs in ``worker/process/ID/work``, below the state directory of its own node. A host can have several."""


async def serve_until_node_stops(host: str, port: int, work_dir: Path) -> None:
    """Serve the dashboard on a Unix socket in the node's private directory, for this node's gateway.

    The task exits with its node. Gateways then use the other managers, and after an upgrade, the task's replacement
    runs the new release.
    """
    log.set_up("dashboard", "info")
    state_dir = work_dir.parents[_WORK_DIR_DEPTH - 1]
    async with open_cli_message_bus() as bus:
        supervisor = await bus.dial(LocalAddress(path=str(state_dir / "run" / "supervisor.sock")))
        status = await supervisor.call(supervise.STATUS, Empty())
        async with serve_behind_edge(status.control_socket, state_dir / "run" / format_task_socket_name(port), host):
            await supervisor.wait_lost()
