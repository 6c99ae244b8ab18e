"""Registers the methods of the remote API and the control socket, and authorizes each request.

The gateway app registers these handlers according to the node's role.

Invariants:

- A manager serves every method in the method registry that some role may call over the network.
- Every request is checked by ``core.authorization``.
- A forwarded request carries only the caller identity that this gateway attached to it.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractContextManager, aclosing, nullcontext
from typing import Any

from msgspec.structs import replace

from swarmbus.gateway.core.authorization import calls
from swarmbus.gateway.core.authorization.role_permissions import MINIMUM_ROLE
from swarmbus.gateway.core.authorization.stack_permissions import get_stack_access_rule
from swarmbus.gateway.core.forwarding import RequestOrigin
from swarmbus.gateway.shell.manager_methods import AnyForwarded, forwarded_methods
from swarmbus.gateway.shell.proxy import ApiProxy, ProxiedApiRequest
from swarmbus.gateway.shell.user_requests import UserRequestHandler
from swarmbus.kit.bus.api import Caller, Context, Meta, RawCallHandler, RawFeedHandler
from swarmbus.kit.bus.rpc import Table
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.messages import sign_ins
from swarmbus.kit.messages.control import WHOAMI, CallerInfo
from swarmbus.kit.messages.method import USER, Call, Empty, Feed
from swarmbus.kit.model.security.sign_ins import UserSession
from swarmbus.kit.model.security.users import User
from swarmbus.kit.model.value import Value
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.wire.codec import encode

_NEEDING_CREDENTIAL = frozenset(each.name for each in sign_ins.USER_METHODS)

ReadPolicy = Callable[[], calls.AuthorizationState]


def open_to_users[ForwardedT: (Call[Any, Any], Feed[Any, Any])](method: ForwardedT) -> ForwardedT:
    """Return a method as the remote API exposes it, with the user role added if any user may call it."""
    return replace(method, roles=method.roles | {USER}) if method.name in MINIMUM_ROLE else method


class ApiRequestAuthorizer:
    def __init__(
        self,
        endpoint: calls.ListenerKind,
        policy: ReadPolicy,
        proxy: ApiProxy,
        clock: Clock,
        request_timeout_s: float,
        note_use: Callable[[User, UserSession | None], None],
    ) -> None:
        """``note_use`` is called with the user and session each time that a user's request is authorized."""
        self._endpoint = endpoint
        self._policy = policy
        self._proxy = proxy
        self._users = UserRequestHandler(proxy, clock)
        self._clock = clock
        self._request_timeout_s = request_timeout_s
        self._note_use = note_use

    def register_forwarded_methods(self, table: Table) -> None:
        for method in forwarded_methods():
            if isinstance(method, Call):
                table.forward_call(
                    self._adapt_method_to_listener(method),
                    self._make_call_handler(method),
                    self._make_multipart_handler(method),
                )
            else:
                table.forward_feed(self._adapt_method_to_listener(method), self._make_stream_handler(method))
        table.forward_call(self._adapt_method_to_listener(WHOAMI), self._handle_whoami)

    def register_local_method[ReplyT: Value](
        self, table: Table, method: Call[Empty, ReplyT], reply: Callable[[], Awaitable[ReplyT]]
    ) -> None:
        """Register a method that this gateway handles itself, for authorized callers."""

        async def handle(context: Context, request: Empty) -> ReplyT:
            user = self.authorize_request(method, context, b"").user
            if user is not None and user.stacks:
                get_stack_access_rule(method.name, user)
            return await reply()

        table.on_call(self._adapt_method_to_listener(method), handle)

    async def _handle_whoami(self, context: Context, body: bytes) -> bytes:
        """Return the caller's identity. Raises an error if the caller isn't authorized."""
        request = self.authorize_request(WHOAMI, context, body)
        if (user := request.user) is None:
            return encode(CallerInfo())
        key = user.public_key
        info = CallerInfo(name=user.name, role=user.role, stacks=user.stacks, ends_at=user.ends_at, public_key=key)
        if (session := request.session) is not None:
            info = replace(info, ends_at=min(user.ends_at, session.ends_at), session_id=session.id)
        return encode(info)

    def _adapt_method_to_listener[ForwardedT: (Call[Any, Any], Feed[Any, Any])](self, method: ForwardedT) -> ForwardedT:
        return open_to_users(method) if self._endpoint is calls.ListenerKind.REMOTE else method

    def authorize_request(self, method: AnyForwarded, context: Context, body: bytes) -> ProxiedApiRequest:
        """Authorize a request and attach the caller's identity to it. Raises an error if the request is denied."""
        decision = calls.authorize_call(
            method.name,
            method.roles,
            listener=self._endpoint,
            peer=_caller_to_principal(context.peer),
            stamp=_caller_to_principal(context.meta.caller) if context.meta.caller is not None else None,
            forwarded=context.meta.forwarded,
            policy=self._policy(),
        )
        if isinstance(decision, calls.Denied):
            raise decision.error
        if decision.forwarded:
            origin = RequestOrigin.MANAGER_GATEWAY
        elif self._endpoint is calls.ListenerKind.LOCAL or decision.user is not None:
            origin = RequestOrigin.USER
        else:
            origin = RequestOrigin.NODE if decision.principal.role else RequestOrigin.JOINER
        original_caller = (
            context.meta.caller if decision.forwarded and context.meta.caller is not None else context.peer
        )
        if decision.user is not None:
            credential = decision.credential if method.name in _NEEDING_CREDENTIAL else b""
            original_caller = Caller(addr=f"uid:{decision.user.name}", credential=credential)
            self._note_use(decision.user, decision.session)
        timeout_s = context.remaining_s if context.remaining_s is not None else self._request_timeout_s
        return ProxiedApiRequest(
            name=method.name,
            owner=method.owner,
            origin=origin,
            needs_leader=method.leader,
            may_repeat=isinstance(method, Feed) or method.idempotent or bool(context.meta.request_id),
            body=body,
            meta=Meta(
                caller=_build_forwarded_caller(decision.principal, original_caller),
                forwarded=decision.forwarded,
                cause=context.meta.cause,
                request_id=context.meta.request_id,
            ),
            deadline=self._clock.monotonic() + timeout_s,
            user=decision.user,
            credential=decision.credential,
            session=decision.session,
        )

    def _make_call_handler(self, method: Call[Any, Any]) -> RawCallHandler:
        async def handle(context: Context, body: bytes) -> bytes:
            request = self.authorize_request(method, context, body)
            with self._hold_share(method, request):
                if request.user is not None:
                    return await self._users.call(method, request, request.user)
                return await self._proxy.call(request)

        return handle

    def _make_multipart_handler(self, method: Call[Any, Any]) -> RawFeedHandler:
        async def handle(context: Context, body: bytes) -> AsyncIterator[bytes]:
            request = self.authorize_request(method, context, body)
            user = request.user
            stream = self._proxy.parts(request) if user is None else self._users.parts(method, request, user)
            with self._hold_share(method, request):
                async with aclosing(stream) as parts:
                    async for part in parts:
                        yield part

        return handle

    def _make_stream_handler(self, method: Feed[Any, Any]) -> RawFeedHandler:
        async def handle(context: Context, body: bytes) -> AsyncIterator[bytes]:
            request = self.authorize_request(method, context, body)
            user = request.user
            feed = self._proxy.feed(request) if user is None else self._users.feed(method, request, user)
            with self._hold_share(method, request):
                async with aclosing(feed) as items:
                    async for item in items:
                        if user is not None and (error := find_stream_error(request, self._policy())):
                            raise error
                        yield item

        return handle

    def _hold_share(self, method: AnyForwarded, request: ProxiedApiRequest) -> AbstractContextManager[None]:
        if request.origin is RequestOrigin.NODE:
            return nullcontext()
        assert request.meta.caller is not None, "an authorized request has a caller"
        users = (self._policy().users or {}).values() if request.meta.forwarded else filter(None, (request.user,))
        return self._proxy.shares.hold(method, request.meta.caller.addr, users)


def find_stream_error(request: ProxiedApiRequest, policy: calls.AuthorizationState) -> SwarmError | None:
    """Return the error that closes an open stream of a user.

    Each stream is checked separately, because it may share the dashboard process's connection.
    """
    user = request.user
    return None if user is None else calls.recheck_stream(request.name, user, request.credential, policy)


def _caller_to_principal(caller: Caller) -> calls.Principal:
    return calls.Principal(
        node_id=caller.node_id, role=caller.role, cluster_id=caller.cluster_id, public_key=caller.public_key
    )


def _build_forwarded_caller(identity: calls.Principal, original_caller: Caller) -> Caller:
    return Caller(
        node_id=identity.node_id,
        role=identity.role,
        cluster_id=identity.cluster_id,
        public_key=identity.public_key,
        addr=original_caller.addr,
        process=original_caller.process,
        account=original_caller.account,
        credential=original_caller.credential,
    )
