"""Tests the dashboard's variables and registry logins, with a real node and a real browser."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from playwright.sync_api import Browser, Page, expect

from swarmbus import service_spec
from swarmbus.kit.model.security.users import UserRole
from tests.process.releases.test_dashboard_releases import LONG_MS, Site, site  # noqa: F401
from tests.shell.web.test_dashboard_permissions import fetch
from tests.support.clients.page_browser import CHROMIUM, DESKTOP, PHONE
from tests.support.fakes.registry import PASSWORD, USER, one_registry
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.timeout(300),
    pytest.mark.skipif(CHROMIUM is None, reason="no browser is installed (Debian: chromium)"),
]
APP = """services:
  web:
    x-driver: process
    isolation: none
    command: ["sh", "-c", "test -z \\"$$BROKEN\\" && exec sleep 1000; echo '<b>broken</b>'; exit 3"]
    deploy: {labels: {swarmbus.program: here}, update_config: {monitor: 20ms}, rollback_config: {monitor: 10ms}}
  migrate:
    x-driver: process
    isolation: none
    command: ["true"]
    deploy: {labels: {swarmbus.program: here}, mode: replicated-job}
"""
IDLE_APP = "services:\n  web: {image: 'IMAGE', deploy: {replicas: 0, labels: {swarmbus.program: here}}}\n"
VALUE = "--a $B {{.Node}} <b>'ž\"\nsecond line"


def send(at: Site, role: str, path: str, body: object = None) -> tuple[int, Any]:
    headers = {"Authorization": f"Bearer {at.tokens[role]}"} if role else {}
    status, text = fetch(at.address + path, body, **headers)
    return status, json.loads(text or "null")


@pytest.fixture(scope="module")
def cluster(site: Site) -> Site:  # noqa: F811
    """The site, with the role "limited" for an operator of another stack."""
    with site.node.client() as client:
        site.tokens["limited"] = client.users.create("limited", UserRole.OPERATOR, ttl_s=3600, stacks=["other"]).token
    wait_until(lambda: send(site, "limited", "/services")[0] == 200, "the user can sign in")
    return site


def check_layout(page: Page, path: Path) -> None:
    """Check that nothing overflows on a phone or a desktop, and keep screenshots for a failure."""
    for width, height in (PHONE, DESKTOP):
        page.set_viewport_size({"width": width, "height": height})
        page.screenshot(path=f"{path}-{width}.png")
        parts = page.locator("#main, #panel, #dialog")
        assert parts.evaluate_all("(parts) => parts.every((each) => each.scrollWidth <= each.clientWidth)")


def click(page: Page, name: str) -> None:
    page.get_by_role("button", name=name, exact=True).click()


def test_edits_become_one_release_whose_rollback_is_shown(cluster: Site, browser: Browser, tmp_path: Path) -> None:
    cluster.deploy(tmp_path, "shop", APP)
    cluster.node.swarmctl("env", "set", "--stable=10ms", "shop", "OLD=hush")
    with cluster.open(browser, "admin", "stack/shop/variables") as page:
        expect(page.locator("#panel-variable-OLD")).not_to_contain_text("hush")
        click(page, "Show OLD")
        expect(page.locator("#panel-variable-OLD")).to_contain_text("hush")
        click(page, "Remove OLD")
        click(page, "Add…")
        page.get_by_label("Name", exact=True).fill("TEXT")
        page.get_by_label("Value").fill(VALUE)
        click(page, "Add")
        click(page, "Paste .env…")
        page.get_by_role("textbox", name="Variables").fill("A_RATHER_LONG_NAME_OF_A_VARIABLE=1\nNODE_VERSION=22")
        click(page, "Add")
        click(page, "Show TEXT")
        check_layout(page, tmp_path / "edits")
        click(page, "Review 4 changes…")
        expect(page.locator("#dialog")).to_contain_text("Runs again first: shop_migrateRestarts: shop_web")
        expect(page.locator("#dialog")).to_contain_text("applies NODE_VERSION")
        check_layout(page, tmp_path / "preview")
        click(page, "Save and restart")
        expect(page.locator("#panel-variables-release")).to_contain_text("Release 3 succeeded", timeout=LONG_MS)
        stored = {"A_RATHER_LONG_NAME_OF_A_VARIABLE": "1", "NODE_VERSION": "22", "TEXT": VALUE}
        assert json.loads(cluster.node.swarmctl("env", "ls", "--json", "shop")) == stored
        click(page, "Paste .env…")
        page.get_by_role("textbox", name="Variables").fill("BROKEN=1\nRELEASE_COMMAND=mine")
        click(page, "Add")
        cluster.node.swarmctl("env", "set", "shop", "RELEASE_COMMAND=theirs")
        click(page, "Keep theirs RELEASE_COMMAND")
        click(page, "Review 1 change…")
        click(page, "Save and restart")
        expect(page.locator("#panel-variables-release")).to_contain_text(
            "5 failed and was rolled back", timeout=LONG_MS
        )
        expect(page.locator("#panel-variables-release")).to_contain_text("<b>broken</b>")
        expect(page.locator("#panel-variable-BROKEN")).to_contain_text("to add")
        check_layout(page, tmp_path / "rollback")
    with cluster.open(browser, "viewer", "stack/shop/variables") as page:
        expect(page.locator("#panel-variable-TEXT")).to_be_visible()
        expect(page.locator("#body button")).to_have_count(0)


def test_variable_routes_have_permissions_of_command(cluster: Site, tmp_path: Path) -> None:
    with one_registry() as registry:
        cluster.deploy(tmp_path, "idle", IDLE_APP.replace("IMAGE", registry.image))
    cluster.node.swarmctl("env", "set", "--stable=10ms", "idle", "KEY=hush")
    path = "/ui/variables/idle"
    edits = {"version": send(cluster, "operator", path)[1]["version"], "set": {"KEY": "new"}}
    status, reply = send(cluster, "operator", f"{path}/preview", edits)
    assert status == 200, reply
    confirmed = {**edits, "preview": reply["preview"]}
    for role, statuses in {"": [403] * 3, "viewer": [200, 403, 403], "limited": [404] * 3}.items():
        replies = [send(cluster, role, *each) for each in ((path,), (f"{path}/preview", edits), (path, confirmed))]
        assert ([status for status, _ in replies], "hush" in str(replies)) == (statuses, False), role
    assert [send(cluster, role, "/ui/env-file", {})[0] for role in ("", "viewer", "limited")] == [403, 403, 200]
    assert send(cluster, "operator", path, confirmed) == (200, {"release": 3})
    with cluster.node.client() as client:
        assert "an-operator" in client.releases.list("idle")[-1].by


def test_registry_login_is_added_replaced_and_removed(cluster: Site, browser: Browser, tmp_path: Path) -> None:
    path = "/ui/registry-logins"
    with one_registry() as registry, cluster.open(browser, "admin", "secrets") as page:
        with cluster.node.client() as client:
            client.services.create(service_spec("private", image=registry.image, replicas=0))
        click(page, "New registry login")
        page.get_by_label("Registry", exact=True).fill(registry.address)
        page.get_by_label("Username").fill(USER)
        page.get_by_label("Password or access token").fill(PASSWORD)
        check_layout(page, tmp_path / "login")
        click(page, "Check and save")
        expect(page.locator("#dialog")).to_contain_text("could not be checked")  # The node has no engine.
        click(page, "Close")
        expect(page.locator("#place")).to_contain_text("for all stacks, used by private")
        check_layout(page, tmp_path / "logins")
        (listed,) = send(cluster, "admin", path)[1]
        assert PASSWORD not in str(listed)
        displayed = {"registry": registry.address, "updated_at": listed["updated_at"]}
        login = {**displayed, "username": "other", "password": "x", "force": True}
        for role in ("", "viewer", "limited", "operator"):
            assert [send(cluster, role, *x)[0] for x in ((path, login), (f"{path}/remove", displayed))] == [403, 403], (
                role
            )
        assert [send(cluster, role, path)[0] for role in ("", "viewer")] == [403, 200]
        assert send(cluster, "limited", path)[1] == [{**listed, "username": "", "used_by": []}]
        for invalid in ({"updated_at": None}, {"updated_at": 1.0}, {"registry": " "}):
            assert send(cluster, "admin", path, {**login, **invalid})[0] == 400
        page.get_by_role("button", name="Replace the login").click()
        page.get_by_label("Username").fill("second")
        page.get_by_label("Password or access token").fill("typo")
        click(page, "Check and save")
        expect(page.locator("#dialog [role=alert]")).to_contain_text("check the login")
        page.get_by_role("checkbox").check()
        check_layout(page, tmp_path / "replace")
        click(page, "Check and save")
        click(page, "Close")
        expect(page.locator("#place")).to_contain_text("as second")
        page.get_by_role("button", name="Remove the login").click()
        expect(page.locator("#dialog")).to_contain_text("These services pull from this registry: private.")
        click(page, "Remove")
        expect(page.locator("#place")).to_contain_text("Registry logins let nodes pull private images.")
