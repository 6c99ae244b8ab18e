"""Runs the pulls of ``core/images.py``, so that no node downloads an image while the stack is stopped."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from swarmbus.features.swarm_migration.core.images import Pull, Pulled, PullFailure, build_pull_spec, get_pull_result
from swarmbus.kit.errors import FailedPrecondition, NotFound, SwarmError
from swarmbus.kit.model.security.control_chars import replace_control_chars
from swarmbus.kit.model.syntax.image_names import without_digest
from swarmbus.kit.model.workloads.one_off_tasks import START_TIMEOUT_S
from swarmbus.kit.runtime.ids import SystemIds
from swarmbus.kit.runtime.polling import Poll
from swarmbus.operations.context import Context

POLL_S: Final = 0.25
CONCURRENT_PULLS_MAX: Final = 16
ATTEMPTS_MAX: Final = 3
"""The leader removes a one-off task 20 seconds after its start, so a stalled client can miss the result."""


async def pull_images(context: Context, pulls: Sequence[Pull], stack: str) -> list[Pull]:
    """Return the optional pulls that failed. Raises FailedPrecondition if a required one fails.

    A pull that the cluster's settings don't allow, as with a full quota, is only a warning.
    """
    for image in dict.fromkeys(each.image for each in pulls):
        nodes = ", ".join(each.node.name for each in pulls if each.image == image)
        context.output.print_to_stderr(replace_control_chars(f"pulling {without_digest(image)} on {nodes}"))
    limit = asyncio.Semaphore(CONCURRENT_PULLS_MAX)

    async def pull_with_limit(pull: Pull) -> Pulled | PullFailure | SwarmError:
        async with limit:
            return await _try_pull(context, pull, stack)

    failed, missing = [], []
    for pull, first in zip(pulls, await asyncio.gather(*map(pull_with_limit, pulls)), strict=True):
        # Pulls count against the stack's quota, which may allow only one.
        match await pull_with_limit(pull) if isinstance(first, SwarmError) else first:
            case Pulled():
                pass
            case PullFailure(why) if pull.is_required:
                failed.append(f"cannot pull {pull}: {why}")
            case PullFailure(why):
                missing.append(pull)
                constraint = f"its services get the constraint {pull.exclusion} until you deploy them again"
                text = f"warning: cannot pull {pull}, so {constraint}: {why}"
                context.output.print_to_stderr(replace_control_chars(text))
            case FailedPrecondition() as rejection:
                text = f"warning: {pull} was not pulled in advance, so the downtime may be longer: {rejection}"
                context.output.print_to_stderr(replace_control_chars(text))
            case SwarmError() as other:
                raise other
    if failed:
        for line in failed[:-1]:
            context.output.print_to_stderr(replace_control_chars(f"error: {line}"))
        error = FailedPrecondition(replace_control_chars(failed[-1]))
        error.add_note("for a private image, run `swarmctl registry login`, or add --with-registry-auth")
        error.add_note("if only some hosts have the image, push it to a registry, or constrain the service to them")
        raise error
    return missing


async def _try_pull(context: Context, pull: Pull, stack: str) -> Pulled | PullFailure | SwarmError:
    """Return the result of ``_pull``, or the error with which the cluster rejected it."""
    for _ in range(ATTEMPTS_MAX):
        try:
            return await _pull(context, pull, stack)
        except NotFound:
            continue
        except SwarmError as error:
            return error
    return PullFailure("the pull did not finish in time")


async def _pull(context: Context, pull: Pull, stack: str) -> Pulled | PullFailure:
    services = context.client.services
    name = f"{stack[:48]}_pull-{SystemIds().new('pull')[-8:]}"
    poll = Poll(context.clock, START_TIMEOUT_S, POLL_S)
    try:
        service = await services.create(build_pull_spec(pull, name))
        async for _ in poll:
            if (result := get_pull_result(await services.tasks(service.id))) is not None:
                return result
        return PullFailure(f"the pull did not finish in {START_TIMEOUT_S:g} s")
    finally:
        with suppress(SwarmError):  # The leader also removes the service.
            await services.remove(name)
