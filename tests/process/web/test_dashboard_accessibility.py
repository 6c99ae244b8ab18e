"""Tests dashboard accessibility in a real browser: keyboard, screen reader, phone and desktop sizes, and light and dark
themes.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace
from playwright.sync_api import Browser, Page, expect

from swarmbus import BlockingClient, service_spec
from swarmbus.kit.model.ids import LocalVolumeId
from swarmbus.kit.model.objects import LocalVolume
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.specs import Annotations, ConfigSpec, CronSchedule, ReplicatedJob, SecretSpec
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.status.issues import Issue
from swarmbus.kit.model.storage.local_volumes import HeldVolume
from swarmbus.kit.model.workloads.app_variables import PROGRAM
from swarmbus.kit.state.transaction import build_update_op, create
from tests.process.web.test_dashboard_changes import with_address
from tests.support.clients.page_browser import (
    CHROMIUM,
    DESKTOP,
    PHONE,
    Dashboard,
    open_details,
    opened,
    serve_dashboard,
    service_in,
    sign_in,
)
from tests.support.fakes.control_server import ControlServer

pytestmark = [
    pytest.mark.timeout(240),
    pytest.mark.skipif(CHROMIUM is None, reason="no browser is installed (Debian: chromium)"),
]

LOW_CONTRAST_SCRIPT = """() => {
  const light = (part) => (part <= 0.04045 ? part / 12.92 : ((part + 0.055) / 1.055) ** 2.4);
  const parts = (colour) => colour.match(/[\\d.]+/g).map(Number);
  const shine = ([r, g, b]) => 0.2126 * light(r / 255) + 0.7152 * light(g / 255) + 0.0722 * light(b / 255);
  const over = ([r, g, b, a = 1], below) => [r, g, b].map((part, at) => part * a + below[at] * (1 - a));
  const behind = (element) => {
    if (!element) return [255, 255, 255];
    const colour = parts(getComputedStyle(element).backgroundColor);
    return colour[3] === 0 ? behind(element.parentElement) : over(colour, colour.length < 4 ? [0, 0, 0] : behind(element.parentElement));
  };
  const found = [];
  const walker = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
  while (walker.nextNode()) {
    const text = walker.currentNode.data.trim(), element = walker.currentNode.parentElement;
    if (!text || !element.checkVisibility({ checkOpacity: true }) || element.closest(".sr-only, .skip, :disabled, option")) continue;
    const ground = behind(element), ink = over(parts(getComputedStyle(element).color), ground);
    const [one, other] = [shine(ink), shine(ground)].sort((a, b) => b - a), ratio = (one + 0.05) / (other + 0.05);
    if (ratio < 4.5) found.push(`${text.slice(0, 40)}: ${ratio.toFixed(2)}`);
  }
  return found;
}"""
"""Finds text with low contrast. WCAG requires a ratio of 4.5 to 1."""

UNNAMED_ELEMENTS_SCRIPT = """() => [...document.querySelectorAll("a[href], button, input, select, textarea, [role=img], [role=log]")]
  .filter((each) => each.checkVisibility() && !each.closest(".sr-only"))
  .filter((each) => !(each.ariaLabel || each.labels?.length || each.textContent.trim()))
  .map((each) => each.outerHTML.slice(0, 120))"""
"""Finds elements without an accessible name."""

TOO_WIDE_SCRIPT = """(width) => {
  const overflows = (each) => each.scrollWidth > each.clientWidth + 1;
  const labels = [...document.querySelectorAll("#places a")].filter(overflows);
  const isWide = Math.max(document.documentElement.scrollWidth, panel.scrollWidth) > width;
  const causes = [...document.querySelectorAll("body *")].filter((each) => each.getBoundingClientRect().right > width);
  return [...labels, ...(isWide ? [...causes.slice(0, 3), document.body] : [])].map((each) => each.outerHTML.slice(0, 70));
}"""
"""Finds overlapping navigation labels, and the elements that make the page wider than the screen."""

DUPLICATE_IDS_SCRIPT = """() => {
  const ids = [...document.querySelectorAll("[id]")].map((each) => each.id);
  return ids.filter((id, at) => ids.indexOf(id) !== at);
}"""


@pytest.fixture
def dashboard(tmp_path: Path) -> Iterator[Dashboard]:
    with serve_dashboard(tmp_path) as found:
        with BlockingClient(tmp_path / "control.sock") as client:
            client.secrets.create(SecretSpec(annotations=Annotations(name="db-password"), data=b"hush"))
            client.configs.create(ConfigSpec(annotations=Annotations(name="site.conf"), data=b"text"))
            job = service_spec("report", image="report:4")
            client.services.create(replace(job, mode=ReplicatedJob(schedule=CronSchedule(cron="30 2 * * *"))))
            client.services.create(service_spec("shop_db", image="db:1", labels={STACK_LABEL: "shop", PROGRAM: "shop"}))
            found.web.call(with_address)
            client.users.create("ana", UserRole.VIEWER, ttl_s=86400.0)
            found.web.call(add_issues)
        yield found


def without_certificate(server: ControlServer) -> None:
    """Remove the placeholder that ``with_address`` sets, because the service form's list of nodes parses it."""
    node = server.state.nodes[server.node]
    server.commit(build_update_op(replace(node, certificate=replace(node.certificate, certificate=b""))))


