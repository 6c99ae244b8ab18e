"""Serves the dashboard's files, state updates, logs, and users. Its other changes use the Docker API."""

from __future__ import annotations

import json
from contextlib import aclosing
from weakref import WeakValueDictionary

from aiohttp import web

from swarmbus.client.connection import IN_NAME_OF
from swarmbus.kit.features import load_parts
from swarmbus.kit.messages.logs import LogLine
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.previous_release.finding_text import is_task_group, shorten_finding_subject
from swarmbus.kit.model.status.status_text import format_status_message
from swarmbus.spec.json import BadRequest, Json, read_object_strictly
from swarmbus.web.core.issues import format_issues
from swarmbus.web.core.spec_changes import build_spec_history, diff_service_specs
from swarmbus.web.core.times import sanitize_timestamp
from swarmbus.web.shell.context import HandlerContext, get_by_ref, json_response, read_json_body
from swarmbus.web.shell.dashboard_stream import stream_dashboard_state
from swarmbus.web.shell.forms import FormHandlers
from swarmbus.web.shell.leader_reads import read_from_leader
from swarmbus.web.shell.registry_logins import RegistryLoginHandlers
from swarmbus.web.shell.service_panel import ServicePanelHandlers
from swarmbus.web.shell.services import ServiceHandlers
from swarmbus.web.shell.stacks import StackHandlers
from swarmbus.web.shell.static_files import create_static_response, get_static_files
from swarmbus.web.shell.streams import StreamHandlers
from swarmbus.web.shell.terminals import TICKETS, TerminalHandlers
from swarmbus.web.shell.usage_reader import UsageReader
from swarmbus.web.shell.user_handlers import UserHandlers
from swarmbus.web.shell.web_part import Route, WebPart

LOG_LINES = 200
"""The number of existing log lines to show for each task."""


