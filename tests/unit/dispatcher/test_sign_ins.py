"""The leader's rules for sign-in links and dashboard sessions."""

from __future__ import annotations

from itertools import count
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.base.results import RequestResult
from swarmbus.dispatcher.core.control.backup import objects_to_back_up
from swarmbus.dispatcher.core.permissions import sign_ins as rules
from swarmbus.dispatcher.core.permissions.reserved_hostnames import (
    ReservedHostnamesLoop,
    list_reserved_hostnames,
    read_reserved_ports,
)
from swarmbus.dispatcher.core.permissions.sign_ins import SIGN_INS, Requester, SignInCleanupLoop
from swarmbus.dispatcher.core.planning.pending_state import PendingState
from swarmbus.features.dashboard_access.core.service import SERVICE, Site, build_dashboard_spec
from swarmbus.kit.errors import FailedPrecondition, NotFound, PermissionDenied, ResourceExhausted, Unauthenticated
from swarmbus.kit.messages.sign_ins import RedeemLinkRequest, RevokeSessionsRequest
from swarmbus.kit.model.objects import Extension, Service
from swarmbus.kit.model.security.credential_text import redact_credentials
from swarmbus.kit.model.security.sign_ins import (
    CODE_PREFIX,
    LINK_TTL_S,
    LINKS_MAX,
    NEW_LINKS_MAX,
    SESSION_TTL_S,
    SESSIONS_MAX,
    decode_sign_ins,
    is_sign_ins_resource,
)
from swarmbus.kit.model.security.users import KIND_SPEC, User, UserRole, hash_token
from swarmbus.kit.state.redaction import without_secrets
from swarmbus.kit.state.transaction import Transaction, build_remove_op, build_update_op, create
from tests.support.components.user_requests import build_account, build_state, list_objects
from tests.support.simulated.convergence import MemorySwarm

ANA = User(name="ana", role=UserRole.OPERATOR, public_key=b"a" * 32, ends_at=4e9)
BO = replace(ANA, name="bo", public_key=b"b" * 32)
SOCKET = Requester()


class Cluster:
    """A leader's state. A session's ID is also its token."""

    def __init__(self, *users: User) -> None:
        self.state, self.now, self._numbers = build_state(*map(build_account, users or (ANA, BO))), 1000.0, count(1)

    def commit(self, result: RequestResult) -> bool:
        transaction = Transaction(client=f"c{next(self._numbers)}", sequence=1, at=self.now, ops=result.ops)
        return self.state.apply(transaction)[0].conflict is None

    def link(self, name: str = "ana", by: Requester = SOCKET) -> str:
        result, link = rules.create_link(self.state, by, name, f"{CODE_PREFIX}{next(self._numbers):040x}", self.now)
        assert self.commit(result)
        return link.code

    def redeem(self, code: str, description: str = "") -> str:
        token, request = f"s{next(self._numbers)}", RedeemLinkRequest(code=code, description=description)
        assert self.commit(rules.redeem_link(self.state, request, token, token, self.now))
        return token

    def identify(self, token: str) -> Requester:
        return rules.identify_requester(self.state, "uid:ana", hash_token(token), self.now)

    def revoke(self, by: Requester = SOCKET, **request: str) -> list[str]:
        result, ended = rules.revoke_sessions(self.state, by, RevokeSessionsRequest(**request), self.now)
        assert self.commit(result)
        return [each.id for each in ended]

    def list_ids(self, by: Requester = SOCKET, name: str = "") -> list[str]:
        return [each.id for each in rules.list_sessions(self.state, by, name, self.now)]


def test_concurrent_redemptions_of_link_conflict() -> None:
    cluster = Cluster()
    request = RedeemLinkRequest(code=cluster.link())
    attempts = [rules.redeem_link(cluster.state, request, each, each, cluster.now) for each in "xy"]
    assert list(map(cluster.commit, attempts)) == [True, False]
    with pytest.raises(Unauthenticated, match="already used"):
        cluster.redeem(request.code)