def add_issues(server: ControlServer) -> None:
    """Add a volume, and an issue of each severity."""
    volume = LocalVolume(
        id=LocalVolumeId(f"{server.node}//data"),
        node_id=server.node,
        held=HeldVolume(name="data", size_bytes=5 << 30, made_at=1.0),
        kept=True,
    )
    server.commit(create(volume))
    web = service_in(server, "web")
    issue_fields = {
        "text": "service web runs 0 of 5 tasks: exit code 1",
        "last_log_lines": "error",
        "remedy": "`swarmctl why web`",
    }
    taken = "service web waits for port 8080/tcp to respond on alpha"
    server.issues = (
        Issue(kind="service", id=web.id, name="web", severity="bad", since=1.0, **issue_fields),
        Issue(kind="port", id=f"{web.id}:8080/tcp", name="web", severity="warn", text=taken),
        Issue(kind="volume", id="data@alpha", name="data", severity="warn", text="data was never backed up"),
    )


def addresses(dashboard: Dashboard) -> Iterator[str]:
    """Yield the address of every view."""
    state = dashboard.web.server.state
    task = next(iter(state.tasks_of_service(dashboard.service("web").id)))
    yield from ("", "jobs", "databases", "data", "secrets", "nodes", "alerts", "people")
    yield from ("new", "new/stack", "new/secret", "new/config")
    yield from (f"service/{dashboard.service('web').id}{view}" for view in ("", "/logs", "/versions", "/settings"))
    yield from (f"new/service/{dashboard.service('cache').id}", f"service/{dashboard.service('report').id}")
    yield from ("stack/shop/releases", "stack/shop/variables", "new/stack/shop")
    yield from ("stack/shop", "stack/shop/logs", f"task/{task}", f"node/{dashboard.web.server.node}")
    yield from (
        "secret/db-password",
        "config/site.conf",
        f"volume/{next(iter(state.local_volumes)).replace('/', '%2F')}",
    )


@pytest.mark.parametrize(
    ("size", "dark", "text_size"),
    [(DESKTOP, False, "100%"), (DESKTOP, True, "100%"), (PHONE, False, "200%"), (PHONE, True, "100%")],
)
def test_every_view_fits_screen_and_is_accessible(
    dashboard: Dashboard, browser: Browser, size: tuple[int, int], dark: bool, text_size: str
) -> None:
    dashboard.web.call(without_certificate)
    page = opened(browser, dashboard.address, size=size, dark=dark)
    console_messages: list[str] = []
    page.on("console", lambda message: console_messages.append(f"{message.text} {message.location}"))
    page.on("pageerror", lambda error: console_messages.append(str(error)))
    sign_in(page)
    page.evaluate("size => { document.documentElement.style.fontSize = size }", text_size)
    wrong: dict[str, Any] = {}
    for address in addresses(dashboard):
        page.evaluate("(address) => { location.hash = `#/${address}`; }", address)
        expect(page.locator("#panel-title, h1").last).not_to_be_empty()
        expect(page.locator("#panel .body, form, .title p").last).to_be_attached()
        page.wait_for_function("() => document.getAnimations().every((each) => each.effect.getTiming().iterations > 1)")
        found = {
            "too wide": page.evaluate(TOO_WIDE_SCRIPT, size[0]),
            "faint": page.evaluate(LOW_CONTRAST_SCRIPT),
            "nameless": page.evaluate(UNNAMED_ELEMENTS_SCRIPT),
            "double": page.evaluate(DUPLICATE_IDS_SCRIPT),
        }
        if any(found.values()):
            wrong[address] = {name: each for name, each in found.items() if each}
    assert not wrong, "\n".join(map(str, wrong.items()))
    assert not console_messages


def test_dashboard_is_keyboard_navigable_and_escape_restores_focus(dashboard: Dashboard, browser: Browser) -> None:
    page = opened(browser, dashboard.address)
    page.keyboard.press("Tab")
    expect(page.get_by_text("Skip to content")).to_be_focused()
    page.keyboard.press("Enter")
    page.keyboard.press("/")
    expect(page.locator("#filter")).to_be_focused()
    page.keyboard.press("Tab")
    expect(page.locator(".issue .name").first).to_be_focused()
    for _ in range(4):
        page.keyboard.press("ArrowDown")
    row = page.locator(".service .name").first
    expect(row).to_be_focused()
    name = row.inner_text()
    page.keyboard.press("Enter")
    expect(page.locator("#panel-title")).to_have_text(name)
    expect(page.locator("#panel-title")).to_be_focused()
    page.keyboard.press("Tab")
    page.keyboard.press("Escape")
    expect(page.locator("#panel")).to_be_hidden()
    expect(row).to_be_focused()


