"""Decides who may create, redeem, list, and revoke sign-in links and sessions, and removes those that are invalid.

Invariants:

- Redeeming a link removes it in the write that adds the session, so concurrent attempts conflict and only one succeeds.
- A link that a session creates for its own user ends with that session, and so does the session that the link starts.
- A link for another user, and everything that descends from it, ends when its issuer is removed, renewed, demoted, or
  revoked. It outlasts an issuer who only signs out or expires, because admins invite their teammates that way.
- A user's record outlasts their links and sessions, because it also counts their recent links for the rate limit.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from msgspec.structs import replace

from swarmbus.dispatcher.core.base.records import RecordKind
from swarmbus.dispatcher.core.base.results import RequestResult
from swarmbus.dispatcher.core.planning.control_loop import AtomicWriteStep, Key, PlannerView, ReconcilePlan
from swarmbus.kit.errors import (
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    PermissionDenied,
    ResourceExhausted,
    Unauthenticated,
)
from swarmbus.kit.messages.sign_ins import RedeemLinkRequest, RevokeSessionsRequest
from swarmbus.kit.model.extensions import SIGN_INS_KIND
from swarmbus.kit.model.objects import Object, Resource
from swarmbus.kit.model.security.credential_text import redact_credentials
from swarmbus.kit.model.security.sign_ins import (
    DESCRIPTION_LENGTH_MAX,
    ISSUERS_MAX,
    LINK_TTL_S,
    LINKS_MAX,
    NEW_LINKS_MAX,
    SESSION_TTL_S,
    SESSIONS_MAX,
    Issuer,
    LoginLink,
    SignIns,
    StoredLink,
    StoredSession,
    UserSession,
    decode_sign_ins,
)
from swarmbus.kit.model.security.users import User, UserRole, decode_user, hash_token, parse_caller_name
from swarmbus.kit.model.value import Value
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.tables import Table
from swarmbus.kit.state.transaction import build_update_op, create
from swarmbus.kit.state.view import StoreView

SIGN_INS: Final = RecordKind(SIGN_INS_KIND, "sign-in links and dashboard sessions, by user", SignIns)
_INVALID_LINK: Final = (
    "this sign-in link has expired or was already used: create a new one with `swarmctl dashboard link`"
)


class Requester(Value):
    """The caller of a request. Without a user, it is a node's control socket."""

    user: User | None = None
    session: UserSession | None = None
    issuers: tuple[Issuer, ...] = ()

    def may_manage(self, name: str) -> bool:
        return self.user is None or self.user.role is UserRole.ADMIN or self.user.name == name


def identify_requester(view: StoreView, addr: str, credential: bytes, now: float) -> Requester:
    """Return the caller with this ``Caller.addr`` and ``Caller.credential``. Raises Unauthenticated.

    The gateway has checked the credential, but its state may predate a revocation.
    """
    if (name := parse_caller_name(addr)) is None:
        return Requester()
    if (user := _index_users(view).get(name)) is not None and now < user.ends_at and credential:
        if credential in {user.public_key, user.token_digest}:
            return Requester(user=user)
        for each in _read(view, user, now).sessions:
            if each.digest == credential:
                return Requester(user=user, session=each.session, issuers=each.issuers)
    raise Unauthenticated(f"access for {name} was revoked or has expired")


def create_link(
    view: StoreView, requester: Requester, name: str, code: str, now: float
) -> tuple[RequestResult, LoginLink]:
    """Return the write that stores a link for a user, or for the requester if ``name`` is empty."""
    own_name = "" if requester.user is None else requester.user.name
    if not (name or own_name):
        raise InvalidArgument.at("user", "is required, because this connection has no user")
    user = _find_managed_user(view, requester, name or own_name)
    if now >= user.ends_at:
        raise FailedPrecondition(f"access for {user.name} has expired: run `swarmctl user renew {user.name}`")
    issuers = _list_issuers(view, requester, user, now)
    link = StoredLink(digest=hash_token(code), issuers=issuers, ends_at=min(now + LINK_TTL_S, user.ends_at))
    if requester.session is not None and user.name == own_name:
        link = replace(link, ends_at=min(link.ends_at, requester.session.ends_at), parent_id=requester.session.id)
    record = _read(view, user, now)
    if requester.user is not None and requester.user.role is not UserRole.ADMIN:
        recent = [each for each in record.linked_at if now - each < LINK_TTL_S]
        if len(recent) >= NEW_LINKS_MAX:
            raise ResourceExhausted(f"{user.name} has created too many sign-in links: try again in 10 minutes")
        record = replace(record, linked_at=(*recent, now))
    result = _write(view, replace(record, links=(*record.links, link)[-LINKS_MAX:]))
    return result, LoginLink(code=code, user=user.name, ends_at=link.ends_at)


