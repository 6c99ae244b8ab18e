"""Tests the dashboard's overview of an application, with a real node and a real browser."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Page, expect

from tests.process.applications.test_team import git
from tests.process.releases.test_dashboard_releases import LONG_MS, Site, site  # noqa: F401
from tests.process.releases.test_dashboard_variables_and_logins import check_layout, click, cluster, pytestmark, send  # noqa: F401
from tests.support.nodes.swarm import SWARMCTL, clean_environment

MESSAGE = "Show <b>prices</b> on the front page"


def expect_outcome(page: Page, text: str) -> None:
    expect(page.locator(".operation")).to_contain_text(text, timeout=LONG_MS)


@pytest.fixture(scope="module", name="shop")
def deploy_shop(cluster: Site, tmp_path_factory: pytest.TempPathFactory) -> Site:  # noqa: F811
    source = tmp_path_factory.mktemp("shop")
    (source / "Procfile").write_text("web: exec /bin/busybox httpd -f -p $PORT\n")
    (source / "index.html").write_text("shop")
    for arguments in (("init",), ("add", "."), ("commit", "-m", MESSAGE)):
        git(source, *arguments)
    for name in ("shop", "copy"):
        command = (*SWARMCTL, "-s", cluster.node.control_socket, "deploy", "--stable=10ms", "--name", name)
        subprocess.run(command, cwd=source, env=clean_environment(), stdin=subprocess.DEVNULL, check=True)
    return cluster


def test_overview_shows_application_and_releases_its_changes(shop: Site, browser: Browser, tmp_path: Path) -> None:
    with shop.open(browser, "admin", "stack/shop") as page:
        overview = page.locator("#panel-application")
        expect(overview).to_contain_text(MESSAGE, timeout=LONG_MS)
        expect(overview.get_by_role("link").first).to_have_attribute(
            "href", send(shop, "viewer", "/ui/apps/shop")[1]["app"]["url"]
        )
        expect(page.get_by_role("link", name="Edit stack")).to_have_count(0)
        click(page, "Scale web")
        page.get_by_label("Replicas").fill("2")
        click(page, "Scale")
        expect_outcome(page, "Scale web to 2: finished")
        expect(overview).to_contain_text("web: 2 of 2 running")
        check_layout(page, tmp_path / "overview")
        click(page, "Add domain…")
        page.get_by_role("textbox", name="Domain").fill("not a host")
        click(page, "Add")
        expect(page.locator("#dialog [role=alert]")).not_to_be_empty()
        click(page, "Cancel")
        click(page, "Promote…")
        page.locator("#dialog select").select_option("copy")
        click(page, "Promote")
        expect_outcome(page, "Promote to copy: finished")
        click(page, "Restart…")
        click(page, "Restart")
        expect_outcome(page, "Restart: finished")
        click(page, "Maintenance…")
        click(page, "Turn on")
        expect_outcome(page, "Turn maintenance on: finished")
        expect(overview).to_contain_text("Statusmaintenance")
        assert send(shop, "admin", "/ui/apps/shop/scale", {"process": "mail", "replicas": 1})[0] == 202
        expect_outcome(page, "Scale mail to 1: failed")
        page.get_by_role("link", name="Releases").click()
        expect(page.locator("#panel-release-1")).to_contain_text(MESSAGE)
        page.goto(f"{shop.address}/#/stack/copy")
        click(page, "More actions")
        click(page, "Remove copy…")
        page.get_by_label("Type its name").fill("copy")
        click(page, "Delete")
        expect_outcome(page, "Remove copy: finished")

    assert send(shop, "viewer", "/ui/apps/shop")[1]["operation"] is None
    assert send(shop, "admin", "/ui/apps/shop/scale", {"process": "web"})[0] == 400
    for role, status in (("viewer", 403), ("limited", 404)):
        assert send(shop, role, "/ui/apps/shop/restart", {})[0] == status
    assert send(shop, "limited", "/ui/apps/shop")[0] == 404
