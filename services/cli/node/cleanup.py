"""Removes what a stopped node leaves on its host: tasks, port listeners, and networks.

Invariant: nothing else is removed until all tasks have stopped.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable

from msgspec.structs import replace

from swarmbus.cli.node.leftover_processes import find_helper_processes
from swarmbus.gateway.shell import cleanup as ports
from swarmbus.kit.bus.identity import Identity
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.lifecycle.settings import LogLevel
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.runtime.host.processes import wait_for_exit
from swarmbus.kit.runtime.host.system_commands import SystemCommandFailed
from swarmbus.overlay.shell import cleanup as networks
from swarmbus.supervisor.config import NodeSettings
from swarmbus.supervisor.shell.children import child_environment
from swarmbus.supervisor.shell.children_settings import children_settings

LOG_LEVEL: LogLevel = "error"
"""The log level during cleanup. Informational log lines would bury the messages for the user."""

HELPER_EXIT_S = 10.0

Reporter = Callable[[str], None]


async def clean_up_node(settings: NodeSettings, identity: Identity, report: Reporter) -> None:
    """Clean up after the tasks of every driver. Raises FailedPrecondition if a task doesn't stop."""
    _stop_tasks(settings, identity)
    node = NodeId(identity.node_id)
    await ports.clean_up_data_plane(settings.run_dir, node)
    try:
        await networks.remove_node_networking(node)
    except SystemCommandFailed as error:
        report(f"failed to remove some of the node's overlay networks ({error}); reboot the host to remove them")
    for pid in find_helper_processes(settings):
        if not await wait_for_exit(pid, timeout_s=HELPER_EXIT_S):
            report(f"process {pid} of this node is still running: stop it with `kill {pid}`")


def _stop_tasks(settings: NodeSettings, identity: Identity) -> None:
    command = (sys.executable, "-P", "-m", "swarmbus.agent.shell.stop_tasks", identity.node_id, identity.cluster_id)
    environment = child_environment(children_settings(replace(settings, log_level=LOG_LEVEL)))
    if subprocess.run(command, env=environment, check=False).returncode:
        raise FailedPrecondition("cannot stop this node's tasks (see above); nothing was removed, so you can try again")