def _list_issuers(view: StoreView, requester: Requester, user: User, now: float) -> tuple[Issuer, ...]:
    """Return the issuers of a new link for a user."""
    if requester.user is None or requester.user.name == user.name:
        return requester.issuers
    if len(requester.issuers) >= ISSUERS_MAX:
        raise ResourceExhausted("this session descends from too many sign-in links: use `swarmctl dashboard link`")
    ids = [] if requester.session is None else [requester.session.id]
    for each in reversed(_read(view, requester.user, now).sessions):
        if each.session.id in ids and each.session.parent_id:
            ids.append(each.session.parent_id)
    issuer = Issuer(user=requester.user.name, user_key=requester.user.public_key, session_ids=tuple(ids))
    return (*requester.issuers, issuer)


def redeem_link(view: StoreView, request: RedeemLinkRequest, session_id: str, token: str, now: float) -> RequestResult:
    """Return the write that replaces a link with a session. Raises Unauthenticated."""
    digest = hash_token(request.code)
    for user in _index_users(view).values():
        record = _read(view, user, now)
        if (link := next((each for each in record.links if each.digest == digest), None)) is None:
            continue
        parent_ends = (each.session.ends_at for each in record.sessions if each.session.id == link.parent_id)
        session = UserSession(
            id=session_id,
            user=user.name,
            created_at=now,
            ends_at=min(now + SESSION_TTL_S, user.ends_at, *parent_ends),
            used_at=now,
            description=_sanitize(request.description),
            parent_id=link.parent_id,
            created_by=link.issuers[-1].user if link.issuers else "",
        )
        stored = StoredSession(digest=hash_token(token), session=session, issuers=link.issuers)
        sessions = (*_evict_session(record, link.parent_id), stored)
        return _write(view, replace(record, links=tuple(x for x in record.links if x is not link), sessions=sessions))
    raise Unauthenticated(_INVALID_LINK)


def list_sessions(view: StoreView, requester: Requester, name: str, now: float) -> tuple[UserSession, ...]:
    """Return a user's sessions, or every visible session if ``name`` is empty."""
    users = [_find_managed_user(view, requester, name)] if name else _index_users(view).values()
    visible = (user for user in users if requester.may_manage(user.name))
    return tuple(each.session for user in visible for each in _read(view, user, now).sessions)


def revoke_sessions(
    view: StoreView, requester: Requester, request: RevokeSessionsRequest, now: float
) -> tuple[RequestResult, tuple[UserSession, ...]]:
    """Return the write that revokes sessions, and the sessions that end."""
    if bool(request.session_id) is bool(request.user):
        raise InvalidArgument("specify either a session or a user")
    name = request.user or _find_session(view, requester, request.session_id, now).user
    owner = _find_managed_user(view, requester, name)
    is_sign_out = requester.session is not None and requester.session.id == request.session_id

    def is_revoked(issuer: Issuer) -> bool:
        return issuer.user == request.user or (request.session_id in issuer.session_ids and not is_sign_out)

    old = _read(view, owner, now)
    new = replace(old, links=(), sessions=())
    if request.session_id:
        others = tuple(each for each in old.sessions if each.session.id != request.session_id)
        new = _without_ended(_without_issued(replace(old, sessions=others), is_revoked), now)
    result, ended = _write(view, new), [each.session for each in old.sessions if each not in new.sessions]
    for record in (_read(view, each, now) for each in _index_users(view).values() if each.name != name):
        if (remaining := _without_issued(record, is_revoked)) != record:
            result = replace(result, ops=(*result.ops, *_write(view, remaining).ops))
            ended += (each.session for each in record.sessions if each not in remaining.sessions)
    return result, tuple(ended)


def record_use(view: StoreView, session_id: str, now: float) -> RequestResult:
    """Return the write that sets a session's last-used time. Raises NotFound."""
    session = _find_session(view, Requester(), session_id, now)
    record, used = _read(view, _index_users(view)[session.user], now), replace(session, used_at=now)
    sessions = tuple(replace(x, session=used) if x.session.id == session_id else x for x in record.sessions)
    return _write(view, replace(record, sessions=sessions))


def end_all_sessions(view: StoreView) -> list[Object]:
    """Return the records to write so that no user has a link or a session."""
    records = filter(None, map(decode_sign_ins, view.resources.values()))
    emptied = (replace(each, links=(), sessions=()) for each in records if each.links or each.sessions)
    return [SIGN_INS.build(view, each.user, each)[-1] for each in emptied]


def _index_users(view: StoreView) -> dict[str, User]:
    users = filter(None, map(decode_user, view.resources.values()))
    return {user.name: user for user in sorted(users, key=lambda each: each.name)}


