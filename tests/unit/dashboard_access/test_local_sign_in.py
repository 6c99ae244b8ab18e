"""Tests the codes of the local dashboard, and its choice of a browser."""

from __future__ import annotations

from pathlib import Path

import pytest

from swarmbus.features.dashboard_access.cli.browser import select_browser, write_redirect_page
from swarmbus.features.dashboard_access.cli.local import format_tunnel_hint, list_trusted_uids
from swarmbus.web.core.local_sessions import CODE_TTL_S, ENTRIES_MAX, LocalSessions
from swarmbus.web.core.user_agents import describe_browser

SSH = {"SSH_CONNECTION": "192.0.2.1 50000 192.0.2.7 22"}


def test_local_code_expires() -> None:
    sessions = LocalSessions()
    first, second = sessions.add_code(b"1", 0.0), sessions.add_code(b"2", 0.0)
    assert sessions.redeem(first, b"t", CODE_TTL_S - 1) is not None
    assert sessions.redeem(second, b"u", CODE_TTL_S) is None


def test_new_local_code_replaces_oldest_at_limit() -> None:
    sessions = LocalSessions()
    codes = [sessions.add_code(bytes([number]), 0.0) for number in range(ENTRIES_MAX + 1)]
    assert [sessions.redeem(code, b"t", 0.0) is None for code in codes[:2]] == [True, False]


@pytest.mark.parametrize(
    ("environment", "platform", "expected"),
    [
        ({"DISPLAY": ":0"}, "linux", "xdg-open"),
        ({"WAYLAND_DISPLAY": "wayland-0"}, "linux", "xdg-open"),
        ({}, "darwin", "open"),
        ({**SSH, "BROWSER": "true"}, "linux", "true"),
        ({}, "linux", ""),
        ({"BROWSER": "/usr/bin/w3m"}, "linux", ""),
        ({**SSH, "DISPLAY": "localhost:10"}, "linux", ""),
        (SSH, "darwin", ""),
        ({"DISPLAY": ":0", "SUDO_UID": "1000"}, "linux", ""),
    ],
)
def test_browser_starts_only_where_user_can_see_it(environment: dict[str, str], platform: str, expected: str) -> None:
    assert select_browser(environment, platform) == expected


def test_redirect_page_is_private_and_its_address_has_no_code(tmp_path: Path) -> None:
    assert "CODE" not in write_redirect_page(tmp_path, "http://127.0.0.1:1/#/login/CODE")
    (page,) = tmp_path.iterdir()
    assert (page.stat().st_mode & 0o777, "/#/login/CODE" in page.read_text()) == (0o600, True)


def test_user_who_ran_sudo_can_sign_in_through_tunnel() -> None:
    environment = {**SSH, "SUDO_UID": "1000", "SUDO_USER": "ana", "USER": "root"}
    assert list_trusted_uids(0, environment) == {0, 1000}
    assert list_trusted_uids(1001, {}) == {0, 1001}
    assert format_tunnel_hint(8080, environment).endswith("ssh -N -L 8080:127.0.0.1:8080 ana@192.0.2.7")


def test_session_description_names_browser_and_system() -> None:
    assert describe_browser("Mozilla/5.0 (Linux; Android 15) Chrome/140.0 Mobile Safari/537.36") == "Chrome on Android"
    assert describe_browser("<script>") == "Unknown browser"
