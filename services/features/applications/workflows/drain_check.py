"""Keeps a drain from restarting an application on a node that doesn't have its database."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from swarmbus.features.applications.workflows.app_lookup import list_processes_by_app
from swarmbus.features.applications.workflows.data import written_files
from swarmbus.kit.errors import FailedPrecondition, SwarmError
from swarmbus.kit.model.states import Availability, NodeState
from swarmbus.kit.model.workloads.written_files import format_paths, is_copy_disabled
from swarmbus.operations.context import Context


async def check_drain(context: Context, refs: Sequence[str], *, is_confirmed: bool) -> None:
    """Report the databases that a drain leaves behind. Raises FailedPrecondition if one is in use, unless confirmed."""
    names = {}
    for ref in refs:
        with suppress(SwarmError):  # The drain reports an unknown node.
            if (node := await context.client.nodes.get(ref)).status.state is NodeState.READY:
                names[node.id] = node.name
    if not names or not (apps := await list_processes_by_app(context)):
        return
    if not any(
        x.id not in names and x.spec.availability is Availability.ACTIVE for x in await context.client.nodes.list()
    ):
        return  # The tasks wait for their node, and then inherit their databases.
    problems, commands = dict[str, None](), dict[str, None]()
    for app, processes in apps.items():
        for each in await written_files.fetch_files(context, processes):
            if each.node not in names or each.service is None or each.is_from_job or not each.files.is_restorable:
                continue
            if (paths := format_paths(each.files.missing_databases)) and not is_copy_disabled(each.service.spec.task):
                subject = f"on another node, {each.service.name} starts without its database {paths}"
                problems[f"{subject}, which is outside a volume on {names[each.node]}"] = None
                if each.is_in_use:
                    commands[f"swarmctl app restart -a {app}"] = None
    for problem in problems:
        context.output.print_to_stderr(f"warning: {problem}")
    if commands and not is_confirmed:
        error = FailedPrecondition("no node was drained, because that would empty a database")
        remedy = " && ".join((*commands, f"swarmctl node drain --move-volumes {' '.join(refs)}"))
        error.add_note(f"to put it on a volume and move that, run `{remedy}`")
        error.add_note("to drain anyway, add --force; the node keeps the database for a week")
        raise error
    if problems:
        context.output.print_to_stderr("  hint: within a week, activate the node, and run `swarmctl app files restore`")
