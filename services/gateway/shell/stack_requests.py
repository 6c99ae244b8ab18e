"""Handles requests from users whose access is limited to certain stacks.

``user_requests`` calls this module. ``core.authorization.stack_permissions`` has the rules, and this module loads the cluster state
that they need.

Invariants:

- No request or reply is forwarded without passing the rule for its method.
- An error never names an object that is hidden from the user.
"""

from __future__ import annotations

import dataclasses
from collections.abc import AsyncGenerator, Iterable
from contextlib import aclosing
from typing import Any, Protocol

from msgspec.structs import replace

from swarmbus.gateway.core.authorization.role_permissions import CHECKED_BY_LEADER
from swarmbus.gateway.core.authorization.stack_event_filter import StackEventFilter, filter_history
from swarmbus.gateway.core.authorization.stack_permissions import EVERYTHING, get_stack_access_rule
from swarmbus.gateway.core.authorization.stack_scope import ClusterObjectSnapshot, StackScope
from swarmbus.gateway.shell.proxy import ApiProxy, ProxiedApiRequest
from swarmbus.kit.errors import Cancelled, DeadlineExceeded, SwarmError, Unavailable
from swarmbus.kit.messages import control, diagnosis, networks, secrets_configs, volumes
from swarmbus.kit.messages.exec import Measure, OpenExec
from swarmbus.kit.messages.method import Call, Feed
from swarmbus.kit.model.security.users import User
from swarmbus.kit.model.value import Value
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.wire.codec import decode, decode_strict, encode

_LISTS: dict[str, Call[control.ListRequest, Any]] = {
    "services": control.LIST_SERVICES,
    "secrets": secrets_configs.LIST_SECRETS,
    "configs": secrets_configs.LIST_CONFIGS,
    "networks": networks.LIST_NETWORKS,
    "volumes": volumes.LIST_VOLUMES,
    "local_volumes": volumes.LIST_LOCAL_VOLUMES,
}
"""The method that loads each field of ``ClusterObjectSnapshot``."""
_FIELDS = {"local_volumes": "volumes"}
RECHECK_INTERVAL_S = 30.0
"""How often a stream checks that its services still belong to the user."""
QUERY_TIMEOUT_S = 10.0
"""The timeout for the gateway's own queries during a stream."""


class UserRequestOperations(Protocol):
    """The operations that ``user_requests`` provides for all users."""

    async def call_as_gateway[RequestT: Value, ReplyT: Value](
        self, method: Call[RequestT, ReplyT], message: RequestT, cause: ProxiedApiRequest
    ) -> ReplyT:
        """Make a call on the gateway's behalf, within the deadline of the user's request."""

    async def call_and_merge_parts[RequestT: Value, ReplyT: Value](
        self, method: Call[RequestT, ReplyT], request: ProxiedApiRequest
    ) -> ReplyT:
        """Return the complete reply, with its parts joined."""


