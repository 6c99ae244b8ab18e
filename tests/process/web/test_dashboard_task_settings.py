"""Tests limits, health checks, placement, and node labels in the dashboard, with a real node and a real browser."""

from __future__ import annotations

import json
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Page, expect

from swarmbus.features.databases.records import MEMBER_LABEL
from swarmbus.kit.model import specs
from swarmbus.kit.model.security.users import UserRole
from tests.process.releases.test_dashboard_releases import Site
from tests.support.clients.page_browser import CHROMIUM, PHONE
from tests.support.hosts.ports import free_remote_api
from tests.support.nodes.swarm import Swarm
from tests.support.waiting import scaled, wait_until

pytestmark = [
    pytest.mark.timeout(300),
    pytest.mark.skipif(CHROMIUM is None, reason="no browser is installed (Debian: chromium)"),
]
FILE = """services:
  db:
    x-driver: process
    isolation: none
    command: [sleep, "1000"]
    volumes: ["data:/data"]
    deploy: {placement: {constraints: [node.labels.disk==ssd]}, update_config: {monitor: 20ms}}
volumes: {data: {}}
"""


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    address, directory = free_remote_api(), tmp_path_factory.mktemp("settings")
    with Swarm(directory) as swarm:
        node = swarm.start("alpha", "--listen-http", address)
        with node.client() as client:
            tokens = {role.value: client.users.create(f"an-{role}", role, ttl_s=3600).token for role in UserRole}
            tokens["other"] = client.users.create("other", UserRole.OPERATOR, ttl_s=3600, stacks=["blog"]).token
        found = Site(node, f"http://{address}", tokens)
        wait_until(lambda: all(found.get(role, "/services")[0] == 200 for role in tokens), "the users can sign in")
        node.swarmctl("node", "update", "--label-add", "disk=ssd", "alpha")
        found.deploy(directory, "shop", FILE)
        yield found


def get_id(site: Site, path: str) -> str:
    return str(json.loads(site.get("admin", path)[1])["ID"])


def fill(page: Page, values: dict[str, str]) -> None:
    for label, value in values.items():
        page.get_by_label(label, exact=True).first.fill(value)


def expand_sections(page: Page) -> None:
    for title in ("CPU and memory", "Health check", "Placement"):
        page.locator("summary", has_text=title).click()


def assert_fits_phone(page: Page) -> None:
    page.set_viewport_size({"width": PHONE[0], "height": PHONE[1]})
    assert page.evaluate("[...document.querySelectorAll('form')].every((x) => x.scrollWidth <= x.clientWidth)")


def test_service_form_creates_native_process_like_its_stack_file(site: Site, browser: Browser, tmp_path: Path) -> None:
    with site.open(browser, "admin", "new") as page:
        page.get_by_text("Native process", exact=True).click()
        fill(page, {"Command": "sleep 1000", "Name": "fresh"})
        expand_sections(page)
        fill(page, {"CPU limit": "0,5"})
        expect(page.locator(".plan")).to_contain_text("CPU limit: is not a number of CPUs")
        fill(page, {"CPU limit": ""})
        page.get_by_label("Check type").select_option("HTTP")
        fill(page, {"Port and path": "example.org/health"})
        expect(page.locator(".plan")).to_contain_text("always connects to the task itself")
        page.get_by_label("Check type").select_option("CMD-SHELL")
        fill(page, {"Check command": 'test -n "$PATH"', "Interval": "2", "Memory reservation": "900T"})
        expect(page.locator(".plan")).to_contain_text("No eligible node has enough")
        expect(page.locator("#constraints option").first).to_have_attribute("value", "node.labels.disk==ssd")
        fill(page, {"Memory reservation": "8 MiB", "CPU reservation": ".01", "Constraint": "node.role==manager"})
        fill(page, {"Label to spread over": "node.labels.disk", "Maximum per node": "2"})
        expect(page.locator(".plan pre")).to_contain_text("max_replicas_per_node")
        assert_fits_phone(page)
        text = page.locator(".plan pre").text_content() or ""
        page.get_by_role("button", name="Deploy").click()
        expect(page.locator("#place")).to_contain_text("fresh")
    site.deploy(tmp_path, "copy", text)
    with site.node.client() as client:
        wait_until(
            lambda: "1/1" in site.node.swarmctl("service", "ls", "--filter", "name=fresh"), "the task is healthy"
        )
        made, copied = (client.services.get(name).spec.task for name in ("fresh", "copy_fresh"))
    assert (made.resources, made.placement) == (copied.resources, copied.placement)
    assert made.resources.reservations == specs.Resources(nano_cpus=10**7, memory_bytes=8 << 20)
    for check in (made.container.health_check, copied.container.health_check):
        assert check is not None
        assert (check.test, check.interval_s) == (("CMD-SHELL", 'test -n "$PATH"'), 2)


