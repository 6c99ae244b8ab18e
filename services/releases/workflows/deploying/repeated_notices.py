"""Omits the notices that an application's last successful deployment has already printed."""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from contextlib import suppress

from swarmbus.kit.errors import NotFound
from swarmbus.kit.model.releases.records import ReleaseState
from swarmbus.operations.context import Context


def hash_notice(text: str) -> int:
    return zlib.crc32(text.encode(errors="replace"))


async def select_new_notices(context: Context, stack: str, notices: Sequence[str]) -> Sequence[str]:
    """An operator's plan can claim any notice, so a warning about data or access must not be one."""
    releases = context.client.releases
    with suppress(NotFound):
        for release in reversed(await releases.list(stack)):
            if release.state is ReleaseState.SUCCEEDED and not release.is_partial:
                plan = (await releases.get(stack, release.number)).plan
                if plan is not None and plan.notices:  # A rollback or a promotion has none.
                    return [each for each in notices if hash_notice(each) not in plan.notices]
    return notices
