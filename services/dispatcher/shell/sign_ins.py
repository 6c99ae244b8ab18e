"""Serves the methods for sign-in links and dashboard sessions. ``core.permissions.sign_ins`` makes the decisions."""

from __future__ import annotations

from swarmbus.dispatcher.core.permissions import sign_ins as rules
from swarmbus.dispatcher.shell.requests import RequestProcessor, empty_reply
from swarmbus.kit.bus.api import Context
from swarmbus.kit.messages import sign_ins as messages
from swarmbus.kit.model.security.sign_ins import CODE_BYTES, CODE_PREFIX, SESSION_ID_BYTES, LoginLink
from swarmbus.kit.model.security.users import TOKEN_BYTES, build_user_token


class SignInApi:
    def __init__(self, requests: RequestProcessor) -> None:
        self._requests = requests
        self._state = requests.state
        self._ids = requests.runtime.ids

    def serve(self) -> None:
        on = self._requests
        on.table.on_call(messages.CREATE_LINK, self._create_link)
        on.table.on_call(messages.REDEEM_LINK, self._redeem_link)
        on.table.on_call(messages.LIST_SESSIONS, self._list_sessions)
        on.table.on_call(messages.REVOKE_SESSIONS, self._revoke_sessions)
        on.write(messages.RECORD_USE, lambda use: rules.record_use(self._state, use.session_id, on.now()), empty_reply)

    def _identify(self, context: Context) -> rules.Requester:
        caller = context.caller
        return rules.identify_requester(self._state, caller.addr, caller.credential, self._requests.now())

    async def _create_link(self, context: Context, request: messages.CreateLinkRequest) -> LoginLink:
        on, code = self._requests, CODE_PREFIX + self._ids.generate_secret("link", CODE_BYTES).hex()
        _, link = await on.change_with_result(
            context, lambda: rules.create_link(self._state, self._identify(context), request.user, code, on.now())
        )
        return link

    async def _redeem_link(self, context: Context, request: messages.RedeemLinkRequest) -> messages.SessionToken:
        on, session_id = self._requests, self._ids.generate_secret("session", SESSION_ID_BYTES).hex()
        token = build_user_token(self._ids.generate_secret("token", TOKEN_BYTES))
        await on.change(context, lambda: rules.redeem_link(self._state, request, session_id, token, on.now()))
        return messages.SessionToken(token=token)

    async def _list_sessions(self, context: Context, request: messages.ListSessionsRequest) -> messages.SessionList:
        await self._requests.readable(stale=False, remaining_s=context.remaining_s)
        found = rules.list_sessions(self._state, self._identify(context), request.user, self._requests.now())
        return messages.SessionList(sessions=found)

    async def _revoke_sessions(self, context: Context, request: messages.RevokeSessionsRequest) -> messages.SessionList:
        on = self._requests
        await on.readable(stale=False)  # If nothing seems left to revoke, no write would detect a stale state.
        _, ended = await on.change_with_result(
            context, lambda: rules.revoke_sessions(self._state, self._identify(context), request, on.now())
        )
        return messages.SessionList(sessions=ended)