def test_service_preview_warns_about_placement_and_next_deployment(site: Site, browser: Browser) -> None:
    with site.open(browser, "admin", f"service/{get_id(site, '/services/shop_db')}") as page:
        page.get_by_role("link", name="Edit").click()
        expect(page.locator(".plan")).to_contain_text("No changes.")
        expand_sections(page)
        fill(page, {"Constraint": "node.labels.disk==hdd"})
        for warning in (
            "No node satisfies",
            "its volume shop_data is on alpha",
            "deployment of stack shop reverts",
            "Replaces only the tasks",
        ):
            expect(page.locator(".plan")).to_contain_text(warning)


def test_editing_service_of_managed_database_links_to_database(site: Site, browser: Browser) -> None:
    annotations = specs.Annotations(name="orders-archiver", labels={MEMBER_LABEL: "orders"})
    with site.node.client() as client:
        spec = specs.ServiceSpec(
            annotations=annotations,
            task=specs.TaskSpec(container=specs.ContainerSpec(image="a")),
            mode=specs.Replicated(replicas=0),
        )
        service = client.services.create(spec)
    with site.open(browser, "admin", f"service/{service.id}") as page:
        page.get_by_role("link", name="Edit").click()
        expect(page.get_by_role("link", name="Open database orders")).to_have_attribute("href", "#/database/orders")


def test_label_preview_shows_each_user_only_their_services(site: Site) -> None:
    def post(role: str, path: str, body: object, wanted: bytes = b"shop_db") -> tuple[int, bool]:
        headers = {"Content-Type": "application/json", "Authorization": f"Bearer {site.tokens.get(role, '')}"}
        request = urllib.request.Request(site.address + path, json.dumps(body).encode(), headers)
        try:
            with urllib.request.urlopen(request, timeout=scaled(20)) as response:
                return response.status, wanted in response.read()
        except urllib.error.HTTPError as error:
            with error:
                return error.code, False

    node = json.loads(site.get("admin", "/nodes/alpha")[1])
    change = {"changes": {"labels": [{"at": 0}]}}
    results = [post(role, "/ui/plan/node/alpha", change) for role in ("", "viewer", "other", "admin")]
    assert results == [(403, False), (200, True), (400, False), (200, True)]
    new = {
        "changes": {"name": "web", "stack": "blog", "image": "a", "constraints": [{"cells": ["node.labels.disk==x"]}]}
    }
    assert [post(x, "/ui/plan/service", new, b"No node") for x in ("other", "admin")] == [(200, False), (200, True)]
    for role in ("", "viewer", "other", "operator"):
        assert post(role, f"/nodes/alpha/update?version={node['Version']['Index']}", node["Spec"])[0] == 403
        version = json.loads(site.get(role, "/ui/form/node/alpha")[1])["version"]
        assert post(role, "/ui/form/node/alpha", {"version": version, "changes": {}})[0] == 403


def test_node_labels_are_previewed_and_concurrent_change_is_rejected(site: Site, browser: Browser) -> None:
    with site.open(browser, "admin", f"node/{get_id(site, '/nodes/alpha')}/labels") as page:
        form, save = page.locator("form.labels"), page.get_by_role("button", name="Save labels")
        page.get_by_role("button", name="Remove disk").click()
        expect(form).to_contain_text("Stops 1 task of shop_db on alpha. The volume shop_data is pinned")
        site.node.swarmctl("node", "update", "--label-add", "rack=1", "alpha")
        save.click()
        expect(form.locator(".changes")).to_have_text(["Labelrack=1", "Labeldisk=ssd"])
        page.get_by_role("button", name="Discard changes").click()
        fill(page, {"Value of rack": "2"})
        page.get_by_role("button", name="Add a label").click()
        page.keyboard.type("zone")
        fill(page, {"Value of the label": "<b>east</b>"})
        expect(form.locator("ins")).to_have_text(["rack=2", "zone=<b>east</b>"])
        assert_fits_phone(page)
        save.click()
        expect(page.locator("#toast")).to_have_text("Saved the labels of alpha.")
    labels = json.loads(site.get("admin", "/nodes/alpha")[1])["Spec"]["Labels"]
    assert labels == {"disk": "ssd", "rack": "2", "zone": "<b>east</b>"}
