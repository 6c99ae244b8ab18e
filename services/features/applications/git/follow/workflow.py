"""Starts to follow a branch, and waits until that works.

The leader applies a proposal once the follower has verified it and the application is shared, or else discards it. So
after an interruption, the application either follows the branch or is unchanged.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from swarmbus.client.client import call_method, send_write
from swarmbus.features.applications.core import follow_messages as messages
from swarmbus.features.applications.workflows.sharing import share_app
from swarmbus.features.releases.interface.deploying import Deployment
from swarmbus.kit.errors import Conflict, DeadlineExceeded, FailedPrecondition, SwarmError
from swarmbus.kit.runtime.ids import SystemIds
from swarmbus.operations.context import Context

TIMEOUT_S: Final = 360.0
POLL_INTERVAL_S: Final = 0.5


async def follow_branch(deployment: Deployment, request: messages.FollowRequest) -> messages.FollowList:
    """Return the status after the first poll. ``deployment`` shares the application."""
    context, settings_id = deployment.context, SystemIds().new("settings")
    await send_write(context.client, messages.FOLLOW_BRANCH, replace(request, settings_id=settings_id))
    context.output.print_to_stderr(f"checking {request.url} from the cluster")
    try:
        return await _wait_for_poll(deployment, request.stack, settings_id)
    except SwarmError:
        with suppress(SwarmError):
            withdrawal = messages.UnfollowRequest(stack=request.stack, settings_id=settings_id)
            await send_write(context.client, messages.UNFOLLOW_BRANCH, withdrawal)
            context.output.on_interrupt = ""
        raise


async def _wait_for_poll(deployment: Deployment, app: str, settings_id: str) -> messages.FollowList:
    context, has_shared = deployment.context, False
    deadline = context.clock.monotonic() + TIMEOUT_S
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
            for hint in (*hints, "nothing was changed"):
                error.add_note(hint)
            raise error
        elif found.needs_sharing and not has_shared:
            context.output.print_to_stderr(f"sharing {app} with its stack's operators, because the follower is one")
            await share_app(deployment, app)
            for failure in deployment.failures.values():
                failure.add_note(f"{app} is not followed: it must run confined, and listen on 0.0.0.0")
                raise failure
            has_shared, deadline = True, context.clock.monotonic() + TIMEOUT_S
        elif is_late:
            raise DeadlineExceeded(f"the follower has not verified the repository: {status.error or 'try again'}")
        else:
            await _check_follower(context, status)
        await asyncio.sleep(POLL_INTERVAL_S)


async def _check_follower(context: Context, status: messages.FollowStatus) -> None:
    """Raise FailedPrecondition if the follower's tasks keep failing."""
    for issue in await context.client.issues.list():
        if issue.name == status.service and issue.is_unavailable and not issue.may_be_starting:
            error = FailedPrecondition(f"the follower does not run: {issue.text}")
            for line in await context.client.last_log_lines(issue.task) if issue.task else ():
                error.add_note(line)
            error.add_note("tasks on overlay networks must be able to connect to the managers' remote API")
            raise error