class StackScopedRequestHandler:
    def __init__(self, proxy: ApiProxy, operators: UserRequestOperations, clock: Clock) -> None:
        self._proxy = proxy
        self._operators = operators
        self._clock = clock

    async def call(self, method: Call[Any, Any], request: ProxiedApiRequest, user: User) -> Value:
        """Return the reply, filtered for this user. Raises the SwarmError to send to the user."""
        rule = get_stack_access_rule(method.name, user)
        message = (decode_strict if method.is_write else decode)(method.request, request.body)
        bounds = await self.load_stack_scope(rule.reads, request, user, is_stale=getattr(message, "stale", False))
        prepared = dataclasses.replace(request, body=encode(rule.check(bounds, message)))
        try:
            reply = await self._operators.call_and_merge_parts(method, prepared)
        except SwarmError as error:
            masked = await self._mask_error(error, message, request, user)
            # Report the same error as for an object in another stack, so that the user can't tell the two apart.
            if method.name == diagnosis.HISTORY.name and masked is not error:
                masked = bounds.not_found_error("object", message.ref)
            raise masked from None
        if method.name == diagnosis.HISTORY.name:
            return filter_history(bounds, message.ref, reply)
        return rule.filter_reply(bounds, reply)  # type: ignore[no-any-return]

    async def feed(self, method: Feed[Any, Any], request: ProxiedApiRequest, user: User) -> AsyncGenerator[Value]:
        """Yield a stream's items, filtered for this user."""
        rule = get_stack_access_rule(method.name, user)
        message = decode_strict(method.request, request.body)
        changes = StackEventFilter(message) if isinstance(message, control.WatchObjects) else None
        bounds = await self.load_stack_scope(() if changes else rule.reads, request, user)
        if changes is None:
            prepared = dataclasses.replace(request, body=encode(rule.check(bounds, message)))
        else:
            prepared = dataclasses.replace(request, body=encode(changes.upstream_request))
        has_started, checked_at = False, self._clock.monotonic()
        try:
            async with aclosing(self._proxy.feed(prepared)) as items:
                async for item in items:
                    decoded = decode(method.item, item)
                    if changes is None:
                        if self._clock.monotonic() - checked_at >= RECHECK_INTERVAL_S and not _is_stats_stream(message):
                            await self._recheck_ownership(bounds, request, user)
                            checked_at = self._clock.monotonic()
                        yield rule.filter_reply(bounds, decoded)
                    elif has_started:
                        if (seen := changes.filter_events(decoded)) is not None:
                            yield seen
                    else:  # Load the state only now that the stream has started, so that no change is missed.
                        changes.start(await self.load_stack_scope(rule.reads, request, user, is_stale=True))
                        yield replace(decoded, events=())
                    has_started = True
        except SwarmError as error:
            raise await self._mask_error(
                error, message, self._with_new_deadline(request) if has_started else request, user
            ) from None

    async def _recheck_ownership(self, bounds: StackScope, request: ProxiedApiRequest, user: User) -> None:
        """Raise Unavailable if a service has left the user's stacks since the stream started.

        When the client retries, the new stream excludes that service. If the services can't be loaded, the stream
        continues.
        """
        try:
            now = await self.load_stack_scope(("services",), self._with_new_deadline(request), user, is_stale=True)
        except SwarmError:
            return
        if not bounds.own_services.keys().isdisjoint(each.id for each in now.others):
            raise Unavailable("a service was moved out of the stacks that you can access during the request: try again")

    def _with_new_deadline(self, request: ProxiedApiRequest) -> ProxiedApiRequest:
        """Return a copy of a stream's request with a new deadline, for the gateway's own queries.

        The original deadline applied only until the stream's first item.
        """
        return dataclasses.replace(request, deadline=self._clock.monotonic() + QUERY_TIMEOUT_S)

    async def _mask_error(
        self, error: SwarmError, message: Value, request: ProxiedApiRequest, user: User
    ) -> SwarmError:
        """Mask the names of hidden objects in an error."""
        if isinstance(error, Unavailable | DeadlineExceeded | Cancelled):
            return error  # These errors need no masking, because they reveal nothing about cluster objects.
        annotations = getattr(getattr(message, "spec", None), "annotations", None)
        # The leader's denial can name an object that this manager hasn't received yet.
        bounds = await self.load_stack_scope(EVERYTHING, request, user, is_stale=request.name not in CHECKED_BY_LEADER)
        return bounds.mask_names_in_error(error, "" if annotations is None else annotations.name)

    async def load_stack_scope(
        self, reads: Iterable[str], request: ProxiedApiRequest, user: User, *, is_stale: bool = False
    ) -> StackScope:
        """Load the cluster state that is needed to check a request."""
        wanted = control.ListRequest(stale=is_stale, bare=True)
        inventory = ClusterObjectSnapshot()
        for name in reads:
            if name != "tasks":
                reply = await self._operators.call_as_gateway(_LISTS[name], wanted, request)
                inventory = replace(inventory, **{name: getattr(reply, _FIELDS.get(name, name))})
        bounds = StackScope(user, inventory)
        if "tasks" not in reads or not bounds.own_services:
            return bounds
        filters = control.Filters(service_ids=tuple(bounds.own_services))
        found = await self._operators.call_as_gateway(control.LIST_TASKS, replace(wanted, filters=filters), request)
        return StackScope(user, replace(inventory, tasks=found.tasks))


def _is_stats_stream(message: Value) -> bool:
    """Return whether a stream reports only resource usage.

    These streams skip the periodic ownership check, because a dashboard opens hundreds of them.
    """
    return isinstance(message, OpenExec) and isinstance(message.act, Measure)
