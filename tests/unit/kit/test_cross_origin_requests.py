"""Tests detection of cross-origin browser requests."""

from __future__ import annotations

import pytest

from swarmbus.kit.model.security.cross_origin import is_cross_origin

HOST = {"Host": "node:4281"}
LINK = {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "navigate", "Sec-Fetch-Dest": "document"}


@pytest.mark.parametrize(
    ("method", "headers"),
    [
        ("POST", {}),
        ("POST", {"Origin": "https://node:4281"}),
        ("POST", {"Sec-Fetch-Site": "same-origin", "Origin": "https://behind.a.proxy"}),
        ("GET", {"Sec-Fetch-Site": "none"}),
        ("GET", LINK),
    ],
)
def test_cross_origin_check_allows_non_browser_clients_same_origin_requests_and_navigation(
    method: str, headers: dict[str, str]
) -> None:
    assert not is_cross_origin(method, {**HOST, **headers}.items(), on_loopback=False)


@pytest.mark.parametrize(
    ("method", "headers"),
    [
        ("POST", {"Origin": "https://evil.example"}),
        ("POST", {"Origin": "https://node:80"}),
        ("POST", {"origin": "null"}),
        ("POST", {"Sec-Fetch-Site": "same-site"}),
        ("POST", LINK),
        ("GET", {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "no-cors"}),
        ("GET", {**LINK, "Sec-Fetch-Dest": "iframe"}),
        ("GET", {"Origin": "http://evil.example"}),
    ],
)
def test_cross_origin_check_rejects_other_origins(method: str, headers: dict[str, str]) -> None:
    assert is_cross_origin(method, {**HOST, **headers}.items(), on_loopback=False)


def test_loopback_listener_rejects_hosts_open_to_dns_rebinding() -> None:
    assert is_cross_origin("GET", HOST.items(), on_loopback=True)
    assert is_cross_origin("GET", [("Host", "evil.example"), ("host", "localhost")], on_loopback=True)
    assert not is_cross_origin("GET", [("Host", "localhost:80")], on_loopback=True)
    assert not is_cross_origin("GET", [], on_loopback=True)
