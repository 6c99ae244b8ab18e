"""Tests certificate and chain verification, and a node's identity files."""

from __future__ import annotations

import random
import stat
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ed25519

from swarmbus.kit.bus import identity
from swarmbus.kit.bus.api import Caller
from swarmbus.kit.bus.identity import Identity, load_identity, save_key_and_certificate, save_root_certificates
from swarmbus.kit.bus.node_key import KEY_FILE, NodeKey, generate_key
from swarmbus.kit.errors import DataLoss, NotFound, PermissionDenied, SwarmError, Unauthenticated, Unavailable
from swarmbus.kit.messages.method import MANAGER, WORKER
from swarmbus.kit.runtime.clock import SystemClock
from tests.support.fakes.pki import CLUSTER, Authority

NOW = SystemClock().wall()
DAY_S = 86_400.0


@pytest.fixture(scope="module")
def authority() -> Authority:
    return Authority()


@pytest.fixture
def me(authority: Authority) -> Identity:
    return authority.manager()


def verification_error(me: Identity, certificate: bytes, key: bytes, now: float = NOW) -> SwarmError:
    with pytest.raises((Unauthenticated, PermissionDenied, Unavailable)) as caught:
        me.check(certificate, key, now=now)
    return caught.value


def test_identity_exposes_certificate_fields(authority: Authority) -> None:
    before = SystemClock().wall()
    me = authority.identity("n1", WORKER, "c1")
    after = SystemClock().wall()
    assert (me.node_id, me.role, me.cluster_id) == ("n1", WORKER, "c1")
    assert me.not_before < before
    assert int(before) + 90 * DAY_S <= me.not_after <= after + 90 * DAY_S


def test_valid_certificate_identifies_caller(authority: Authority, me: Identity) -> None:
    key = generate_key()
    certificate = authority.issue("w1", WORKER, public_key=key.public)
    found = me.check(certificate, key.public, now=NOW)
    expected = Caller(
        node_id="w1", role=WORKER, cluster_id=CLUSTER, public_key=key.public, certified_at=found.certified_at
    )
    assert found == expected
    assert 0 < found.certified_at < NOW
    assert me.check(certificate, key.public, now=NOW) == expected, "the cached result must be the same"
    assert Identity.key_in(certificate) == key.public


def test_certificate_validity_period_is_checked_even_when_verification_is_cached(
    authority: Authority, me: Identity
) -> None:
    key = generate_key()
    certificate = authority.issue(public_key=key.public, days=1)
    assert me.check(certificate, key.public, now=NOW).node_id
    late, early = (verification_error(me, certificate, key.public, NOW + days * DAY_S) for days in (2, -3))
    assert "expired" in str(late)
    assert "not valid yet" in str(early)
    assert me.check(certificate, key.public, now=NOW - 3 * DAY_S, grace_s=3 * DAY_S).node_id
    assert {type(late), type(early)} == {Unavailable}, "the error must be retryable, because clocks may be wrong"


def test_certificate_public_key_is_checked_even_when_verification_is_cached(authority: Authority, me: Identity) -> None:
    key = generate_key()
    certificate = authority.issue(public_key=key.public)
    me.check(certificate, key.public, now=NOW)
    assert "a different key" in str(verification_error(me, certificate, generate_key().public))


def test_chain_with_intermediate_is_accepted(authority: Authority, me: Identity) -> None:
    middle = Authority("middle", issuer=authority)
    key = generate_key()
    certificate = middle.issue("w1", public_key=key.public)
    assert me.check(certificate, key.public, now=NOW).node_id == "w1"
    leaf_only = certificate.replace(middle.pem, b"")
    assert "root" in str(verification_error(me, leaf_only, key.public))


def test_chain_is_rejected_when_intermediate_expires(authority: Authority, me: Identity) -> None:
    middle = Authority("middle", issuer=authority, days=5)
    key = generate_key()
    certificate = middle.issue("w1", public_key=key.public, days=90)
    assert "expired" in str(verification_error(me, certificate, key.public, NOW + 6 * DAY_S))


