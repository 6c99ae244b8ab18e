"""Tests the pages of applications and stacks in a browser, with a real dispatcher and runner in this process."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from contextlib import AsyncExitStack, closing
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest
from playwright.sync_api import Browser, Page, expect

from swarmbus import Client
from swarmbus.client.blocking import LoopThread
from swarmbus.kit.model.objects import LocalVolume
from swarmbus.kit.model.security.users import UserRole, build_user_token
from swarmbus.kit.model.storage.app_directories import NAME_SUFFIX
from swarmbus.kit.model.storage.local_volumes import HeldVolume
from swarmbus.kit.model.workloads.app_variables import get_app_variables
from swarmbus.kit.state.transaction import create
from swarmbus.releases.core.rollout import limits
from tests.process.releases.test_dashboard_variables_and_logins import check_layout, click
from tests.shell.applications.test_app_releases import deploy, process, set_mode
from tests.shell.applications.test_app_rollbacks import crash_until_outcome
from tests.shell.permissions.test_sensitive_markers import TOKENS, USERS, run_manager
from tests.shell.permissions.test_shared_applications import capable_nodes, deploy_app  # noqa: F401
from tests.shell.releases.test_releases import Blog, render
from tests.shell.web.test_dashboard_permissions import fetch
from tests.support.clients.page_browser import CHROMIUM, opened, serve_dashboard, sign_in
from tests.support.fakes.app_files import skip_release_checks

pytestmark = pytest.mark.skipif(CHROMIUM is None, reason="no browser is installed (Debian: chromium)")


class Site:
    def __init__(self, blog: Blog, thread: LoopThread, address: str, page: Page) -> None:
        self.blog, self.run, self.address, self.page = blog, thread.run, address, page

    def open(self, view: str) -> Page:
        self.page.goto(f"{self.address}/#/{view}")
        return self.page

    def sign_in(self, user: str) -> None:
        self.page.evaluate("(token) => sessionStorage.setItem('swarmbus-token', token)", TOKENS[user])
        self.page.reload()

    def send(self, path: str, body: object = None, user: str = "admin") -> tuple[int, Any]:
        status, text = fetch(self.address + path, body, Authorization=f"Bearer {TOKENS.get(user, '')}")
        return status, json.loads(text)


@pytest.fixture
def site(browser: Browser, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    async def serve(started: asyncio.Future[Any]) -> None:
        async with run_manager(tmp_path) as manager:
            started.set_result(manager)
            await stop.wait()

    async def start() -> Any:
        started = asyncio.get_running_loop().create_future()
        stack.push_async_callback(asyncio.wait, [asyncio.create_task(serve(started))])
        stack.callback(stop.set)
        return await started

    monkeypatch.setattr(Client, "last_log_lines", AsyncMock(return_value=["line"] * 9))
    monkeypatch.setitem(USERS, "operator", (UserRole.OPERATOR, ()))
    monkeypatch.setitem(TOKENS, "operator", build_user_token(b"operator".ljust(32)))
    skip_release_checks(monkeypatch)
    stack, stop = AsyncExitStack(), asyncio.Event()
    with closing(LoopThread()) as thread:
        manager = thread.run(start())
        address = str(manager.session._base_url)
        try:
            with closing(opened(browser, address)) as page:
                found = Site(Blog(manager), thread, address, page)
                found.sign_in("admin")
                yield found
        finally:
            thread.run(stack.aclose())


@pytest.mark.ci
def test_variable_edits_survive_navigation_conflict_and_rollback(
    site: Site, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (web := process("v1"))["deploy"]["restart_policy"] = {"delay": "10ms"}
    site.run(deploy(site.blog, web))
    page = site.open("stack/blog/variables")
    row, status = page.locator("#panel-variable-MODE"), page.locator("#panel-variables-release")
    click(page, "Paste .env…")
    page.get_by_role("textbox", name="Variables").fill("MODE=mine\nFORGOTTEN")
    click(page, "Add")
    expect(page.locator("#panel-variables-message")).to_contain_text("env:2 has no =")
    page.keyboard.press("Escape")
    expect(page.locator("#panel")).to_be_hidden()
    page.reload()
    site.open("stack/blog/variables")
    expect(row).to_contain_text("to add")
    site.run(set_mode(site.blog, "theirs"))
    expect(row.locator("pre")).to_have_text(["theirs", "mine"])
    expect(page.get_by_role("button", name="Review 1 change…")).to_be_disabled()
    check_layout(page, tmp_path / "conflict")
    click(page, "Keep mine MODE")

    monkeypatch.setattr(limits, "get_watch_period", lambda *_: 600.0)
    click(page, "Review 1 change…")
    click(page, "Save and restart")
    page.get_by_role("link", name="Summary").click()
    expect(page.locator("#panel-application")).to_contain_text("3: deploying")
    site.run(crash_until_outcome(site.blog))
    page.get_by_role("link", name="Variables").click()
    expect(status).to_contain_text("Release 3 failed and was rolled back")
    expect(status).to_contain_text("this release changed MODE, and no code")

    monkeypatch.setattr(limits, "get_watch_period", lambda *_: 0.0)
    click(page, "Review 1 change…")
    click(page, "Save and restart")
    expect(status).to_contain_text("Release 4 succeeded")
    assert get_app_variables(site.blog.spec("web")) == {"MODE": "mine"}
    site.run(set_mode(site.blog, "later"))
    click(page, "Show MODE")
    expect(row.locator("pre")).to_have_text(["later"])
    page.get_by_role("link", name="Releases").click()
    expect(page.locator("#panel-release-5 .tag")).to_have_text("current")
    expect(page.locator("#panel-release-3 details:not([open]):has(pre)")).to_have_count(1)
    expect(page.locator("#panel-roll-back-4")).to_be_visible()
    expect(page.locator("#panel-roll-back-5, #panel-roll-back-3, #roll-back-stack")).to_have_count(0)


def test_previews_of_rollbacks_and_removals_need_operator(site: Site) -> None:
    body = {"stack": "blog"}
    for path in "releases/blog/targets", "releases/blog/failure", "apps/blog/removal":
        assert [site.send(f"/ui/{path}", None, user)[0] for user in ("", "viewer")] == [403, 403]
    for path in "stack/rollback-options", "stack/plan-remove", "apps/blog/removal":
        assert [site.send(f"/ui/{path}", body, user)[0] for user in ("", "viewer")] == [403, 403]


def test_removal_is_rejected_when_application_has_gained_data(site: Site) -> None:
    async def add_volume() -> None:
        site.blog.swarm.write(
            create(LocalVolume(id="v", node_id="worker", held=HeldVolume(name=f"blog_{NAME_SUFFIX}")))
        )

    site.run(deploy(site.blog, process("v1")))
    body = {"confirm": "blog", "data": site.send("/ui/apps/blog/removal")[1]["data"]}
    site.run(add_volume())
    assert "now also has volume blog_" in site.send("/ui/apps/blog/removal", body)[1]["message"]


def test_removals_state_their_effect(site: Site) -> None:
    site.run(site.blog.deploy(render({"volumes": {"data": {}}}, web={"image": "v1", "volumes": ["data:/data"]})))
    page = site.open("stack/blog")
    click(page, "More actions")
    click(page, "Remove blog…")
    expect(page.locator("#dialog section")).to_contain_text(["service blog_web", "Keepsvolume blog_data"])
    expect(page.locator("#dialog")).to_contain_text("the release history")
    click(page, "Cancel")

    site.run(deploy(site.blog, process("v1"), "wiki"))
    site.run(set_mode(site.blog, "a", "wiki"))
    assert "application wiki already exists" in site.send("/ui/stack/deploy", {"stack": "wiki"})[1]["message"]
    site.open("stack/wiki")
    expect(page.locator("#panel-application")).to_be_visible()
    click(page, "More actions")
    click(page, "Remove wiki…")
    expect(page.locator("#dialog")).to_contain_text("processes: web")
    page.get_by_label("Type its name").fill("blog")
    click(page, "Delete")
    expect(page.locator("#dialog [role=alert]")).to_contain_text("nothing was removed")
    page.get_by_label("Type its name").fill("wiki")
    click(page, "Delete")
    expect(page.locator(".operation")).to_contain_text("Remove wiki: finished")
    page.reload()
    expect(page.locator("#body section")).to_contain_text("processes: web")
    assert site.blog.state.find_service_by_name("wiki_web") is None


@pytest.mark.usefixtures("capable_nodes")
def test_build_is_promoted_and_application_is_shared(site: Site) -> None:
    site.run(deploy_app(site.blog))
    page = site.open("stack/blog/variables")
    site.sign_in("operator")
    expect(page.locator("#body")).to_contain_text("Only admins can change these variables")
    site.sign_in("admin")
    site.open("stack/blog")
    expect(page.locator("#panel-application")).to_contain_text("Only admins")
    click(page, "Share…")
    click(page, "Share")
    expect(page.locator(".operation")).to_contain_text("Share with operators: finished")
    expect(page.locator("#panel-application")).to_contain_text("Admins and the stack's operators")

    for name, image in ("stage", "v2"), ("live", "v1"):
        site.run(deploy(site.blog, process(image), name))
    site.open("stack/stage")
    expect(page.locator("#panel-title")).to_have_text("stage")
    click(page, "Promote…")
    page.locator("#dialog select").select_option("live")
    click(page, "Promote")
    expect(page.locator(".operation")).to_contain_text("Promote to live: finished")
    assert site.blog.state.find_service_by_name("live_web").spec.task.container.image == "v2"


def test_editor_keeps_text_and_confirms_replacement(browser: Browser, tmp_path: Path) -> None:
    deployed, history = {"file": "first"}, [{"number": 1, "has_current_file": True}]
    file = {"built": [], "replaced_variables": [], "unset_images": []}
    with serve_dashboard(tmp_path) as dashboard, closing(opened(browser, dashboard.address)) as page:
        body = {"stack": "shop", "file": "services: {db: {image: 'redis:7'}}"}
        assert fetch(f"{dashboard.address}ui/stack/deploy", body, Authorization="Bearer open sesame")[0] == 200
        sign_in(page)
        page.goto(f"{dashboard.address}#/new/stack")
        editor = page.get_by_label("Compose file")
        page.get_by_label("Stack name").fill("shop")
        editor.fill(body["file"].replace("7", "8"))
        page.reload()
        expect(page.get_by_label("Stack name")).to_have_value("shop")
        click(page, "Preview changes")
        expect(page.get_by_role("button", name="Deploy")).to_be_disabled()
        page.get_by_label("Replace the existing stack shop").check()
        click(page, "Deploy")
        expect(page.locator("#panel")).to_be_visible()
        assert dashboard.service("shop_db").spec.task.container.image == "redis:8"

        page.route("**/ui/releases/blog", lambda route: route.fulfill(json=history))
        page.route("**/ui/releases/blog/*/file", lambda route: route.fulfill(json=file | deployed))
        page.goto(f"{dashboard.address}#/new/stack/blog")
        expect(editor).to_have_value("first")
        editor.fill("mine")
        deployed["file"], history[0]["number"] = "theirs", 2
        page.reload()
        expect(page.get_by_label("Deployed now")).to_have_value("theirs")
        expect(editor).to_have_value("mine")
        for follows in 1, 2:
            with page.expect_request("**/ui/stack/plan") as sent:
                click(page, "Preview changes")
            assert sent.value.post_data_json["follows"] == follows
            expect(page.locator(".plan .bad")).to_be_visible()
            if follows == 1:
                click(page, "Continue with my text")
