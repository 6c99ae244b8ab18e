"""Serves the dashboard's releases, and runs its stack operations by calling ``swarmctl``."""

from __future__ import annotations

import asyncio

from aiohttp import web

from swarmbus.features.releases.dashboard_variables import VariableHandlers
from swarmbus.features.releases.records import find_current_release
from swarmbus.kit.errors import Unimplemented
from swarmbus.kit.model.ids import format_actor
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.spec.json import BadRequest, read_object_strictly
from swarmbus.web.shell.commands import validate_name
from swarmbus.web.shell.context import HandlerContext, json_response, read_json_body
from swarmbus.web.shell.leader_reads import read_from_leader
from swarmbus.web.shell.web_part import Route, WebPart


class StackHandlers:
    def __init__(self, context: HandlerContext, owner: TaskOwner) -> None:
        self._context = context
        self._owner = owner

    async def list_releases(self, request: web.Request) -> web.StreamResponse:
        """Return a stack's releases, newest first. A cluster of an earlier version has none."""
        self._context.require_write_access(request, "releases of a stack")
        client, stack = self._context.client, request.match_info["ref"]
        try:
            history = await read_from_leader(client.releases.list(stack))
            history = await client.releases.list(stack, stale=True) if history is None else history
        except Unimplemented:
            history = ()
        names = {node.id: node.name for node in await client.nodes.list(stale=True)}
        current = find_current_release(history)
        return json_response(
            [
                {
                    "id": each.id,
                    "number": each.number,
                    "at": each.started_at,
                    "by": format_actor(each.by, names),
                    "source": each.source,
                    "state": each.state,
                    "failed_services": each.failed_services,
                    "is_current": each is current,
                }
                for each in reversed(history)
            ]
        )

    async def get_release(self, request: web.Request) -> web.StreamResponse:
        """Return a release's errors and stack file. The leader omits what the user may not read."""
        self._context.require_write_access(request, "releases of a stack")
        reply = await self._context.client.releases.get(request.match_info["ref"], int(request.match_info["number"]))
        assert reply.plan is not None, "a release that is read by its number has a plan"
        errors = ["\n".join((each.message, *each.notes)) for each in reply.errors] + list(reply.warnings)
        file = {"file": reply.plan.file, "built": reply.plan.built, "untrusted_author": reply.untrusted_author}
        return json_response({"errors": errors, **file})

    async def preview_deploy(self, request: web.Request) -> web.StreamResponse:
        """Return the changes that deploying a file would make, without applying them."""
        return await self._context.run_command(request, *await self._parse_request(request, "plan"))

    async def deploy(self, request: web.Request) -> web.StreamResponse:
        """Deploy a stack file, and return when its services are changed. Its release then shows the outcome.

        The deployment completes even if the user leaves the dashboard.
        """
        arguments, file = await self._parse_request(request, "deploy", "--detach", "--keep-order")
        return await asyncio.shield(self._owner.spawn("deploy", self._context.run_command(request, arguments, file)))

    async def remove(self, request: web.Request) -> web.StreamResponse:
        """Remove a stack and its objects."""
        with read_object_strictly(await read_json_body(request)) as body:
            arguments = ("stack", "rm", validate_name(body.get_str("stack"), "stack"))
        return await asyncio.shield(self._owner.spawn("remove", self._context.run_command(request, arguments)))

    async def _parse_request(self, request: web.Request, *subcommand: str) -> tuple[tuple[str, ...], str]:
        """Return the command's arguments and the stack file for its standard input."""
        body = await read_json_body(request)
        name, file = body.get("stack", ""), body.get("file", "")
        flags = {"--prune": body.get("prune", False), "--drop-settings": body.get("drop_settings", False)}
        if not (isinstance(name, str) and isinstance(file, str) and all(isinstance(on, bool) for on in flags.values())):
            raise BadRequest(
                "the request fields stack and file must be strings, and prune and drop_settings must be true or false"
            )
        validate_name(name, "stack")
        more = (flag for flag, is_set in flags.items() if is_set)
        return ("stack", *subcommand, "--no-environment", "--compose-file", "-", *more, name), file


def _create_routes(context: HandlerContext, owner: TaskOwner) -> tuple[Route, ...]:
    handlers = StackHandlers(context, owner)
    return (
        ("GET", "/ui/releases/{ref}", handlers.list_releases),
        ("GET", "/ui/releases/{ref}/{number:[0-9]{1,9}}", handlers.get_release),
        ("POST", "/ui/stack/plan", handlers.preview_deploy),
        ("POST", "/ui/stack/deploy", handlers.deploy),
        ("POST", "/ui/stack/remove", handlers.remove),
        *VariableHandlers(context, owner).routes(),
    )


PART = WebPart(create_routes=_create_routes)
