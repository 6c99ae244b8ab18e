"""Tracks the user accounts in this manager's Raft store, which determine who may use the remote API.

Users and their sessions are stored as resources. Only those are kept in memory, because other resources can be large.

Invariants:

- A user who was removed, has expired, or has other permissions is disconnected as soon as this manager detects it.
- While the store is unavailable, no user is recognized.
- A disconnected user isn't blocked permanently, because a wrong clock may have caused the expiry.
  ``core.authorization`` checks the user again on reconnect.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress

from swarmbus.gateway.core.authorization.calls import build_permissions_changed_error
from swarmbus.kit.bus.api import Listener
from swarmbus.kit.bus.reconnect import BackOff, SharedConnection
from swarmbus.kit.errors import SwarmError, Unauthenticated
from swarmbus.kit.messages import store
from swarmbus.kit.model.objects import Resource
from swarmbus.kit.model.security.sign_ins import SignIns, UserSession, decode_sign_ins
from swarmbus.kit.model.security.users import (
    User,
    decode_user,
)
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.notifier import ChangeNotifier, wait_at_most
from swarmbus.kit.state.tables import Table, decode_object
from swarmbus.kit.state.transaction import Action, StoredObjectChange

REFRESH_S = 60.0
"""The maximum interval between checks for expired users. The limit matters if the system clock is adjusted."""
DISCONNECT_DELAY_S = 0.1
"""The delay before a removed user is disconnected, so that users who remove themselves still get the reply.

During the delay, new requests from the user are already denied.
"""


class UserAccountCache:
    def __init__(self, raft: SharedConnection, clock: Clock) -> None:
        self._raft = raft
        self._clock = clock
        self.by_key: Mapping[bytes, User] | None = None
        """Users by public key and by token digest. None while the store is unavailable."""
        self.sessions: Mapping[bytes, UserSession] = {}
        self._changes = ChangeNotifier()
        self._log = Log("users")

    async def watch(self) -> None:
        back_off = BackOff()
        request = store.WatchRequest(tables=(Table.RESOURCE,))
        while True:
            with suppress(SwarmError):
                connection = await self._raft.get_connection()
                found: dict[str, User | SignIns] = {}
                async with connection.open(store.WATCH, request) as items:
                    async for item in items:
                        back_off.reset()
                        if item.reset:
                            found = {}
                        _apply_user_changes(found, item.changes)
                        if item.synced and (item.reset or item.changes or self.by_key is None):
                            self._index([found[key] for key in sorted(found)])
                            self._changes.notify_all()
            self.by_key = None
            await back_off.wait()

    async def disconnect_revoked(self, listener: Listener, recheck_streams: Callable[[], None] = lambda: None) -> None:
        """Close the connections of users who lost access or have other permissions.

        ``recheck_streams`` is called after each change or expiry, for the streams that share a local connection.
        """
        known: Mapping[bytes, User] = {}
        while True:
            now = self._clock.wall()
            users = known if self.by_key is None else self.by_key
            current = {key: user for key, user in users.items() if now < user.ends_at and key == user.public_key}
            for key, user in sorted(known.items()):
                if key not in current:
                    error = Unauthenticated(f"access for {user.name} was revoked or has expired")
                    self._log.info("disconnecting user whose access was revoked or has expired", user=user.name)
                    asyncio.get_running_loop().call_later(DISCONNECT_DELAY_S, listener.cut, key, error)
                elif not current[key].has_permissions_of(user):
                    # A later connection already has the new permissions, and closing it could lose a write's reply.
                    listener.cut_later(key, build_permissions_changed_error(user), DISCONNECT_DELAY_S)
            known = current
            recheck_streams()
            ends = (*(each.ends_at for each in current.values()), *(each.ends_at for each in self.sessions.values()))
            next_end_s = min((at - now for at in ends if at > now), default=REFRESH_S)
            await wait_at_most(min(next_end_s, REFRESH_S), self._changes)

    def _index(self, records: Sequence[User | SignIns]) -> None:
        """Index users by public key and by the digests of their token and sessions.

        These can share one mapping, because it is infeasible to create a key that equals a digest.
        """
        users = {each.name: each for each in records if isinstance(each, User)}
        sign_ins = (x for x in records if isinstance(x, SignIns) and x.user in users and x.belongs_to(users[x.user]))
        sessions = [(stored, users[each.user]) for each in sign_ins for stored in each.sessions]
        own = {key: user for user in users.values() for key in (user.public_key, user.token_digest) if key}
        self.sessions = {stored.digest: stored.session for stored, _ in sessions}
        self.by_key = {stored.digest: user for stored, user in sessions} | own


def _apply_user_changes(found: dict[str, User | SignIns], changes: Iterable[StoredObjectChange]) -> None:
    for change in changes:
        found.pop(change.id, None)
        if change.action is Action.REMOVE:
            continue
        resource = decode_object(Table.RESOURCE, change.object)
        if isinstance(resource, Resource) and (record := decode_user(resource) or decode_sign_ins(resource)):
            found[change.id] = record
