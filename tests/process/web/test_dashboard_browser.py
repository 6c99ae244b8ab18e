"""Tests the dashboard in a real browser: live cluster state, the changes that it offers, and what it hides from other
users.

If SWARMBUS_SCREENSHOTS is set to a directory, screenshots are saved there. The screenshots in docs/ are made this way.
"""

from __future__ import annotations

import os
import re
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Browser, expect

from swarmbus import BlockingClient, service_spec
from swarmbus.kit.messages.logs import LogBatch, LogLine
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.specs import Replicated
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.states import LogStream, TaskState
from swarmbus.kit.model.status.issues import Issue
from tests.support.clients.page_browser import (
    CHROMIUM,
    DESKTOP,
    WAIT_MS,
    Dashboard,
    open_details,
    opened,
    serve_dashboard,
    service_in,
    sign_in,
)
from tests.support.fakes.control_server import ControlServer
from tests.support.hosts.ports import free_remote_api
from tests.support.inputs.sample_cluster import (
    MANY,
    sample_cluster,
    served,
    with_details,
    with_image_store,
    with_website_and_jobs,
)
from tests.support.nodes.swarm import Swarm
from tests.support.waiting import scaled, wait_until

pytestmark = [
    pytest.mark.timeout(120),
    pytest.mark.skipif(CHROMIUM is None, reason="no browser is installed (Debian: chromium)"),
]


@pytest.fixture
def dashboard(tmp_path: Path) -> Iterator[Dashboard]:
    with serve_dashboard(tmp_path) as found:
        yield found


def test_dashboard_updates_live(dashboard: Dashboard, browser: Browser) -> None:
    page = opened(browser, dashboard.address)
    console_messages: list[str] = []
    page.on("console", lambda message: console_messages.append(message.text))
    page.on("pageerror", lambda error: console_messages.append(str(error)))
    expect(page.locator("h1")).to_have_text("All 2 services are healthy")
    expect(page.locator("#place")).to_contain_text("port 8080")
    expect(page.locator(".service")).to_have_count(2)
    expect(page.locator(".issues")).to_have_count(0)
    expect(page.locator(".side")).to_contain_text("web: 5 tasks started")
    why = "no suitable node (insufficient memory on 2 nodes)"
    dashboard.web.call(add_issues)
    dashboard.web.call(lambda server: server.add_task(service_in(server, "cache"), 4, TaskState.PENDING, message=why))
    dashboard.web.call(
        lambda server: server.set_task(
            next(iter(server.state.tasks_of_service(service_in(server, "web").id).values())),
            TaskState.FAILED,
            error="<b>exit status 3</b>",
        )
    )
    expect(page.locator("h1")).to_have_text("1 of 2 services is failing, 1 node needs attention")
    expect(page.locator("#health-status")).to_have_text("1 of 2 services is failing, 1 node needs attention")
    assert page.title().startswith("✗ 1 of 2 services is failing")
    expect(page.locator(".issue.bad")).to_contain_text("runs 4 of 5 tasks: <b>exit status 3</b>")
    expect(page.locator(".issue.bad .remedy code")).to_have_text("swarmctl why web")
    expect(page.locator(".issue.warn")).to_contain_text(["a disk of node alpha runs full"])
    expect(page.locator(".small", has_text="alpha").get_by_role("img", name="needs attention")).to_be_visible()
    expect(page.locator(".service", has_text="web")).to_contain_text("4 of 5")
    expect(page.locator(".side")).to_contain_text("cache.4 is pending")
    open_details(page, "web")
    expect(page.locator(".reasons.bad")).to_contain_text("Suggested fix: swarmctl why web")
    assert not console_messages


def add_issues(server: ControlServer) -> None:
    """Make the leader report issues."""
    web, full = service_in(server, "web"), "a disk of node alpha runs full"
    text, remedy = "service web runs 4 of 5 tasks: <b>exit status 3</b>", "`swarmctl why web`"
    server.issues = (
        Issue(kind="service", id=web.id, name="web", severity="bad", text=text, remedy=remedy),
        Issue(kind="disk", id=f"{server.node}:/", name="alpha", severity="warn", text=full),
    )


def test_dashboard_filter_matches_all_terms(browser: Browser) -> None:
    with served({"/ui/pictures": sample_cluster(MANY, failing=True).dashboard_state()}) as address:
        page = opened(browser, address)
        expect(page.locator("h1")).to_have_text("1 of 4 nodes is down, 2 of 55 services are failing")
        expect(page.locator(".issue")).to_have_count(3)
        shop = page.locator("details", has_text="shop")
        expect(shop.locator("summary")).to_contain_text("all 10 running")
        expect(shop.locator(".service")).to_have_count(0)
        shop.locator("summary").click()
        expect(shop.locator(".service")).to_have_count(10)
        troubled = page.locator("section.group", has=page.get_by_role("link", name="intranet", exact=True))
        expect(troubled.locator(".service")).to_have_count(1)
        expect(troubled.locator("summary")).to_have_text("and 9 more running")
        page.keyboard.press("/")
        page.keyboard.type("shop cart")
        expect(page.locator(".service .name")).to_have_text(["cart"])
        page.keyboard.press("Escape")
        expect(page.locator("#filter")).to_have_value("")
        page.locator("#filter").fill("failing")
        expect(page.locator(".service")).to_have_count(2)
    expect(page.locator("#connection-error")).to_contain_text("The node is not responding. Reconnecting…")
    expect(page.locator("#connection-error")).to_contain_text("Showing the last known state.")
    expect(page.locator(".service")).to_have_count(2)


