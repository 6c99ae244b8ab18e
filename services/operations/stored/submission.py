"""Submits an operation to the leader and follows it, or runs it in this process if the leader can't."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

import msgspec

from swarmbus.kit.errors import DeadlineExceeded, SwarmError, Unimplemented
from swarmbus.kit.model.status.transient import is_transient
from swarmbus.kit.model.stored_operations import OperationOutcome, OperationState, StoredOperation, encode_value
from swarmbus.kit.model.syntax.value_parsing import format_duration
from swarmbus.operations.context import Context
from swarmbus.operations.stored.kinds import HELD_SUBJECTS, ArgumentsT, CheckpointT, Journal, OperationKind, ResultT

RETRY_S: Final = 1.0
ATTEMPTS_MAX: Final = 6
"""How often a command tries to reach the cluster. Each attempt lasts as long as the client's timeout."""
RECONNECT_S: Final = 60.0
"""The least time for which a command that follows stored work waits for a restarting manager."""


async def run_operation(
    context: Context, kind: OperationKind[ArgumentsT, CheckpointT, ResultT], arguments: ArgumentsT
) -> ResultT:
    """Run an operation on the leader, print its output, and return its result or raise its error.

    Canceling the call only stops following. The operation runs in this process instead, without stored checkpoints, if
    the leader can't run it, or if the caller is an operation that holds one of its subjects.
    """
    if HELD_SUBJECTS.get().isdisjoint(map(str.lower, kind.describe(arguments).subjects)):
        try:
            operation = await submit_operation(context, kind, arguments)
        except Unimplemented:  # The leader is in safe mode, or has 0.5.0 and lacks this kind of operation.
            pass
        else:
            return msgspec.msgpack.decode(await follow_operation(context, operation), type=kind.result)
    return await run_locally(context, kind, arguments, Journal())


async def submit_operation(
    context: Context, kind: OperationKind[ArgumentsT, CheckpointT, ResultT], arguments: ArgumentsT, request_id: str = ""
) -> StoredOperation:
    """Start an operation without waiting for it. Raises Unimplemented if the leader can't run it."""
    return await context.client.operations.start(kind.name, encode_value(arguments, "arguments"), request_id)


async def follow_operation(context: Context, operation: StoredOperation, on_interrupt: str = "") -> bytes:
    """Print an operation's output until it finishes or is blocked. Return its encoded result, or raise its error."""
    output, cursor, earlier = context.output, "", context.output.on_interrupt
    while True:
        hint = (
            f"the {operation.scope.title} continues in the cluster: follow it with {operation.format_command('wait')}"
        )
        undo = f", or undo it with {operation.format_command('cancel')}" if operation.can_be_undone else ""
        output.on_interrupt = on_interrupt or hint + undo
        reply = await retry_while_following(partial(context.client.operations.follow, operation.id, cursor), hint)
        cursor, operation, outcome = reply.cursor, reply.operation, reply.outcome
        for line in reply.lines:
            output.print_to_stderr(line)
        if outcome is not None and (outcome.obstacle or not operation.state.is_active):
            break
    output.on_interrupt = earlier
    for warning in outcome.warnings:
        output.print_to_stderr(f"warning: {warning}")
    if operation.state is not OperationState.SUCCEEDED:
        raise _build_error(operation, outcome)
    return outcome.result


def _build_error(operation: StoredOperation, outcome: OperationOutcome) -> SwarmError:
    stored, title = outcome.error or outcome.obstacle, operation.scope.title
    error = stored.to_error() if stored else SwarmError(f"the {title} failed")
    if outcome.error and outcome.obstacle:
        error.add_note(f"the {title} could not be finished or undone: {outcome.obstacle.message}")
    if operation.state.is_active:
        goal = "undo" if operation.state is OperationState.UNDOING else "finish"
        error.add_note(
            f"the leader keeps trying to {goal} the {title}: check it with {operation.format_command('wait')}"
        )
    elif operation.is_incomplete:
        error.add_note(f"the {title} is incomplete; its last step was: {operation.step or 'starting'}")
    return error


async def run_locally(
    context: Context,
    kind: OperationKind[ArgumentsT, CheckpointT, ResultT],
    arguments: ArgumentsT,
    journal: Journal[CheckpointT],
) -> ResultT:
    """Run an operation in this process, and undo it after an error or an interrupt."""
    scope, held = kind.describe(arguments), HELD_SUBJECTS.get()
    token = HELD_SUBJECTS.set(held.union(map(str.lower, scope.subjects)))
    try:
        try:
            async with asyncio.timeout(scope.timeout_s):
                return await _retry(partial(kind.run, context, arguments, journal))
        except TimeoutError:
            raise DeadlineExceeded(f"the {scope.title} timed out after {format_duration(scope.timeout_s)}") from None
    except (Exception, asyncio.CancelledError) as error:
        incomplete = f"the {scope.title} is incomplete; its last step was: {journal.step or 'starting'}"
        if journal.is_forward_only:
            error.add_note(incomplete)
            context.output.on_interrupt = "" if isinstance(error, Exception) else incomplete
        # An enclosing operation is canceled when its manager loses leadership, and must then write nothing more.
        elif kind.undo is not None and (isinstance(error, Exception) or not held):
            context.output.on_interrupt = incomplete
            try:
                await _retry(partial(kind.undo, context, arguments, journal))
            except SwarmError as obstacle:
                error.add_note(f"the {scope.title} could not be undone: {obstacle}")
            else:
                context.output.on_interrupt = ""
        raise
    finally:
        HELD_SUBJECTS.reset(token)
        for warning in journal.warnings:
            context.output.print_to_stderr(f"warning: {warning}")


async def retry_while_following(fetch: Callable[[], Awaitable[ResultT]], hint: str) -> ResultT:
    """Read the progress of work that continues without this client. ``hint`` is added to an error."""
    try:
        return await _retry(fetch, RECONNECT_S)
    except SwarmError as error:
        error.add_note(hint)
        raise


async def _retry(attempt: Callable[[], Awaitable[ResultT]], at_least_s: float = 0.0) -> ResultT:
    now = asyncio.get_running_loop().time
    deadline, failures = now() + at_least_s, 0
    while True:
        try:
            return await attempt()
        except SwarmError as error:
            failures += 1
            if not is_transient(error) or (failures >= ATTEMPTS_MAX and now() >= deadline):
                raise
        await asyncio.sleep(RETRY_S)
