"""The client API for sign-in links and dashboard sessions."""

from __future__ import annotations

from contextlib import suppress

from swarmbus.client.connection import IN_NAME_OF, ControlConnection, RetryBudget
from swarmbus.kit.errors import SwarmError, Unauthenticated, Unavailable
from swarmbus.kit.messages import sign_ins
from swarmbus.kit.messages.control import WHOAMI
from swarmbus.kit.messages.method import Empty
from swarmbus.kit.model.security.sign_ins import DESCRIPTION_LENGTH_MAX, LoginLink, UserSession
from swarmbus.kit.model.security.users import hash_token

REPLICATION_TIMEOUT_S = 3.0


class Sessions:
    """Signs users in to the dashboard. Available as ``client.sessions``.

    Admins manage every user's sessions. Other users manage only their own. A write whose reply is lost raises an error,
    because only that reply has the new code or token.
    """

    def __init__(self, connection: ControlConnection) -> None:
        self._connection = connection

    async def create_link(self, user: str | None = None) -> LoginLink:
        """Return a single-use code that signs in a user, by default the caller, within 10 minutes.

        If the caller is a session of that user, the link and its session end with the caller.
        """
        return await self._connection.call(sign_ins.CREATE_LINK, sign_ins.CreateLinkRequest(user=user or ""))

    async def redeem(self, code: str, description: str = "") -> str:
        """Use up a code, and return the new session's token. Raises Unauthenticated if the code isn't valid."""
        request = sign_ins.RedeemLinkRequest(code=code, description=description[: 4 * DESCRIPTION_LENGTH_MAX])
        token = (await self._connection.call(sign_ins.REDEEM_LINK, request)).token
        if self._connection.remote is None:
            with suppress(SwarmError):  # The code is used up, so the token must be returned in any case.
                await self._wait_until_accepted(token)
        return token

    async def list(self, user: str | None = None) -> tuple[UserSession, ...]:
        """Return a user's sessions, or by default every visible session."""
        request = sign_ins.ListSessionsRequest(user=user or "")
        return (await self._connection.call(sign_ins.LIST_SESSIONS, request)).sessions

    async def revoke(self, session_id: str) -> tuple[UserSession, ...]:
        """End a session and those that its links started, and return them all. Raises NotFound."""
        request = sign_ins.RevokeSessionsRequest(session_id=session_id)
        return (await self._connection.call(sign_ins.REVOKE_SESSIONS, request)).sessions

    async def revoke_all(self, user: str) -> tuple[UserSession, ...]:
        """End all of a user's sessions and unused links, and return the sessions. Raises NotFound."""
        request = sign_ins.RevokeSessionsRequest(user=user)
        return (await self._connection.call(sign_ins.REVOKE_SESSIONS, request)).sessions

    async def _wait_until_accepted(self, token: str) -> None:
        """Wait until a new session has been replicated to this manager, which would otherwise reject its first use."""
        budget, previous = RetryBudget(self._connection, REPLICATION_TIMEOUT_S), IN_NAME_OF.set(hash_token(token))
        try:
            while True:
                try:
                    await self._connection.call(WHOAMI, Empty())
                except Unauthenticated as error:
                    await budget.wait(Unavailable(error.message))
                else:
                    return
        finally:
            IN_NAME_OF.reset(previous)