def test_service_view_shows_logs_task_history_and_findings(dashboard: Dashboard, browser: Browser) -> None:
    web = dashboard.service("web")
    dashboard.web.call(lambda server: add_logs_and_finding(server, web))
    page = opened(browser, f"{dashboard.address}#service/{web.id}")  # the legacy URL format
    expect(page.locator("#panel-title")).to_have_text("web")
    expect(page.locator(".reasons")).to_contain_text("exit code 3")
    expect(page.locator(".reasons")).not_to_contain_text("Last log lines")
    expect(page.locator("#panel .do")).to_have_count(0)
    expect(page.get_by_role("link", name="Settings")).to_have_count(0)
    page.get_by_role("link", name="Logs").last.click()
    expect(page.locator("#body")).to_have_text("Sign in to view logs.")
    sign_in(page)
    expect(page.locator(".log p").first).to_contain_text("Serving HTTP")
    expect(page.locator(".log p").last).to_contain_text("shutting down slowly")
    expect(page.locator(".log p", has_text="web.2")).to_contain_text('"GET / HTTP/1.1" 200 <b>')
    expect(page.locator(".log .bad")).to_have_text(["22:13:22web.3RuntimeError: no such page"])
    assert any(each.selector.include_removed for each in dashboard.web.server.log_requests)
    page.get_by_label("Errors and warnings only").check()
    expect(page.locator(".log p:visible")).to_have_count(1)
    page.get_by_role("link", name="Status").click()
    expect(page.locator(".timeline .lane")).to_have_count(5)
    expect(page.locator(".timeline .good")).to_have_count(5)
    expect(page.locator("#panel .task", has_text="web.2")).to_contain_text("running for")
    reasons = page.locator(".reasons")
    expect(reasons).to_contain_text("is waiting for memory.")
    expect(reasons).to_contain_text("Suggested fix: add a node")
    expect(reasons).to_contain_text("the last update failed and was rolled back, web.1 on")
    expect(reasons).not_to_contain_text("nothing:")
    expect(reasons).to_contain_text("Last log lines")
    expect(reasons).to_contain_text("shutting down slowly")
    page.get_by_role("link", name="Settings").click()
    expect(page.locator(".facts")).to_contain_text("python3 -m http.server {{.Task.Port}}")


def add_logs_and_finding(server: ControlServer, service: Service) -> None:
    """Give a service task log lines, and a reason why it hasn't converged."""
    tasks = sorted(server.state.tasks_of_service(service.id).values(), key=lambda task: task.slot)
    texts = (
        "Serving HTTP on 0.0.0.0",
        '"GET / HTTP/1.1" 200 <b>',
        "RuntimeError: no such page",
        "shutting down slowly",
    )
    lines = tuple(
        LogLine(
            task_id=task.id,
            node_id=task.node_id or server.node,
            service_id=service.id,
            slot=task.slot,
            timestamp=1_700_000_000.0 + number,
            stream=LogStream.STDOUT,
            data=text.encode(),
        )
        for number, (task, text) in enumerate(zip(tasks, texts, strict=False))
    )
    server.log_batches = [LogBatch(lines=lines[1:]), LogBatch(lines=lines[:1])]
    server.findings = (
        Issue(about=f"task web.6.{tasks[0].id * 2}", state="pending", waits_for="memory", remedy="add a node"),
        Issue(
            about=f"service {service.spec.annotations.name}",
            state="rollback_completed",
            waits_for="nothing: the last update failed and was rolled back, web.1 on alpha: exit code 3",
            is_final=True,
            failed_task=tasks[0].id,
        ),
    )