def _find_managed_user(view: StoreView, requester: Requester, name: str) -> User:
    if not requester.may_manage(name):
        raise PermissionDenied("only admins can manage the sign-in links and sessions of other users")
    if (user := _index_users(view).get(name)) is None:
        raise NotFound(f"there is no user {name[:80]!r}")
    return user


def _find_session(view: StoreView, requester: Requester, session_id: str, now: float) -> UserSession:
    for session in list_sessions(view, requester, "", now):
        if session.id == session_id:
            return session
    raise NotFound(f"there is no session {redact_credentials(session_id[:80])!r}")


def _read(view: StoreView, user: User, now: float) -> SignIns:
    """Return a user's valid links and sessions."""
    record = SIGN_INS.read(view, user.name)
    if record is None or not record.belongs_to(user) or now >= user.ends_at:
        return SignIns(user=user.name, user_key=user.public_key)
    if any(each.issuers for each in record.links) or any(each.issuers for each in record.sessions):
        admins = {(each.name, each.public_key) for each in _index_users(view).values() if each.role is UserRole.ADMIN}
        record = _without_issued(record, lambda issuer: (issuer.user, issuer.user_key) not in admins)
    return _without_ended(record, now)


def _without_issued(record: SignIns, is_revoked: Callable[[Issuer], bool]) -> SignIns:
    links = tuple(each for each in record.links if not any(map(is_revoked, each.issuers)))
    return replace(
        record, links=links, sessions=tuple(x for x in record.sessions if not any(map(is_revoked, x.issuers)))
    )


def _without_ended(record: SignIns, now: float) -> SignIns:
    """Drop what has expired or lost its parent. One pass is enough, because a parent precedes its children."""
    parents, sessions = {""}, []
    for each in record.sessions:
        if now < each.session.ends_at and each.session.parent_id in parents:
            parents.add(each.session.id)
            sessions.append(each)
    links = tuple(each for each in record.links if now < each.ends_at and each.parent_id in parents)
    return replace(record, links=links, sessions=tuple(sessions))


def _evict_session(record: SignIns, parent_id: str) -> tuple[StoredSession, ...]:
    """At the limit, drop the least recently used session that no other depends on."""
    if len(record.sessions) < SESSIONS_MAX:
        return record.sessions
    parents = {parent_id, *(each.session.parent_id for each in record.sessions)}
    candidates = [each for each in record.sessions if each.session.id not in parents]
    if not candidates:
        raise ResourceExhausted(f"{record.user} has {SESSIONS_MAX} sessions: run `swarmctl dashboard revoke`")
    oldest = min(candidates, key=lambda each: each.session.used_at)
    return tuple(each for each in record.sessions if each is not oldest)


def _sanitize(description: str) -> str:
    """Return one short line of printable ASCII, because an unauthenticated browser supplies the text."""
    text = redact_credentials(description[: 4 * DESCRIPTION_LENGTH_MAX])
    return re.sub(r"[^!-~]+", " ", text).strip()[:DESCRIPTION_LENGTH_MAX]


def _write(view: StoreView, record: SignIns) -> RequestResult:
    if SIGN_INS.read(view, record.user) == record:
        return RequestResult(obj=SIGN_INS.find(view, record.user))
    *extension, resource = SIGN_INS.build(view, record.user, record)
    write = create if SIGN_INS.find(view, record.user) is None else build_update_op
    return RequestResult(ops=(*map(create, extension), write(resource)), obj=resource)


class SignInCleanupLoop:
    """Removes expired links and sessions, and the records of former users. The work queue has user names."""

    name = "sign-ins"
    tables = frozenset({Table.RESOURCE})

    def load(self, view: PlannerView) -> list[Key]:
        return [*filter(None, map(SIGN_INS.get_key, view.resources.values()))]

    def on_store_event(self, view: PlannerView, event: ObjectChangeEvent) -> Iterable[Key]:
        if isinstance(event.object, Resource) and decode_user(event.object):
            return self.load(view)  # The user may have issued the links of any other.
        name = SIGN_INS.get_key(event.object)
        return (name,) if name and SIGN_INS.find(view, name) else ()

    def plan(self, view: PlannerView, keys: Sequence[Key], now: float) -> ReconcilePlan:
        users, steps, wakes = _index_users(view), [], {}
        for key in keys:
            name = str(key)
            if (resource := SIGN_INS.find(view, name)) is None:
                continue
            if name not in users:
                steps.append(AtomicWriteStep(key=key, removes=(resource,)))
                continue
            valid = _read(view, users[name], now)
            if valid != decode_sign_ins(resource):
                steps.append(AtomicWriteStep(key=key, puts=SIGN_INS.build(view, name, valid)))
            if ends := [*(x.ends_at for x in valid.links), *(x.session.ends_at for x in valid.sessions)]:
                wakes[key] = min(ends)
        return ReconcilePlan(steps=steps, wakes=wakes)
