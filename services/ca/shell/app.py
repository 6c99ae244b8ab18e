"""The ca process: handles bootstrap, issue, renew, and unlock_key calls, and creates the cluster on its first manager.

Certificates are issued one at a time. For each one, the process reads up-to-date state from the cluster store, signs
the certificate, commits it to the store, and then responds.

Invariant: a node certificate is returned only after the store has recorded it. The first manager's certificate is the
exception, because the store can't run until that node has an identity.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from swarmbus.ca.config import CaSettings
from swarmbus.ca.core import issuance, policy
from swarmbus.ca.core.rotation import get_signing_root_ca
from swarmbus.ca.shell.bootstrap import ClusterBootstrapper
from swarmbus.ca.shell.certificate_orders import CertificateOrderLoop
from swarmbus.ca.shell.crypto import CRYPTO, CaKeyOperations, CertificateSigner, RootCaSigner, create_root_ca
from swarmbus.ca.shell.external_ca import ExternalCaClient, make_signing_key
from swarmbus.ca.shell.keystore import RootCaKeystore
from swarmbus.ca.shell.rotation import RootCaRotator
from swarmbus.ca.shell.store import CaStore, retry_on_conflict
from swarmbus.kit.bus.api import Context, Listener
from swarmbus.kit.bus.input_limits import InputLimitingMethodTable
from swarmbus.kit.errors import AlreadyExists, DeadlineExceeded, FailedPrecondition
from swarmbus.kit.lifecycle.app import AppDependencies
from swarmbus.kit.messages import identity
from swarmbus.kit.messages.method import Empty
from swarmbus.kit.model.cluster_specs import ClusterSpec
from swarmbus.kit.model.ids import ClusterId, NodeId
from swarmbus.kit.model.objects import Cluster, Node
from swarmbus.kit.model.security.unlock_key import format_unlock_key
from swarmbus.kit.model.states import Role
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.kit.state.view import StoreView


class CaApp:
    def __init__(self, settings: CaSettings, runtime: AppDependencies, *, crypto: CaKeyOperations = CRYPTO) -> None:
        self._crypto = crypto
        self._settings = settings
        self._runtime = runtime
        self._log = Log("ca")
        self._tasks = TaskOwner("ca")
        self._listener: Listener | None = None
        self._keystore = RootCaKeystore(settings.state_dir / "certificates")
        self._store = CaStore(runtime, settings.socket("raft"))
        self._bootstrapper = ClusterBootstrapper(settings, runtime, self._store, self._keystore)
        self._external = ExternalCaClient(settings.run_dir)
        self._rotation = RootCaRotator(settings, runtime, self._store, crypto, self._external)
        self._orders = CertificateOrderLoop(settings, runtime, self._store)
        self._signer: CertificateSigner | None = None
        self._issuance_lock = asyncio.Lock()

    # -- lifecycle

    async def start(self) -> None:
        table = InputLimitingMethodTable(self._runtime.clock)
        table.on_call(identity.BOOTSTRAP, self._bootstrap_root_ca)
        table.on_call(identity.ISSUE, self._issue_join_certificate)
        table.on_call(identity.RENEW, self._renew_certificate)
        table.on_call(identity.RETURN, self._renew_expired_certificate)
        table.on_call(identity.INSTALLED, self._record_installed_certificate)
        table.on_call(identity.ISSUE_TLS, self._issue_gateway_tls_certificate)
        table.on_call(identity.UNLOCK_KEY, self._get_unlock_key)
        self._listener = await self._runtime.bus.listen_local(self._settings.socket("ca"), table)

    async def serve(self) -> None:
        """Wait until the node has an identity, and then run the background tasks until canceled."""
        await self._wait_for_identity()
        self._store.start(self._tasks)
        self._tasks.spawn("founder", self._bootstrapper.run())
        self._tasks.spawn("rotation", self._rotation.run())
        self._tasks.spawn("certificates", self._orders.run())
        raise await self._tasks.failed()

    async def stop(self) -> None:
        """Wait for any issuance in progress, and then close."""
        if self._listener is not None:
            await self._listener.close(drain_s=self._settings.issue_timeout_s)
        await self._tasks.close()
        await self._store.close()

    async def _wait_for_identity(self) -> None:
        if self._runtime.node.facts.identity_serial:
            return
        async for facts in self._runtime.node.changes():
            if facts.identity_serial:
                return

    # -- calls

    async def _bootstrap_root_ca(self, context: Context, request: identity.Bootstrap) -> identity.Issued:
        """Create a new cluster's root CA and its first manager's certificate. A repeated call reuses the root."""
        if self._runtime.node.facts.identity_serial:
            raise FailedPrecondition("this node is already part of a cluster")
        now = self._runtime.clock.wall()
        root = self._keystore.load()
        if not (root.certificate and root.key):
            root = await self._create_initial_root_ca(root.key, request.cluster_id, now)
            self._keystore.save(root)
            self._log.info("root CA created", cluster=request.cluster_id)
        signed = RootCaSigner(root).sign(
            public_key=request.public_key,
            node_id=request.node_id,
            cluster_id=request.cluster_id,
            role=Role.MANAGER,
            validity_s=policy.certificate_validity_s(ClusterSpec(), self._settings.certificate_validity_max_s),
            now=now,
        )
        return _build_certificate_reply(
            request.cluster_id, root.certificate, signed.node_id, signed.role, signed.certificate
        )

    async def _create_initial_root_ca(self, key: bytes, cluster_id: ClusterId, now: float) -> issuance.RootCaMaterial:
        """Create a self-signed root CA or, if an external CA is configured, request a certificate for the signing key
        from it.

        If an interrupted earlier attempt left a ``key``, it is reused.
        """
        signers = self._runtime.node.facts.founding.spec.ca.external_cas
        if not signers:
            return create_root_ca(now, key)
        key = key or make_signing_key()
        return await self._external.request_signing_certificate(
            signers, anchor=signers[0].ca_cert, key=key, cluster_id=cluster_id, now=now
        )

    async def _issue_join_certificate(self, context: Context, request: identity.IssueRequest) -> identity.Issued:
        """Admit a node that presents a join token.

        A retry with the same public key returns the same node, and doesn't count as another use of the token.
        """
        return await retry_on_conflict("the cluster", lambda: self._admit_node(context, request))

    async def _admit_node(self, context: Context, request: identity.IssueRequest) -> identity.Issued:
        async with self._hold_issuance_lock() as cluster:
            role = policy.role_of_token(cluster, request.token)
            public_key = policy.get_public_key_to_certify(cluster, context.caller.public_key)
            view = await self._store.read_consistent_view()
            if (known := issuance.node_of_key(view, public_key)) is not None:
                return _reply_with_existing_certificate(cluster, known, role)
            policy.check_worker_limit(view, role)
            spent = policy.consume_join_token_use(cluster, role, self._runtime.clock.wall())
            signed = self._sign_node_certificate(cluster, NodeId(self._runtime.ids.new("node")), role, public_key)
            ops = issuance.plan_node_creation(
                signed, availability=request.availability, remote_addr=request.remote_addr, spent=spent
            )
            await self._store.commit(ops, timeout_s=self._settings.issue_timeout_s)
        self._log.info("node admitted to the cluster", joined=signed.node_id, role=role.value, addr=context.caller.addr)
        return _build_certificate_reply(cluster.id, cluster.root_ca.ca_cert, signed.node_id, role, signed.certificate)

    async def _renew_certificate(self, context: Context, request: identity.RenewRequest) -> identity.Issued:
        """Issue a new certificate for the key that the node authenticated with, using the node's current role in the
        store.
        """

        def find_node(view: StoreView, cluster: Cluster) -> Node:
            return policy.get_node_for_renewal(view, context.caller.node_id)

        return await self._reissue_node_certificate(context, request.remote_addr, find_node)

    async def _renew_expired_certificate(self, context: Context, request: identity.ReturnRequest) -> identity.Issued:
        """Issue a new certificate to a node that can authenticate only with its key, because its certificate has
        expired.
        """

        def find_node_by_key(view: StoreView, cluster: Cluster) -> Node:
            now, leader = self._runtime.clock.wall(), self._runtime.node.facts.node_id
            return policy.get_node_for_expired_renewal(view, cluster, context.caller.public_key, now, leader=leader)

        return await self._reissue_node_certificate(context, request.remote_addr, find_node_by_key)

    async def _reissue_node_certificate(
        self, context: Context, remote_addr: str, find: Callable[[StoreView, Cluster], Node]
    ) -> identity.Issued:
        async def attempt() -> identity.Issued:
            async with self._hold_issuance_lock() as cluster:
                public_key = policy.get_public_key_to_certify(cluster, context.caller.public_key)
                node = find(await self._store.read_consistent_view(), cluster)
                signed = self._sign_node_certificate(cluster, node.id, node.role, public_key)
                ops = issuance.plan_certificate_renewal(node, signed, remote_addr=remote_addr)
                await self._store.commit(ops, timeout_s=self._settings.issue_timeout_s)
            self._log.info("certificate renewed", renewed=node.id, role=node.role.value)
            return _build_certificate_reply(cluster.id, cluster.root_ca.ca_cert, node.id, node.role, signed.certificate)

        return await retry_on_conflict("the node", attempt)

    async def _record_installed_certificate(self, context: Context, request: identity.InstalledRequest) -> Empty:
        async def attempt() -> Empty:
            node = policy.get_node_for_renewal(await self._store.read_consistent_view(), context.caller.node_id)
            if ops := issuance.plan_record_installed_cert(node, request.issuer, request.remote_addr):
                await self._store.commit(ops, timeout_s=self._settings.issue_timeout_s)
            return Empty()

        return await retry_on_conflict("the node", attempt)

    async def _issue_gateway_tls_certificate(
        self, context: Context, request: identity.IssueTlsRequest
    ) -> identity.IssuedTls:
        """Certify a node's key for TLS between gateways.

        These certificates are short-lived and aren't recorded. A removed node can't obtain a new one.
        """
        async with self._hold_issuance_lock() as cluster:
            node = policy.get_node_for_renewal(await self._store.read_consistent_view(), context.caller.node_id)
            policy.get_public_key_to_certify(cluster, context.caller.public_key)
            signed = self._get_signer(cluster).sign_tls(
                public_key=request.public_key,
                node_id=node.id,
                cluster_id=cluster.id,
                role=node.role,
                validity_s=policy.tls_validity_s(cluster.spec, self._settings.certificate_validity_max_s),
                now=self._runtime.clock.wall(),
            )
        self._log.debug("TLS certificate issued", certified=node.id)
        return identity.IssuedTls(
            certificate=signed.certificate, roots=cluster.root_ca.ca_cert, not_after=signed.not_after
        )

    async def _get_unlock_key(self, context: Context, request: identity.UnlockKeyRequest) -> identity.UnlockKeyReply:
        cluster = policy.require_cluster(await self._store.read_consistent_view())
        return identity.UnlockKeyReply(unlock_key=format_unlock_key(cluster.unlock_key))

    # -- certificate issuance steps

    @asynccontextmanager
    async def _hold_issuance_lock(self) -> AsyncIterator[Cluster]:
        """Serialize issuances and apply their timeout. Yields the current cluster."""
        try:
            async with asyncio.timeout(self._settings.issue_timeout_s), self._issuance_lock:
                yield policy.require_cluster(await self._store.read_consistent_view())
        except TimeoutError:
            raise DeadlineExceeded("timed out waiting for the cluster CA to issue the node certificate") from None

    def _sign_node_certificate(
        self, cluster: Cluster, node_id: NodeId, role: Role, public_key: bytes
    ) -> issuance.SignedNodeCertificate:
        return self._get_signer(cluster).sign(
            public_key=public_key,
            node_id=node_id,
            cluster_id=cluster.id,
            role=role,
            validity_s=policy.certificate_validity_s(cluster.spec, self._settings.certificate_validity_max_s),
            now=self._runtime.clock.wall(),
        )

    def _get_signer(self, cluster: Cluster) -> CertificateSigner:
        root = get_signing_root_ca(cluster)
        if self._signer is None or self._signer.root != root:
            self._signer = self._crypto.signer(root)
        return self._signer


def _reply_with_existing_certificate(cluster: Cluster, node: Node, role: Role) -> identity.Issued:
    if node.certificate.role is not role:
        raise AlreadyExists(f"this key already belongs to node {node.id}, a {node.certificate.role.value}")
    return _build_certificate_reply(cluster.id, cluster.root_ca.ca_cert, node.id, role, node.certificate.certificate)


def _build_certificate_reply(
    cluster_id: ClusterId, roots: bytes, node_id: NodeId, role: Role, certificate: bytes
) -> identity.Issued:
    return identity.Issued(node_id=node_id, cluster_id=cluster_id, role=role, certificate=certificate, roots=roots)
