"""Schedules the renewal of this node's certificate: before expiry, or immediately after a role change or on request.

``shell/node.py`` runs one state machine per node. It uses wall-clock time, as certificates do.

Invariants: a valid certificate is renewed at a random point between 50% and 80% of its lifetime, so that nodes that
joined together don't renew together. Failures are retried with a growing backoff.
"""

from __future__ import annotations

import random

from swarmbus.kit.model.states import Role
from swarmbus.kit.model.value import FrozenStruct

EARLIEST, LATEST = 0.5, 0.8
"""The fractions of a certificate's lifetime between which it is renewed."""
BACK_DATED_MAX_S = 3600.0
"""Certificates are backdated by this much, or by their lifetime if that is shorter."""
URGENT_FIRST_S, URGENT_MAX_S = 0.2, 60.0
"""The retry backoff when the new certificate is needed urgently."""
ROUTINE_FIRST_S, ROUTINE_MAX_S = 5.0, 3600.0
"""The retry backoff while the old certificate is still valid."""


class CurrentCertificate(FrozenStruct):
    role: Role
    not_before: float
    not_after: float

    @property
    def issued_at(self) -> float:
        """The time at which the certificate was issued, without the backdating."""
        whole_s = self.not_after - self.not_before
        return self.not_after - max(whole_s / 2, whole_s - BACK_DATED_MAX_S)


class CertificateRenewalSchedule:
    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._held: CurrentCertificate | None = None
        self._role: Role | None = None
        self._rotate = False
        self._failures = 0
        self._at = 0.0

    def set_certificate(self, held: CurrentCertificate, now: float) -> None:
        """Record the certificate in use, and schedule its renewal.

        If it has the wrong role or isn't valid now, the renewal that produced it counts as failed and is retried.
        """
        self._held = held
        self._rotate = False
        if self._is_urgent(now) or self._is_not_yet_valid(now):
            self.on_renewal_failed(now)
            return
        self._failures = 0
        life_s = held.not_after - held.issued_at
        self._at = held.issued_at + life_s * self._rng.uniform(EARLIEST, LATEST)

    def set_desired_role_and_rotation(self, role: Role | None, *, rotate: bool, now: float) -> None:
        """Record the node's role as observed by the cluster, and whether the cluster requests a rotation."""
        changed = (role, rotate) != (self._role, self._rotate)
        self._role, self._rotate = role, rotate
        if changed and self._is_urgent(now):
            self._failures, self._at = 0, now

    def on_renewal_failed(self, now: float) -> None:
        assert self._held is not None, "hold() was called"
        self._failures += 1
        first_s, max_s = (URGENT_FIRST_S, URGENT_MAX_S) if self._is_urgent(now) else (ROUTINE_FIRST_S, ROUTINE_MAX_S)
        pause_s = min(max_s, first_s * 2.0 ** min(self._failures - 1, 20))
        left_s = self._held.not_after - now
        if left_s > 0:
            pause_s = min(pause_s, max(first_s, left_s / 4))  # Retry more often as the certificate's expiry approaches.
        self._at = now + pause_s * self._rng.uniform(0.5, 1.0)

    def seconds_until_due(self, now: float) -> float | None:
        """Return the time until the next attempt, zero if it is due now, or None if there is no certificate yet."""
        if self._held is None:
            return None
        if self._is_not_yet_valid(now) and self._at > now + ROUTINE_MAX_S:
            # Renew now. The certificate isn't valid yet, because the clock was ahead when it was issued and has since
            # been corrected.
            self._at = now
        return max(0.0, self._at - now)

    def is_certificate_invalid(self, now: float) -> bool:
        """Return whether the certificate is expired or not yet valid."""
        return self._is_not_yet_valid(now) or (self._held is not None and now >= self._held.not_after)

    def _is_not_yet_valid(self, now: float) -> bool:
        return self._held is not None and now < self._held.not_before

    def _is_urgent(self, now: float) -> bool:
        held = self._held
        if held is None:
            return False
        return self._rotate or self._role not in {None, held.role} or now >= held.not_after
