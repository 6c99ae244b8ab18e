"""Tests the dashboard's release history and stack editor, with a real node and a real browser."""

from __future__ import annotations

import json
import re
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import NamedTuple

import pytest
from playwright.sync_api import Browser, Page, expect

from swarmbus.kit.model.security.users import UserRole
from tests.support.clients.page_browser import CHROMIUM, PHONE, WAIT_MS, opened
from tests.support.hosts.ports import free_remote_api
from tests.support.nodes.swarm import Swarm, SwarmNode
from tests.support.waiting import scaled, wait_until

pytestmark = [
    pytest.mark.timeout(300),
    pytest.mark.skipif(CHROMIUM is None, reason="no browser is installed (Debian: chromium)"),
]
LONG_MS = 6 * WAIT_MS
FILE = """# as written
services:
  web:
    x-driver: process
    isolation: none
    command: ["sh", "-c", "exec sleep 1000"]
    deploy: {update_config: {monitor: 20ms, failure_action: rollback}, rollback_config: {monitor: 10ms}}
"""
IDLE = "services:\n  web:\n    x-driver: process\n    command: [sleep, '${SECONDS:-1000}']\n    deploy: {replicas: 0}\n"
ALLOW = "    ports: [{target: 80, x-ingress: {allow: 10.0.0.0/8}}]\n"


class Site(NamedTuple):
    node: SwarmNode
    address: str
    tokens: dict[str, str]

    def get(self, role: str, path: str, body: object = None) -> tuple[int, str]:
        """Send a request, which is a POST if it has a body."""
        headers = {"Authorization": f"Bearer {self.tokens[role]}"} if role else {}
        request = urllib.request.Request(
            self.address + path,
            None if body is None else json.dumps(body).encode(),
            {**headers, "Content-Type": "application/json"},
        )
        try:
            with urllib.request.urlopen(request, timeout=scaled(20)) as response:
                return response.status, response.read().decode()
        except urllib.error.HTTPError as error:
            with error:
                return error.code, error.read().decode()

    def deploy(self, directory: Path, stack: str, *texts: str) -> None:
        paths = [directory / f"{index}.yaml" for index in range(len(texts))]
        for path, text in zip(paths, texts, strict=True):
            path.write_text(text)
        self.node.swarmctl("stack", "deploy", "--stable=10ms", *(f"--compose-file={each}" for each in paths), stack)

    @contextmanager
    def open(self, browser: Browser, role: str, view: str) -> Iterator[Page]:
        with closing(opened(browser, self.address)) as page:
            page.locator("#sign").click()
            page.locator("#token").fill(self.tokens[role])
            page.keyboard.press("Enter")
            expect(page.locator("#who-am-i")).to_be_visible()
            page.goto(f"{self.address}/#/{view}")
            yield page


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    address = free_remote_api()
    with Swarm(tmp_path_factory.mktemp("releases")) as swarm:
        node = swarm.start("alpha", "--listen-http", address)
        with node.client() as client:
            tokens = {role.value: client.users.create(f"an-{role}", role, ttl_s=3600).token for role in UserRole}
            tokens["other"] = client.users.create("other", UserRole.OPERATOR, ttl_s=3600, stacks=["other"]).token
        found = Site(node, f"http://{address}", tokens)
        wait_until(lambda: all(found.get(role, "/services")[0] == 200 for role in tokens), "the users can sign in")
        yield found


def preview(page: Page) -> None:
    page.get_by_role("button", name="Preview changes").click()


def test_edited_file_that_crashes_shows_rollback_and_output(site: Site, browser: Browser, tmp_path: Path) -> None:
    site.deploy(tmp_path, "shop", FILE)
    broken = FILE.replace("exec sleep 1000", "echo '<b>no database</b>'; exit 3").replace("20ms", "10m")
    with site.open(browser, "admin", "stack/shop") as page:
        page.get_by_role("link", name="Edit stack").click()
        editor = page.get_by_label("Compose file")
        expect(editor).to_have_value(FILE)
        editor.fill(broken)
        preview(page)
        page.get_by_role("button", name="Update").click(timeout=LONG_MS)
        newest = page.locator("#panel-release-2")
        expect(newest).to_contain_text("rolled back (shop_web)", timeout=LONG_MS)
        expect(newest).to_contain_text("by an-admin, from stack file")
        expect(newest.locator("pre")).to_contain_text("<b>no database</b>")
        expect(newest.locator("pre")).to_contain_text("shop_web is still running")
        expect(page.locator("#panel-release-1 > p")).to_have_text("Release 1 succeededcurrent")
        page.set_viewport_size({"width": PHONE[0], "height": PHONE[1]})
        assert page.locator("#panel").evaluate("(panel) => panel.scrollWidth <= panel.clientWidth")
        page.get_by_role("link", name="Edit this file").click()
        expect(editor).to_have_value(broken)
        page.go_back()
        page.get_by_role("link", name="Edit stack").click()
        expect(editor).to_have_value(broken)
        page.get_by_role("button", name="Discard my text").click()
        expect(editor).to_have_value(FILE)
    with site.open(browser, "viewer", "stack/shop/releases") as page:
        expect(page.locator("#panel-release-2")).to_contain_text("rolled back")
        expect(page.locator("#panel-release-2 :is(pre, a)")).to_have_count(0)


