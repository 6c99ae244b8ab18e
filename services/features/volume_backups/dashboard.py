"""The dashboard's route that schedules the backups of a volume."""

from __future__ import annotations

import asyncio
from functools import partial
from pathlib import Path

from aiohttp import web

from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.spec.json import read_object_strictly
from swarmbus.web.shell.commands import validate_name
from swarmbus.web.shell.context import HandlerContext, read_json_body
from swarmbus.web.shell.web_part import Route, WebPart


async def _schedule_volume_backup(
    context: HandlerContext, owner: TaskOwner, request: web.Request
) -> web.StreamResponse:
    """Schedule backups of a volume, and run the first one immediately."""
    with read_object_strictly(await read_json_body(request)) as body:
        flags = (f"--{each}={body.get_str(each)}" for each in ("to", "schedule", "schedule-time-zone"))
        arguments = ("volume", "backup", "--detach", *flags, validate_name(body.get_str("volume"), "volume"))
    return await asyncio.shield(owner.spawn("backup", context.run_command(request, arguments)))


def _create_routes(context: HandlerContext, owner: TaskOwner) -> tuple[Route, ...]:
    return (("POST", "/ui/volume/backup", partial(_schedule_volume_backup, context, owner)),)


PART = WebPart(create_routes=_create_routes, script=Path(__file__).parent / "static" / "backups.js")
