"""Rotates the root CA on the leader: starts the requested rotation, requests renewals from nodes, and completes it.

Runs as one task of the ca process. Invariants: all progress is in the store, so the next leader continues where this
one stopped, and a transaction that conflicts is planned again.
"""

from __future__ import annotations

from swarmbus.ca.config import CaSettings
from swarmbus.ca.core.issuance import RootCaMaterial
from swarmbus.ca.core.rotation import (
    AbortRotation,
    ReplaceRotationKey,
    RotationRequest,
    StartRotation,
    UseExternalCa,
    find_nodes_pending_rotation,
    get_root_trusted_by_all_nodes,
    get_rotation_request,
    get_signing_root_ca,
    plan_next_renewal_batch,
    plan_record_rotation_error,
    plan_rotation_abort,
    plan_rotation_completion,
    plan_rotation_key_swap,
    plan_rotation_start,
    plan_switch_to_external_ca,
)
from swarmbus.ca.shell.crypto import CaKeyOperations, get_issuer_certificate
from swarmbus.ca.shell.external_ca import ExternalCaClient, make_signing_key
from swarmbus.ca.shell.store import CaStore
from swarmbus.kit.errors import FailedPrecondition, SwarmError, Unavailable
from swarmbus.kit.lifecycle.app import AppDependencies
from swarmbus.kit.model.cluster_specs import ExternalCa
from swarmbus.kit.model.objects import Cluster
from swarmbus.kit.model.security.tokens import SECRET_BYTES
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.notifier import wait_at_most
from swarmbus.kit.state.transaction import Op
from swarmbus.kit.state.view import StoreView

TICK_S = 3.0
"""Minimum time between two batches of certificate renewal requests to nodes during a root rotation."""
IDLE_S = 60.0
EXTERNAL_RETRY_S = 10.0
"""Retry delay after the external CAs fail."""