def test_link_and_session_expire() -> None:
    cluster = Cluster()
    token, code = cluster.redeem(cluster.link()), cluster.link()
    cluster.now += LINK_TTL_S
    with pytest.raises(Unauthenticated):
        cluster.redeem(code)
    assert cluster.list_ids() == [token]
    cluster.now += SESSION_TTL_S - LINK_TTL_S
    with pytest.raises(Unauthenticated):
        cluster.identify(token)


def test_session_ends_when_its_user_expires() -> None:
    cluster = Cluster(replace(ANA, ends_at=2000.0))
    assert cluster.identify(cluster.redeem(cluster.link())).session.ends_at == 2000.0
    cluster.now = 2000.0
    with pytest.raises(FailedPrecondition, match="user renew ana"):
        cluster.link()
    with pytest.raises(Unauthenticated):
        rules.identify_requester(cluster.state, "uid:ana", ANA.public_key, cluster.now)


def test_code_and_digest_are_not_tokens() -> None:
    cluster = Cluster()
    code = cluster.link()
    with pytest.raises(Unauthenticated):
        cluster.identify(code)
    with pytest.raises(Unauthenticated):
        cluster.redeem(hash_token(code).hex())
    with pytest.raises(Unauthenticated):
        rules.identify_requester(cluster.state, "uid:ana", b"", cluster.now)


def test_session_cannot_outlive_itself_through_links() -> None:
    cluster = Cluster()
    first, other = cluster.redeem(cluster.link()), cluster.redeem(cluster.link())
    cluster.now += 86400
    second = cluster.redeem(cluster.link("", cluster.identify(first)))
    third = cluster.redeem(cluster.link("ana", cluster.identify(second)))
    assert cluster.identify(third).session.ends_at == cluster.identify(first).session.ends_at
    pending = cluster.link("", cluster.identify(third))
    assert cluster.revoke(session_id=first) == [first, second, third]
    assert cluster.list_ids() == [other]
    with pytest.raises(Unauthenticated):
        cluster.redeem(pending)


def test_revoking_user_ends_sessions_and_links() -> None:
    cluster = Cluster()
    token, code = cluster.redeem(cluster.link()), cluster.link()
    assert cluster.revoke(user="ana") == [token]
    with pytest.raises(Unauthenticated):
        cluster.redeem(code)


def test_user_with_new_key_inherits_nothing() -> None:
    cluster = Cluster()
    token, code = cluster.redeem(cluster.link()), cluster.link()
    cluster.state = build_state(*list_objects(cluster.state), build_account(replace(ANA, public_key=b"n" * 32)))
    for attempt in (lambda: cluster.identify(token), lambda: cluster.redeem(code)):
        with pytest.raises(Unauthenticated):
            attempt()
    with pytest.raises(Unauthenticated):
        rules.identify_requester(cluster.state, "uid:ana", ANA.public_key, cluster.now)


def test_only_admins_manage_other_users_sessions() -> None:
    cluster, bo = Cluster(), Requester(user=BO)
    token, own = cluster.redeem(cluster.link()), cluster.redeem(cluster.link("", bo))
    assert cluster.list_ids(bo) == [own]
    for name in ("ana", "unknown"):
        with pytest.raises(PermissionDenied):
            cluster.link(name, bo)
        with pytest.raises(PermissionDenied):
            cluster.list_ids(bo, name)
        with pytest.raises(PermissionDenied):
            cluster.revoke(bo, user=name)
    with pytest.raises(NotFound):
        cluster.revoke(bo, session_id=token)
    assert cluster.revoke(Requester(user=replace(BO, role=UserRole.ADMIN)), session_id=token) == [token]


def test_oldest_link_and_least_recently_used_session_are_evicted() -> None:
    cluster = Cluster()
    tokens = [cluster.redeem(cluster.link()) for _ in range(SESSIONS_MAX)]
    assert cluster.commit(rules.record_use(cluster.state, tokens[0], cluster.now + 1))
    codes = [cluster.link() for _ in range(LINKS_MAX + 1)]
    with pytest.raises(Unauthenticated):
        cluster.redeem(codes[0])
    newest = cluster.redeem(codes[1])
    assert cluster.list_ids() == [tokens[0], *tokens[2:], newest]