def test_certificate_is_rejected_when_its_issuer_may_not_sign_it(authority: Authority, me: Identity) -> None:
    key, last = generate_key(), Authority("last", issuer=authority, path_length=0)
    assert me.check(last.issue(public_key=key.public), key.public, now=NOW).node_id
    for issuer in (
        Authority("not a CA", issuer=authority, ca=False),
        Authority("too deep", issuer=last),
        Authority("signs only data", issuer=authority, extension=x509.KeyUsage(True, *[False] * 8)),
        Authority("restricted", issuer=authority, extension=x509.NameConstraints([x509.DNSName("a.test")], None)),
    ):
        assert "root" in str(verification_error(me, issuer.issue(public_key=key.public) + last.pem, key.public))


def test_ca_with_same_name_and_different_key_is_untrusted(me: Identity) -> None:
    untrusted_ca = Authority()
    key = generate_key()
    assert "root" in str(verification_error(me, untrusted_ca.issue(public_key=key.public), key.public))
    assert "root" in str(
        verification_error(me, untrusted_ca.issue(public_key=key.public) + untrusted_ca.pem, key.public)
    )


def test_long_or_circular_chain_is_rejected(authority: Authority, me: Identity) -> None:
    above: Authority = authority
    pems = b""
    for number in range(6):
        above = Authority(f"level-{number}", issuer=above)
        pems = above.pem + pems
    key = generate_key()
    leaf = above.issue("w1", public_key=key.public).replace(above.pem, b"")
    assert "root" in str(verification_error(me, leaf + pems, key.public))
    assert "too many" in str(verification_error(me, leaf + pems * 2, key.public))


def test_every_root_in_bundle_is_trusted(authority: Authority) -> None:
    second = Authority()
    key = generate_key()
    me = Identity(authority.manager().key, b"", authority.pem + second.pem)
    for issuer in (authority, second):
        assert me.check(issuer.issue(public_key=key.public), key.public, now=NOW).node_id == "node"


def test_certificate_from_other_cluster_is_rejected_unless_node_is_joining(authority: Authority, me: Identity) -> None:
    key = generate_key()
    certificate = authority.issue(cluster="cluster-2", public_key=key.public)
    assert isinstance(verification_error(me, certificate, key.public), PermissionDenied)
    assert Identity.joining(authority.pem).check(certificate, key.public, now=NOW).cluster_id == "cluster-2"


@pytest.mark.parametrize("subject", [("", WORKER, "c"), ("n", "", "c"), ("n", WORKER, "")])
def test_certificate_with_incomplete_subject_is_rejected(
    subject: tuple[str, str, str], authority: Authority, me: Identity
) -> None:
    key = generate_key()
    certificate = authority.issue(*subject, public_key=key.public)
    assert "must specify a node" in str(verification_error(me, certificate, key.public))


@pytest.mark.parametrize("junk", [b"", b"junk", b"-----BEGIN CERTIFICATE-----\n!!!\n-----END CERTIFICATE-----\n"])
def test_malformed_certificate_is_rejected(junk: bytes, me: Identity) -> None:
    assert isinstance(verification_error(me, junk, me.public_key), Unauthenticated)
    with pytest.raises(Unauthenticated):
        Identity.key_in(junk)


def test_mutated_certificates_raise_only_expected_errors(authority: Authority, me: Identity) -> None:
    seed = 7
    rng = random.Random(seed)
    key = generate_key()
    good = authority.issue("w1", public_key=key.public)
    for _ in range(300):
        bad = bytearray(good)
        for _ in range(rng.randint(1, 4)):
            bad[rng.randrange(30, len(bad) - 30)] = rng.choice(b"ABCDEFGHabcdefgh0123456789+/=\n")
        if bytes(bad) != good:
            try:
                caller = me.check(bytes(bad), key.public, now=NOW)
            except Unauthenticated, PermissionDenied:
                continue
            assert caller.node_id == "w1", f"seed {seed}: only a change that decodes to the same bytes may pass"


