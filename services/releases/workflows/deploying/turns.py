"""Makes the changes to a stack wait their turn, so that each is planned from, and can return to, a verified version.

A release that the leader is preparing counts as in progress, because its command may not be there to plan again.

A command waits until no release is in progress, notes the latest one, and then plans. The leader rejects the plan if
another release has started since (``ReleasePlan.follows``), and the command waits and plans again.

Nothing waits for a release that awaits a promotion, because only a user ends that. A rollback never waits, because it
cancels the release in progress.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Final

from swarmbus.kit.errors import (
    DeadlineExceeded,
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    PermissionDenied,
    SwarmError,
    Unimplemented,
)
from swarmbus.kit.model.releases.records import Release, ReleaseState, get_latest_number
from swarmbus.kit.model.releases.remedies import suggest_history, suggest_rollback
from swarmbus.kit.model.status.issues import SAFE_MODE_ID
from swarmbus.kit.model.stored_operations import OperationState, StoredOperation
from swarmbus.kit.model.workloads.app_variables import has_app_process
from swarmbus.operations.context import Context
from swarmbus.operations.stacks import list_stack_services
from swarmbus.operations.stored.submission import retry_while_following

NOT_CHANGED: Final = "interrupted: no service was changed"
TURNS_MAX: Final = 100
POLL_S: Final = 0.5
_POLLS_PER_SAFE_MODE_CHECK: Final = 20
_RUNNER_START_S: Final = 10.0


def find_blocking_release(history: Sequence[Release], *, is_deployment: bool) -> Release | None:
    """Return the release that a change waits for. Until one has succeeded, a deployment has no version to protect."""
    if is_deployment and not any(release.state is ReleaseState.SUCCEEDED for release in history):
        return None
    for release in reversed(history):
        if release.state.is_running:
            return release
        if release.restores:  # An earlier release can still watch its one-time jobs, but changes nothing else.
            break
    return None


def may_plan_again(history: Sequence[Release], follows: int) -> bool:
    """Return whether other changes got ahead of a command. It must not undo a rollback, or the stack's removal."""
    newer = [release for release in history if release.number > follows]
    return bool(newer) and not any(release.restores for release in newer)


async def wait_for_turn(context: Context, stack: str, timeout_s: float | None, *, is_deployment: bool) -> int:
    """Return the number of the stack's latest release, once a change may follow it."""
    started_at = context.clock.monotonic()
    announced, is_app = "", False
    polls = count()
    while True:
        try:
            preparing = await _find_preparation(context, stack)
            history = await context.client.releases.list(stack)
        except InvalidArgument, PermissionDenied:  # The change itself explains why the user can't have this stack.
            return 0
        blocking = find_blocking_release(history, is_deployment=is_deployment)
        if blocking is not None:
            name = f"release {blocking.number} of {stack}"
        elif preparing is not None:
            name = f"the {preparing.scope.title}"
        else:
            return get_latest_number(history)
        if next(polls) % _POLLS_PER_SAFE_MODE_CHECK == 0 and await _is_in_safe_mode(context):
            await cancel_preparations(context, stack)  # One would otherwise undo this change when safe mode ends.
            return get_latest_number(history)
        if name != announced:
            announced, is_app = name, has_app_process(await list_stack_services(context, stack))
            context.output.on_interrupt = NOT_CHANGED
            if blocking is not None:
                context.output.print_to_stderr(_describe_wait(blocking, history, is_app=is_app))
            elif preparing is not None:
                context.output.print_to_stderr(_describe_preparation(preparing))
        if timeout_s is not None and context.clock.monotonic() - started_at >= timeout_s:
            context.output.on_interrupt = ""
            raise DeadlineExceeded(
                f"{name} is still in progress, so nothing was changed",
                hint=f"try again when {suggest_history(stack, is_app=is_app)} shows its outcome",
            )
        await asyncio.sleep(POLL_S)


async def _find_preparation(context: Context, stack: str) -> StoredOperation | None:
    with suppress(Unimplemented):
        for operation in await context.client.operations.list():
            scope = operation.scope
            if scope.is_deployment and scope.stack == stack and operation.state is OperationState.RUNNING:
                return operation
    return None


async def cancel_preparations(context: Context, stack: str) -> bool:
    """Keep a stack's pending deployments from starting their releases, and return whether there were any.

    Raises FailedPrecondition if one belongs to another operator, or to an admin.
    """
    is_canceled = False
    while (operation := await _find_preparation(context, stack)) and operation.can_be_undone:
        try:
            await context.client.operations.cancel(operation.id)
        except FailedPrecondition:  # Its release has just started.
            break
        except NotFound, PermissionDenied:
            raise FailedPrecondition(
                f"another user is deploying {stack}, so nothing was changed",
                hint="try again when `swarmctl operation ls` no longer lists that deployment",
            ) from None
        context.output.print_to_stderr(f"canceled the {operation.scope.title}")
        is_canceled = True
    return is_canceled


async def wait_for_runner(context: Context, operation: StoredOperation, timeout_s: float | None) -> None:
    """Return once the runner works on a deployment. After the timeout, cancel it, and raise DeadlineExceeded."""
    client, started_at, is_announced = context.client, context.clock.monotonic(), False
    hint = f"the {operation.scope.title} continues in the cluster: follow it with {operation.format_command('wait')}"
    while True:
        reply = await retry_while_following(partial(client.operations.follow, operation.id), hint)
        if reply.lines or reply.operation.step or not reply.operation.can_be_undone:
            return
        waited_s = context.clock.monotonic() - started_at
        if timeout_s is not None and waited_s >= max(timeout_s, _RUNNER_START_S):
            await client.operations.cancel(operation.id)
            context.output.on_interrupt = ""
            raise DeadlineExceeded(
                f"the leader has not started the {operation.scope.title}, so nothing was changed",
                hint="`swarmctl why` shows the cluster's problems",
            )
        if waited_s >= _RUNNER_START_S and not is_announced:
            is_announced = True
            context.output.print_to_stderr(_describe_preparation(operation))


def _describe_preparation(operation: StoredOperation) -> str:
    return f"waiting for the {operation.scope.title}; to cancel it, run {operation.format_command('cancel')}"


def _describe_wait(blocking: Release, history: Sequence[Release], *, is_app: bool) -> str:
    text = f"waiting for release {blocking.number} of {blocking.stack}, which is in progress"
    verified = [release for release in history if release.state is ReleaseState.SUCCEEDED and release.can_restore]
    if not verified or blocking.is_partial:
        return text
    return f"{text}; to cancel it, run {suggest_rollback(blocking.stack, is_app=is_app, to=verified[-1].number)}"


async def _is_in_safe_mode(context: Context) -> bool:
    """Return whether the leader runs no releases, so that the one in progress would never end."""
    with suppress(SwarmError):
        return any(issue.id == SAFE_MODE_ID for issue in await context.client.issues.list())
    return False
