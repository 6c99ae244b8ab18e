"""Tests for root CA rotation: a requested rotation starts once, nodes renew in batches, and invalid roots are rejected."""

from __future__ import annotations

import msgspec
import pytest
from cryptography.hazmat.primitives import serialization

from swarmbus.ca.core.issuance import RootCaMaterial
from swarmbus.ca.core.rotation import (
    BATCH_MAX,
    AbortRotation,
    ReplaceRotationKey,
    StartRotation,
    UseExternalCa,
    find_nodes_pending_rotation,
    get_rotation_request,
    get_signing_root_ca,
    plan_next_renewal_batch,
    plan_record_rotation_error,
    plan_rotation_abort,
    plan_rotation_completion,
    plan_rotation_start,
    plan_switch_to_external_ca,
)
from swarmbus.dispatcher.core.control.validate_root_ca import validate_root_ca
from swarmbus.kit.model.cluster_specs import CaConfig, ClusterSpec, ExternalCa
from swarmbus.kit.model.ids import ClusterId, NodeId
from swarmbus.kit.model.objects import Cluster, Node, NodeCertificate, RootCa
from swarmbus.kit.model.security.tokens import compute_root_ca_digest, parse_token
from swarmbus.kit.model.states import IssuanceState
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.transaction import Op, Transaction, create
from tests.support.fakes.pki import Authority

OLD = RootCa(ca_cert=b"old", ca_key=b"old key", digest=compute_root_ca_digest(b"old"))
NEW = RootCaMaterial(certificate=b"new", key=b"new key")
ISSUER = b"key of the new root"


def state_of(*objects: Cluster | Node) -> StoreState:
    state = StoreState()
    apply(state, tuple(create(item) for item in objects))
    return state


def apply(state: StoreState, ops: tuple[Op, ...]) -> None:
    result, _ = state.apply(Transaction(client="test", sequence=state.version + 1, at=1.0, ops=ops))
    assert result.conflict is None


def with_ca_settings(state: StoreState, **ca: object) -> Cluster:
    """Return the cluster with these CA settings."""
    assert state.cluster is not None
    spec = msgspec.structs.replace(state.cluster.spec, ca=CaConfig(**ca))  # type: ignore[arg-type]
    return msgspec.structs.replace(state.cluster, spec=spec)


def test_root_ca_rotation_starts_only_once_per_request() -> None:
    state = state_of(Cluster(id=ClusterId("c"), spec=ClusterSpec(), root_ca=OLD))
    assert get_rotation_request(with_ca_settings(state)) is None
    assert get_rotation_request(with_ca_settings(state, force_rotate=1)) == StartRotation()
    wanted = with_ca_settings(state, signing_ca_cert=b"new", signing_ca_key=b"new key")
    assert get_rotation_request(wanted) == StartRotation(root=NEW)
    assert get_rotation_request(with_ca_settings(state, signing_ca_cert=b"old")) is None, (
        "requesting the current root must not start a rotation"
    )
    apply(state, plan_rotation_start(wanted, NEW, b"crossed"))
    assert get_rotation_request(with_ca_settings(state)) is None, "changing another setting must not start a rotation"
    assert get_rotation_request(with_ca_settings(state, signing_ca_cert=b"new", signing_ca_key=b"new key")) is None
    assert get_rotation_request(
        with_ca_settings(state, signing_ca_cert=b"new", signing_ca_key=b"next key")
    ) == ReplaceRotationKey(key=b"next key")
    assert get_rotation_request(
        with_ca_settings(state, signing_ca_cert=b"third", signing_ca_key=b"k")
    ) == StartRotation(root=RootCaMaterial(certificate=b"third", key=b"k"))
    assert get_rotation_request(with_ca_settings(state, force_rotate=1)) == StartRotation()
    assert get_rotation_request(with_ca_settings(state, signing_ca_cert=b"old")) == AbortRotation()
    assert get_signing_root_ca(with_ca_settings(state)) == RootCaMaterial(
        certificate=b"new", key=b"new key", intermediates=b"crossed"
    )
    apply(state, plan_rotation_abort(with_ca_settings(state, force_rotate=7)))
    assert get_rotation_request(with_ca_settings(state, force_rotate=7)) is None, (
        "an aborted rotation must not restart automatically"
    )
    assert get_signing_root_ca(with_ca_settings(state)) == RootCaMaterial(certificate=b"old", key=b"old key")


