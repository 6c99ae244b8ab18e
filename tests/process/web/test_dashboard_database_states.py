"""Tests how the dashboard shows members, outdated data, lost operations, and slow previews, with scripted responses."""

from __future__ import annotations

import time
from contextlib import closing
from pathlib import Path
from typing import Any

import msgspec
import pytest
from playwright.sync_api import Browser, Route, expect

from swarmbus.features.databases.core.definitions import build_instance
from swarmbus.features.databases.core.replication import MemberState, MemberStatus, Replication, Survival, Writes
from swarmbus.features.databases.records import Database, Engine
from swarmbus.features.databases.task_contract import Period
from swarmbus.features.databases.workflows.rows import build_row
from swarmbus.features.databases.workflows.status import DatabaseState, DatabaseStatus
from swarmbus.kit.messages.permitted_actions import PermittedActions
from tests.support.clients.page_browser import CHROMIUM, PHONE, opened, serve_dashboard, sign_in

pytestmark = [
    pytest.mark.skipif(CHROMIUM is None, reason="no browser is installed (Debian: chromium)"),
]
ADMIN = PermittedActions(is_unrestricted=True)
MEMBERS = (
    MemberStatus(slot=1, role=MemberState.PRIMARY, node="n1"),
    MemberStatus(slot=2, role=MemberState.STANDBY, node="n2", lag_bytes=2048),
    MemberStatus(slot=3, role=MemberState.STANDBY, node="<b>n3</b>"),
)
SHOP = DatabaseStatus(
    name="shop",
    state=DatabaseState.READY,
    definition=Database(
        name="shop",
        engine=Engine.POSTGRES,
        instance=build_instance("shop", Engine.POSTGRES, 18, "0a0a"),
        port=30500,
        is_highly_available=True,
    ),
    attached=("web",),
    replication=Replication(members=MEMBERS, writes=Writes.ACCEPTED, survives_failure=Survival.UNKNOWN),
    connections=0,
    connections_max=200,
)
RUNNING = {
    "id": "a",
    "title": "Create shop",
    "command": "swarmctl db create shop",
    "arguments": ["db", "create", "shop"],
    "subjects": ["shop"],
    "by": "",
}


def test_unreported_state_and_outcome_become_unknown(browser: Browser, tmp_path: Path) -> None:
    operation = {**RUNNING, "state": "running", "started_at": time.time(), "ended_at": 0, "progress": "", "result": ""}
    reply: dict[str, Any] = {"databases": [build_row(SHOP, (), ADMIN)], "operations": [operation], "history_days": 7}
    with serve_dashboard(tmp_path) as dashboard, closing(opened(browser, dashboard.address, size=PHONE)) as page:
        page.route("**/ui/databases", lambda route: route.fulfill(json=reply))
        sign_in(page)
        page.goto(f"{dashboard.address}#/database/shop")
        panel = page.locator("#panel")
        expect(panel.locator(".run")).to_have_text(["n1primary", "n2standbylag 2 kB", "<b>n3</b>standbylag unknown"])
        expect(panel).to_contain_text("Connections0 of 200")

        reply = {"databases": None, "problem": "no leader", "operations": []}
        expect(panel.locator(".status")).to_contain_text("Unknown")
        expect(panel).to_contain_text("Connectionsunknown")
        expect(panel.locator(".run")).to_have_count(0)

        page.route("**/ui/databases", lambda route: route.fulfill(status=404))  # The feature is missing.
        page.clock.set_fixed_time(time.time() + 60)
        page.goto(f"{dashboard.address}#/databases")
        page.reload()
        expect(page.locator("#place")).to_contain_text("The state of the databases is unknown")
        expect(page.locator(".operation")).to_contain_text("Create shop: outcome unknown")
        expect(page.locator(".operation code")).to_have_text("swarmctl db create shop")
        page.get_by_role("button", name="Dismiss").click()
        expect(page.locator(".operation")).to_have_count(0)


@pytest.mark.parametrize("wait_before_reply_ms", [0, 1000])
def test_redraw_during_slow_preview_keeps_submission(
    browser: Browser, tmp_path: Path, wait_before_reply_ms: int
) -> None:
    now = int(time.time())
    shop = msgspec.structs.replace(SHOP, restorable=(Period(start=now - 600, end=now - 60),))
    reply = {"databases": [build_row(shop, (), ADMIN)], "operations": [], "history_days": 7}
    previews: list[Route] = []
    with serve_dashboard(tmp_path) as dashboard, closing(opened(browser, dashboard.address)) as page:
        page.route("**/ui/databases", lambda route: route.fulfill(json=reply))
        page.route("**/ui/databases/restore/plan", lambda route, _request: previews.append(route))
        page.route("**/ui/databases/restore", lambda route: route.fulfill(status=400, json={"message": "disk is full"}))
        page.clock.install()
        sign_in(page)
        page.goto(f"{dashboard.address}#/database/shop")
        expect(page.get_by_role("button", name="Restore…")).to_be_visible()
        page.clock.pause_at(page.evaluate("Date.now()") / 1000 + 10)
        with page.expect_request("**/restore/plan"):
            page.get_by_role("button", name="Restore…").click()

        page.evaluate("dispatchEvent(new Event('draw'))")
        page.clock.run_for(wait_before_reply_ms)
        previews[0].fulfill(json={"effects": ["Creates the database"], "warnings": []})
        submit = page.get_by_role("button", name="Restore as a new database")
        expect(submit).to_be_enabled()
        page.clock.run_for(1000)
        with page.expect_request("**/ui/databases/restore") as submitted:
            submit.click()

        assert submitted.value.post_data_json == previews[0].request.post_data_json
        expect(page.locator("#effects")).to_have_text("disk is full")
        assert len(previews) == 1