def test_file_is_shown_only_to_users_who_may_deploy_it(site: Site, browser: Browser, tmp_path: Path) -> None:
    site.deploy(tmp_path, "host", FILE)
    assert json.loads(site.get("admin", "/ui/releases/host/1")[1])["file"] == FILE
    assert json.loads(site.get("operator", "/ui/releases/host/1")[1])["file"] == ""
    assert [site.get(role, "/ui/releases/host/1")[0] for role in ("viewer", "")] == [403, 403]
    assert [site.get(role, "/ui/releases/host")[0] for role in ("viewer", "")] == [200, 403]
    assert [site.get("admin", f"/ui/releases/host/{number}")[0] for number in ("2", "x", "9" * 30)] == [404] * 3
    with site.open(browser, "operator", "new/stack/host") as page:
        expect(page.locator("#origin")).to_contain_text("Release 1 has no file that you may read")
        page.goto(f"{site.address}/#/new/stack/unknown")
        expect(page.locator("#origin")).to_contain_text("No deployed file is recorded")
        expect(page.get_by_label("Compose file")).to_be_editable()


def test_editor_warns_about_merged_files_and_confirms_dropped_settings(
    site: Site, browser: Browser, tmp_path: Path
) -> None:
    site.deploy(tmp_path, "blog", IDLE, f"services:\n  web:\n{ALLOW}    environment: [DATABASE_URL=db]\n")
    with site.open(browser, "admin", "new/stack/blog") as page:
        expect(page.locator("#origin .warn")).to_contain_text(["several files", "has variables"])
        preview(page)
        expect(page.locator(".plan .bad")).to_contain_text("document", timeout=LONG_MS)
        page.get_by_label("Compose file").fill(f"{IDLE}    ports: ['80']\n    environment: [DATABASE_URL]\n")
        preview(page)
        expect(page.locator(".plan .bad")).to_contain_text("--drop-settings", timeout=LONG_MS)
        page.get_by_label("--drop-settings").check()
        preview(page)
        expect(page.get_by_role("button", name="Update")).to_be_disabled(timeout=LONG_MS)
        page.get_by_label("Use the default of SECONDS").check()
        expect(page.get_by_role("button", name="Update")).to_be_disabled()
        page.get_by_label("Remove DATABASE_URL").check()
        page.get_by_role("button", name="Update").click()
        expect(page.locator("#panel-release-2")).to_contain_text("succeeded", timeout=LONG_MS)


def test_editor_starts_from_running_image_and_list_rolls_back(site: Site, browser: Browser, tmp_path: Path) -> None:
    shop = f"localhost:{free_remote_api().rpartition(':')[2]}/shop"  # No registry responds there.
    file = f"services:\n  web:\n    image: {shop}:${{TAG:-1}}  # pinned\n    deploy: {{replicas: 0}}\n"
    site.deploy(tmp_path, "mall", file)
    site.deploy(
        tmp_path,
        "mall",
        f"{file.replace(':-1', ':-2')}    environment: [MODE=new]\n  api: {{image: {shop}:2, deploy: {{replicas: 0}}}}\n",
    )
    site.node.swarmctl("service", "update", "--detach", f"--image={shop}:4@sha256:{'a' * 64}", "mall_web")
    assert "CHANGES" not in site.node.swarmctl("stack", "history", "mall"), "a piped table retains its columns"
    with site.open(browser, "admin", "new/stack/mall") as page:
        editor, update = page.get_by_label("Compose file"), page.get_by_role("button", name="Update")
        expect(editor).to_have_value(re.compile(f"image: {shop}:4  # pinned"))
        preview(page)
        expect(page.locator(".plan")).to_contain_text("nothing to do", timeout=LONG_MS)
        editor.fill(editor.input_value().replace(":4", ":1"))
        preview(page)
        expect(page.get_by_label("Image changes")).to_have_text(f"web {shop}:4 → {shop}:1", timeout=LONG_MS)
        expect(update).to_be_disabled()
        page.get_by_label("Return web to the image of release 1").check()
        site.deploy(tmp_path, "mall", file.replace(":-1", ":-5"))
        update.click()
        expect(page.locator(".plan .bad")).to_contain_text("was started in the meantime")
        expect(page.get_by_label("Deployed now")).to_have_value(re.compile(":-5|shop:5"))

        page.goto(f"{site.address}/#/stack/mall/releases")
        page.locator("#panel-changes-2 summary").click()
        expect(page.locator("#panel-changes-2")).to_contain_text("variable MODE")
        page.set_viewport_size({"width": PHONE[0], "height": PHONE[1]})
        page.locator("#panel-roll-back-1").click()
        dialog, start = page.locator("#dialog"), page.get_by_role("button", name="Roll back", exact=True)
        expect(dialog).to_contain_text(f"{shop}:5 → {shop}:1", timeout=LONG_MS)
        assert dialog.evaluate("(dialog) => dialog.scrollWidth <= dialog.clientWidth")
        dialog.get_by_label("--prune").check()
        expect(dialog).to_contain_text("remove service mall_api", timeout=LONG_MS)
        site.node.swarmctl("service", "update", "--detach", "--env-add=A=b", "mall_web")
        start.click()
        expect(dialog).to_contain_text("has changed since the preview")
        dialog.get_by_role("button", name="Preview again").click()
        start.click(timeout=LONG_MS)
        newest = page.locator(".releases > li").first
        expect(newest).to_contain_text(re.compile("succeeded.*removed api.*rollback to 1"), timeout=LONG_MS)


