"""The part of a feature that prints advice after a deployment."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import ClassVar

from swarmbus.kit.errors import SwarmError
from swarmbus.kit.features import FeaturePart, load_parts
from swarmbus.kit.model.objects import Service
from swarmbus.operations.context import Context


class DeploymentNoticesPart(FeaturePart, frozen=True, kw_only=True):
    MODULE: ClassVar[str] = "deployment_notices"

    print_notices: Callable[[Context, str, Sequence[Service]], Awaitable[None]]
    """Receives a stack that doesn't expire, and the services from before the deployment."""


async def print_deployment_notices(context: Context, stack: str, earlier: Sequence[Service]) -> None:
    for part in load_parts(DeploymentNoticesPart):
        with suppress(SwarmError):  # Advice must not fail a deployment, for example of a user who is limited to stacks.
            await part.print_notices(context, stack, earlier)
