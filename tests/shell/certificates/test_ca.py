"""Tests the ca process over an in-memory bus: bootstrap, joining with tokens, renewal, rejections, and the stored
results.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import msgspec
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from examples.external_ca.signer import Authority
from swarmbus.ca.config import CaSettings
from swarmbus.ca.core.issuance import RootCaMaterial
from swarmbus.ca.shell.app import CaApp
from swarmbus.ca.shell.keystore import RootCaKeystore
from swarmbus.kit.bus.api import Caller, LocalAddress, Meta
from swarmbus.kit.bus.connection import Connection
from swarmbus.kit.bus.identity import Identity, save_key_and_certificate, save_root_certificates
from swarmbus.kit.bus.node_key import NodeKey, generate_key
from swarmbus.kit.errors import (
    AlreadyExists,
    FailedPrecondition,
    Internal,
    InvalidArgument,
    NotFound,
    PermissionDenied,
    SwarmError,
    Unavailable,
)
from swarmbus.kit.lifecycle.app import AppDependencies
from swarmbus.kit.messages import identity
from swarmbus.kit.messages.input_limits import RECORD_BYTES_MAX
from swarmbus.kit.messages.method import OPEN, Call, Owner
from swarmbus.kit.messages.supervise import BootstrapOptions, Facts, NodeReport
from swarmbus.kit.model.cluster_specs import CaConfig, ClusterSpec, ExternalCa
from swarmbus.kit.model.ids import ClusterId, NodeId
from swarmbus.kit.model.objects import Cluster, ManagerPeer, Node, RevokedCertificate, TokenLimits
from swarmbus.kit.model.security.tokens import build_join_token, compute_root_ca_digest, parse_token
from swarmbus.kit.model.states import Availability, IssuanceState, Role
from swarmbus.kit.runtime.clock import Clock, SystemClock
from swarmbus.kit.runtime.notifier import ChangeNotifier
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.kit.state.tables import encode_object
from swarmbus.kit.state.transaction import Transaction, build_update_op
from tests.support.fakes.clock_and_ids import SeededIds
from tests.support.fakes.memory_bus import MemoryBus, MemoryNetwork
from tests.support.fakes.one_member_store import OneMemberStore
from tests.support.inputs.odd_messages import NON_MANAGER_METHODS, MessageGenerator
from tests.support.running import run_async
from tests.support.third_party.signers import signing
from tests.support.waiting import eventually

CLUSTER = ClusterId("c" * 25)
FIRST = NodeId("f" * 25)


class FakeNode:
    """A fake supervisor connection."""

    def __init__(self, certificates: Path, bootstrap_settings: BootstrapOptions) -> None:
        self.facts = Facts(
            node_id=NodeId(""),
            cluster_id=ClusterId(""),
            role=Role.MANAGER,
            certificates_dir=str(certificates),
            founding=bootstrap_settings,
        )
        self._changes = ChangeNotifier()

    def set_identity(self, node: Identity) -> None:
        """Set the node's identity."""
        self.facts = msgspec.structs.replace(
            self.facts,
            node_id=NodeId(node.node_id),
            cluster_id=ClusterId(node.cluster_id),
            identity_serial=1,
            remote_addr="10.0.0.1:4242",
        )
        self._changes.notify_all()

    async def changes(self) -> AsyncIterator[Facts]:
        """Yield the facts when they change."""
        seen = self.facts
        while True:
            while self.facts is seen:
                await self._changes.wait()
            seen = self.facts
            yield seen

    async def report_lock(self, unlock_key: bytes, *, is_done: bool) -> None:
        """Ignore the report."""

    async def report_managers(self, managers: tuple[ManagerPeer, ...]) -> None:
        """Ignore the report."""

    async def report_node(self, report: NodeReport) -> None:
        """Ignore the report."""

    async def report_ready(self) -> None:
        """Ignore the report."""

    async def get_shutdown(self) -> None:
        """Return None, because the node isn't stopping."""