def test_rotation_to_root_without_private_key_signs_through_external_ca() -> None:
    state = state_of(Cluster(id=ClusterId("c"), spec=ClusterSpec(), root_ca=OLD))
    signers = (ExternalCa(url="https://ca/", ca_cert=b"new"),)
    assert get_rotation_request(with_ca_settings(state, signing_ca_cert=b"new", external_cas=signers)) == StartRotation(
        root=RootCaMaterial(certificate=b"new")
    )
    certified = RootCaMaterial(certificate=b"new", key=b"signing key", intermediates=b"certified")
    apply(state, plan_rotation_start(with_ca_settings(state), certified, b"crossed"))
    assert get_signing_root_ca(with_ca_settings(state)).intermediates == b"certifiedcrossed"
    apply(state, plan_rotation_completion(with_ca_settings(state), bytes(16), bytes(16)))
    assert get_signing_root_ca(with_ca_settings(state)) == certified


def test_switch_to_external_ca_is_retried_until_it_replaces_root_ca_key() -> None:
    state = state_of(Cluster(id=ClusterId("c"), spec=ClusterSpec(), root_ca=OLD))
    wanted = {"signing_ca_cert": b"old", "external_cas": (ExternalCa(url="https://ca/", ca_cert=b"old"),)}
    assert get_rotation_request(with_ca_settings(state, **wanted)) == UseExternalCa()
    apply(state, plan_record_rotation_error(with_ca_settings(state), "nobody answers"))
    assert get_rotation_request(with_ca_settings(state, **wanted)) == UseExternalCa(), "the request must be retried"
    assert get_rotation_request(with_ca_settings(state, signing_ca_cert=b"old")) == AbortRotation(), (
        "restoring the old settings must abort the request"
    )
    apply(
        state,
        plan_switch_to_external_ca(
            with_ca_settings(state), RootCaMaterial(certificate=b"old", key=b"signing key", intermediates=b"certified")
        ),
    )
    assert get_rotation_request(with_ca_settings(state, **wanted)) is None


def test_root_rotation_renews_node_certificates_in_batches_and_then_replaces_join_tokens() -> None:
    nodes = [Node(id=NodeId(f"n{number:03}"), certificate=NodeCertificate(issuer=b"old")) for number in range(70)]
    state = state_of(Cluster(id=ClusterId("c"), root_ca=OLD), *nodes)
    apply(state, plan_rotation_start(with_ca_settings(state), NEW, b"crossed"))
    for expected in (BATCH_MAX, BATCH_MAX, 10, 0):
        ops = plan_next_renewal_batch(state, ISSUER)
        assert len(ops) == expected
        apply(state, ops)
    assert all(node.certificate.state is IssuanceState.ROTATE for node in state.nodes.values())
    assert len(find_nodes_pending_rotation(state, ISSUER)) == 70
    apply(state, plan_rotation_completion(with_ca_settings(state), bytes(16), bytes(range(16))))
    root = with_ca_settings(state).root_ca
    assert (root.ca_cert, root.ca_key, root.rotation) == (b"new", b"new key", None)
    assert parse_token(root.join_tokens.worker).digest == root.digest == compute_root_ca_digest(b"new")
    assert root.join_tokens.worker != root.join_tokens.manager


def key_of(authority: Authority) -> bytes:
    pem, pkcs8 = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8
    return authority.key.private_bytes(pem, pkcs8, serialization.NoEncryption())


CURRENT, FRESH, SHORT, LEAF = Authority(), Authority(), Authority(days=300), Authority(ca=False)


@pytest.mark.parametrize(
    ("certificate", "key", "reason"),
    [
        (b"", b"", ""),
        (CURRENT.pem, b"", ""),
        (FRESH.pem, key_of(FRESH), ""),
        (b"", key_of(FRESH), "without its certificate"),
        (b"junk", key_of(FRESH), "not a PEM certificate"),
        (FRESH.pem + CURRENT.pem, key_of(FRESH), "one certificate, but contains 2"),
        (FRESH.pem, b"", "is missing"),
        (FRESH.pem, b"junk", "not a PEM private key"),
        (FRESH.pem, key_of(SHORT), "does not match"),
        (SHORT.pem, key_of(SHORT), "less than a year"),
        (LEAF.pem, key_of(LEAF), "cannot sign"),
    ],
)
def test_invalid_root_is_rejected_with_reason(certificate: bytes, key: bytes, reason: str) -> None:
    problems = validate_root_ca(certificate, key, current=CURRENT.pem, now=SystemClock().wall(), signers=())
    if not reason:
        assert problems == ()
        return
    assert any(reason in problem.reason for problem in problems)
    assert not any("PRIVATE" in problem.value for problem in problems)
