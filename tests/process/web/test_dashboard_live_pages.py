"""Pages follow other users' changes, never overwrite them, and show a lost connection."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Page, expect

from swarmbus import BlockingClient
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.specs import Annotations, ConfigSpec
from tests.process.web.test_dashboard_changes import dashboard, pytestmark, with_address  # noqa: F401 - used by pytest
from tests.support.clients.page_browser import DESKTOP, PHONE, Dashboard, opened, sign_in


@pytest.fixture
def client(dashboard: Dashboard, tmp_path: Path) -> Iterator[BlockingClient]:  # noqa: F811 - a fixture
    dashboard.web.call(with_address)
    with BlockingClient(tmp_path / "control.sock") as connected:
        yield connected


@pytest.fixture
def page(dashboard: Dashboard, browser: Browser) -> Iterator[Page]:  # noqa: F811 - a fixture
    with opened(browser, dashboard.address) as signed_in:
        sign_in(signed_in)
        yield signed_in


def visit(page: Page, route: str) -> None:
    page.evaluate("route => { location.hash = route }", f"#/{route}")


def create_config(client: BlockingClient, data: bytes) -> None:
    client.configs.create(ConfigSpec(annotations=Annotations(name="site"), data=data))


@pytest.mark.ci
def test_config_editor_keeps_line_ends_draft_and_newer_version(client: BlockingClient, page: Page) -> None:
    create_config(client, b"removed")
    visit(page, "config/site")
    editor, save = page.get_by_label("Content"), page.get_by_role("button", name="Save as a new version")
    expect(editor).to_have_value("removed")
    client.configs.remove("site")
    create_config(client, b"\xef\xbb\xbf\r\none\r\n")
    expect(editor).to_have_value("\ufeff\none\n")
    editor.press("Control+End")
    page.keyboard.type("mine\n")
    page.reload()
    client.configs.rotate("site", b"theirs\r\n")
    expect(page.locator("#panel [role=alert] pre")).to_have_text("theirs")
    expect(save).to_be_disabled()
    page.get_by_role("button", name="Continue with my text").click()
    save.dblclick()
    expect(page.locator("#toast")).to_have_text("Saved a new version of site.")
    saved = client.configs.get("site")
    assert (saved.number, saved.spec.data) == (3, b"\xef\xbb\xbf\r\none\r\nmine\r\n")
    for data in (b"\xff\xfe", b"mixed\r\nends\n"):
        client.configs.rotate("site", b"text")
        expect(editor).to_have_value("text")
        client.configs.rotate("site", data)
        expect(page.locator("#panel")).to_contain_text("swarmctl config rotate site FILE")
        expect(editor).to_have_count(0)


def test_double_click_creates_secret_without_error_or_draft_of_value(client: BlockingClient, page: Page) -> None:
    visit(page, "new/secret")
    page.get_by_label("Name", exact=True).fill("key")
    page.get_by_label("Value").fill("hush")
    assert "hush" not in page.evaluate("JSON.stringify(sessionStorage)")
    requests = []
    page.on("request", lambda request: request.method == "POST" and requests.append(request))
    page.locator("#place form").evaluate("form => { form.requestSubmit(); form.requestSubmit() }")
    expect(page.locator("#toast")).to_have_text("Created key.")
    assert (len(requests), client.secrets.get("key").number) == (1, 1)


def test_users_and_alerts_follow_changes_and_credential_leaves_with_page(client: BlockingClient, page: Page) -> None:
    client.users.create("ben", UserRole.VIEWER, ttl_s=3600.0)
    visit(page, "people")
    page.get_by_role("form", name="Add a user").get_by_label("Name").fill("ana")
    page.keyboard.press("Enter")
    expect(page.get_by_text("Credentials for ana")).to_be_visible()
    client.users.remove("ben")
    expect(page.locator("h1")).to_have_text("1 user has access")
    visit(page, "alerts")
    expect(page.get_by_text("No alerts yet.")).to_be_visible()
    client.alerts.create("ops", "mailto:ops@example.org")
    expect(page.locator(".row", has_text="ops")).to_be_visible()
    visit(page, "people")
    expect(page.locator(".row", has_text="ana")).to_be_visible()
    expect(page.get_by_text("Credentials for ana")).to_have_count(0)


@pytest.mark.parametrize("size", [DESKTOP, PHONE])
def test_lost_connection_is_shown_above_panel(dashboard: Dashboard, page: Page, size: tuple[int, int]) -> None:  # noqa: F811 - a fixture
    page.set_viewport_size({"width": size[0], "height": size[1]})
    visit(page, f"service/{dashboard.service('web').id}")
    icon = page.locator("#panel .status .mark")
    healthy = icon.evaluate("icon => getComputedStyle(icon).color")
    dashboard.web.close()
    page.locator("#connection-error").click()  # This fails if the panel covers it.
    expect(icon).not_to_have_css("color", healthy)
    expect(page).to_have_title("! Disconnected – swarmbus")
