"""Tests the dashboard's databases, with a real node, real PostgreSQL, and a real browser."""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager
from datetime import UTC, datetime, timedelta, timezone
from typing import Any, NamedTuple

import pytest
from playwright.sync_api import Browser, Page, expect

from swarmbus.features.databases.records import Engine
from swarmbus.kit.model.security.users import UserRole
from tests.support.clients.page_browser import CHROMIUM, DESKTOP, PHONE, WAIT_MS
from tests.support.nodes.database_cluster import MARKS, DatabaseCluster, database_cluster
from tests.support.nodes.database_commands import Databases
from tests.support.nodes.swarm import SWARMCTL, clean_environment
from tests.support.third_party.database_runtimes import download_runtime
from tests.support.waiting import scaled, wait_until

pytestmark = [*MARKS, pytest.mark.skipif(CHROMIUM is None, reason="no browser is installed (Debian: chromium)")]
LONG_MS = scaled(180) * 1000
ZONE, OFFSET = "Asia/Tokyo", timezone(timedelta(hours=9))
LISTENER = "127.0.0.1:2375"
"""An address in the node's own network namespace."""
ROWS = "select string_agg(n::text, ',' order by n) from t"


class Site(NamedTuple):
    cluster: DatabaseCluster
    tokens: dict[str, str]
    databases: Databases

    def call(self, user: str, path: str, body: object = None) -> tuple[int, Any]:
        """Send a request to the node's listener."""
        token = ("-H", f"Authorization: Bearer {self.tokens[user]}") if user else ()
        data = () if body is None else ("--data", json.dumps(body))
        command = ("curl", "-s", "--noproxy", "*", "-w", "\n%{http_code}", *token, *data, f"http://{LISTENER}{path}")
        text, _, status = self.cluster.run(command, code=None).stdout.rpartition("\n")
        return int(status), json.loads(text or "null")

    @contextmanager
    def open(self, browser: Browser) -> Iterator[Page]:
        """Open the databases with ``swarmctl dashboard``, and stop it afterward."""
        command = (*SWARMCTL, "-s", self.cluster.get_socket(), "dashboard", "--no-browser")
        errors: list[str] = []
        with (
            subprocess.Popen(
                command, env=clean_environment(), stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True
            ) as server,
            closing(browser.new_page(viewport={"width": DESKTOP[0], "height": DESKTOP[1]}, timezone_id=ZONE)) as page,
        ):
            try:
                assert server.stdout is not None
                page.on("pageerror", lambda error: errors.append(error.message))
                page.set_default_timeout(scaled(WAIT_MS))
                page.goto(server.stdout.readline().strip())
                page.locator("#place-databases").click()
                yield page
            finally:
                server.terminate()  # The first Ctrl+C only warns while a restore runs.
        assert not errors


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    download_runtime(Engine.POSTGRES, 18)
    download_runtime(Engine.VALKEY, 9)
    with database_cluster(tmp_path_factory.mktemp("dashboard")) as cluster:
        cluster.manager.stop()
        with cluster.manager.start("--listen-http", LISTENER).client() as client:
            tokens = {role.value: client.users.create(f"an-{role}", role, ttl_s=3600).token for role in UserRole}
            tokens["other_user"] = client.users.create(
                "other_user", UserRole.OPERATOR, ttl_s=3600, stacks=("other",)
            ).token
        found = Site(cluster, tokens, Databases(cluster.get_socket()))
        wait_until(lambda: all(found.call(each, "/services")[0] == 200 for each in tokens), "the users can sign in")
        yield found


def expect_success(page: Page, title: str) -> None:
    box = page.locator("#place .operation").filter(has_text=title)
    expect(box).to_contain_text(re.compile(r": (finished|failed|interrupted)"), timeout=LONG_MS)
    expect(box).to_contain_text(": finished")