def test_form_input_is_preserved_during_live_updates(dashboard: Dashboard, browser: Browser) -> None:
    page = opened(browser, f"{dashboard.address}#/people")
    sign_in(page)
    form = page.get_by_role("form", name="Add a user")
    form.get_by_label("Name").fill("be")
    live_region = page.locator("#health-status")
    before = live_region.inner_text()
    dashboard.web.call(lambda server: setattr(server, "issues", ()))
    dashboard.web.call(lambda server: server.run(service_in(server, "cache").id))
    with BlockingClient(dashboard.web.directory / "control.sock") as client:
        client.services.create(service_spec("new", image="new:1"))
    expect(live_region).not_to_have_text(before)
    expect(form.get_by_label("Name")).to_be_focused()
    page.keyboard.type("n")
    expect(form.get_by_label("Name")).to_have_value("ben")


def test_screen_reader_finds_landmarks_status_and_issues(dashboard: Dashboard, browser: Browser) -> None:
    page = opened(browser, dashboard.address)
    expect(page.locator("body")).to_match_aria_snapshot("""
      - link "Skip to content"
      - banner:
        - link "swarmbus"
      - navigation "Main":
        - link "Overview"
        - link "Jobs"
        - link "Storage"
        - link "Secrets"
        - link "Nodes"
        - link "Alerts"
        - link "Users"
      - button "Sign in"
      - main:
        - heading /1 of 3 services is failing, 1 volume needs attention/ [level=1]
        - region "Needs attention":
          - heading "Needs attention" [level=2]
          - list:
            - listitem:
              - img "failing"
              - link "web"
              - paragraph: /exit code 1/
        - heading "shop" [level=2]
        - link "Logs for shop"
      - status: /1 of 3 services is failing, 1 volume needs attention/
    """)
    open_details(page, "web")
    expect(page.get_by_role("complementary", name="web")).to_be_visible()
    expect(page.get_by_role("img", name="Tasks since")).to_be_visible()


def button_labels(page: Page) -> list[str]:
    """Return the labels of all buttons."""
    return [each.inner_text() for each in page.get_by_role("button").all()]


def test_dashboard_shows_no_editing_controls_to_viewer_role(
    dashboard: Dashboard, browser: Browser, tmp_path: Path
) -> None:
    with BlockingClient(tmp_path / "control.sock") as client:
        token = client.users.create("vic", UserRole.VIEWER, ttl_s=86400.0).token
    page = opened(browser, dashboard.address)
    page.locator("#sign").click()
    page.locator("#token").fill(token)
    page.keyboard.press("Enter")
    expect(page.locator("#who-am-i")).to_have_text("vic")
    for address in addresses(dashboard):
        page.evaluate("(address) => { location.hash = `#/${address}`; }", address)
        expect(page.locator("#panel-title, h1").last).not_to_be_empty()
        offered = set(button_labels(page)) - {"", "vic", "Copy", "Newest", "Sign in on another device"}
        assert not offered, address
        expect(page.locator("#new, .scale, main form, #panel form")).to_have_count(0)


def test_dashboard_shows_operator_role_only_permitted_actions(
    dashboard: Dashboard, browser: Browser, tmp_path: Path
) -> None:
    """Only admins may change web, because a native process can access its nodes.

    The operator signs in with the full credential.
    """
    with BlockingClient(tmp_path / "control.sock") as client:
        token = client.users.create("oli", UserRole.OPERATOR, ttl_s=86400.0).token
    page = opened(browser, dashboard.address)
    page.locator("#sign").click()
    page.locator("#token").fill(f'{{"type":"swarmbus-credential","token":"{token}","stacks":[]}}')
    page.keyboard.press("Enter")
    expect(page.locator("#who-am-i")).to_have_text("oli")
    for service, offered in (("web", 0), ("cache", 1)):
        page.evaluate("(id) => { location.hash = `#/service/${id}`; }", dashboard.service(service).id)
        expect(page.locator("#panel-title")).to_have_text(service)
        expect(page.get_by_role("button", name="Restart", exact=True)).to_be_visible()
        expect(page.locator("#panel").get_by_role("link", name="Edit", exact=True)).to_have_count(offered)
        expect(page.locator("#panel").get_by_role("link", name="Shell").first).to_be_visible(visible=offered > 0)
    page.evaluate("() => { location.hash = '#/nodes'; }")
    expect(page.locator("h1")).to_contain_text("ready")
    expect(page.get_by_role("heading", name="Add a node")).to_have_count(0)
