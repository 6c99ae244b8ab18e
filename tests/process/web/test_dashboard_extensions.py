"""Tests the dashboard in a browser, with and without the scripts of features."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest
from playwright.sync_api import Browser, expect

from swarmbus.web.shell.static_files import collect_static_files
from tests.support.clients.page_browser import CHROMIUM, opened, serve_dashboard, sign_in

pytestmark = [
    pytest.mark.skipif(CHROMIUM is None, reason="no browser is installed (Debian: chromium)"),
]
STACK_TABS = """async () =>
  Object.values((await import("/ui/detail_views.js")).stack.views({ services: [{ is_app: true }] }))"""
VOLUME_BUTTONS = """async (backup) => {
  const [{ volume }, { el }] = await Promise.all([import("/ui/storage.js"), import("/ui/dom.js")]);
  const item = { name: "data", kept: true, used_by: [], actions: ["edit", ...(backup ? ["back up"] : [])], backup };
  const panel = el("div", {}, volume.actions(item), volume.liveViews[""](item, { now: 2 }));
  return [...panel.querySelectorAll("button")].map((each) => each.textContent);
}"""


def test_features_add_pages_in_order_and_core_works_without_them(browser: Browser, tmp_path: Path) -> None:
    with serve_dashboard(tmp_path) as dashboard, closing(opened(browser, dashboard.address)) as page:
        errors: list[str] = []
        page.on("pageerror", lambda error: errors.append(str(error)))
        sign_in(page)
        page.locator("#new").click()
        links, forms = page.locator("#places a"), page.locator(".create .views a")
        names = ["Overview", "Jobs", "Databases", "Storage", "Secrets", "Nodes", "Alerts", "Users"]
        expect(links).to_contain_text(names)
        expect(forms).to_have_text(["Service", "Stack", "Secret", "Config"])
        assert page.evaluate(STACK_TABS) == ["Summary", "Logs", "Variables", "Releases"]

        core = collect_static_files([])["main.js"]
        page.route("**/ui/main.js", lambda route: route.fulfill(body=core, content_type="text/javascript"))
        page.reload()
        expect(forms).to_have_text(["Service", "Stack", "Secret", "Config"])
        assert page.evaluate(STACK_TABS) == ["Summary", "Logs", "Releases"]
        expect(links).to_have_count(6)
        for link in links.all():
            link.click()
            expect(link).to_have_attribute("aria-current", "page")
        assert errors == []


def test_features_add_backups_and_sessions_to_core_pages(browser: Browser, tmp_path: Path) -> None:
    with serve_dashboard(tmp_path) as dashboard, closing(opened(browser, dashboard.address)) as page:
        user = {"name": "ada", "role": "admin", "stacks": [], "ends_at": 2**32, "until": 2**32}
        page.route("**/ui/me", lambda route: route.fulfill(json=user))
        page.route("**/ui/people", lambda route: route.fulfill(json=[user]))
        page.route("**/ui/sessions?user=*", lambda route: route.fulfill(json=[]))
        page.route("**/ui/links", lambda route: route.fulfill(json={"url": "link", "qr": [[1]]}))
        page.reload()
        page.locator("#place-people").click()
        expect(page.locator("#place")).to_contain_text("Create a sign-in link")
        expect(page.locator("#place")).to_contain_text("No browser is signed in")
        page.locator("#who-am-i").click()
        page.get_by_role("button", name="Your sessions").click()
        page.get_by_role("button", name="Sign in on another device").click()
        expect(page.locator(".qr")).to_have_css("display", "block")
        assert page.evaluate(VOLUME_BUTTONS, None) == ["Enable backups"]
        backup = {"words": "once", "saved": [{"at": 1, "size": 1}]}
        assert page.evaluate(VOLUME_BUTTONS, backup) == ["Back up now", "Restore…"]
