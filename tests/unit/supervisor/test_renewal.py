"""Tests when a node renews its certificate."""

from __future__ import annotations

import random

import pytest

from swarmbus.kit.model.states import Role
from swarmbus.supervisor.core.renewal import (
    EARLIEST,
    LATEST,
    ROUTINE_FIRST_S,
    ROUTINE_MAX_S,
    URGENT_FIRST_S,
    URGENT_MAX_S,
    CertificateRenewalSchedule,
    CurrentCertificate,
)

NOW = 1_800_000_000.0
DAY_S = 86_400.0


def held(life_s: float = 90 * DAY_S, role: Role = Role.WORKER, issued_at: float = NOW) -> CurrentCertificate:
    return CurrentCertificate(role=role, not_before=issued_at - min(3600.0, life_s), not_after=issued_at + life_s)


def holding(life_s: float = 90 * DAY_S, seed: int = 1) -> CertificateRenewalSchedule:
    renewal = CertificateRenewalSchedule(random.Random(seed))
    renewal.set_certificate(held(life_s), NOW)
    return renewal


def due_in(renewal: CertificateRenewalSchedule, now: float = NOW) -> float:
    seconds = renewal.seconds_until_due(now)
    assert seconds is not None
    return seconds


@pytest.mark.parametrize("life_s", [20.0, 3600.0, DAY_S, 90 * DAY_S])
def test_renewal_is_scheduled_randomly_in_second_half_of_lifetime(life_s: float) -> None:
    moments = [due_in(holding(life_s, seed)) for seed in range(200)]
    assert life_s * EARLIEST <= min(moments) < life_s * 0.55
    assert life_s * 0.75 < max(moments) <= life_s * LATEST


def test_renewal_is_not_due_without_certificate() -> None:
    assert CertificateRenewalSchedule(random.Random(1)).seconds_until_due(NOW) is None


def test_role_change_triggers_one_immediate_renewal() -> None:
    renewal = holding()
    renewal.set_desired_role_and_rotation(Role.WORKER, rotate=False, now=NOW)
    assert due_in(renewal) > DAY_S
    renewal.set_desired_role_and_rotation(Role.MANAGER, rotate=False, now=NOW)
    assert due_in(renewal) == 0
    renewal.set_certificate(held(role=Role.MANAGER), NOW)
    assert due_in(renewal) > DAY_S


def test_renewed_certificate_with_wrong_role_counts_as_failure() -> None:
    renewal = holding()
    renewal.set_desired_role_and_rotation(Role.MANAGER, rotate=False, now=NOW)
    renewal.set_certificate(held(), NOW)
    assert URGENT_FIRST_S / 2 <= due_in(renewal) <= URGENT_FIRST_S


def test_rotation_request_triggers_one_renewal() -> None:
    renewal = holding()
    renewal.set_desired_role_and_rotation(Role.WORKER, rotate=True, now=NOW)
    assert due_in(renewal) == 0
    renewal.set_certificate(held(), NOW)
    assert due_in(renewal) > DAY_S


def test_backoff_of_urgent_certificate_renewal_is_capped_and_reset_by_new_request() -> None:
    renewal = holding()
    renewal.set_desired_role_and_rotation(Role.MANAGER, rotate=False, now=NOW)
    pauses = []
    for _ in range(15):
        renewal.on_renewal_failed(NOW)
        pauses.append(due_in(renewal))
    assert pauses[0] <= URGENT_FIRST_S
    assert URGENT_MAX_S / 2 <= pauses[-1] <= URGENT_MAX_S
    renewal.set_desired_role_and_rotation(Role.MANAGER, rotate=False, now=NOW)
    assert due_in(renewal) > 1, "a repeated request must not reset the backoff"
    renewal.set_desired_role_and_rotation(Role.MANAGER, rotate=True, now=NOW)
    assert due_in(renewal) == 0


def test_failed_renewal_retries_more_often_near_expiry() -> None:
    renewal = holding()
    renewal.on_renewal_failed(NOW)
    assert ROUTINE_FIRST_S / 2 <= due_in(renewal) <= ROUTINE_FIRST_S
    for _ in range(30):
        renewal.on_renewal_failed(NOW)
    assert ROUTINE_MAX_S / 2 <= due_in(renewal) <= ROUTINE_MAX_S
    near_the_end = NOW + 90 * DAY_S - 100
    renewal.on_renewal_failed(near_the_end)
    assert due_in(renewal, near_the_end) <= 25


def test_certificate_that_expired_while_offline_is_renewed_immediately() -> None:
    renewal = CertificateRenewalSchedule(random.Random(1))
    renewal.set_certificate(held(issued_at=NOW - 400 * DAY_S), NOW)
    assert renewal.is_certificate_invalid(NOW)
    assert due_in(renewal) <= URGENT_FIRST_S
    renewal.set_certificate(held(), NOW)
    assert not renewal.is_certificate_invalid(NOW)
    assert due_in(renewal) > DAY_S


def test_not_yet_valid_certificate_is_renewed_after_clock_correction() -> None:
    renewal, now = holding(), NOW - 30 * DAY_S
    assert renewal.is_certificate_invalid(now)
    assert due_in(renewal, now) == 0
    renewal.on_renewal_failed(now)
    assert 0 < due_in(renewal, now) <= ROUTINE_FIRST_S
    renewal.set_certificate(held(issued_at=now), now)
    assert not renewal.is_certificate_invalid(now)
    assert due_in(renewal, now) > DAY_S
