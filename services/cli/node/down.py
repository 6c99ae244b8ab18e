"""``supervisor down``: stops this host's node. Its tasks keep running unless ``--tasks`` is given.

This allows upgrading a node without stopping its tasks. Invariant: the command reports what is still running on the
host, and how to stop it.
"""

from __future__ import annotations

from contextlib import closing

from swarmbus.agent.core.task_bundle import format_task_name
from swarmbus.agent.shell.database import TaskDatabase
from swarmbus.cli.node.cleanup import Reporter, clean_up_node
from swarmbus.cli.node.leftover_processes import describe_leftover_processes, describe_tasks
from swarmbus.cli.node.progress import open_cli_message_bus, stop_node
from swarmbus.kit.bus.identity import look_at_identity
from swarmbus.kit.errors import NotFound, Unavailable
from swarmbus.kit.messages import supervise
from swarmbus.kit.model.states import TaskState
from swarmbus.supervisor.config import NodeSettings
from swarmbus.supervisor.shell.layout import Layout


async def down(settings: NodeSettings, *, tasks: bool, back_within_s: float, report: Reporter) -> None:
    """Stop the node, and its tasks if ``tasks`` is set. Raises Unavailable if no node is running, or DeadlineExceeded.

    Without ``tasks``, the cluster waits ``back_within_s`` for the node to return. 0 means the node's configured grace
    period.
    """
    request = supervise.StopRequest(ends_tasks=tasks, back_within_s=back_within_s)
    try:
        async with open_cli_message_bus() as bus:
            await stop_node(bus, settings.supervisor_socket, request)
    except Unavailable:
        if not tasks:
            raise
    running = _read_running_task_names(settings)
    if not tasks:
        for line in describe_leftover_processes(settings, running):
            report(line)
        return
    try:
        identity = look_at_identity(Layout(settings.state_dir).certificates)
    except NotFound:
        raise Unavailable("cannot stop the node: no node is running") from None
    await clean_up_node(settings, identity, report)
    if running:
        report(f"stopped {describe_tasks(running)}")


def _read_running_task_names(settings: NodeSettings) -> list[str]:
    """Return the names of the tasks that were running when the node's agent stopped."""
    worker = settings.state_dir / "worker"
    if not (worker / "tasks.db").exists():
        return []
    with closing(TaskDatabase(worker)) as database:
        found = [each for each in database.load() if each.status.state is TaskState.RUNNING]
    return sorted(format_task_name(each.task, each.spec).rpartition(".")[0] for each in found)
