"""Tests making changes in the dashboard, in a real browser.

Each change is previewed first, and applied exactly as previewed.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace
from playwright.sync_api import Browser, Page, expect

from swarmbus import BlockingClient
from swarmbus.kit.model.cluster_specs import AcmeConfig
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.parsing import port as parse_port
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.specs import (
    Annotations,
    CronSchedule,
    EndpointSpec,
    PortConfig,
    ReplicatedJob,
    SecretSpec,
    ServiceSpec,
)
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.state.transaction import build_update_op
from tests.support.clients.page_browser import (
    CHROMIUM,
    PHONE,
    WAIT_MS,
    Dashboard,
    open_details,
    opened,
    serve_dashboard,
    service_in,
    sign_in,
)
from tests.support.fakes.control_server import ControlServer

pytestmark = [
    pytest.mark.timeout(120),
    pytest.mark.skipif(CHROMIUM is None, reason="no browser is installed (Debian: chromium)"),
]
KEY = "KEY=begin\n  middle \n\nend"


@pytest.fixture
def dashboard(tmp_path: Path) -> Iterator[Dashboard]:
    with serve_dashboard(tmp_path) as found:
        yield found


def with_long_values(server: ControlServer, service: Service) -> None:
    """Give a service multiline values, such as scripts and keys."""
    container = replace(service.spec.task.container, args=("sh", "-c", "  one\n\n  two\n"), env=(KEY,))
    task = replace(service.spec.task, container=container)
    server.commit(build_update_op(replace(service, spec=replace(service.spec, task=task))))


def test_service_edit_is_previewed_and_appears_in_version_history(dashboard: Dashboard, browser: Browser) -> None:
    dashboard.web.call(lambda server: with_long_values(server, service_in(server, "cache")))
    before = dashboard.service("cache").spec.task.container
    page = opened(browser, dashboard.address)
    sign_in(page)
    open_details(page, "cache")
    page.get_by_role("link", name="Edit").click()
    plan = page.locator(".plan")
    expect(plan).to_contain_text("No changes.")
    expect(page.get_by_role("button", name="Update")).to_be_disabled()
    page.get_by_label("Image", exact=True).fill("redis:8")
    page.get_by_role("button", name="Add a variable").click()
    page.keyboard.type("x")
    page.get_by_label("Variable name").last.fill("MODE")
    page.get_by_label("Value of the variable").fill("<i>fast</i>")
    expect(plan).to_contain_text("Replaces 3 tasks, 1 at a time")
    expect(plan.locator("del")).to_have_text(["redis:7"])
    expect(plan.locator("ins")).to_have_text(["redis:8", "MODE=<i>fast</i>"])
    assert dashboard.service("cache").spec.task.container == before
    page.get_by_label("Replicas", exact=True).fill("")
    expect(page.get_by_role("alert").last).to_contain_text("Replicas: is not a whole number")
    page.get_by_label("Replicas", exact=True).fill("2")
    expect(plan).to_contain_text("Stops 1 task.")
    page.get_by_role("button", name="Update").click()
    expect(page.locator(".status")).to_have_text("2 of 2 running")
    after = dashboard.service("cache").spec.task.container
    assert (after.args, after.env) == (before.args, (KEY, "MODE=<i>fast</i>"))
    page.get_by_role("link", name="Versions").click()
    expect(page.locator(".versions ins")).to_have_text(["redis:8", "MODE=<i>fast</i>", "2"])


def test_port_edit_keeps_options_labels_and_other_ports(dashboard: Dashboard, browser: Browser) -> None:
    def build_ports(published: int, target: int) -> tuple[PortConfig, ...]:
        return parse_port(f"published={published},target={target},http,allow=10.0.0.0/8", ""), parse_port(
            "53:53/udp", ""
        )

    def publish(server: ControlServer) -> None:
        service = service_in(server, "cache")
        annotations = replace(service.spec.annotations, labels={"swarmbus.ingress.8000.rate": "5"})
        spec = replace(service.spec, annotations=annotations, endpoint=EndpointSpec(ports=build_ports(8340, 8000)))
        server.commit(build_update_op(replace(service, spec=spec)))

    def edit(choice: str, values: dict[str, str], preview: str) -> ServiceSpec:
        page.get_by_role("link", name="Edit").click()
        page.get_by_text(choice).click()
        for label, value in values.items():
            page.get_by_label(label).locator("visible=true").first.fill(value)
        expect(page.locator(".plan")).to_contain_text(preview)
        page.get_by_role("button", name="Update").click()
        expect(page.locator(".status")).to_be_visible()
        return dashboard.service("cache").spec

    dashboard.web.call(publish)
    page = opened(browser, dashboard.address)
    sign_in(page)
    open_details(page, "cache")
    spec = edit("Public port", {"Published port": "8341", "Target port": "8001"}, "8341:8001 http, allow=10.0.0.0/8")
    assert (spec.endpoint.ports, spec.annotations.labels) == (
        build_ports(8341, 8001),
        {"swarmbus.ingress.8001.rate": "5"},
    )
    spec = edit("Public domain", {"Domain name": "a.test"}, "a.test")
    site = parse_port("published=443,target=8001,host=a.test,tls=auto,allow=10.0.0.0/8", "")
    assert spec.endpoint.ports == (site, build_ports(443, 8001)[1])
    assert spec.annotations.labels == {"swarmbus.ingress.8001.rate": "5"}


def open_new_form(page: Page, label_text: str) -> None:
    sign_in(page)
    page.locator("#new").click()
    page.get_by_text(label_text, exact=True).click()


def test_dashboard_form_creates_native_process_service_and_shows_equivalent_cli_command(
    dashboard: Dashboard, browser: Browser
) -> None:
    page = opened(browser, dashboard.address)
    open_new_form(page, "Native process")
    plan, submit, command = (
        page.locator(".plan"),
        page.get_by_role("button", name="Deploy"),
        page.get_by_label("Command", exact=True),
    )
    expect(plan).to_contain_text("Enter a command.")
    expect(submit).to_be_disabled()
    command.fill("serve 'a")
    expect(plan).to_contain_text("Enter a service name.")
    page.get_by_label("Name", exact=True).fill("echo")
    expect(page.locator(".plan [role=alert]")).to_contain_text("No closing quotation")
    command.fill("python3 -m 'http server' $PORT")
    page.get_by_text("Public port").click()
    page.get_by_label("Published port").fill("8081")
    expect(plan).to_contain_text("Starts a new service with 1 task.")
    expect(plan).to_contain_text("Published on port 8081 of every node.")
    page.get_by_text("Equivalent stack file").click()
    expect(plan.locator("pre")).to_contain_text("command: [sh, -c, python3 -m 'http server' $$PORT]")
    submit.click()
    expect(page.locator("h1")).to_have_text("All 3 services are healthy")
    made = dashboard.service("echo").spec
    assert (made.task.driver, made.task.container.command) == (
        "process",
        ("sh", "-c", "python3 -m 'http server' $PORT"),
    )
    assert [(port.published_port, port.target_port) for port in made.endpoint.ports] == [(8081, 80)]


def test_form_creates_website_with_domain_secret_and_volume(
    dashboard: Dashboard, browser: Browser, tmp_path: Path
) -> None:
    with BlockingClient(tmp_path / "control.sock") as client:
        client.secrets.create(SecretSpec(annotations=Annotations(name="db-password"), data=b"hush"))
    page = opened(browser, dashboard.address)
    open_new_form(page, "Container")
    page.get_by_label("Image", exact=True).fill("registry.example.org/wiki:3")
    page.keyboard.press("Tab")
    expect(page.get_by_label("Name", exact=True)).to_have_value("wiki")
    page.get_by_label("Command", exact=True).fill('serve \'two words\' "a \\"b\\"" c\\ d')
    page.get_by_text("Public domain").click()
    expect(page.locator(".plan")).to_contain_text("Enter a domain name.")
    page.get_by_label("Domain name").fill("wiki.example.org")
    expect(page.locator(".plan .warn")).to_contain_text("No ACME server is configured for the cluster yet")
    with BlockingClient(tmp_path / "control.sock") as client:
        acme = AcmeConfig(directory="https://127.0.0.1:1/directory", contact="you@example.org")
        client.clusters.update("default", lambda spec: replace(spec, acme=acme))
    page.get_by_text("db-password", exact=True).click()
    expect(page.locator(".plan .warn")).to_have_count(0)
    page.get_by_label("Volume name").fill("pages")
    page.get_by_label("Mount path").fill("/srv/pages")
    expect(page.locator(".plan")).to_contain_text(
        "Available at https://wiki.example.org. The certificate is issued automatically."
    )
    page.get_by_role("button", name="Deploy").click()
    expect(page.locator(".site", has_text="wiki.example.org")).to_have_attribute("href", "https://wiki.example.org/")
    container = dashboard.service("wiki").spec.task.container
    assert container.args == ("serve", "two words", 'a "b"', "c d")
    assert [each.secret_name for each in container.secrets] == ["db-password"]
    assert [(each.source, each.target) for each in container.mounts] == [("pages", "/srv/pages")]


def test_form_creates_scheduled_job(dashboard: Dashboard, browser: Browser) -> None:
    page = opened(browser, dashboard.address)
    open_new_form(page, "Container")
    page.get_by_label("Image", exact=True).fill("report:4")
    page.keyboard.press("Tab")
    page.get_by_text("Scheduled job").click()
    page.locator("[name=often]").select_option("every week")
    page.locator("[name=day]").select_option("Sunday")
    page.get_by_label("Time", exact=True).fill("04:30")
    expect(page.locator(".plan")).to_contain_text("Runs on Sundays at 04:30")
    page.get_by_role("button", name="Deploy").click()
    expect(page.locator("h1")).to_contain_text("Next: report, in ")
    mode = dashboard.service("report").spec.mode
    assert isinstance(mode, ReplicatedJob)
    assert mode.schedule == CronSchedule(cron="30 4 * * 0", time_zone="UTC")


def test_stack_file_is_deployed_and_updated_after_plan_preview(dashboard: Dashboard, browser: Browser) -> None:
    page = opened(browser, dashboard.address, size=PHONE)
    open_new_form(page, "Stack")
    preview_button, plan = page.get_by_role("button", name="Preview changes"), page.locator(".plan")
    page.get_by_role("button", name="Nightly job").click()
    expect(page.get_by_label("Stack name")).to_have_value("report")
    page.get_by_label("Stack name").fill("shop")
    page.get_by_label("Compose file").fill("services: {db: {imag: 'redis:7'}}")
    preview_button.click()
    expect(plan.locator(".bad")).to_contain_text("did you mean image?", timeout=4 * WAIT_MS)
    for image, act in (("redis:7", "Deploy"), ("redis:8", "Update")):
        page.get_by_label("Compose file").fill(f"services: {{db: {{image: '{image}'}}}}")
        preview_button.click()
        expect(plan).to_contain_text("shop_db", timeout=4 * WAIT_MS)
        assert page.evaluate("document.documentElement.scrollWidth") <= PHONE[0]
        page.get_by_role("button", name=act).click()
        expect(page.locator("#panel")).to_be_visible(timeout=4 * WAIT_MS)
        assert dashboard.service("shop_db").spec.task.container.image == image
        if image == "redis:7":
            page.get_by_role("link", name="Edit stack").click()
            expect(page.locator("h1")).to_have_text("Edit shop")


def test_secrets_and_configs_are_created_and_replaced_without_showing_secret(
    dashboard: Dashboard, browser: Browser
) -> None:
    page = opened(browser, f"{dashboard.address}#/secrets")
    sign_in(page)
    for kind, label in (("secret", "Value"), ("config", "Content")):
        page.get_by_role("link", name=f"New {kind}").click()
        page.get_by_label("Name", exact=True).fill(f"my-{kind}")
        page.get_by_label(label).fill("grüße 1")
        page.get_by_role("button", name=f"Create {kind}").click()
        open_details(page, f"my-{kind}")
        expect(page.locator("#panel textarea")).to_have_value("" if kind == "secret" else "grüße 1")
        page.locator("#panel textarea").fill("grüße 2")
        page.locator("#panel form button").first.click()
        expect(page.locator("#toast")).to_have_text(f"Saved a new version of my-{kind}.")
        page.locator("#close").click()
    secrets = sorted(dashboard.web.server.state.secrets.values(), key=lambda each: each.number)
    assert [each.spec.data.decode() for each in secrets] == ["grüße 1", "grüße 2"]


def with_address(server: ControlServer) -> None:
    """Give the manager a remote API address."""
    node = server.state.nodes[server.node]
    certificate = replace(node.certificate, certificate=b"PEM")
    server.commit(build_update_op(replace(node, remote_addr="127.0.0.1:4242", certificate=certificate)))


def test_new_user_key_is_shown_only_once(dashboard: Dashboard, browser: Browser) -> None:
    dashboard.web.call(with_address)
    page = opened(browser, f"{dashboard.address}#/people")
    expect(page.locator("h1")).to_have_text("You are not signed in")
    sign_in(page)
    page.get_by_role("form", name="Add a user").get_by_label("Name").fill("ana")
    page.get_by_role("button", name="Create user").click()
    expect(page.locator(".reasons")).to_contain_text("Credentials for ana")
    expect(page.locator(".row", has_text="ana")).to_contain_text("read-only access (values hidden)")
    page.get_by_role("button", name="Actions for ana").click()
    page.get_by_role("button", name="Revoke access for ana").click()
    page.get_by_role("button", name="Revoke", exact=True).click()
    expect(page.locator("h1")).to_have_text("No active users")


def test_stack_scoped_user_creates_objects_in_that_stack(
    dashboard: Dashboard, browser: Browser, tmp_path: Path
) -> None:
    dashboard.web.call(with_address)
    with BlockingClient(tmp_path / "control.sock") as client:
        token = client.users.create("ci", UserRole.OPERATOR, ttl_s=3600.0, stacks=("site",)).token
    page = opened(browser, f"{dashboard.address}#/new")
    page.locator("#sign").click()
    page.locator("#token").fill(token)
    page.keyboard.press("Enter")
    page.get_by_label("Image", exact=True).fill("web:1")
    page.keyboard.press("Tab")
    expect(page.get_by_label("Stack", exact=True)).to_have_value("site")
    expect(page.get_by_text("Native process", exact=True)).to_have_count(0)
    page.get_by_role("button", name="Deploy").click()
    expect(page.get_by_role("heading", name="site")).to_be_visible()
    assert dashboard.service("site_web").spec.annotations.labels == {STACK_LABEL: "site"}


def test_alert_is_created_and_removed(dashboard: Dashboard, browser: Browser) -> None:
    page = opened(browser, f"{dashboard.address}#/alerts")
    sign_in(page)
    form = page.get_by_role("form", name="Add an alert")
    form.get_by_label("Name").fill("ops")
    form.get_by_label("Address").fill("ops@example.org")
    form.get_by_role("button").click()
    row = page.locator(".row", has_text="ops")
    expect(row).to_contain_text("mailto:ops@example.org, after 1 minute")
    expect(page.locator("#toast")).to_contain_text("alert.try is not implemented")
    row.get_by_role("button", name="Remove alert ops").click()
    page.get_by_role("button", name="Remove", exact=True).click()
    expect(page.get_by_text("No alerts yet.")).to_be_visible()
