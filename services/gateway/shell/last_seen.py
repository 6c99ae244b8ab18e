"""Records when each user and session was last active, so that an admin can find unused accounts.

The time is written to the user's record in the Raft store.

Invariants:

- The store is written rarely, regardless of how many requests a user makes.
- No request waits for the write.
- The write never recreates a user who was removed in the meantime.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from msgspec.structs import replace

from swarmbus.gateway.core.forwarding import RequestOrigin
from swarmbus.gateway.shell.proxy import ApiProxy, ProxiedApiRequest
from swarmbus.kit.bus.api import Caller, Meta
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.messages import extensions, sign_ins
from swarmbus.kit.messages.control import GetRequest
from swarmbus.kit.messages.method import Call
from swarmbus.kit.model.security.sign_ins import UserSession
from swarmbus.kit.model.security.users import (
    LAST_USED_INTERVAL_S,
    User,
    decode_user,
    encode_user_resource,
    estimate_issue_time,
    user_resource_name,
)
from swarmbus.kit.model.value import Value
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.wire.codec import decode, encode

LAST_SEEN_TIMEOUT_S = 10.0


class LastSeenTracker:
    def __init__(self, proxy: ApiProxy, clock: Clock, me: Caller) -> None:
        self._proxy = proxy
        self._clock = clock
        self._me = me
        self._recorded: dict[bytes | str, float] = {}
        """The last-active times that this manager recorded, by key or session ID, until the store has them."""
        self._waiting: asyncio.Queue[User | UserSession] = asyncio.Queue()

    def record(self, user: User, session: UserSession | None = None) -> None:
        """Record that a user made a request."""
        self._record(user.public_key, user)
        if session is not None:
            self._record(session.id, session)

    def _record(self, key: bytes | str, used: User | UserSession) -> None:
        now = self._clock.wall()
        if abs(now - max(used.used_at, self._recorded.get(key, 0.0))) >= LAST_USED_INTERVAL_S:
            self._recorded[key] = now
            self._waiting.put_nowait(used)

    async def write_loop(self) -> None:
        """Write the recorded times to the store.

        If a write fails, it is retried on the user's first request that is at least an hour later.
        """
        while True:
            used = await self._waiting.get()
            with suppress(SwarmError):
                if isinstance(used, User):
                    await self._store_last_seen_time(used)
                else:
                    await self._call_control_api(sign_ins.RECORD_USE, sign_ins.SessionUse(session_id=used.id))
            oldest = self._clock.wall() - LAST_USED_INTERVAL_S
            self._recorded = {key: at for key, at in self._recorded.items() if at > oldest}

    async def _store_last_seen_time(self, user: User) -> None:
        message = GetRequest(ref=user_resource_name(user.name))
        resource = (await self._call_control_api(extensions.GET_RESOURCE, message)).resource
        known = decode_user(resource)
        if known is None or known.public_key != user.public_key:
            return
        # Store the estimate, because this write replaces the time that it is based on.
        known = replace(known, issued_at=estimate_issue_time(known, resource.meta))
        payload = encode_user_resource(replace(known, used_at=self._recorded[user.public_key])).payload
        request = extensions.UpdateResourceRequest(
            resource_id=resource.id, version=resource.meta.version, spec=replace(resource.spec, payload=payload)
        )
        await self._call_control_api(extensions.UPDATE_RESOURCE, request)

    async def _call_control_api[RequestT: Value, ReplyT: Value](
        self, method: Call[RequestT, ReplyT], message: RequestT
    ) -> ReplyT:
        request = ProxiedApiRequest(
            name=method.name,
            owner=method.owner,
            origin=RequestOrigin.USER,
            needs_leader=method.leader,
            may_repeat=method.idempotent,
            body=encode(message),
            meta=Meta(caller=self._me),
            deadline=self._clock.monotonic() + LAST_SEEN_TIMEOUT_S,
        )
        return decode(method.reply, await self._proxy.call(request))