def test_certificate_with_wrong_key_type_is_rejected(me: Identity) -> None:
    assert isinstance(verification_error(me, me.roots, me.public_key), Unauthenticated)
    with pytest.raises(Unauthenticated, match="not an X25519 key"):
        Identity.key_in(me.roots)


def test_node_identity_is_rejected_when_certificate_does_not_match_key_or_root_ca(authority: Authority) -> None:
    with pytest.raises(DataLoss, match="does not belong to its key"):
        Identity(generate_key(), authority.issue(public_key=generate_key().public), authority.pem)
    with pytest.raises(DataLoss, match="not usable"):
        authority.identity(roots=Authority().pem)
    with pytest.raises(DataLoss, match="root bundle"):
        Identity.joining(b"junk")


def test_identity_accepts_expired_own_certificate_for_renewal(authority: Authority) -> None:
    assert authority.identity(days=-1).not_after < NOW


def test_identity_files_round_trip_with_correct_modes(authority: Authority, tmp_path: Path) -> None:
    directory = tmp_path / "certificates"
    me = authority.identity("n1", MANAGER)
    save_root_certificates(directory, me.roots)
    save_key_and_certificate(directory, me.key, me.certificate)
    again = load_identity(directory)
    assert (again.key, again.certificate, again.roots) == (me.key, me.certificate, me.roots)
    modes = {path.name: stat.S_IMODE(path.stat().st_mode) for path in directory.iterdir()}
    assert modes == {identity.ROOTS_FILE: 0o644, identity.CERTIFICATE_FILE: 0o644, KEY_FILE: 0o600}
    assert stat.S_IMODE(directory.stat().st_mode) == 0o755


@pytest.mark.parametrize("same_key", [True, False])
@pytest.mark.parametrize("steps", [1, 2, 3])
def test_interrupted_identity_update_leaves_matching_key_and_certificate(
    steps: int, same_key: bool, authority: Authority, tmp_path: Path
) -> None:
    old = authority.identity("n1")
    new = authority.identity("n1", MANAGER, key=old.key if same_key else None)
    save_root_certificates(tmp_path, old.roots)
    save_key_and_certificate(tmp_path, old.key, old.certificate)
    files = (identity.CERTIFICATE_FILE, KEY_FILE)
    before = {name: (tmp_path / name).read_bytes() for name in files}
    save_key_and_certificate(tmp_path, new.key, new.certificate)
    if steps < 3:
        (tmp_path / f".{identity.CERTIFICATE_FILE}").write_bytes(new.certificate)
        (tmp_path / identity.CERTIFICATE_FILE).write_bytes(before[identity.CERTIFICATE_FILE])
    if steps < 2:
        (tmp_path / KEY_FILE).write_bytes(before[KEY_FILE])
    expected = new if steps >= 2 or same_key else old
    for _ in range(2):
        found = load_identity(tmp_path)
        assert (found.role, found.public_key) == (expected.role, expected.public_key)


def test_load_identity_distinguishes_missing_and_corrupt_files(authority: Authority, tmp_path: Path) -> None:
    me = authority.identity("n1")
    with pytest.raises(NotFound, match=r"swarm-node\.key is missing"):
        load_identity(tmp_path)
    save_key_and_certificate(tmp_path, me.key, me.certificate)
    with pytest.raises(NotFound, match=r"swarm-root-ca\.crt is missing"):
        load_identity(tmp_path)
    save_root_certificates(tmp_path, me.roots)
    (tmp_path / KEY_FILE).write_bytes(b"junk")
    with pytest.raises(DataLoss, match="cannot be read as a key"):
        load_identity(tmp_path)
    other = ed25519.Ed25519PrivateKey.generate().private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    (tmp_path / KEY_FILE).write_bytes(other)
    with pytest.raises(DataLoss, match="does not contain an X25519 key"):
        load_identity(tmp_path)


def test_node_key_repr_hides_private_key() -> None:
    key = NodeKey(b"s" * 32, b"p" * 32)
    assert "ssss" not in repr(key)