class DashboardHandlers:
    def __init__(self, context: HandlerContext, streams: StreamHandlers, services: ServiceHandlers) -> None:
        self._context = context
        self._streams = streams
        self._usage_readers: WeakValueDictionary[bytes, UsageReader] = WeakValueDictionary()
        """A usage reader for each connected user.

        They are separate so that no user sees another's measurements.
        """
        self._panel = ServicePanelHandlers(context)
        self._forms = FormHandlers(context, services)
        self._people = UserHandlers(context)
        self._terminals = TerminalHandlers(context, streams)

    def routes(self) -> tuple[Route, ...]:
        context, owner = self._context, self._streams.owner
        return (
            ("GET", "/", self.serve_index_page),
            ("GET", "/ui/pictures", self.stream_cluster_state),
            ("GET", "/ui/logs", self.logs),
            ("GET", "/ui/me", self.get_current_user),
            ("GET", "/ui/why/{ref}", self.why),
            ("GET", "/ui/versions/{ref}", self.list_service_versions),
            ("GET", "/ui/settings/{ref}", self.get_service_settings),
            ("GET", "/ui/metrics/{ref}", self._panel.get_chart_data),
            ("POST", "/ui/service/{ref}/{verb:promote|promote-fully|abort}", self._panel.control_update),
            ("GET", "/ui/service/{ref}/rollback", self._panel.preview_rollback),
            ("POST", "/ui/service/{ref}/rollback", self._panel.roll_back),
            ("GET", "/ui/service/{ref}/removal", self._panel.preview_removal),
            *self._forms.routes(),
            ("POST", "/ui/{noun:secret|config}/{ref}", self.rotate_secret_or_config),
            ("GET", "/ui/people", self._people.list),
            ("POST", "/ui/people", self._people.create),
            ("POST", "/ui/people/{name}", self._people.update),
            ("POST", "/ui/people/{name}/renew", self._people.renew),
            ("DELETE", "/ui/people/{name}", self._people.remove),
            *RegistryLoginHandlers(context).routes(),
            ("POST", "/ui/shell", self._terminals.issue_session_ticket),
            ("GET", f"{TICKETS}{{ticket}}", self._terminals.open),
            *StackHandlers(context, owner).routes(),
            *(*part.create_routes(context, owner) for part in load_parts(WebPart)),
            ("GET", "/ui/{name}", self.serve_static_file),
        )

    async def serve_index_page(self, request: web.Request) -> web.StreamResponse:
        return create_static_response("index.html")

    async def serve_static_file(self, request: web.Request) -> web.StreamResponse:
        return create_static_response(request.match_info["name"])

    async def get_current_user(self, request: web.Request) -> web.StreamResponse:
        """Return the signed-in user.

        A client with a certificate or the node's token is an admin without a name. A client without credentials has no
        role.
        """
        caller = self._context.get_caller(request)
        if caller is None:
            return json_response({"name": "", "role": "", "stacks": [], "ends_at": 0})
        user = {"name": caller.name, "role": caller.role, "stacks": caller.stacks, "ends_at": caller.ends_at}
        host = self._context.public_host
        return json_response({**user, "public_host": host} if host else user)

    async def why(self, request: web.Request) -> web.StreamResponse:
        client, ref = self._context.client, request.match_info["ref"]
        reply = await read_from_leader(client.why(ref)) or await client.why(ref, stale=True)
        findings = [
            {
                "about": each.about,
                "subject": shorten_finding_subject(each.about),
                "is_group": is_task_group(each.about),
                "state": each.state,
                "waits_for": format_status_message(each.waits_for),
                "mend": each.remedy,
                "outcome": format_status_message(each.detail) if each.is_final else "",
                "in_issue": bool(each.issue),
            }
            for each in reply.findings
        ]
        failed = reply.failed_task
        log_lines = await client.last_log_lines(failed) if failed and self._context.has_write_access(request) else ()
        issues = format_issues(reply.issues, {"services": (), "nodes": (), "volumes": ()})
        rollback = "service" if reply.can_roll_back else "stack" if reply.can_roll_back_stack else ""
        return json_response(
            {
                "issues": issues,
                "findings": findings,
                "last_words": log_lines,
                "notes": reply.notes,
                "rollback": rollback,
            }
        )

    async def logs(self, request: web.Request) -> web.StreamResponse:
        services, tasks = (tuple(request.query.getall(noun, ())) for noun in ("service", "task"))
        if not services and not tasks:
            raise BadRequest("specify at least one service or task to read logs from")
        self._context.require_write_access(request, "logs")
        client = self._context.client
        # Check that the objects exist before the stream starts, while an error response is still possible.
        for ref in services:
            await get_by_ref("service", ref, client.services.get)
        for ref in tasks:
            await get_by_ref("task", ref, client.tasks.get)
        batches = client.log_batches(services=services, tasks=tasks, follow=True, tail=LOG_LINES, include_removed=True)
        response = _create_sse_response()
        async with self._streams.open(request, response), aclosing(batches):
            await response.prepare(request)
            async for batch in batches:
                if batch.lines:
                    await response.write(
                        f"data: {json.dumps([_log_line_to_json(line) for line in batch.lines])}\n\n".encode()
                    )
        return response

    async def stream_cluster_state(self, request: web.Request) -> web.StreamResponse:
        response = _create_sse_response()
        client, clock = self._context.client, self._context.clock
        usage = self._usage_readers.setdefault(IN_NAME_OF.get(), UsageReader(client, clock))
        caller = self._context.get_caller(request)
        states = stream_dashboard_state(client, clock, usage, show_sensitive=caller is not None, caller=caller)
        running: set[TaskId] = set()
        async with self._streams.open(request, response), aclosing(states):
            async for state in states:
                if request.query.get("use-tasks") != "false":  # The dashboard itself doesn't show a task's usage.
                    if "tasks" in state:
                        running = {task["id"] for task in state["tasks"] if task["state"] == "running"}
                    self._streams.owner.spawn("measure tasks", usage.measure_tasks(running))
                    state["use"] = {**state["use"], "tasks": usage.tasks}
                if not response.prepared:
                    await response.prepare(request)
                await response.write(f"data: {json.dumps(state)}\n\n".encode())
        return response

    async def list_service_versions(self, request: web.Request) -> web.StreamResponse:
        self._context.require_write_access(request, "versions of a service")
        client = self._context.client
        service = await get_by_ref("service", request.match_info["ref"], client.services.get)
        names = {node.id: node.description.hostname for node in await client.nodes.list(stale=True)}
        return json_response(build_spec_history(service, (await client.history(service.id)).steps, names))

    async def get_service_settings(self, request: web.Request) -> web.StreamResponse:
        """Return a service's non-default settings, in the same format as plans and versions."""
        self._context.require_write_access(request, "settings of a service")
        service = await get_by_ref("service", request.match_info["ref"], self._context.client.services.get)
        return json_response([each for each in diff_service_specs(None, service.spec) if each["field"] != "Name"])

    async def rotate_secret_or_config(self, request: web.Request) -> web.StreamResponse:
        """Create a new version of a secret or config. The services that use it are updated one at a time."""
        noun, client = request.match_info["noun"], self._context.client
        with read_object_strictly(await read_json_body(request)) as body:
            data = body.get_str("data").encode()
        rotation = await (client.secrets if noun == "secret" else client.configs).rotate(
            request.match_info["ref"], data
        )
        return json_response({"services": len(rotation.services)})


def is_auth_exempt(request: web.Request) -> bool:
    """Return whether a request needs no sign-in, because it is for a static dashboard file or has a terminal session
    ticket.
    """
    is_file = request.path == "/" or request.path.removeprefix("/ui/") in get_static_files()
    return request.method in {"GET", "HEAD"} and (is_file or request.path.startswith(TICKETS))


def _create_sse_response() -> web.StreamResponse:
    return web.StreamResponse(headers={"Content-Type": "text/event-stream", "Cache-Control": "no-store"})


def _log_line_to_json(line: LogLine) -> Json:
    return {
        "service": line.service_id,
        "slot": line.slot,
        "node": line.node_id,
        "stream": line.stream.value,
        "time": sanitize_timestamp(line.timestamp),
        "text": line.data.decode(errors="replace"),
    }
