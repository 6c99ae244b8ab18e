"""Tests the issues of credentials and CA certificates that are about to expire."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmbus.kit.model.ids import ExtensionId, ResourceId
from swarmbus.kit.model.objects import Extension, Resource
from swarmbus.kit.model.security.certificates import parse_validity_period
from swarmbus.kit.model.security.users import KIND_SPEC, User, UserRole, encode_user_resource
from swarmbus.kit.state.transaction import build_update_op, create
from tests.support.fakes.pki import Authority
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
