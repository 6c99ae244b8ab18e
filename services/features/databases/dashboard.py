"""The routes behind the dashboard's Databases page. Changes are stored operations, which the leader runs.

The workflows are loaded on demand, because most web processes never need them, and they import other features.
"""

from __future__ import annotations

import asyncio
from functools import partial
from pathlib import Path
from typing import Final

from aiohttp import web

from swarmbus.features.databases.records import HISTORY_DAYS
from swarmbus.features.databases.runtimes.catalog import ENGINE_VERSIONS
from swarmbus.kit.errors import DeadlineExceeded, FailedPrecondition, PermissionDenied, Unavailable
from swarmbus.kit.messages.permitted_actions import PermittedActions
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.operations.context import CallbackReporter, Context, ProgressReporter
from swarmbus.spec.json import BadRequest, read_object_strictly
from swarmbus.web.shell.background_commands import BackgroundCommands, CommandRequest
from swarmbus.web.shell.commands import validate_name
from swarmbus.web.shell.context import HandlerContext, json_response, read_json_body
from swarmbus.web.shell.leader_reads import fetch_permitted_actions
from swarmbus.web.shell.web_part import Route, WebPart

STATUS_TIMEOUT_S: Final = 8.0
_LISTED_KINDS: Final = frozenset({"database.restore", "database.promote", "database.upgrade"})
_ENGINES: Final = tuple(f"{engine}:{each}" for engine, versions in ENGINE_VERSIONS.items() for each in versions)


class DatabaseHandlers:
    def __init__(self, context: HandlerContext, owner: TaskOwner) -> None:
        self._context = context
        self._commands = BackgroundCommands(owner, context.clock, context.ids, context.running_operations)

    def _create_workflow_context(self, output: ProgressReporter | None = None) -> Context:
        return Context(self._context.client, output or CallbackReporter(None), self._context.clock)

    async def list(self, request: web.Request) -> web.StreamResponse:
        """Return a row for each database, or null if they are unknown, and the caller's operations."""
        from swarmbus.features.databases.workflows.rows import build_row  # noqa: PLC0415 - see the module's docstring
        from swarmbus.features.databases.workflows.status import fetch_statuses  # noqa: PLC0415 - see the module's docstring

        self._context.require_write_access(request, "databases")
        caller, context = self._context.require_caller(request), self._create_workflow_context()
        operations, rows, problem = self._commands.list(caller), None, ""
        try:
            async with asyncio.timeout(STATUS_TIMEOUT_S):
                # Read these first, so that the databases are never older than an outcome.
                stored = [each for each in await context.client.operations.list() if each.kind in _LISTED_KINDS]
                operations = self._commands.list(caller, stored)
                statuses = await fetch_statuses(context)
                permitted = await fetch_permitted_actions(context.client, caller) if statuses else PermittedActions()
                rows = [build_row(status, statuses, permitted) for status in statuses]
        except (TimeoutError, Unavailable, DeadlineExceeded, FailedPrecondition) as error:
            problem = str(error) or "the cluster's leader is not responding"
        defaults = {"engines": _ENGINES, "history_days": HISTORY_DAYS}
        return json_response({"databases": rows, "problem": problem, "operations": operations, **defaults})

    async def reveal_url(self, request: web.Request) -> web.StreamResponse:
        """Return the output of ``db url``. The gateway decides whether the user can read it in the server's task."""
        from swarmbus.features.databases.workflows.management import fetch_url  # noqa: PLC0415 - see the module's docstring

        with read_object_strictly(await read_json_body(request)) as body:
            name = body.get_str("name")
        response = json_response({"url": await fetch_url(self._create_workflow_context(), name)})
        response.headers["Cache-Control"] = "no-store"
        return response

    async def change(self, request: web.Request) -> web.StreamResponse:
        """Preview or start an operation. Both check it first, so that most errors appear in the form."""
        from swarmbus.features.databases.workflows import previews  # noqa: PLC0415 - see the module's docstring

        caller, context = self._context.require_caller(request), self._create_workflow_context()
        if not caller.role.covers(UserRole.OPERATOR):  # The cluster would deny the command only after its downloads.
            raise PermissionDenied("viewers cannot change databases: ask an operator or an admin")
        verb, is_preview = request.match_info["verb"], request.path.endswith("/plan")
        with read_object_strictly(await read_json_body(request)) as body:
            name = validate_name(body.get_str("name"), "database")
            if verb == "create":
                engine, app = body.get_str("engine", _ENGINES[0]), body.get_str("attach")
                plan = partial(previews.preview_creation, engine=engine, is_ha=body.get_bool("ha"), app=app)
            elif verb == "restore":
                source = previews.SeenDatabase(body.get_str("source"), body.get_str("source_volume"))
                plan = partial(previews.preview_restore, source=source, at=body.get_int("at", bits=35))
            else:
                old = previews.SeenDatabase(body.get_str("replace"), body.get_str("replace_volume"))
                plan = partial(previews.preview_promotion, volume=body.get_str("volume"), replaced=old)
                if body.get_str("confirm") != old.name and not is_preview:
                    raise BadRequest(f"to replace the data of {old.name}, type its name")
        preview = await plan(context, name)
        if is_preview:
            return json_response({"effects": preview.effects, "warnings": preview.warnings})
        command = CommandRequest(
            title=preview.title, arguments=preview.arguments, subjects=preview.subjects, kind=f"database.{verb}"
        )
        started = self._commands.start(
            caller, command, lambda output: preview.run(self._create_workflow_context(output))
        )
        return json_response(started, status=202)


def _create_routes(context: HandlerContext, owner: TaskOwner) -> tuple[Route, ...]:
    handlers = DatabaseHandlers(context, owner)
    return (
        ("GET", "/ui/databases", handlers.list),
        ("POST", "/ui/databases/url", handlers.reveal_url),
        ("POST", "/ui/databases/{verb:create|restore|promote}", handlers.change),
        ("POST", "/ui/databases/{verb:create|restore|promote}/plan", handlers.change),
    )


PART = WebPart(create_routes=_create_routes, script=Path(__file__).parent / "static" / "databases.js")