class RootCaRotator:
    def __init__(
        self,
        settings: CaSettings,
        runtime: AppDependencies,
        store: CaStore,
        crypto: CaKeyOperations,
        external: ExternalCaClient,
    ) -> None:
        self._crypto = crypto
        self._settings = settings
        self._runtime = runtime
        self._store = store
        self._external = external
        self._requested_at = 0.0
        self._external_error: SwarmError | None = None
        self._external_failed_at = 0.0
        self._failed_signers: tuple[ExternalCa, ...] = ()
        self._log = Log("rotation")

    async def run(self) -> None:
        changed, last_error = self._store.changed, ""
        while True:
            changed.clear()
            wait_s = IDLE_S
            try:
                view = self._store.leader_view
                if view is not None and view.cluster is not None and await self._advance_rotation(view, view.cluster):
                    wait_s = TICK_S
                last_error = ""
            except SwarmError as error:
                # Log an error only when it changes, because an external CA can be down for days.
                if str(error) != last_error:
                    last_error = str(error)
                    self._log.warning("root CA rotation is blocked", cause=last_error)
                wait_s = TICK_S
            await wait_at_most(wait_s, changed)

    async def _advance_rotation(self, view: StoreView, cluster: Cluster) -> bool:
        """Advance the rotation by one step, and return whether one is in progress."""
        request = get_rotation_request(cluster)
        if request is not None:
            await self._apply_request(cluster, request)
            return True
        if cluster.root_ca.rotation is None:
            await self._renew_signing_certificate(cluster)
            return False
        root = get_signing_root_ca(cluster)
        issuer = self._crypto.key_of(root)
        if find_nodes_pending_rotation(view, issuer):
            await self._request_renewals(view, issuer)
        elif all(self._crypto.is_issued_by(member.certificate, root) for member in self._store.raft_members):
            secret = self._runtime.ids.generate_secret
            await self._commit(
                plan_rotation_completion(cluster, secret("token", SECRET_BYTES), secret("token", SECRET_BYTES))
            )
            self._log.info("root CA rotation completed", cluster=cluster.id)
        return True

    async def _request_renewals(self, view: StoreView, issuer: bytes) -> None:
        """Request certificate renewals from the next batch of nodes, at most once per ``TICK_S``."""
        now = self._runtime.clock.monotonic()
        ops = plan_next_renewal_batch(view, issuer)
        if not ops or (self._requested_at and now < self._requested_at + TICK_S):
            return
        self._requested_at = now
        await self._commit(ops)
        self._log.info(
            "certificate renewal requested from nodes",
            nodes=len(ops),
            behind=len(find_nodes_pending_rotation(view, issuer)),
        )

    async def _apply_request(self, cluster: Cluster, request: RotationRequest) -> None:
        match request:
            case StartRotation(root=wanted):
                now = self._runtime.clock.wall()
                root = wanted or self._crypto.make_root(now)
                if not root.key:
                    root = await self._request_external_certificate(cluster, root.certificate, make_signing_key())
                try:
                    cross_signed = self._crypto.cross_sign(get_root_trusted_by_all_nodes(cluster), root, now)
                except FailedPrecondition as error:
                    await self._record_rotation_error(cluster, error)
                    raise
                await self._commit(plan_rotation_start(cluster, root, cross_signed))
                self._requested_at = 0.0
                self._log.info("root CA rotation started", own_root=wanted is not None)
            case ReplaceRotationKey(key=key):
                await self._commit(plan_rotation_key_swap(cluster, key))
            case UseExternalCa():
                root = await self._request_external_certificate(cluster, cluster.root_ca.ca_cert, make_signing_key())
                await self._commit(plan_switch_to_external_ca(cluster, root))
                self._log.info("root CA key removed from the cluster")
            case AbortRotation():
                await self._commit(plan_rotation_abort(cluster))
                self._log.info("root CA rotation aborted")

    async def _request_external_certificate(self, cluster: Cluster, anchor: bytes, key: bytes) -> RootCaMaterial:
        """Request a certificate for a signing key from an external CA.

        A failure is recorded for users to see, and delays the next request to the same external CAs.
        """
        now_s = self._runtime.clock.monotonic()
        signers = cluster.spec.ca.external_cas
        is_delayed = signers == self._failed_signers and now_s < self._external_failed_at + EXTERNAL_RETRY_S
        if self._external_error is not None and is_delayed:
            raise self._external_error
        try:
            return await self._external.request_signing_certificate(
                signers,
                anchor=anchor,
                key=key,
                cluster_id=cluster.id,
                now=self._runtime.clock.wall(),
                client_issuer=get_root_trusted_by_all_nodes(cluster),
            )
        except (Unavailable, FailedPrecondition) as error:
            self._external_error, self._external_failed_at, self._failed_signers = error, now_s, signers
            await self._record_rotation_error(cluster, error)
            raise

    async def _renew_signing_certificate(self, cluster: Cluster) -> None:
        """Renew the signing key's certificate with the external CA in the second half of its lifetime."""
        root = get_root_trusted_by_all_nodes(cluster)
        if not root.intermediates:
            return
        certificate = get_issuer_certificate(root)
        not_before, not_after = (
            certificate.not_valid_before_utc.timestamp(),
            certificate.not_valid_after_utc.timestamp(),
        )
        if self._runtime.clock.wall() < (not_before + not_after) / 2:
            return
        await self._commit(
            plan_switch_to_external_ca(
                cluster, await self._request_external_certificate(cluster, root.certificate, root.key)
            )
        )
        self._log.info("signing certificate renewed by external CA")

    async def _record_rotation_error(self, cluster: Cluster, error: SwarmError) -> None:
        ops = plan_record_rotation_error(cluster, str(error))
        if ops:
            await self._commit(ops)

    async def _commit(self, ops: tuple[Op, ...]) -> None:
        await self._store.commit(ops, timeout_s=self._settings.issue_timeout_s)
