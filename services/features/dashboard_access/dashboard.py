"""Dashboard endpoints for sign-in links and sessions."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

from aiohttp import web

from swarmbus.features.dashboard_access.qr_code import build_qr_matrix
from swarmbus.features.dashboard_access.workflows.published_url import find_published_url
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.spec.json import read_object_strictly
from swarmbus.web.shell.context import HandlerContext, empty_response, json_response, read_json_body
from swarmbus.web.shell.web_part import Route, WebPart

_HTTPS_ORIGIN: Final = re.compile(r"https://[A-Za-z0-9.:\[\]-]{1,260}")


class SessionHandlers:
    def __init__(self, context: HandlerContext) -> None:
        self._context = context

    async def create_link(self, request: web.Request) -> web.StreamResponse:
        """Return a link to the caller's origin if that uses HTTPS, or else to the published dashboard."""
        with read_object_strictly(await read_json_body(request)) as body:
            user, own = body.get_str("user"), body.get_str("origin")
        client = self._context.client
        origin = own if _HTTPS_ORIGIN.fullmatch(own) else await find_published_url(client)
        if origin is None:
            raise FailedPrecondition(
                "Other devices cannot reach this dashboard. An admin can publish it: swarmctl dashboard publish HOST"
            )
        url = (await client.sessions.create_link(user or None)).build_url(origin)
        response = json_response({"url": url, "qr": build_qr_matrix(url)}, status=201)
        response.headers["Cache-Control"] = "no-store"
        return response

    async def list(self, request: web.Request) -> web.StreamResponse:
        self._context.require_write_access(request, "sessions")
        current = self._context.require_caller(request).session_id
        sessions = await self._context.client.sessions.list(request.query.get("user") or None)
        return json_response(
            [
                {
                    "id": each.id,
                    "user": each.user,
                    "description": each.description,
                    "created_by": each.created_by,
                    "used": each.used_at,
                    "until": each.ends_at,
                    "current": each.id == current,
                }
                for each in sessions
            ]
        )

    async def revoke(self, request: web.Request) -> web.StreamResponse:
        await self._context.client.sessions.revoke(request.match_info["name"])
        return empty_response(204)


def _create_routes(context: HandlerContext, owner: TaskOwner) -> tuple[Route, ...]:
    handlers = SessionHandlers(context)
    return (
        ("POST", "/ui/links", handlers.create_link),
        ("GET", "/ui/sessions", handlers.list),
        ("DELETE", "/ui/sessions/{name}", handlers.revoke),
    )


PART = WebPart(create_routes=_create_routes, script=Path(__file__).parent / "static" / "sessions.js")