def test_chain_of_sessions_is_limited() -> None:
    cluster, by = Cluster(), SOCKET
    for _ in range(SESSIONS_MAX):
        by = cluster.identify(cluster.redeem(cluster.link("ana", by)))
        cluster.now += LINK_TTL_S
    with pytest.raises(ResourceExhausted):
        cluster.redeem(cluster.link("ana", by))


def test_description_is_one_short_printable_line() -> None:
    cluster = Cluster()
    token = cluster.redeem(cluster.link(), "Fire\x1b\n\u202efox " + "x" * 1000)
    assert cluster.identify(token).session.description == "Fire fox " + "x" * 71


def test_sign_ins_are_hidden_from_backups_replies_and_logs() -> None:
    cluster = Cluster()
    code = cluster.link()
    groups = objects_to_back_up(cluster.state, cluster.state.take_snapshot())
    assert not [each for group in groups for each in group if is_sign_ins_resource(each)]
    assert without_secrets(SIGN_INS.find(cluster.state, "ana")).spec.payload == b""
    assert redact_credentials(f"https://a/#/login/{code}") == f"https://a/#/login/{CODE_PREFIX}[redacted]"


def test_cleanup_empties_expired_record_and_removes_that_of_former_user() -> None:
    cluster, loop = Cluster(), SignInCleanupLoop()
    cluster.link("ana")
    cluster.link("bo")
    view = PendingState(build_state(*(each for each in list_objects(cluster.state) if each.id != "user-bo")))
    plan = loop.plan(view, loop.load(view), cluster.now)
    assert [step.removes for step in plan.steps] == [(SIGN_INS.find(view, "bo"),)]
    (step,) = loop.plan(view, ["ana"], plan.wakes["ana"]).steps
    assert decode_sign_ins(step.puts[0]).links == ()


def test_token_of_local_dashboard_is_redacted() -> None:
    assert redact_credentials(f"Bearer SWMLOC-{'ab' * 32}") == "Bearer SWMLOC-[redacted]"


def test_user_cannot_cause_unlimited_writes() -> None:
    cluster, ana = Cluster(), Requester(user=ANA)
    for _ in range(NEW_LINKS_MAX):
        cluster.redeem(cluster.link("ana", ana))
        cluster.revoke(ana, user="ana")
    with pytest.raises(ResourceExhausted, match="too many"):
        cluster.link("ana", ana)
    assert not rules.revoke_sessions(cluster.state, ana, RevokeSessionsRequest(user="ana"), cluster.now)[0].ops
    cluster.link("ana", SOCKET)
    cluster.now += LINK_TTL_S
    cluster.link("ana", ana)


@pytest.mark.parametrize("hosts", [[], ["new.test"]], ids=["removed", "moved"])
def test_sessions_end_when_dashboard_leaves_its_hostname(hosts: list[str]) -> None:
    cluster = Cluster()

    def serve(*names: str) -> None:
        objects = [each for each in list_objects(cluster.state) if each.id != "dash" and "dash." not in each.id]
        objects += (Service(id="dash", spec=build_dashboard_spec(SERVICE, Site(x, secret="s"), "c", ())) for x in names)
        loop = ReservedHostnamesLoop()
        while steps := loop.plan(view := PendingState(build_state(*objects)), loop.load(view), cluster.now).steps:
            objects += steps[0].puts
        cluster.state = build_state(*objects)

    token = cluster.redeem(cluster.link())
    serve("old.test")
    assert cluster.list_ids() == [token]
    serve(*hosts)
    assert not cluster.list_ids()
    assert set(list_reserved_hostnames(cluster.state)) == {"old.test", *hosts}
    token = cluster.redeem(cluster.link())
    serve(*hosts)
    assert cluster.list_ids() == [token]


