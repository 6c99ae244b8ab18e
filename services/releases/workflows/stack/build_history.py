"""Saves the records of a deployment's builds, and reads the versions that the next build reuses."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Final

from swarmbus.kit.errors import PermissionDenied, SwarmError
from swarmbus.kit.model.objects import get_spec_stack
from swarmbus.kit.model.releases.build_log import BuildLog
from swarmbus.kit.model.releases.build_records import BuildRecord, pack_build
from swarmbus.kit.model.releases.records import ReleaseState
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.syntax.image_names import split_image
from swarmbus.operations.context import Context
from swarmbus.operations.stacks import list_stack_services
from swarmbus.spec.stack.build import ImageBuildOptions

SAVE_TIMEOUT_S: Final = 15.0
BuildLogs = defaultdict[ImageBuildOptions, BuildLog]


@asynccontextmanager
async def collect_build_logs(context: Context, stack: str) -> AsyncIterator[BuildLogs]:
    """Yield the logs of a deployment's builds. If a build fails, save its log."""
    logs: BuildLogs = defaultdict(BuildLog)
    try:
        yield logs
    except Exception:
        await save_builds(context, stack, [pack_build("", x.text, {}) for x in logs.values() if x.has_failed][:1])
        raise


async def save_builds(context: Context, stack: str, records: Iterable[BuildRecord]) -> None:
    """Store records, or print a warning."""
    for record in records:
        try:
            async with asyncio.timeout(SAVE_TIMEOUT_S):
                await context.client.releases.save_build(stack, record)
        except (SwarmError, TimeoutError) as error:
            if record.digest:
                reason = str(error) or "the leader didn't respond"
                context.output.print_to_stderr(
                    f"warning: the build's log and versions were not saved, so the next build may use others: {reason}"
                )


async def fetch_input_digests(context: Context, stack: str, image: str) -> set[str]:
    """Return the digests of the inputs that are known to produce an image."""
    if digest := split_image(image)[2]:
        with suppress(PermissionDenied):  # A viewer can plan, but can't read the records.
            return {each.input_digest for each in await context.client.releases.list_builds(stack, [digest])} - {""}
    return set()


async def fetch_pins(
    context: Context, owners: Sequence[ServiceSpec], *, needs_trust: bool
) -> dict[bool, dict[str, str]]:
    """Return the versions in the image that these services run, or else in their last release that has a record.

    ``needs_trust`` skips the records that an operator could influence. The result is keyed by that flag, and always
    includes False, which needs no further request.
    """
    stack, names = get_spec_stack(owners[0]), {each.annotations.name for each in owners}
    images = [x.spec.task.container.image for x in await list_stack_services(context, stack) if x.name in names]
    found: dict[bool, dict[str, str]] = {}
    with suppress(PermissionDenied):  # A viewer can plan, but can't read the records.
        good = [each for each in await context.client.releases.list(stack) if each.state is ReleaseState.SUCCEEDED]
        images += (image for each in reversed(good) for name, image in each.images.items() if name in names)
        for digest in filter(None, dict.fromkeys(split_image(each)[2] for each in images)):
            records = await context.client.releases.list_builds(stack, [digest])
            for key in {False, True} - found.keys():
                if usable := [each for each in records if each.is_trusted or not key]:
                    found[key] = max(usable, key=lambda each: each.after_release).unpack_pins()
            if needs_trust in found:
                break
    return {False: {}, needs_trust: {}, **found}