def create(site: Site, page: Page) -> None:
    page.get_by_role("button", name="New database").click()
    page.get_by_label("Name", exact=True).fill("shop")
    page.get_by_label("Highly available").check()
    expect(page.locator("#effects .bad")).to_contain_text("managers")
    expect(page.get_by_role("button", name="Create")).to_be_disabled()
    page.get_by_label("Highly available").uncheck()
    expect(page.locator("#dialog .coverage")).to_contain_text("not off the server")
    page.get_by_role("button", name="Create").click()
    expect(page.locator(".operation")).to_contain_text("Create shop: running")
    page.reload()
    expect_success(page, "Create shop")
    wait_until(lambda: site.databases.list()["shop"].get("restorable"), "the first backup exists", 120)


def check_permissions(site: Site, at: int) -> None:
    volume = site.databases.list()["shop"]["definition"]["instance"]["data_volume"]
    restore = {"name": "copy", "source": "shop", "source_volume": volume, "at": at}
    promote = {"name": "copy", "volume": "", "replace": "shop", "replace_volume": volume, "confirm": "shop"}
    assert site.call("", "/ui/databases")[0] == 403
    for user, is_visible in (("viewer", True), ("other_user", False), ("admin", True)):
        assert ("shop" in [each["name"] for each in site.call(user, "/ui/databases")[1]["databases"]]) is is_visible
    for verb, body in (("create", {"name": "new"}), ("restore", restore), ("promote", promote)):
        for path in (f"/ui/databases/{verb}", f"/ui/databases/{verb}/plan"):
            assert [site.call(user, path, body)[0] for user in ("", "viewer")] == [403, 403], path
            assert site.call("other_user", path, body)[0] in {400, 404}, path
    for user, status in (("", 403), ("viewer", 403), ("operator", 403), ("other_user", 404), ("admin", 200)):
        assert site.call(user, "/ui/databases/url", {"name": "shop"})[0] == status, user
    for change, error in (
        ({"source_volume": "replaced"}, "other data than the page showed"),
        ({"at": at - 3600}, "covers only"),
        ({"at": at + 3600}, "must be in the past"),
        ({"name": "shop"}, "already exists"),
        ({"name": "--help"}, "not start with a dash"),
    ):
        assert error in site.call("admin", "/ui/databases/restore", restore | change)[1]["message"]
    assert "type its name" in site.call("admin", "/ui/databases/promote", promote | {"confirm": ""})[1]["message"]


def restore(page: Page, at: int) -> None:
    page.get_by_role("button", name="Restore…").click()
    submit = page.get_by_role("button", name="Restore as a new database")
    page.get_by_label("Time", exact=True).fill("2020-01-01T00:00")
    expect(page.locator("#restore-time")).to_contain_text("Choose a time from")
    expect(submit).to_be_disabled()
    local = datetime.fromtimestamp(at, OFFSET).strftime("%Y-%m-%dT%H:%M:%S").removesuffix(":00")
    page.get_by_label("Time", exact=True).fill(local)
    expect(page.get_by_label("Time zone")).to_have_value(ZONE)
    expect(page.locator("#effects")).to_contain_text(
        f"shop up to {datetime.fromtimestamp(at, UTC):%Y-%m-%d %H:%M:%S} UTC"
    )
    submit.click()
    expect(page.locator(".operation").first).to_contain_text("as shop-restored: running")
    expect_success(page, "as shop-restored")


def promote(site: Site, page: Page) -> None:
    page.locator(".operation").get_by_role("button", name="Use its data…").click()
    expect(page.locator("#effects")).to_contain_text("Restarts shop with the data of shop-restored")
    expect(page.get_by_role("button", name="Replace its data")).to_be_disabled()
    page.get_by_label("To confirm").fill("shop")
    page.get_by_role("button", name="Replace its data").click()
    expect_success(page, "Give shop the data")
    assert site.databases.query("shop", ROWS) == "1,2,3"
    expect(page.locator("#database-shop-old")).to_be_visible()
    expect(page.locator("#database-shop-restored")).to_have_count(0)


