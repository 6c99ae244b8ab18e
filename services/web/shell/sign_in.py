"""Trades the code of a sign-in link for a token, and ends a session.

Only a POST request uses up a code. The code is in the link's fragment, so a program that previews links never sends it.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from ipaddress import IPv4Address, ip_address, ip_network

from aiohttp import web

from swarmbus.kit.errors import ResourceExhausted, Unauthenticated
from swarmbus.kit.model.grouping import release_count
from swarmbus.kit.model.security.users import TOKEN_BYTES
from swarmbus.spec.json import BadRequest, read_object_strictly
from swarmbus.web.core.user_agents import describe_browser
from swarmbus.web.shell.context import (
    HandlerContext,
    ListenerKind,
    empty_response,
    get_bearer_token,
    json_response,
    read_json_body,
)

LOGIN_PATH = "/ui/login"
LOGIN_BYTES_MAX = 1024
INVALID_LINK = "this sign-in link has expired or was already used"
ATTEMPT_S = 1.0
"""How long a finished attempt still counts toward the limit of its address."""
ATTEMPTS_PER_ADDRESS_MAX = 8
CONCURRENT_CHECKS_MAX = 4
"""The number of codes that the leader checks at a time. Other attempts wait for their turn."""


class SignInHandlers:
    def __init__(self, context: HandlerContext) -> None:
        self._context = context
        self._attempts = Counter[str]()
        self._checks = asyncio.Semaphore(CONCURRENT_CHECKS_MAX)

    async def describe(self, request: web.Request) -> web.StreamResponse:
        """Return the ways to sign in that the page offers."""
        context = self._context
        # A published page can outlive its service, and a credential, unlike a session, would still be valid then.
        is_links_only = context.listener_kind in {ListenerKind.LOCAL, ListenerKind.EDGE}
        return json_response(
            {
                "is_local": context.local_sessions is not None,
                "has_node_token": bool(context.token),
                "accepts_credential": not is_links_only,
            }
        )

    async def log_in(self, request: web.Request) -> web.StreamResponse:
        if request.content_length is None or request.content_length > LOGIN_BYTES_MAX:
            raise BadRequest(f"the request must have a Content-Length of at most {LOGIN_BYTES_MAX} bytes")
        with read_object_strictly(await read_json_body(request)) as body:
            code = body.get_str("code")
        if not code.isascii():
            raise Unauthenticated(INVALID_LINK)
        context = self._context
        if context.local_sessions is None:
            token = await self._redeem_in_cluster(request, code)
        else:
            entropy = context.ids.generate_secret("token", TOKEN_BYTES)
            token = context.local_sessions.redeem(code, entropy, context.clock.wall())
        if token is None:
            raise Unauthenticated(INVALID_LINK)
        response = json_response({"token": token})
        response.headers["Cache-Control"] = "no-store"
        return response

    async def log_out(self, request: web.Request) -> web.StreamResponse:
        """End the caller's session. Any other token stays valid."""
        if self._context.local_sessions is not None:
            self._context.local_sessions.revoke(get_bearer_token(request))
        elif session := self._context.require_caller(request).session_id:
            await self._context.client.sessions.revoke(session)
        return empty_response(204)

    async def _redeem_in_cluster(self, request: web.Request, code: str) -> str | None:
        source = self._get_source(request)
        description = ", ".join(filter(None, (describe_browser(request.headers.get("User-Agent", "")), source)))
        async with self._limit_attempts(source):
            with suppress(Unauthenticated):
                async with self._checks:
                    return await self._context.client.sessions.redeem(code, description)
        return None

    @asynccontextmanager
    async def _limit_attempts(self, source: str) -> AsyncIterator[None]:
        """Limit the rate of attempts from one address. No failure affects another address or an existing session."""
        if self._attempts[source] >= ATTEMPTS_PER_ADDRESS_MAX:
            raise ResourceExhausted("too many sign-in attempts from your address: try again in a moment")
        self._attempts[source] += 1
        try:
            yield
        finally:
            # Use a timer, so that a client can't free its place by disconnecting.
            asyncio.get_running_loop().call_later(ATTEMPT_S, self._release, source)

    def _release(self, source: str) -> None:
        release_count(self._attempts, source)

    def _get_source(self, request: web.Request) -> str:
        """Return the client's address or, because one IPv6 host has a whole network, its prefix."""
        address = request.remote or ""
        if self._context.listener_kind is ListenerKind.EDGE:  # The edge replaces a client's own header.
            address = request.headers.get("X-Forwarded-For", address).rpartition(",")[2].strip()
        try:
            parsed = ip_address(address.partition("%")[0])
        except ValueError:
            return ""
        return str(
            parsed if isinstance(parsed, IPv4Address) else parsed.ipv4_mapped or ip_network((parsed, 64), strict=False)
        )
