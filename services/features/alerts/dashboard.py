"""The routes behind the dashboard's Alerts page."""

from __future__ import annotations

from pathlib import Path

from aiohttp import web

from swarmbus.features.alerts.records import WAIT_S, AlertFormat, is_monitor_address
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.spec.json import read_object_strictly
from swarmbus.web.shell.context import HandlerContext, empty_response, json_response, read_json_body
from swarmbus.web.shell.web_part import Route, WebPart


class AlertHandlers:
    def __init__(self, context: HandlerContext) -> None:
        self._context = context

    async def list(self, request: web.Request) -> web.StreamResponse:
        self._context.require_write_access(request, "alerts")
        alerts = await self._context.client.alerts.list(stale=True)
        return json_response(
            [
                {
                    "name": each.name,
                    "to": each.to,
                    "format": each.format.value,
                    "wait": each.wait_s,
                    "told": len(each.notified),
                    "problem": each.problem,
                }
                for each in alerts
            ]
        )

    async def create(self, request: web.Request) -> web.StreamResponse:
        """Create an alert and send a test notification."""
        with read_object_strictly(await read_json_body(request)) as body:
            name, to, wait_s = body.get_str("name"), body.get_str("to"), body.get_float("wait", WAIT_S)
            payload_format = AlertFormat.HEARTBEAT if body.get_bool("heartbeat") else None
        await self._context.client.alerts.create(name, to, payload_format=payload_format, wait_s=wait_s)
        hint = {"suggests_heartbeat": True} if payload_format is None and is_monitor_address(to) else {}
        return json_response({"answer": await self._context.client.alerts.test(name), **hint}, status=201)

    async def send_test_notification(self, request: web.Request) -> web.StreamResponse:
        return json_response({"answer": await self._context.client.alerts.test(request.match_info["name"])})

    async def remove(self, request: web.Request) -> web.StreamResponse:
        await self._context.client.alerts.remove(request.match_info["name"])
        return empty_response(204)


def _create_routes(context: HandlerContext, owner: TaskOwner) -> tuple[Route, ...]:
    handlers = AlertHandlers(context)
    return (
        ("GET", "/ui/alerts", handlers.list),
        ("POST", "/ui/alerts", handlers.create),
        ("POST", "/ui/alerts/{name}/test", handlers.send_test_notification),
        ("DELETE", "/ui/alerts/{name}", handlers.remove),
    )


PART = WebPart(create_routes=_create_routes, script=Path(__file__).parent / "static" / "alerts.js")
