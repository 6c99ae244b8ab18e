"""Starts to follow a branch, and waits until that works.

The leader applies a proposal once the follower has verified it and the application is shared, or else discards it. So
after an interruption, the application either follows the branch or is unchanged.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from swarmbus.client.client import call_method, send_order
from swarmbus.features.applications.core import follow_messages as messages
from swarmbus.features.applications.workflows.sharing import share_app
from swarmbus.kit.errors import Conflict, DeadlineExceeded, FailedPrecondition, SwarmError
from swarmbus.kit.model.firewall.report import find_firewall_block, format_open_command, is_command_persistent
from swarmbus.kit.model.objects import Node
from swarmbus.kit.model.states import Protocol, Role
from swarmbus.kit.model.typed_data.node_reports import HOST_FIREWALL
from swarmbus.kit.runtime.ids import SystemIds
from swarmbus.operations.context import Context
from swarmbus.releases.workflows.deploying.deployment import Deployment

TIMEOUT_S: Final = 360.0
SLOW_S: Final = 15.0
POLL_INTERVAL_S: Final = 0.5
_UPLINKS: Final = "169.254.0.0/16"
"""The addresses from which tasks on overlay networks connect to their own node."""


async def follow_branch(deployment: Deployment, request: messages.FollowRequest) -> messages.FollowList:
    """Return the status after the first poll. ``deployment`` shares the application."""
    context, settings_id = deployment.context, SystemIds().new("settings")
    await send_order(context.client, messages.FOLLOW_BRANCH, replace(request, settings_id=settings_id))
    context.output.print_to_stderr(f"checking {request.url} from the cluster")
    try:
        return await _wait_for_poll(deployment, request.stack, settings_id)
    except SwarmError:
        with suppress(SwarmError):
            withdrawal = messages.UnfollowRequest(stack=request.stack, settings_id=settings_id)
            await send_order(context.client, messages.UNFOLLOW_BRANCH, withdrawal)
            context.output.on_interrupt = ""
        raise


async def _wait_for_poll(deployment: Deployment, app: str, settings_id: str) -> messages.FollowList:
    context, has_shared = deployment.context, False
    deadline = context.clock.monotonic() + TIMEOUT_S
    firewalls, slow_at = list_firewall_hints(await context.client.nodes.list()), context.clock.monotonic() + SLOW_S
    while True:
        context.output.on_interrupt = "the cluster applies or discards the settings: see `swarmctl git ls`"
        found = await call_method(context.client, messages.LIST_FOLLOWS, messages.ListFollowsRequest(stack=app))
        if settings_id not in {found.settings_id, found.proposal_id}:
            raise Conflict(f"the settings for {app} have expired, or another command has changed them: try again")
        status, is_late = found.follows[0], context.clock.monotonic() >= deadline
        if found.settings_id == settings_id:
            if status.polled_at or is_late:  # The verification was a poll too.
                return found
        elif found.rejection:
            message, *hints = found.rejection.split("\n")
            error = FailedPrecondition(message)
            error.__notes__ = [*hints, "nothing was changed"]
            raise error
        elif found.needs_sharing and not has_shared:
            context.output.print_to_stderr(f"sharing {app} with its stack's operators, because the follower is one")
            await share_app(deployment, app)
            for failure in deployment.failures.values():
                failure.add_note(f"{app} is not followed: it must run confined, and listen on 0.0.0.0")
                raise failure
            has_shared, deadline = True, context.clock.monotonic() + TIMEOUT_S
        else:
            await _check_follower(context, status, is_late=is_late)
            if context.clock.monotonic() >= slow_at and not has_shared and (hint := next(firewalls, "")):
                context.output.print_to_stderr(f"still waiting: {hint}")
        await asyncio.sleep(POLL_INTERVAL_S)


async def _check_follower(context: Context, status: messages.FollowStatus, *, is_late: bool) -> None:
    """Raise a SwarmError if the follower's tasks keep failing, or if it is too late."""
    client = context.client
    own = (each for each in await client.issues.list() if each.name == status.service)
    if issue := next((each for each in own if each.is_unavailable and not each.may_be_starting), None):
        error: SwarmError = FailedPrecondition(f"the follower does not run: {issue.text}")
    elif is_late:
        error = DeadlineExceeded(f"the follower has not verified the repository: {status.error or 'try again'}")
    else:
        return
    error.__notes__ = [
        *(await client.last_log_lines(issue.task) if issue and issue.task else ()),
        "the follower must be able to connect to a manager's advertised address",
        *list_firewall_hints(await client.nodes.list()),
    ]
    raise error


def list_firewall_hints(nodes: Iterable[Node]) -> Iterator[str]:
    """Yield the rules that admit a follower. A node's report doesn't show whether it already has one."""
    for node in (each for each in nodes if each.role is Role.MANAGER and each.remote_addr):
        port = int(node.remote_addr.rpartition(":")[2])
        if block := find_firewall_block(HOST_FIREWALL.read(node), port, Protocol.TCP):
            command = format_open_command(block.tools, Protocol.TCP, port, source=_UPLINKS)
            saving = "" if is_command_persistent(block.tools) else ", and add the rule to its configuration"
            yield f"if the firewall of {node.name} blocks the follower, run `{command}` there as root{saving}"