def test_sessions_end_when_dashboard_leaves_its_port() -> None:
    cluster = Cluster()
    for port, is_automatic, survives in ((8443, True, True), (8443, False, True), (9443, False, False)):
        token = cluster.redeem(cluster.link())
        spec = build_dashboard_spec(SERVICE, Site("old.test", port, "s", is_automatic), "c", ())
        objects = [*list_objects(cluster.state), Service(id="dash", spec=spec)]
        loop, view = ReservedHostnamesLoop(), PendingState(build_state(*objects))
        objects += (each for step in loop.plan(view, loop.load(view), cluster.now).steps for each in step.puts)
        cluster.state = build_state(*(each for each in objects if each.id != "dash"))
        assert (token in cluster.list_ids()) == survives
    assert read_reserved_ports(cluster.state) == {"old.test": {80, 443, 8443, 9443}}


ADMINS = (replace(ANA, role=UserRole.ADMIN), replace(BO, role=UserRole.ADMIN))


def invite() -> tuple[Cluster, str, str]:
    """Return a cluster in which a child of Ana's session signed in Bo, that session, and an unused link of Bo."""
    cluster = Cluster(*ADMINS)
    first = cluster.redeem(cluster.link())
    child = cluster.redeem(cluster.link(by=cluster.identify(first)))
    token = cluster.redeem(cluster.link("bo", cluster.identify(child)))
    bo = rules.identify_requester(cluster.state, "uid:bo", hash_token(token), cluster.now)
    assert bo.session.created_by == "ana"
    cluster.redeem(cluster.link("bo", bo))
    return cluster, first, cluster.link("bo", bo)


@pytest.mark.parametrize("signs_out_first", [False, True])
def test_revocation_ends_sessions_from_links_for_other_users(signs_out_first: bool) -> None:
    cluster, first, code = invite()
    unrelated = cluster.redeem(cluster.link("bo"))
    if signs_out_first:
        assert len(cluster.revoke(cluster.identify(first), session_id=first)) == len(cluster.revoke(user="ana")) == 2
    else:
        assert len(cluster.revoke(session_id=first)) == 4
    assert cluster.list_ids() == [unrelated]
    with pytest.raises(Unauthenticated):
        cluster.redeem(code)


@pytest.mark.parametrize("new", [None, ANA, replace(ADMINS[0], public_key=b"n" * 32)], ids=["rm", "demote", "renew"])
def test_sessions_end_with_admin_who_issued_their_link(new: User | None) -> None:
    cluster, loop = invite()[0], SignInCleanupLoop()
    old = cluster.state.resources["user-ana"]
    op = build_remove_op(old) if new is None else build_update_op(replace(old, spec=build_account(new).spec))
    assert cluster.commit(RequestResult(ops=(create(Extension(id="users", spec=KIND_SPEC)), op)))
    assert cluster.list_ids(name="bo") == []
    view = PendingState(cluster.state)
    keys = list(loop.on_store_event(view, Mock(object=old)))
    (step,) = (each for each in loop.plan(view, keys, cluster.now).steps if each.key == "bo")
    stored = decode_sign_ins(step.puts[-1])  # Gateways read the stored record.
    assert stored.sessions == stored.links == ()


def test_leader_removes_session_when_first_admin_in_chain_of_links_is_removed() -> None:
    cluster = Cluster(*ADMINS, replace(BO, name="cy", public_key=b"c" * 32))
    token = cluster.redeem(cluster.link("bo", Requester(user=ADMINS[0])))
    cluster.redeem(
        cluster.link("cy", rules.identify_requester(cluster.state, "uid:bo", hash_token(token), cluster.now))
    )
    swarm = MemorySwarm(0)
    swarm.now = cluster.now
    swarm.write(create(Extension(id="users", spec=KIND_SPEC)), *map(create, cluster.state.extensions.values()))
    swarm.write(*map(create, cluster.state.resources.values()))
    swarm.settle()
    assert SIGN_INS.read(swarm.state, "cy").sessions
    swarm.write(build_remove_op(swarm.state.resources["user-ana"]))
    swarm.settle()
    assert not SIGN_INS.read(swarm.state, "cy").sessions
