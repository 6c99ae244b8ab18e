"""Serves the dashboard's Variables tab. Values are sent only in the bodies of requests and responses."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

from aiohttp import web

from swarmbus.features.applications.app_page import AppHandlers
from swarmbus.features.applications.workflows import variable_edits
from swarmbus.features.applications.workflows.environment import check_variables
from swarmbus.kit.errors import Conflict, PermissionDenied, SwarmError, get_hints
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.status.progress import Progress
from swarmbus.kit.model.workloads.app_variables import Changes
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.operations.context import CallbackReporter, Context
from swarmbus.releases.workflows.deploying.deployment import Deployment
from swarmbus.releases.workflows.rollout.observer import DeploymentObserver
from swarmbus.releases.workflows.stack.options import DeployOptions
from swarmbus.spec.error_collector import ErrorCollector
from swarmbus.spec.json import BadRequest, JsonObjectReader, read_object_strictly
from swarmbus.spec.stack.variables import parse_literal_env_file
from swarmbus.web.core.errors import to_http_error
from swarmbus.web.shell.context import HandlerContext, json_response, read_json_body
from swarmbus.web.shell.role_queue import RoleQueue
from swarmbus.web.shell.web_part import Route, WebPart

PASTED_CHARS_MAX = 64 << 10
PASTED_LINE_CHARS_MAX = 4096
"""The parser's time can be quadratic in a line's length, and it blocks the web process."""


class _StartObserver(DeploymentObserver):
    """Reports that a release has started, because its jobs can take longer than a request may."""

    def __init__(self) -> None:
        self.started = asyncio.Event()

    def on_service_applied(self, service_id: str) -> None:
        self.started.set()

    def make_progress_callback(self, name: str) -> Callable[[Progress], None]:
        self.started.set()
        return super().make_progress_callback(name)


class VariableHandlers:
    def __init__(self, context: HandlerContext, owner: TaskOwner) -> None:
        self._context = context
        self._owner = owner
        self._parsing = RoleQueue("pasted files to read")

    def routes(self) -> tuple[Route, ...]:
        return (
            ("GET", "/ui/variables/{app}", self.list),
            ("POST", "/ui/variables/{app}", self.save),
            ("POST", "/ui/variables/{app}/preview", self.preview),
            ("POST", "/ui/env-file", self.parse_env_file),
        )

    async def list(self, request: web.Request) -> web.StreamResponse:
        self._context.require_write_access(request, "variables of an application")
        context = Context(self._context.client, CallbackReporter(None))
        response = json_response(await variable_edits.list_variables(context, request.match_info["app"]))
        response.headers["Cache-Control"] = "no-store"
        return response

    async def parse_env_file(self, request: web.Request) -> web.StreamResponse:
        """Return the variables of a pasted file, as ``env set --env-file`` reads them. This host's aren't used."""
        if (caller := self._context.require_caller(request)).role is UserRole.VIEWER:
            raise PermissionDenied("viewers cannot change variables")
        with read_object_strictly(await read_json_body(request)) as body:
            text = body.get_str("text")
        if len(text) > PASTED_CHARS_MAX:
            raise BadRequest(f"the text is longer than {PASTED_CHARS_MAX} characters")
        if max(map(len, text.split("\n"))) > PASTED_LINE_CHARS_MAX:
            raise BadRequest(f"a line is longer than {PASTED_LINE_CHARS_MAX} characters: add that variable separately")
        reading = ErrorCollector()
        values, warnings = await self._parsing.run_in_thread(caller, parse_literal_env_file, text, ".env", {}, reading)
        reading.raise_if_errors()
        check_variables(values)
        return json_response({"values": values, "warnings": warnings})

    async def preview(self, request: web.Request) -> web.StreamResponse:
        with read_object_strictly(await read_json_body(request)) as body:
            version, changes = _read_edits(body)
        app = request.match_info["app"]
        try:
            _, preview = await variable_edits.preview_edits(self._context.client, app, version, changes)
        except SwarmError as error:
            return _error_response(error)
        return json_response({"effects": preview, "preview": variable_edits.compute_version(preview)})

    async def save(self, request: web.Request) -> web.StreamResponse:
        """Store edits, and return the number of their release, or 0. That release then shows the outcome.

        The work continues even if the user leaves the dashboard.
        """
        with read_object_strictly(await read_json_body(request)) as body:
            (version, changes), seen = _read_edits(body), body.get_str("preview")
        app, observer = request.match_info["app"], _StartObserver()
        options = DeployOptions(name=app, wait=False)
        deployment = Deployment(Context(self._context.client, CallbackReporter(None)), options, observer)

        async def run() -> SwarmError | None:
            try:
                await variable_edits.save_edits(deployment, app, version, changes, seen)
            except SwarmError as error:
                return error
            finally:
                observer.started.set()
            return next(iter(deployment.failures.values()), None)

        task = self._owner.spawn("variables", run())
        await observer.started.wait()
        # Without a recorded release, only this request can report a failure.
        if not deployment.number and (error := await asyncio.shield(task)) is not None:
            return _error_response(error)
        return json_response({"release": deployment.number})


def _read_edits(body: JsonObjectReader) -> tuple[str, Changes]:
    values, removed = body.get_str_map("set"), body.texts("unset")
    if not values.keys().isdisjoint(removed):
        raise BadRequest("a variable cannot be both set and removed")
    return body.get_str("version"), {**values, **dict.fromkeys(removed)}


def _error_response(error: SwarmError) -> web.Response:
    """Keep an error's own text and its notes, which Docker's format lacks. They state whether anything was stored."""
    status = 409 if isinstance(error, Conflict) else to_http_error(error)[0]
    return json_response({"message": "\n".join((str(error), *get_hints(error)))}, status=status)


PART = WebPart(
    create_routes=lambda context, owner: (
        *VariableHandlers(context, owner).routes(),
        *AppHandlers(context, owner).routes(),
    ),
    script=Path(__file__).parent / "static" / "application.js",
)