def check_interrupted_restore(site: Site, browser: Browser) -> None:
    """The paused node keeps the restore from finishing before the dashboard stops."""
    site.databases.wait_for_current_backup("shop")
    site.cluster.swarmctl("node", "update", "--availability", "pause", "n1")
    with site.open(browser) as page:
        page.locator("#database-shop").click()
        page.get_by_role("button", name="Restore…").click()
        expect(page.locator("#dialog")).to_contain_text("Creates the database", timeout=LONG_MS)
        page.get_by_role("button", name="Restore as a new database").click()
        expect(page.locator("#database-shop-restored")).to_be_visible(timeout=LONG_MS)
    site.cluster.swarmctl("node", "update", "--availability", "active", "n1")
    with site.open(browser) as page:
        newest = page.locator("#place .operation").first
        expect(newest).to_contain_text("Restore of shop as database shop-restored: finished", timeout=LONG_MS)
    assert site.databases.query("shop-restored", ROWS) == "1,2,3"


def test_database_is_created_and_restored_to_before_deletion(site: Site, browser: Browser) -> None:
    databases = site.databases
    with site.open(browser) as page:
        create(site, page)
        databases.query("shop", "create table t (n int)", "insert into t values (1), (2), (3)")
        at = int(float(databases.read_time("shop")))
        wait_until(lambda: float(databases.read_time("shop")) > at + 1, "the second has ended")
        databases.query("shop", "delete from t where n = 2")
        wait_until(lambda: databases.list()["shop"]["restorable"][-1]["end"] > at + 5, "the deletion is archived", 60)
        check_permissions(site, at)

        page.locator("#database-shop").click()
        expect(page.locator("#panel")).to_contain_text(re.compile(r"Connections\d+ of \d{3}"))
        assert "postgres://" not in page.content()
        page.get_by_role("button", name="Show URL").click()
        expect(page.locator("#dialog code")).to_have_text(databases.run("url", "shop").strip())
        page.locator("#dialog").get_by_role("button", name="Close").click()
        expect(page.locator("#dialog code")).to_have_count(0)

        page.set_viewport_size({"width": PHONE[0], "height": PHONE[1]})
        restore(page, at)
        assert (databases.query("shop-restored", ROWS), databases.query("shop", ROWS)) == ("1,2,3", "1,3")
        assert page.evaluate("document.documentElement.scrollWidth") <= PHONE[0]
        promote(site, page)
    check_interrupted_restore(site, browser)


def test_creation_outlasts_session_and_is_visible_only_to_its_user_and_admins(site: Site) -> None:
    request = {"name": "other_cache", "engine": "valkey:9", "attach": "other"}
    assert (
        "no hourly backup until an admin"
        in site.call("other_user", "/ui/databases/create/plan", request)[1]["warnings"][0]
    )
    with site.cluster.manager.client() as client:
        link = client.sessions.create_link("other_user")
    session = site._replace(tokens={"other_user": site.call("", "/ui/login", {"code": link.code})[1]["token"]})
    assert session.call("other_user", "/ui/databases/create", request)[0] == 202
    session.call("other_user", "/ui/logout", {})
    wait_until(lambda: session.call("other_user", "/ui/databases")[0] == 401, "the session has ended")

    def read(user: str) -> Any:
        return site.call(user, "/ui/databases")[1]

    wait_until(lambda: read("other_user")["operations"][0]["state"] != "running", "the command has ended", 180)
    assert read("other_user")["operations"][0]["state"] == "succeeded", read("other_user")["operations"]
    listed = (read(user)["operations"] for user in ("viewer", "operator", "admin"))
    assert [sum("other_cache" in x["subjects"] for x in each) for each in listed] == [0, 0, 1]
    wait_until(lambda: read("other_user")["databases"][0].get("connections_max"), "the server has reported", 60)
    (created,) = read("other_user")["databases"]
    assert (created["attached"], created["connections"], created["definition"]["is_confined"]) == (["other"], 0, True)
    assert site.call("other_user", "/ui/databases/url", {"name": "other_cache"})[1]["url"].startswith("redis://")