def test_dashboard_allows_changes_after_sign_in_with_token_until_sign_out(
    dashboard: Dashboard, browser: Browser
) -> None:
    page = opened(browser, dashboard.address)
    expect(page.locator("#new")).to_have_count(0)
    page.locator("#sign").click()
    page.locator("#token").fill("wrong")
    page.keyboard.press("Enter")
    expect(page.get_by_role("alert")).to_have_text("Invalid token.")
    page.keyboard.press("Escape")
    sign_in(page)
    open_details(page, "web")
    for _ in range(3):
        page.get_by_role("button", name="Scale down").click()
    expect(page.locator(".scale")).to_contain_text("Stops 3 tasks.")
    assert dashboard.service("web").spec.mode == Replicated(replicas=5)
    page.get_by_role("button", name="Apply").click()
    expect(page.locator(".status")).to_have_text("2 of 2 running")
    assert dashboard.service("web").spec.mode == Replicated(replicas=2)
    page.get_by_role("button", name="More actions").click()
    page.get_by_role("button", name="Roll back").click()
    expect(page.locator("#dialog")).to_contain_text("Starts 3 tasks.")
    page.get_by_role("button", name="Roll back", exact=True).click()
    expect(page.locator(".status")).to_have_text("5 of 5 running")
    page.get_by_role("button", name="More actions").click()
    page.get_by_role("button", name="Remove web…").click()
    page.get_by_role("button", name="Cancel").click()
    assert dashboard.service("web")
    page.get_by_role("button", name="More actions").click()
    page.get_by_role("button", name="Remove web…").click()
    page.get_by_role("button", name="Remove", exact=True).click()
    expect(page.locator("#panel-title")).to_have_text("Removed")
    page.goto(f"{dashboard.address}#/nodes")
    open_details(page, "beta")
    page.get_by_role("button", name="Drain…").click()
    page.get_by_role("button", name="Drain node").click()
    expect(page.locator(".status")).to_have_text("Drained: runs no tasks")
    page.locator("#who-am-i").click()
    page.get_by_role("button", name="Sign out", exact=True).click()
    expect(page.locator("#sign")).to_be_visible()
    expect(page.locator("#panel .do")).to_have_count(0)
    assert page.evaluate("sessionStorage.length") == 0


def test_dashboard_shows_not_found_page_until_requested_stack_is_created(
    dashboard: Dashboard, browser: Browser
) -> None:
    page = opened(browser, f"{dashboard.address}#/stack/shop")
    expect(page.locator("#panel-title")).to_have_text("Not found yet")
    with BlockingClient(dashboard.web.directory / "control.sock") as client:
        client.services.create(service_spec("shop_db", image="db:1", labels={STACK_LABEL: "shop"}))
    expect(page.locator("#panel-title")).to_have_text("shop")
    expect(page.locator("#body")).to_contain_text("1 of 1")


def test_dashboard_makes_no_external_requests(dashboard: Dashboard, browser: Browser) -> None:
    page = browser.new_page()
    hosts: set[str] = set()
    page.on("request", lambda request: hosts.add(request.url.split("/")[2]))
    page.goto(dashboard.address)
    expect(page.locator("h1")).to_have_text("All 2 services are healthy")
    assert hosts == {dashboard.address.split("/")[2]}


def test_dashboard_on_worker_lists_managers_and_shows_cluster_after_node_is_promoted(
    tmp_path: Path, browser: Browser
) -> None:
    address = free_remote_api()
    with Swarm(tmp_path) as swarm:
        first = swarm.start("alpha")
        swarm.join("beta", "--listen-http", address)
        page = browser.new_page()
        page.set_default_timeout(WAIT_MS)
        wait_until(lambda: _is_served(f"http://{address}/"), "the page is served")
        page.goto(f"http://{address}/")
        expect(page.locator("#connection-error")).to_contain_text("This node is not a swarm manager.")
        expect(page.locator("#connection-error")).to_contain_text(first.remote_api)
        first.swarmctl("node", "promote", "beta")
        # On a busy host, the new manager can win an election.
        expect(page.locator("#place")).to_contain_text(re.compile("(alpha|beta) is the leader"), timeout=4 * WAIT_MS)


def _is_served(address: str) -> bool:
    try:
        with urllib.request.urlopen(address, timeout=scaled(30)) as response:
            return bool(response.status == 200)
    except OSError:
        return False


@pytest.mark.skipif("SWARMBUS_SCREENSHOTS" not in os.environ, reason="screenshots were not requested")
def test_dashboard_screenshots_are_generated(browser: Browser) -> None:
    directory = Path(os.environ["SWARMBUS_SCREENSHOTS"])
    healthy = with_image_store(with_website_and_jobs(sample_cluster()))
    with served(with_details(healthy, healthy.services[0].id)) as address:
        opened(browser, address, size=DESKTOP).screenshot(path=directory / "page-healthy.png")
    swarm = with_image_store(with_website_and_jobs(sample_cluster(failing=True)))
    service = next(each.id for each in swarm.services if each.spec.annotations.name == "shop_db")
    with served(with_details(swarm, service)) as address:
        opened(browser, address, size=DESKTOP).screenshot(path=directory / "page-light.png")
        page = opened(browser, f"{address}#/service/{service}", size=DESKTOP, dark=True)
        expect(page.locator(".reasons")).to_contain_text("cannot open")
        page.screenshot(path=directory / "page-dark.png")
