"""Tests the issues of credentials and CA certificates that are about to expire."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.health.credentials import find_user_issues
from swarmbus.gateway.shell.last_seen import LastSeenTracker
from swarmbus.kit.model.ids import ExtensionId, ResourceId
from swarmbus.kit.model.objects import Extension, Meta, Resource
from swarmbus.kit.model.security.certificates import parse_validity_period
from swarmbus.kit.model.security.users import KIND_SPEC, User, UserRole, encode_user_resource
from swarmbus.kit.state.transaction import build_update_op, create
from tests.support.fakes.clock_and_ids import ManualClock
from tests.support.fakes.pki import Authority
from tests.support.running import run_async
from tests.support.simulated.convergence import MemorySwarm
from tests.unit.dispatcher.test_issues import DAY_S, issues, only_issue


@pytest.mark.parametrize(
    ("issued", "ends", "today", "is_used", "is_issue"),
    [
        pytest.param(0, 90, 70, True, False, id="valid"),
        pytest.param(0, 90, 77, True, True, id="rarely-used"),
        pytest.param(0, 90, 89, False, False, id="unused"),
        pytest.param(0, 90, 91, True, True, id="expired"),
        pytest.param(0, 90, 121, True, False, id="abandoned"),
        pytest.param(0, 1, 0.99, True, False, id="temporary"),
        pytest.param(80, 170, 89, True, False, id="renewed"),
        pytest.param(80, 87, 86.9, True, False, id="renewed-as-temporary"),
    ],
)
def test_expiring_credential_is_issue(issued: int, ends: int, today: float, is_used: bool, is_issue: bool) -> None:
    swarm = MemorySwarm(1)
    user = User(
        name="ci",
        role=UserRole.OPERATOR,
        public_key=bytes(32),
        stacks=("shop",),
        ends_at=swarm.now + ends * DAY_S,
        issued_at=issued and swarm.now + issued * DAY_S,
        used_at=swarm.now + 1 if is_used else 0.0,
    )
    swarm.write(create(Extension(id=ExtensionId("e"), spec=KIND_SPEC)))
    swarm.write(create(Resource(id=ResourceId("r"), spec=encode_user_resource(user))))
    found = [(each.kind, each.name, each.stack) for each in issues(swarm, now=swarm.now + today * DAY_S)]
    assert found == [("credential", "ci", "")] * is_issue


@pytest.mark.parametrize(("field", "remedy"), [("ca_cert", "rotate-ca`"), ("intermediates", "external CA")])
def test_expiring_ca_certificate_is_issue(field: str, remedy: str) -> None:
    swarm, pem = MemorySwarm(1), Authority(days=400).pem
    cluster, (_, expires_at) = swarm.state.cluster, parse_validity_period(pem)
    swarm.write(build_update_op(replace(cluster, root_ca=replace(cluster.root_ca, **{field: pem}))))
    assert not issues(swarm, now=expires_at - 15 * DAY_S)
    assert remedy in only_issue(swarm, now=expires_at - DAY_S).remedy


def build_earlier_record(ends: float, written: float, used: float) -> tuple[User, Resource]:
    """Return a user without ``issued_at``, who was created on day 1."""
    user = User(name="ci", role=UserRole.OPERATOR, public_key=bytes(32), ends_at=ends * DAY_S, used_at=used * DAY_S)
    meta = Meta(version=1, created_at=DAY_S, updated_at=written * DAY_S)
    return user, Resource(id=ResourceId("r"), meta=meta, spec=encode_user_resource(user))


def has_issue(resource: Resource, day: float) -> bool:
    return any(find_user_issues(SimpleNamespace(now=day * DAY_S, state=SimpleNamespace(resources={"r": resource}))))


@pytest.mark.parametrize(
    ("ends", "written", "used", "is_issue"),
    [
        pytest.param(51, 50, 49.5, False, id="renewed-daily"),
        pytest.param(51, 50.5, 50.5, False, id="renewed-daily-and-used"),
        pytest.param(57, 50, 49.5, False, id="renewed-weekly"),
        pytest.param(91, 90.5, 90.5, True, id="used-on-last-day"),
        pytest.param(170, 80, 70, True, id="renewed-for-90-days"),
        pytest.param(170, 167, 167, True, id="renewed-for-90-days-and-used"),
    ],
)
def test_missing_issue_time_is_estimated(ends: int, written: float, used: float, is_issue: bool) -> None:
    user, resource = build_earlier_record(ends, written, used)
    today = ends - 0.1
    assert has_issue(resource, today) == is_issue

    tracker = LastSeenTracker(None, ManualClock(wall=today * DAY_S), None)
    tracker._call_control_api = call = AsyncMock(return_value=SimpleNamespace(resource=resource))
    tracker.record(user)
    run_async(tracker._store_last_seen_time(user))
    meta = replace(resource.meta, updated_at=today * DAY_S)
    assert has_issue(replace(resource, meta=meta, spec=call.call_args.args[1].spec), today) == is_issue