@dataclass
class CaHarness:
    """A running ca, its store, and a connection to it like the gateway's."""

    store: OneMemberStore
    node: FakeNode
    connection: Connection
    certificates: Path
    key: NodeKey

    async def bootstrap(self) -> Cluster:
        """Bootstrap, save the identity, and wait until the cluster is stored."""
        request = identity.Bootstrap(public_key=self.key.public, node_id=FIRST, cluster_id=CLUSTER)
        issued = await self.connection.call(identity.BOOTSTRAP, request)
        save_root_certificates(self.certificates, issued.roots)
        save_key_and_certificate(self.certificates, self.key, issued.certificate)
        self.node.set_identity(Identity(self.key, issued.certificate, issued.roots))
        await eventually(lambda: self.store.state.cluster is not None)
        await eventually(lambda: not (self.certificates / "swarm-root-ca.key").exists())
        return self.cluster

    @property
    def cluster(self) -> Cluster:
        """The cluster in the store."""
        assert self.store.state.cluster is not None
        return self.store.state.cluster

    async def issue(self, token: str, key: NodeKey, **more: str) -> identity.Issued:
        """Join as a host that authenticates with this key."""
        caller = Caller(addr="10.0.0.9", public_key=key.public)
        request = msgspec.structs.replace(identity.IssueRequest(token=token), **more)
        return await self.connection.call(identity.ISSUE, request, meta=Meta(caller=caller))

    async def renew(self, node_id: str, key: NodeKey) -> identity.Issued:
        """Renew as a node."""
        caller = Caller(node_id=node_id, role="swarm-worker", public_key=key.public)
        return await self.connection.call(identity.RENEW, identity.RenewRequest(), meta=Meta(caller=caller))

    def change(self, obj: Cluster | Node) -> None:
        """Write to the store directly, bypassing the ca."""
        transaction = Transaction(
            client="test", sequence=self.store.state.version + 1, at=1.0, ops=(build_update_op(obj),)
        )
        result, changes = self.store.state.apply(transaction)
        assert result.conflict is None
        self.store.record(changes)


class OffsetClock(SystemClock):
    """The system clock plus an offset that the test controls."""

    ahead_s = 0.0

    def wall(self) -> float:
        """Return the seconds since the epoch."""
        return super().wall() + self.ahead_s


@asynccontextmanager
async def running_ca(
    directory: Path, bootstrap_settings: BootstrapOptions | None = None, clock: Clock | None = None
) -> AsyncIterator[CaHarness]:
    network = MemoryNetwork()
    bus = MemoryBus(network, process="ca")
    settings = CaSettings(state_dir=directory)
    certificates = directory / "certificates"
    node = FakeNode(certificates, bootstrap_settings or BootstrapOptions())
    store = OneMemberStore()
    await store.open(bus, settings.socket("raft"))
    clock = clock or SystemClock()
    runtime = AppDependencies(process="ca", clock=clock, ids=SeededIds(1), rng=random.Random(1), bus=bus, node=node)
    app = CaApp(settings, runtime)
    client = MemoryBus(network, process="gateway")
    async with TaskOwner("test") as tasks:
        await app.start()
        serving = tasks.spawn("serve", app.serve())
        yield CaHarness(
            store, node, await client.dial(LocalAddress(path=settings.socket("ca"))), certificates, generate_key()
        )
        assert not serving.done(), serving.exception()
        await app.stop()
    await client.close()
    await bus.close()


