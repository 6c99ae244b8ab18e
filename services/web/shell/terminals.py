"""Provides interactive shells in tasks for the dashboard. A WebSocket carries the terminal's input and output.

Browsers can't send an authorization header with a WebSocket request, so an authorized client first requests a ticket. A
ticket is a random value that opens one terminal, and it expires quickly.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import suppress

import msgspec
from aiohttp import WSMsgType, web
from msgspec import Struct

from swarmbus.client.connection import IN_NAME_OF
from swarmbus.client.task_exec import ExecSession
from swarmbus.kit.errors import NotFound, ResourceExhausted, SwarmError
from swarmbus.kit.messages.control import CallerInfo
from swarmbus.kit.messages.exec import RunCommand
from swarmbus.kit.model.ids import TaskId
from swarmbus.kit.model.security.shared_pool import is_within_share
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.spec.json import read_object_strictly
from swarmbus.web.shell.context import HandlerContext, get_by_ref, json_response, read_json_body
from swarmbus.web.shell.streams import StreamHandlers

TICKETS = "/ui/shell/"
SHELL = ("sh", "-c", "if command -v bash > /dev/null 2>&1; then exec bash; else exec sh; fi")
ENVIRONMENT = ("TERM=xterm-256color",)
TICKET_BYTES = 24
TICKET_S = 30.0
TICKETS_MAX = 100
"""The number of unused tickets that the users of each role share."""
SIDE_MAX = 1000
"""Maximum number of rows or columns in a terminal."""
HEARTBEAT_S = 25.0
"""WebSocket heartbeat interval, which detects browsers that disconnected silently."""


class TerminalResizeMessage(Struct, frozen=True):
    """A resize message. The browser sends these as text frames, and keyboard input as binary frames."""

    rows: int
    columns: int


class _TerminalSessionTicket(Struct, frozen=True):
    task: TaskId
    until: float
    caller: CallerInfo
    in_name_of: bytes
    """The user who requested the ticket. The terminal runs with that user's permissions."""
    local_session: bytes


class TerminalHandlers:
    def __init__(self, context: HandlerContext, streams: StreamHandlers) -> None:
        self._context = context
        self._streams = streams
        self._tickets: dict[str, _TerminalSessionTicket] = {}

    async def issue_session_ticket(self, request: web.Request) -> web.StreamResponse:
        """Issue a ticket for a shell in one task. The server's middleware has already authorized the caller."""
        with read_object_strictly(await read_json_body(request)) as body:
            ref = body.get_str("task")
        task = (await get_by_ref("task", ref, self._context.client.tasks.get)).task
        now = self._context.clock.monotonic()
        self._tickets = {name: each for name, each in self._tickets.items() if each.until > now}
        caller = self._context.require_caller(request)
        owners = [each.caller.name for each in self._tickets.values() if each.caller.role is caller.role]
        if not is_within_share(owners.count(caller.name), len(owners), TICKETS_MAX):
            raise ResourceExhausted("too many terminals are being opened: try again in half a minute")
        ticket = self._context.ids.generate_secret("ticket", TICKET_BYTES).hex()
        session = self._context.get_local_session(request)
        self._tickets[ticket] = _TerminalSessionTicket(task.id, now + TICKET_S, caller, IN_NAME_OF.get(), session)
        return json_response({"ticket": ticket}, status=201)

    async def open(self, request: web.Request) -> web.StreamResponse:
        ticket = self._tickets.pop(request.match_info["ticket"], None)
        if (
            ticket is None
            or ticket.until <= self._context.clock.monotonic()
            or self._context.has_local_session_ended(ticket.local_session)
        ):
            raise NotFound("the terminal session's ticket does not exist or has expired: request a new one")
        IN_NAME_OF.set(ticket.in_name_of)
        self._context.set_local_session(request, ticket.local_session)
        self._context.set_caller(request, ticket.caller)
        terminal = web.WebSocketResponse(heartbeat=HEARTBEAT_S)
        async with self._streams.open(request, terminal):
            await terminal.prepare(request)
            result: dict[str, int | str | None]
            try:
                result = {"exit": await self._run_shell(terminal, ticket.task)}
            except SwarmError as error:
                result = {"error": str(error)}
            with suppress(ConnectionError):
                await terminal.send_json(result)
            await terminal.close()
        return terminal

    async def _run_shell(self, terminal: web.WebSocketResponse, task: TaskId) -> int | None:
        command = RunCommand(argv=SHELL, env=ENVIRONMENT, terminal=True, input=True)
        async with self._context.client.exec.open(task, command) as session, TaskOwner("terminal") as owner:
            owner.spawn("typed", session.send_all(_read_keyboard_input(terminal, session)))
            async for chunk in session.output():
                await terminal.send_bytes(chunk.data)
            return session.exit_code


async def _read_keyboard_input(terminal: web.WebSocketResponse, session: ExecSession) -> AsyncIterator[bytes]:
    """Yield keyboard input until the browser disconnects, and apply changes of the terminal's size."""
    # Ignore the error from a closed session, because the session's output stream reports the cause.
    with suppress(SwarmError):
        async for message in terminal:
            if message.type is WSMsgType.BINARY:
                yield message.data
            elif message.type is WSMsgType.TEXT:
                with suppress(msgspec.DecodeError):
                    size = msgspec.json.decode(message.data, type=TerminalResizeMessage)
                    await session.resize(*(min(max(1, side), SIDE_MAX) for side in (size.rows, size.columns)))
