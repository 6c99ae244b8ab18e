"""Renews the node's certificate before it expires, and installs the cluster's current root certificates.

Each new identity is passed to the node through the ``adopt`` callback.

Invariants: a certificate is reported to the cluster as installed only after it is on disk and in use. If the cluster
permanently rejects this node, the node exits with the cluster's error message.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable

from swarmbus.kit import errors
from swarmbus.kit.bus.identity import Identity
from swarmbus.kit.messages.supervise import NodeReport
from swarmbus.kit.model.backoff import back_off_s
from swarmbus.kit.model.states import Role
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.notifier import wait_at_most
from swarmbus.supervisor.core.renewal import CertificateRenewalSchedule, CurrentCertificate
from swarmbus.supervisor.shell.enrollment import NodeEnrollment
from swarmbus.supervisor.shell.node_facts import NodeFacts

CONFIRM_FIRST_S, CONFIRM_MAX_S = 0.2, 30.0
"""The initial and maximum retry delays for reporting the installed certificate to the cluster."""
RECHECK_S = 600.0
"""The time to the next renewal is recomputed at least this often, because the wall clock can be adjusted."""


class CertificateRenewer:
    def __init__(
        self,
        facts: NodeFacts,
        enrollment: NodeEnrollment,
        *,
        clock: Clock,
        rng: random.Random,
        adopt: Callable[[Identity], None],
    ) -> None:
        self._facts = facts
        self._enrollment = enrollment
        self._clock = clock
        self._adopt = adopt
        self._renewal = CertificateRenewalSchedule(rng)
        self._distrusted = asyncio.Event()
        self._log = Log("certificate")

    def set_identity(self, identity: Identity) -> None:
        role = self._facts.role or Role.WORKER
        held = CurrentCertificate(role=role, not_before=identity.not_before, not_after=identity.not_after)
        self._renewal.set_certificate(held, self._clock.wall())

    def apply(self, report: NodeReport) -> None:
        identity = self._facts.identity
        if identity is not None and report.root_bundle and report.root_bundle != identity.roots:
            self._install_root_bundle(identity, report.root_bundle)
        if report.distrusts:
            self._distrusted.set()
        if report.role is not None:
            self._renewal.set_desired_role_and_rotation(
                report.role, rotate=report.rotate_certificate, now=self._clock.wall()
            )
            self._facts.changes.notify_all()

    async def report_installed_certificates(self) -> None:
        """Report each new certificate and address to the cluster, for as long as the node runs."""
        reported: tuple[bytes, str] | None = None
        failures = 0
        while True:
            identity, facts = self._facts.identity, self._facts.latest_facts
            current = None if identity is None else (identity.certificate, facts.remote_addr)
            if identity is None or current == reported:
                await wait_at_most(RECHECK_S, self._facts.changes)
                continue
            try:
                await self._enrollment.report_installed_certificate(
                    identity, facts.managers, remote_addr=facts.remote_addr
                )
            except errors.SwarmError as error:
                self._log.debug("failed to report the installed node certificate to the managers", cause=str(error))
                failures += 1
                await asyncio.sleep(back_off_s(failures, first_s=CONFIRM_FIRST_S, max_s=CONFIRM_MAX_S))
            else:
                reported, failures = current, 0

    async def refresh_roots(self) -> None:
        """Fetch the cluster's current roots whenever the managers' certificates aren't trusted, because the roots may
        have changed.
        """
        while True:
            await self._distrusted.wait()
            self._distrusted.clear()
            identity = self._facts.identity
            if identity is not None:
                roots = await self._enrollment.fetch_verified_roots(identity, self._facts.latest_facts.managers)
                if roots and identity is self._facts.identity:
                    self._install_root_bundle(identity, roots)

    async def run(self) -> None:
        """Renew the certificate for as long as the node runs.

        Raises Unauthenticated if the cluster rejects the node.
        """
        while True:
            due_in_s = self._renewal.seconds_until_due(self._clock.wall())
            if due_in_s != 0:
                await wait_at_most(RECHECK_S if due_in_s is None else min(due_in_s, RECHECK_S), self._facts.changes)
                continue
            await self._renew()

    async def _renew(self) -> None:
        facts, identity = self._facts.latest_facts, self._facts.identity
        assert identity is not None, "only a node that has joined a cluster renews"
        expired = self._renewal.is_certificate_invalid(self._clock.wall())
        try:
            fresh = await self._enrollment.renew_certificate(
                identity, facts.managers, remote_addr=facts.remote_addr, expired=expired
            )
        # Also retry after an OSError. If a full disk can't store the new certificate, the current one is still valid.
        except (errors.SwarmError, OSError) as error:
            if _is_permanent_error(error, expired=expired):
                raise errors.Unauthenticated(
                    f"the cluster permanently rejected this node's certificate renewal: {error}"
                ) from error
            if isinstance(error, errors.Distrusted):
                self._distrusted.set()
            self._renewal.on_renewal_failed(self._clock.wall())
            self._log.warning("failed to renew certificate", cause=str(error), expired=expired)
        else:
            self._log.info("certificate renewed", role=fresh.role, serves_until=fresh.not_after)
            self._adopt(fresh)

    def _install_root_bundle(self, identity: Identity, roots: bytes) -> None:
        """Install a new root bundle, unless this node's certificate doesn't chain to it."""
        try:
            fresh = Identity(identity.key, identity.certificate, roots)
        except errors.DataLoss as error:
            self._log.warning("new root CA certificates rejected", cause=str(error))
            return
        try:
            self._enrollment.store_roots(roots)
        except OSError as error:
            self._log.error("failed to save new root certificates", cause=str(error))
            return
        self._log.info("root certificates changed")
        self._adopt(fresh)


def _is_permanent_error(error: errors.SwarmError | OSError, *, expired: bool) -> bool:
    """Return whether a renewal error is permanent, so that a retry is pointless.

    A node with an expired certificate authenticates with its key alone, so an authentication failure is permanent in
    that case.
    """
    if isinstance(error, errors.Distrusted):
        return False
    return isinstance(error, (errors.NotFound, errors.PermissionDenied)) or (
        expired and isinstance(error, errors.Unauthenticated)
    )