def test_bootstrap_creates_cluster_and_removes_root_key_from_disk(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with running_ca(tmp_path) as ca:
            cluster = await ca.bootstrap()
            roots = (ca.certificates / "swarm-root-ca.crt").read_bytes()
            assert cluster.id == CLUSTER
            assert cluster.root_ca.ca_cert == roots
            assert b"PRIVATE KEY" in cluster.root_ca.ca_key
            assert cluster.root_ca.digest == compute_root_ca_digest(roots)
            tokens = {parse_token(cluster.root_ca.join_tokens.worker), parse_token(cluster.root_ca.join_tokens.manager)}
            assert len(tokens) == 2
            assert {token.digest for token in tokens} == {compute_root_ca_digest(roots)}
            node = ca.store.state.nodes[FIRST]
            assert node.role is node.spec.desired_role is Role.MANAGER
            assert node.certificate.state is IssuanceState.ISSUED
            assert node.certificate.public_key == ca.key.public
            assert node.remote_addr == "10.0.0.1:4242"

    run_async(scenario())


def test_repeated_bootstrap_keeps_same_root_ca(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with running_ca(tmp_path) as ca:
            request = identity.Bootstrap(public_key=ca.key.public, node_id=FIRST, cluster_id=CLUSTER)
            first = await ca.connection.call(identity.BOOTSTRAP, request)
            second = await ca.connection.call(identity.BOOTSTRAP, request)
            assert first.roots == second.roots
            assert (ca.certificates / "swarm-root-ca.key").stat().st_mode & 0o777 == 0o600

    run_async(scenario())


def test_bootstrap_is_rejected_when_node_has_identity(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with running_ca(tmp_path) as ca:
            await ca.bootstrap()
            request = identity.Bootstrap(public_key=ca.key.public, node_id=FIRST, cluster_id=CLUSTER)
            with pytest.raises(FailedPrecondition):
                await ca.connection.call(identity.BOOTSTRAP, request)

    run_async(scenario())


def test_join_token_determines_role_and_certificate_is_issued_for_connection_key(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with running_ca(tmp_path) as ca:
            tokens = (await ca.bootstrap()).root_ca.join_tokens
            for token, role in ((tokens.worker, Role.WORKER), (tokens.manager, Role.MANAGER)):
                key = generate_key()
                issued = await ca.issue(token, key, availability=Availability.DRAIN, remote_addr="10.0.0.9:4242")
                joined = Identity(key, issued.certificate, issued.roots)
                assert (joined.node_id, joined.cluster_id) == (issued.node_id, CLUSTER)
                assert joined.role == f"swarm-{role.value}"
                node = ca.store.state.nodes[issued.node_id]
                assert node.role is role
                assert node.spec.availability is Availability.DRAIN
                assert node.certificate.certificate == issued.certificate
                assert node.certificate.not_after == joined.not_after
                assert node.remote_addr == "10.0.0.9:4242"

    run_async(scenario())


def test_repeated_join_with_same_key_creates_one_node(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with running_ca(tmp_path) as ca:
            tokens = (await ca.bootstrap()).root_ca.join_tokens
            key = generate_key()
            first, second = await asyncio.gather(ca.issue(tokens.worker, key), ca.issue(tokens.worker, key))
            assert first == second
            assert len(ca.store.state.nodes) == 2
            with pytest.raises(AlreadyExists):
                await ca.issue(tokens.manager, key)
            with pytest.raises(InvalidArgument, match="valid join token"):
                await ca.issue("", key)

    run_async(scenario())


def test_invalid_join_token_is_rejected(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with running_ca(tmp_path) as ca:
            cluster = await ca.bootstrap()
            for token in ("", "SWMTKN-1", build_join_token(cluster.root_ca.digest, bytes(16))):
                with pytest.raises(InvalidArgument, match="valid join token"):
                    await ca.issue(token, generate_key())
            assert len(ca.store.state.nodes) == 1

    run_async(scenario())


def test_caller_without_authenticated_key_gets_no_certificate(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with running_ca(tmp_path) as ca:
            token = (await ca.bootstrap()).root_ca.join_tokens.worker
            with pytest.raises(PermissionDenied):
                await ca.connection.call(identity.ISSUE, identity.IssueRequest(token=token))

    run_async(scenario())


def test_renewed_certificate_has_current_role_of_node(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with running_ca(tmp_path) as ca:
            token = (await ca.bootstrap()).root_ca.join_tokens.worker
            key = generate_key()
            node_id = (await ca.issue(token, key)).node_id
            ca.change(msgspec.structs.replace(ca.store.state.nodes[node_id], role=Role.MANAGER))
            renewed = await ca.renew(node_id, key)
            assert Identity(key, renewed.certificate, renewed.roots).role == "swarm-manager"
            assert ca.store.state.nodes[node_id].certificate.role is Role.MANAGER

    run_async(scenario())


def test_follower_redirects_to_leader(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with running_ca(tmp_path) as ca:
            token = (await ca.bootstrap()).root_ca.join_tokens.worker
            ca.store.follow_leader(ManagerPeer(node_id=NodeId("l" * 25), addr="10.0.0.2:4242"))
            with pytest.raises(Unavailable) as caught:
                await ca.issue(token, generate_key())
            assert caught.value.details.leader_addr == "10.0.0.2:4242"
            ca.store.follow_leader(None)
            await eventually(lambda: ca.store.status.ready)

    run_async(scenario())


def test_node_gets_tls_certificate_until_removed(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with running_ca(tmp_path) as ca:
            cluster = await ca.bootstrap()
            key = generate_key()
            joined = await ca.issue(cluster.root_ca.join_tokens.worker, key)
            private = ec.generate_private_key(ec.SECP256R1())
            public = private.public_key().public_bytes(
                serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
            )
            caller = Caller(node_id=joined.node_id, role="swarm-worker", public_key=key.public)
            request = identity.IssueTlsRequest(public_key=public)
            issued = await ca.connection.call(identity.ISSUE_TLS, request, meta=Meta(caller=caller))
            certificate = x509.load_pem_x509_certificate(issued.certificate)
            certificate.verify_directly_issued_by(x509.load_pem_x509_certificate(cluster.root_ca.ca_cert))
            assert certificate.public_key() == private.public_key()
            names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
            assert names.get_values_for_type(x509.DNSName) == [joined.node_id]
            assert "OU=swarm-worker" in certificate.subject.rfc4514_string()
            assert issued.not_after - SystemClock().wall() <= 24 * 3600

            with pytest.raises(InvalidArgument, match="P-256"):
                await ca.connection.call(
                    identity.ISSUE_TLS, identity.IssueTlsRequest(public_key=b"no key"), meta=Meta(caller=caller)
                )
            unknown_caller = Caller(node_id="nobody", role="swarm-worker", public_key=generate_key().public)
            with pytest.raises(NotFound):
                await ca.connection.call(identity.ISSUE_TLS, request, meta=Meta(caller=unknown_caller))

    run_async(scenario())


def test_intermediate_certificate_from_external_ca_is_renewed_before_expiry(tmp_path: Path) -> None:
    async def scenario() -> None:
        authority, clock = Authority(tmp_path / "outside", days=30), OffsetClock()
        with signing(authority, tmp_path / "outside") as url:
            signer = ExternalCa(url=url, ca_cert=authority.pem)
            bootstrap_settings = BootstrapOptions(spec=ClusterSpec(ca=CaConfig(external_cas=(signer,))))
            (tmp_path / "run").mkdir()
            async with running_ca(tmp_path, bootstrap_settings, clock) as ca:
                first = (await ca.bootstrap()).root_ca
                assert first.ca_cert == authority.pem
                assert first.intermediates
                clock.ahead_s = 16 * 86_400
                ca.change(msgspec.structs.replace(ca.cluster, spec=ca.cluster.spec))
                await eventually(lambda: ca.cluster.root_ca.intermediates != first.intermediates)
                assert ca.cluster.root_ca.ca_key == first.ca_key, (
                    "the key must be unchanged, so that its certificates stay valid"
                )

    run_async(scenario())


def test_rotation_from_expired_root_fails_with_reason(tmp_path: Path) -> None:
    async def scenario() -> None:
        clock = OffsetClock()
        async with running_ca(tmp_path, clock=clock) as ca:
            cluster = await ca.bootstrap()
            clock.ahead_s = 21 * 366 * 86_400
            ca.change(msgspec.structs.replace(cluster, spec=ClusterSpec(ca=CaConfig(force_rotate=1))))
            await eventually(lambda: "expired" in ca.cluster.root_ca.problem)
            with pytest.raises(Unavailable, match="has expired"):
                await ca.issue(cluster.root_ca.join_tokens.worker, generate_key())

    run_async(scenario())


def test_switch_to_external_ca_removes_current_root_key(tmp_path: Path) -> None:
    async def scenario() -> None:
        outside = tmp_path / "outside"
        authority = Authority(outside, days=30)
        key = (outside / "root.key").read_bytes()
        (tmp_path / "run").mkdir()
        RootCaKeystore(tmp_path / "certificates").save(RootCaMaterial(certificate=authority.pem, key=key))
        async with running_ca(tmp_path) as ca:
            own = (await ca.bootstrap()).root_ca
            assert own.ca_key == key, "a user-supplied root must keep its key"
            with signing(authority, outside) as url:
                wanted = CaConfig(signing_ca_cert=own.ca_cert, external_cas=(ExternalCa(url=url, ca_cert=own.ca_cert),))
                ca.change(msgspec.structs.replace(ca.cluster, spec=ClusterSpec(ca=wanted)))
                await eventually(lambda: ca.cluster.root_ca.ca_key != own.ca_key)
            assert ca.cluster.root_ca.ca_cert == own.ca_cert
            joining = generate_key()
            issued = await ca.issue(own.join_tokens.worker, joining)
            assert Identity(joining, issued.certificate, own.ca_cert).role == "swarm-worker"

    run_async(scenario())


def test_fuzzed_node_messages_neither_crash_ca_nor_fill_store(tmp_path: Path) -> None:
    async def scenario() -> None:
        fuzzer = MessageGenerator(random.Random(1))
        async with running_ca(tmp_path) as ca:
            fuzzer.known = {"token": [(await ca.bootstrap()).root_ca.join_tokens.worker]}
            key = generate_key()
            issued = await ca.issue(str(fuzzer.known["token"][0]), key)
            member = Caller(node_id=issued.node_id, role="swarm-worker", public_key=key.public)
            for method in NON_MANAGER_METHODS:
                for number in range(12 if method.owner is Owner.CA else 0):
                    assert isinstance(method, Call)
                    unknown_caller = Caller(addr="10.0.0.9", public_key=generate_key().public)
                    caller = unknown_caller if method.roles == OPEN and number % 2 else member
                    message = fuzzer.generate(method.request, is_large=number % 3 == 0)
                    try:
                        await ca.connection.call(method, message, meta=Meta(caller=caller))
                    except Internal as error:
                        raise AssertionError(
                            f"{method.name} raised an internal error after {message!r:.300}"
                        ) from error
                    except SwarmError:
                        continue
                    assert max(len(encode_object(node)) for node in ca.store.state.nodes.values()) < RECORD_BYTES_MAX

    run_async(scenario())


def test_revoked_key_and_removed_node_get_no_certificate(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with running_ca(tmp_path) as ca:
            token, key = (await ca.bootstrap()).root_ca.join_tokens.worker, generate_key()
            node_id = (await ca.issue(token, key)).node_id
            revoked = RevokedCertificate(node_id=node_id, public_key=key.public, expires_at=1e12)
            ca.change(msgspec.structs.replace(ca.cluster, revoked=(revoked,)))
            meta = Meta(caller=Caller(node_id=node_id, role="swarm-worker", public_key=key.public))
            for method, request in (
                (identity.ISSUE, identity.IssueRequest(token=token)),
                (identity.RENEW, identity.RenewRequest()),
                (identity.RETURN, identity.ReturnRequest()),
                (identity.ISSUE_TLS, identity.IssueTlsRequest(public_key=b"")),
            ):
                with pytest.raises(PermissionDenied, match="removed"):
                    await ca.connection.call(method, request, meta=meta)
            with pytest.raises(NotFound):
                await ca.renew("g" * 25, generate_key())

    run_async(scenario())


def test_expired_node_renews_with_its_key_until_grace_period_ends(tmp_path: Path) -> None:
    async def scenario() -> None:
        clock, key = OffsetClock(), generate_key()
        async with running_ca(tmp_path, clock=clock) as ca:

            async def renew(key: NodeKey) -> identity.Issued:
                meta = Meta(caller=Caller(public_key=key.public))
                return await ca.connection.call(identity.RETURN, identity.ReturnRequest(), meta=meta)

            joined = await ca.issue((await ca.bootstrap()).root_ca.join_tokens.worker, key)
            clock.ahead_s = 100 * 86_400
            renewed = Identity(key, (await renew(key)).certificate, joined.roots)
            assert (renewed.node_id, renewed.role) == (joined.node_id, "swarm-worker")
            with pytest.raises(NotFound):
                await renew(generate_key())
            clock.ahead_s += (90 + 367) * 86_400
            with pytest.raises(PermissionDenied, match="expired more than"):
                await renew(key)

    run_async(scenario())


@pytest.mark.parametrize("last", ["worker", "raft member"])
def test_root_rotation_waits_for_every_node_and_then_replaces_limited_join_tokens(tmp_path: Path, last: str) -> None:
    async def scenario() -> None:
        async with running_ca(tmp_path) as ca:

            async def install(node_id: str, key: NodeKey) -> bytes:
                renewed = Identity(key, (await ca.renew(node_id, key)).certificate, old.ca_cert)
                assert renewed.not_after <= SystemClock().wall() + 7200
                request, meta = identity.InstalledRequest(issuer=renewed.issuer), Meta(caller=Caller(node_id=node_id))
                await ca.connection.call(identity.INSTALLED, request, meta=meta)
                return renewed.certificate

            old, key = (await ca.bootstrap()).root_ca, generate_key()
            worker = (await ca.issue(old.join_tokens.worker, key)).node_id
            ca.store.set_certificate(ca.store.state.nodes[FIRST].certificate.certificate)
            tokens = msgspec.structs.replace(old.join_tokens, manager_limits=TokenLimits(uses_left=1))
            spec = ClusterSpec(ca=CaConfig(force_rotate=1, node_cert_expiry_s=7200))
            root = msgspec.structs.replace(old, join_tokens=tokens)
            ca.change(msgspec.structs.replace(ca.cluster, spec=spec, root_ca=root, unlock_key=b"key"))
            await eventually(lambda: ca.store.state.nodes[worker].certificate.state is IssuanceState.ROTATE)

            certificate = await install(FIRST, ca.key)
            if last == "worker":
                ca.store.set_certificate(certificate)
            else:
                await install(worker, key)
            for _ in range(2):  # A renewal that the node hasn't confirmed doesn't count.
                await ca.renew(worker, key)
            assert ca.cluster.root_ca.ca_cert == old.ca_cert
            ca.store.set_certificate(certificate)
            certificate = await install(worker, key)
            await eventually(lambda: ca.cluster.root_ca.rotation is None)

            new = ca.cluster.root_ca
            assert Identity(key, certificate, new.ca_cert).node_id == worker
            assert (new.ca_key != old.ca_key, ca.cluster.unlock_key) == (True, b"key")
            every = (tokens.worker, tokens.manager, new.join_tokens.worker, new.join_tokens.manager)
            assert len({parse_token(token).secret for token in every}) == 4
            await ca.issue(new.join_tokens.manager, generate_key())
            with pytest.raises(InvalidArgument, match="usage limit"):
                await ca.issue(new.join_tokens.manager, generate_key())

    run_async(scenario())
