"""Tests for per-client request rate limiting."""

from __future__ import annotations

from swarmbus.gateway.core.http.rate_limit import ROWS, SLOTS_PER_ROW, TABLE_BYTES, ClientRateLimiter


def test_client_within_rate_is_never_rejected() -> None:
    rates = ClientRateLimiter(bytearray(TABLE_BYTES))
    for request in range(1000):
        assert rates.acquire_or_get_delay_s("192.0.2.1", "web", 5e6 + request * 0.1, per_s=10, burst=1) == 0


def test_rate_limiter_caps_burst_and_returns_exact_retry_delay() -> None:
    rates = ClientRateLimiter(bytearray(TABLE_BYTES))

    def request_wait_s(now: float, client: str = "192.0.2.1", service: str = "web") -> float:
        return rates.acquire_or_get_delay_s(client, service, now, per_s=2, burst=3)

    assert [request_wait_s(100.0) for _ in range(5)] == [0, 0, 0, 0.5, 0.5]
    assert request_wait_s(100.0, "192.0.2.2") == request_wait_s(100.0, service="api") == 0, (
        "other clients and services must not be limited"
    )
    assert request_wait_s(100.5) == 0
    assert request_wait_s(100.5) == 0.5


def test_ipv6_clients_are_limited_per_network() -> None:
    rates = ClientRateLimiter(bytearray(TABLE_BYTES))
    assert not rates.acquire_or_get_delay_s("2001:db8::1", "web", 100.0, per_s=1, burst=1)
    assert rates.acquire_or_get_delay_s("2001:db8::2", "web", 100.0, per_s=1, burst=1)
    assert not rates.acquire_or_get_delay_s("2001:db8:0:1::1", "web", 100.0, per_s=1, burst=1)


def test_rate_limiter_does_not_wrongly_block_after_many_distinct_clients_or_clock_reset() -> None:
    rates = ClientRateLimiter(bytearray(TABLE_BYTES))
    for number in range(ROWS * SLOTS_PER_ROW // 4):
        assert not rates.acquire_or_get_delay_s(
            f"10.{number >> 16}.{number >> 8 & 255}.{number & 255}", "web", 9e8, per_s=1, burst=1
        )
    assert not any(
        rates.acquire_or_get_delay_s("10.0.0.1", "web", float(now), per_s=1, burst=1) for now in range(1, 99)
    )
