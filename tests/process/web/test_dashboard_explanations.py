"""Tests the dashboard's links, outcomes, and explanations, with scripted responses."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import msgspec
import pytest
from playwright.sync_api import Browser, Page, expect

from tests.process.web.test_dashboard_database_states import RUNNING, SHOP
from tests.support.clients.page_browser import CHROMIUM, PHONE, opened, serve_dashboard, sign_in
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.skipif(CHROMIUM is None, reason="no browser is installed (Debian: chromium)"),
]
LINKS = """async (host) => {
  (await import("/ui/api.js")).me.public_host = host;
  const links = { 8000: { host: "192.0.2.1", is_on_every_node: true } };
  const item = { ports: [[8000, 80, "tcp"], [5432, 5432, "tcp"]], websites: {}, links };
  return (await import("/ui/lists.js")).endpoints(item, { certificates: {} }).flatMap((each) => each.href ?? []);
}"""
RELEASES = """async () => {
  const { releasesTab } = await import("/ui/releases.js");
  const shown = releasesTab({ name: "shop", services: [] }, { now: 0 })[0];
  return shown?.querySelector("details:not([open]):has(pre) summary")?.textContent;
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


def test_rollback_dialog_shows_outcome_and_long_error_is_collapsed(page: Page) -> None:
    preview = {"said": "", "notes": [], "lines": [], "images": [], "has_changes": True, "follows": 2, "running": ""}
    release = {
        "id": "r",
        "number": 3,
        "state": "deploying",
        "failed_services": [],
        "changes": [],
        "images": {},
        "at": 0,
    }
    said = "saved a copy\nwarning: debug mode was not checked yet; run it"
    page.route("**/ui/stack/plan-rollback", lambda route: route.fulfill(json=preview))
    page.route("**/ui/stack/rollback", lambda route: route.fulfill(json={"said": said}))
    page.route("**/ui/releases/shop", lambda route: route.fulfill(json=[release]))
    page.route("**/ui/releases/shop/3", lambda route: route.fulfill(json={"errors": ["it crashed" + "\nline" * 30]}))
    page.evaluate("async () => (await import('/ui/rollback.js')).openRollback('shop', 1)")
    page.get_by_role("button", name="Roll back", exact=True).click()
    expect(page.locator("#dialog-title")).to_have_text("Rolling back shop…")
    expect(page.locator("#dialog")).not_to_contain_text("debug mode")
    release["state"] = "failed"
    expect(page.locator("#dialog-title")).to_have_text("The rollback of shop failed")
    wait_until(lambda: page.evaluate(RELEASES) == "it crashed", "the error is collapsed")


def test_operator_sees_limits_and_stopped_command_ends_operation(page: Page) -> None:
    operation = {**RUNNING, "state": "running", "started_at": time.time(), "ended_at": 0, "progress": "", "result": ""}
    database = msgspec.to_builtins(SHOP)
    database["definition"]["is_confined"] = False
    reply = {"databases": [database], "operations": [operation], "history_days": 7}
    page.route("**/ui/databases", lambda route: route.fulfill(json=reply))
    page.route(
        "**/ui/me", lambda route: route.fulfill(json={"name": "o", "role": "operator", "stacks": [], "ends_at": 0})
    )
    page.route("**/ui/login", lambda route: route.fulfill(json={"is_local": True}))
    page.route(
        "**/ui/variables/shop", lambda route: route.fulfill(json={"variables": [], "outdated": [], "attached": []})
    )
    page.evaluate("location.hash = '#/database/shop'")
    page.reload()
    panel = page.locator("#panel")
    expect(panel).to_contain_text("Only admins can restore this database")
    expect(panel).to_contain_text("keep swarmctl dashboard running")
    variables = """async () => {
      const tab = (await import("/ui/variables.js")).variablesTab({ name: "shop", services: [{ is_app: true, reach: "x" }] });
      await tab.start();
      return tab.element.textContent;
    }"""
    assert "Only admins can change these variables" in page.evaluate(variables)
    assert page.evaluate("async () => (await import('/ui/detail_views.js')).node.staticViews.labels({})") is None
    page.route("**/ui/databases", lambda route: route.abort())
    expect(panel.locator(".operation")).to_contain_text("outcome unknown")
    expect(panel).not_to_contain_text("You can close this page")