def test_failed_release_is_rolled_back_from_its_issue(site: Site, browser: Browser, tmp_path: Path) -> None:
    working = FILE.replace("failure_action: rollback", "failure_action: pause")
    site.deploy(tmp_path, "down", working)
    (tmp_path / "broken.yaml").write_text(working.replace("exec sleep 1000", "exit 3").replace("20ms", "10m"))
    site.node.swarmctl("stack", "deploy", "--detach", f"--compose-file={tmp_path / 'broken.yaml'}", "down")
    wait_until(
        lambda: json.loads(site.get("admin", "/ui/releases/down")[1])[0]["state"] == "failed", "the release fails"
    )
    body = {"stack": "down", "to": 1}
    previewed = json.loads(site.get("admin", "/ui/stack/plan-rollback", body)[1])
    assert site.get("admin", "/ui/stack/rollback", body)[0] == 400
    body |= {"follows": previewed["follows"], "running": previewed["running"]}
    for path in "/ui/stack/plan-rollback", "/ui/stack/rollback":
        assert [site.get(role, path, body)[0] for role in ("", "viewer", "other")] == [403, 403, 400]
        assert site.get("operator", path, body)[0] == 400  # The service has access to its host.
        assert [site.get("admin", path, body | x)[0] for x in ({"to": 9}, {"to": "1"}, {"follows": 1})] == [
            404,
            400,
            400,
        ]
    assert [site.get(role, "/ui/releases/down/1/file")[0] for role in ("", "viewer", "other")] == [403, 403, 400]
    assert json.loads(site.get("operator", "/ui/releases/down/1/file")[1])["file"] == ""
    with site.open(browser, "admin", "") as page:
        page.locator('.issues a[href="#/stack/down/releases"]').first.click()
        expect(page.get_by_role("button", name="Roll back to this release")).to_have_count(1)
        page.get_by_role("button", name="Roll back failed release 2").click()
        expect(page.locator("#dialog")).to_contain_text("All changes", timeout=LONG_MS)
        page.get_by_role("button", name="Roll back", exact=True).click(timeout=LONG_MS)
        expect(page.locator("#panel-release-3")).to_contain_text("succeeded", timeout=LONG_MS)
        expect(page.locator("#body")).to_contain_text("down: rolling back to release 1")
        expect(page.locator("#roll-back-stack")).to_have_count(0)


def test_build_logs_are_shown_as_text(site: Site, browser: Browser, tmp_path: Path) -> None:
    (script := tmp_path / "build.sh").write_text(f"echo '<b>compiled</b>' {tmp_path.stat().st_mtime_ns}")
    site.deploy(tmp_path, "built", IDLE + "    build: {context: ., x-command: sh build.sh}\n")
    script.write_text("echo '<b>broken</b>'; exit 1")
    site.node.swarmctl("stack", "deploy", f"--compose-file={tmp_path}/0.yaml", "built", code=1)
    assert "<b>broken</b>" in site.node.swarmctl("logs", "--build", "built")
    assert "no build log for release 9" in site.node.swarmctl("logs", "--release=9", "built", code=3)
    assert {site.get(role, "/ui/releases/built/1/build")[0] for role in ("", "other", "viewer")} <= {400, 401, 403}
    with site.open(browser, "admin", "stack/built") as page:
        expect(page.locator("#panel-failed-build > pre")).to_contain_text("<b>broken</b>")
        page.get_by_role("link", name="Releases").click()
        page.get_by_text("Build log and versions").click()
        expect(page.get_by_text("<b>compiled</b>")).to_be_visible()
