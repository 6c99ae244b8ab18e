"""Tests the dashboard's links, outcomes, and explanations, with scripted responses."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Page, expect

from swarmbus.features.databases.workflows.rows import build_row
from swarmbus.kit.messages.permitted_actions import PermittedActions
from tests.process.web.test_dashboard_database_states import RUNNING, SHOP
from tests.support.clients.page_browser import CHROMIUM, PHONE, opened, serve_dashboard, sign_in

pytestmark = [
    pytest.mark.skipif(CHROMIUM is None, reason="no browser is installed (Debian: chromium)"),
]
LINKS = """async (host) => {
  (await import("/ui/api.js")).me.public_host = host;
  const links = { 8000: { host: "192.0.2.1", is_on_every_node: true } };
  const item = { ports: [[8000, 80, "tcp"], [5432, 5432, "tcp"]], websites: {}, links };
  return (await import("/ui/lists.js")).endpoints(item, { certificates: {} }).flatMap((each) => each.href ?? []);
}"""


@pytest.fixture
def page(browser: Browser, tmp_path: Path) -> Iterator[Page]:
    with serve_dashboard(tmp_path) as dashboard, closing(opened(browser, dashboard.address, size=PHONE)) as opened_page:
        sign_in(opened_page)
        yield opened_page


def test_links_lead_to_node_and_names_keep_their_case(page: Page) -> None:
    assert page.evaluate(LINKS, "") == ["http://192.0.2.1:8000/"]
    assert page.evaluate(LINKS, "2001:db8::1") == ["http://[2001:db8::1]:8000/"]
    script = "async (texts) => texts.map((await import('/ui/format.js')).sentence)"
    assert page.evaluate(script, ["shop_web is new", "it is new"]) == ["shop_web is new.", "It is new."]


def test_operator_sees_limits_and_stopped_command_ends_operation(page: Page) -> None:
    operation = {**RUNNING, "state": "running", "started_at": time.time(), "ended_at": 0, "progress": "", "result": ""}
    database = build_row(SHOP, (), PermittedActions())
    reply = {"databases": [database], "operations": [operation], "history_days": 7}
    page.route("**/ui/databases", lambda route: route.fulfill(json=reply))
    page.route(
        "**/ui/me", lambda route: route.fulfill(json={"name": "o", "role": "operator", "stacks": [], "ends_at": 0})
    )
    page.route("**/ui/login", lambda route: route.fulfill(json={"is_local": True}))
    page.evaluate("location.hash = '#/database/shop'")
    page.reload()
    panel = page.locator("#panel")
    expect(panel).to_contain_text("Only admins can restore this database")
    expect(panel).to_contain_text("keep swarmctl dashboard running")
    assert page.evaluate("async () => (await import('/ui/detail_views.js')).node.staticViews.labels({})") is None
    page.route("**/ui/databases", lambda route: route.abort())
    expect(panel.locator(".operation")).to_contain_text("outcome unknown")
    expect(panel).not_to_contain_text("You can close this page")
