"""Messages that create and redeem sign-in links, and list and revoke dashboard sessions.

Admins manage every user's sessions. Other users manage only their own.
"""

from __future__ import annotations

from swarmbus.kit.messages.idempotency import Order
from swarmbus.kit.messages.method import Empty, declare_user_list, declare_user_write
from swarmbus.kit.model.security.sign_ins import LoginLink, UserSession
from swarmbus.kit.model.value import Value


class CreateLinkRequest(Order):
    """Create a sign-in link for a user, or for the caller if ``user`` is empty."""

    user: str = ""


class RedeemLinkRequest(Order):
    """Use up a link's code, and start a session."""

    code: str
    description: str = ""


class SessionToken(Value):
    """The only copy of a new session's bearer token."""

    token: str


class ListSessionsRequest(Value):
    """List a user's sessions. If ``user`` is empty, list every visible session."""

    user: str = ""


class SessionList(Value):
    """Sessions, sorted by user and age."""

    sessions: tuple[UserSession, ...] = ()


class RevokeSessionsRequest(Order):
    """End a session and those derived from it, or with ``user``, all of a user's sessions and links."""

    session_id: str = ""
    user: str = ""


class SessionUse(Order):
    """A gateway's report that a session is active."""

    session_id: str


CREATE_LINK = declare_user_write("control.create_sign_in_link", CreateLinkRequest, LoginLink)
REDEEM_LINK = declare_user_write("control.redeem_sign_in_link", RedeemLinkRequest, SessionToken)
LIST_SESSIONS = declare_user_list("control.list_user_sessions", ListSessionsRequest, SessionList)
REVOKE_SESSIONS = declare_user_write("control.revoke_user_sessions", RevokeSessionsRequest, SessionList)
RECORD_USE = declare_user_write("control.record_session_use", SessionUse, Empty)
USER_METHODS = (CREATE_LINK, REDEEM_LINK, LIST_SESSIONS, REVOKE_SESSIONS)
"""The methods that every user may call. The leader checks the caller's credential again, and authorizes them."""
