"""Sign-in links and the dashboard sessions that they start. Each user's are stored together in one resource.

Invariants:

- Only digests are stored, and only the leader computes them, so a caller can't choose one.
- A record is bound to its user's key. It grants nothing after the user is removed, renewed, or created again.
- A record that can't be decoded grants nothing.
"""

from __future__ import annotations

from swarmbus.kit.model.extensions import SIGN_INS_KIND
from swarmbus.kit.model.objects import Object, Resource
from swarmbus.kit.model.security.users import User
from swarmbus.kit.model.syntax.json_decoding import decode_json_or_none
from swarmbus.kit.model.value import Value

CODE_PREFIX = "SWMLNK-"
CODE_BYTES = 20
SESSION_ID_BYTES = 6
LINK_TTL_S = 600.0
SESSION_TTL_S = 30 * 86400.0
LINKS_MAX = 10
"""The limit on a user's unused links. A new link replaces the oldest."""
NEW_LINKS_MAX = 20
"""The limit on the links that a viewer or an operator creates within ``LINK_TTL_S``, because each is a Raft write."""
SESSIONS_MAX = 50
"""The limit on a user's sessions. A new session replaces the least recently used one."""
ISSUERS_MAX = 10
"""The limit on a chain of links, each of which was created for another user by the session of the one before."""
DESCRIPTION_LENGTH_MAX = 80


class LoginLink(Value):
    """A single-use code that starts a session. Anyone who has it can sign in as ``user``."""

    code: str
    user: str
    ends_at: float

    def build_url(self, origin: str) -> str:
        """Return the link for a dashboard. Browsers don't send the fragment, so the code is in no access log."""
        return f"{origin.rstrip('/')}/#/login/{self.code}"

    def __repr__(self) -> str:
        """Omit the code, because the representation may be logged."""
        return f"LoginLink({self.user!r})"


class UserSession(Value):
    """A browser that is signed in as a user."""

    id: str
    user: str
    created_at: float
    ends_at: float
    used_at: float
    """When the session was last active. It can lag by ``LAST_USED_INTERVAL_S``."""
    description: str = ""
    """The browser and its address, as reported at sign-in."""
    parent_id: str = ""
    """The session that created this session's link, if any. This session ends with it."""
    created_by: str = ""
    """The admin who created this session's link or its parent's, if that is another user."""


class Issuer(Value):
    """An admin who created a link for another user."""

    user: str
    user_key: bytes
    session_ids: tuple[str, ...] = ()
    """The session that created the link, and its parents."""


class StoredLink(Value):
    digest: bytes
    ends_at: float
    parent_id: str = ""
    issuers: tuple[Issuer, ...] = ()
    """The admins whose links led to this one, oldest first."""


class StoredSession(Value):
    digest: bytes
    session: UserSession
    issuers: tuple[Issuer, ...] = ()


class SignIns(Value):
    """A user's links and sessions, oldest first."""

    user: str
    user_key: bytes
    links: tuple[StoredLink, ...] = ()
    sessions: tuple[StoredSession, ...] = ()
    linked_at: tuple[float, ...] = ()
    """When the links that count toward ``NEW_LINKS_MAX`` were created, even if they were used or revoked."""

    def belongs_to(self, user: User) -> bool:
        return (self.user, self.user_key) == (user.name, user.public_key)


def is_sign_ins_resource(item: Object) -> bool:
    return isinstance(item, Resource) and item.spec.kind == SIGN_INS_KIND


def decode_sign_ins(resource: Resource) -> SignIns | None:
    """Decode a user's record. Return None for any other resource, or if this release can't decode it."""
    if not is_sign_ins_resource(resource):
        return None
    record = decode_json_or_none(resource.spec.payload, SignIns)
    return record if record is not None and resource.id == f"{SIGN_INS_KIND}:{record.user}" else None
