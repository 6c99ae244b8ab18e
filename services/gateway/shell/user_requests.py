"""Forwards users' requests on the remote API, and redacts the responses.

The API listeners call this module after they have verified that the user's role allows the method. The leader decides
whether the user may make a particular write.

Invariant: every response that contains objects is redacted.
"""

from __future__ import annotations

import dataclasses
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Any

from swarmbus.gateway.shell.proxy import ApiProxy, ProxiedApiRequest
from swarmbus.gateway.shell.stack_requests import QUERY_TIMEOUT_S, StackScopedRequestHandler
from swarmbus.kit.bus.api import Meta
from swarmbus.kit.messages import control, diagnosis, secrets_configs, volumes
from swarmbus.kit.messages.method import Call, Feed
from swarmbus.kit.messages.redaction import (
    check_viewer_filters,
    may_have_fingerprints,
    needs_no_redaction,
    redact_for_role,
    without_system_fingerprints,
)
from swarmbus.kit.model.security.system_secrets import find_system_secrets
from swarmbus.kit.model.security.users import User, UserRole
from swarmbus.kit.model.value import Value
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.wire.chunking import encode_in_parts, join_parts
from swarmbus.kit.wire.codec import decode, encode

_WITH_SECRETS = frozenset(
    {secrets_configs.SecretList, secrets_configs.SecretReply, control.ObjectEvents, diagnosis.HistoryReply}
)
"""The reply types that can contain a secret that swarmbus itself uses.

Operators aren't allowed to change these system secrets.
"""


class UserRequestHandler:
    def __init__(self, proxy: ApiProxy, clock: Clock) -> None:
        self._proxy = proxy
        self._clock = clock
        self._stacks = StackScopedRequestHandler(proxy, self, clock)

    async def call(self, method: Call[Any, Any], request: ProxiedApiRequest, user: User) -> bytes:
        """Return the reply body, redacted for this user. Raises the SwarmError to send to the user."""
        _check_filters(user.role, method.request, request.body)
        if user.stacks:
            reply = encode(redact_for_role(user.role, await self._stacks.call(method, request, user)))
        else:
            reply = _redact_body(user.role, method.reply, await self._proxy.call(request))
        return await self._hide_system_secret_fingerprints(method.reply, reply, request, user)

    async def parts(self, method: Call[Any, Any], request: ProxiedApiRequest, user: User) -> AsyncGenerator[bytes]:
        """Yield the parts of the reply, each redacted for this user."""
        _check_filters(user.role, method.request, request.body)
        if user.stacks:
            for part in encode_in_parts(redact_for_role(user.role, await self._stacks.call(method, request, user))):
                yield await self._hide_system_secret_fingerprints(method.reply, part, request, user)
            return
        async with aclosing(self._proxy.parts(request)) as parts:
            async for part in parts:
                yield await self._hide_system_secret_fingerprints(
                    method.reply, _redact_body(user.role, method.reply, part), request, user
                )

    async def feed(self, method: Feed[Any, Any], request: ProxiedApiRequest, user: User) -> AsyncGenerator[bytes]:
        if user.stacks:
            async with aclosing(self._stacks.feed(method, request, user)) as seen:
                async for each in seen:
                    yield await self._hide_system_secret_fingerprints(
                        method.item, encode(redact_for_role(user.role, each)), request, user
                    )
            return
        async with aclosing(self._proxy.feed(request)) as items:
            async for item in items:
                yield await self._hide_system_secret_fingerprints(
                    method.item, _redact_body(user.role, method.item, item), request, user
                )

    async def _hide_system_secret_fingerprints(
        self, kind: type[Value], body: bytes, request: ProxiedApiRequest, user: User
    ) -> bytes:
        """Remove the fingerprints of swarmbus's own secrets from a reply to an operator.

        For viewers, ``redact_for_role`` has already removed the fingerprints of all secrets.
        """
        if user.role is not UserRole.OPERATOR or kind not in _WITH_SECRETS or not may_have_fingerprints(body):
            return body
        # Give this query its own deadline, because a stream outlasts the deadline of its request. Allow stale data,
        # because stale reads and watches must work without a leader.
        request = dataclasses.replace(request, deadline=self._clock.monotonic() + QUERY_TIMEOUT_S)
        everything, cluster = control.ListRequest(stale=True), control.GetRequest(ref="", stale=True)
        system = find_system_secrets(
            (await self.call_as_gateway(control.GET_CLUSTER, cluster, request)).cluster.spec,
            (await self.call_as_gateway(control.LIST_SERVICES, everything, request)).services,
            (await self.call_as_gateway(secrets_configs.LIST_SECRETS, everything, request)).secrets,
            (await self.call_as_gateway(volumes.LIST_VOLUMES, everything, request)).volumes,
        )
        return encode(without_system_fingerprints(decode(kind, body), system))

    async def call_as_gateway[RequestT: Value, ReplyT: Value](
        self, method: Call[RequestT, ReplyT], message: RequestT, cause: ProxiedApiRequest
    ) -> ReplyT:
        """Make a call on the gateway's behalf, within the deadline of the user's request."""
        meta = Meta(caller=cause.meta.caller, cause=cause.meta.cause)
        request = dataclasses.replace(
            cause, name=method.name, owner=method.owner, needs_leader=method.leader, may_repeat=True,
            body=encode(message), meta=meta,
        )  # fmt: skip
        return await self.call_and_merge_parts(method, request)

    async def call_and_merge_parts[RequestT: Value, ReplyT: Value](
        self, method: Call[RequestT, ReplyT], request: ProxiedApiRequest
    ) -> ReplyT:
        """Return the complete reply, with its parts joined."""
        if method.in_parts:
            async with aclosing(self._proxy.parts(request)) as parts:
                return join_parts([decode(method.reply, part) async for part in parts])
        return decode(method.reply, await self._proxy.call(request))


def _redact_body(role: UserRole, kind: type[Value], body: bytes) -> bytes:
    return body if needs_no_redaction(role, kind) else encode(redact_for_role(role, decode(kind, body)))


def _check_filters(role: UserRole, kind: type[Value], body: bytes) -> None:
    if role is UserRole.VIEWER and kind is control.ListRequest:
        check_viewer_filters(decode(control.ListRequest, body).filters)
