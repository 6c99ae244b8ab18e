"""Tests the dashboard's charts and its views of autoscaling and canary releases in a real browser.

If SWARMBUS_SCREENSHOTS is set to a directory, the screenshot for the docs is saved there.
"""

from __future__ import annotations

import os
import re
from collections import deque
from collections.abc import Iterator
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import pytest
from msgspec.structs import replace
from playwright.sync_api import Browser, Page, expect

from swarmbus import BlockingClient
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.messages.metrics_history import METRICS
from swarmbus.kit.model.scaling_specs import Autoscale, CanaryStep, ScaleTarget
from swarmbus.kit.model.specs import Annotations
from swarmbus.web.core.metrics_charts import RANGES_S
from tests.process.web.test_dashboard_accessibility import (
    DUPLICATE_IDS_SCRIPT,
    LOW_CONTRAST_SCRIPT,
    UNNAMED_ELEMENTS_SCRIPT,
)
from tests.support.clients.page_browser import CHROMIUM, DESKTOP, PHONE, open_details, opened, serve_dashboard, sign_in
from tests.support.inputs.sample_cluster import NOW, sample_cluster, served, with_details, with_website_and_jobs
from tests.support.inputs.sample_scaling import build_sample_charts, with_scaling

pytestmark = [
    pytest.mark.timeout(120),
    pytest.mark.skipif(CHROMIUM is None, reason="no browser is installed (Debian: chromium)"),
]

SWARM = with_scaling(with_website_and_jobs(sample_cluster()))
COMPARISON = "canary 0.1% errors, p50 41 ms, p99 180 ms in 1,204 responses; stable 0.1%, 40 ms, 175 ms"
HOUR = "/ui/metrics/s0?range=hour"


@pytest.fixture
def responses() -> dict[str, Any]:
    charts = {f"/ui/metrics/s0?range={name}": build_sample_charts(SWARM.services[0], name) for name in RANGES_S}
    return {**with_details(SWARM, "s0"), **charts, "/ui/why/s0": {"findings": [], "notes": [COMPARISON]}}


@pytest.fixture
def updates(responses: dict[str, Any]) -> Iterator[SimpleQueue[dict[str, Any] | None]]:
    """Yield a queue of updates for the dashboard's state stream."""
    queue: SimpleQueue[dict[str, Any] | None] = SimpleQueue()
    responses["updates"] = iter(queue.get, None)
    yield queue
    queue.put(None)


def collect_errors(page: Page) -> list[str]:
    errors: list[str] = []
    page.on("console", lambda message: errors.append(message.text))
    page.on("pageerror", lambda error: errors.append(str(error)))
    return errors


def navigate(page: Page, address: str) -> None:
    page.emulate_media(reduced_motion="reduce")  # Animations are slow to render without a GPU.
    page.evaluate("(address) => { location.hash = address; }", address)


def test_charts_show_gaps_and_read_out_values_while_refreshing(
    responses: dict[str, Any], updates: SimpleQueue[dict[str, Any] | None], browser: Browser
) -> None:
    responses[HOUR]["series"]["rps"][-1] = 12_345
    with served(responses) as address:
        page = opened(browser, address)
        errors = collect_errors(page)
        navigate(page, "#/service/s0/metrics")
        names = ["Requests", "Errors", "Latency", "Replicas", "CPU", "Memory", "carts"]
        expect(page.locator(".chart h3")).to_contain_text(names)
        requests, tooltip = page.get_by_role("slider", name="Requests"), page.locator(".tooltip")
        assert (requests.locator(".line").get_attribute("d") or "").count("M") == 2, "the gap splits the line"
        expect(requests.locator(".values text")).to_have_text(["0", "5,000", "10K", "15K"])
        expect(requests).to_have_attribute("aria-valuetext", "Now: 12.3K")

        box = requests.bounding_box()
        assert box is not None
        page.mouse.move(box["x"] + 0.22 * box["width"], box["y"] + 20)
        expect(tooltip).to_contain_text("no data")
        page.mouse.move(0, 0)
        expect(tooltip).to_have_count(0)

        latency = page.get_by_role("slider", name="Latency")
        latency.focus()
        page.keyboard.press("PageUp")
        readout = re.compile(r"\d\d:\d\d:\d0: p50 \d+ ms, p95 \d+ ms, p99 \d+ ms\. canary at 25%")
        expect(latency).to_have_attribute("aria-valuetext", readout)
        selected, index = tooltip.locator("time").inner_text(), int(latency.get_attribute("aria-valuenow") or "")
        line = requests.locator(".line").element_handle()
        responses[HOUR] = build_sample_charts(SWARM.services[0], until=NOW + 10)
        updates.put({"now": NOW + 10})
        expect(latency).to_have_attribute("aria-valuenow", str(index - 1))
        expect(tooltip.locator("time")).to_have_text(selected)
        expect(latency).to_be_focused()
        assert line.evaluate("(element) => element.isConnected"), "a refresh must update the chart in place"
        page.keyboard.press("Escape")
        expect(tooltip).to_have_count(0)

        check_other_ranges_and_services(page, responses)
        assert not errors


def check_other_ranges_and_services(page: Page, responses: dict[str, Any]) -> None:
    requests = page.get_by_role("slider", name="Requests")
    page.get_by_role("link", name="7 days").click()
    expect(page.locator("#body")).to_contain_text("Each point covers 1 hour")
    expect(requests.locator(".event.deploy")).to_have_count(2)
    expect(requests.locator(".event.rollback")).to_have_count(1)
    expect(page.get_by_role("slider", name="Replicas").locator(".event.scale").first).to_be_attached()

    empty = {**responses[HOUR], "protocol": "", "custom": {}, "marks": []}
    responses["/ui/metrics/s1"] = {**empty, "series": {name: [None] * 360 for name in empty["series"]}}
    navigate(page, "#/service/s1/metrics")
    expect(page.locator("#body")).to_contain_text("has no published TCP port")
    expect(page.locator(".chart")).to_contain_text(["No data for this period"] * 2)


@pytest.mark.parametrize(("size", "dark"), [(DESKTOP, False), (PHONE, True)])
def test_scaling_views_show_status_and_are_accessible(
    responses: dict[str, Any], browser: Browser, size: tuple[int, int], dark: bool
) -> None:
    with served(responses) as address:
        page = opened(browser, address, size=size, dark=dark)
        expect(page.locator(".service .count")).to_contain_text(["auto 2..10", "asleep", "+1 canary", "pinned"])
        views = {
            "s2": (".status.good", "Asleep"),
            "s3": (".scale", "Resume autoscaling"),
            "s0": (".notes", COMPARISON[1:]),
            "s0/metrics": (".charts", "p99"),
        }
        for view, (selector, text) in views.items():
            navigate(page, f"#/service/{view}")
            expect(page.locator(selector)).to_contain_text(text)
            assert page.evaluate("panel.scrollWidth <= panel.clientWidth"), view
            for script in (LOW_CONTRAST_SCRIPT, UNNAMED_ELEMENTS_SCRIPT, DUPLICATE_IDS_SCRIPT):
                assert page.evaluate(script) == [], view
        if size == DESKTOP and "SWARMBUS_SCREENSHOTS" in os.environ:
            page.set_viewport_size({"width": size[0], "height": 1400})
            page.locator("#body").screenshot(path=Path(os.environ["SWARMBUS_SCREENSHOTS"]) / "page-metrics.png")


def test_service_form_sets_scaling_and_preserves_it_when_editing(tmp_path: Path, browser: Browser) -> None:
    with serve_dashboard(tmp_path) as dashboard, BlockingClient(tmp_path / "control.sock") as client:
        client.services.update("web", lambda spec: replace(spec, metrics={"jobs": "echo 1"}))
        failures = deque(FailedPrecondition("safe mode") for _ in range(1000))
        dashboard.web.call(lambda server: server.fail_before.update({METRICS.name: failures}))
        page = opened(browser, dashboard.address)
        page.emulate_media(reduced_motion="reduce")
        sign_in(page)
        open_details(page, "web")
        page.get_by_role("link", name="Metrics").click()
        expect(page.locator("#body")).to_contain_text("Failed to load the history")

        page.get_by_role("link", name="Edit").click()
        page.get_by_text("Autoscaling", exact=True).click()
        page.get_by_label("Minimum").fill("0")
        page.get_by_label("Scale-down delay").fill("30m")
        page.get_by_label("Canary steps").fill("5%, 50%:manual")
        expect(page.locator(".effects")).to_contain_text("Autoscales in the range 0..10")
        expect(page.locator(".changes")).to_contain_text("5%,50%:manual")
        page.get_by_role("button", name="Update").click()
        expect(page.locator("#panel-scaling")).to_contain_text("sleeps after 30 minutes")
        spec, targets = dashboard.service("web").spec, (ScaleTarget(metric="requests", value=20),)
        assert spec.autoscale == Autoscale(min_replicas=0, max_replicas=10, targets=targets, scale_down_delay_s=1800)
        assert spec.update.canary == (CanaryStep(percent=5), CanaryStep(percent=50, is_manual=True))

        before = client.services.scale("web", 4).spec
        page.get_by_role("link", name="Edit").click()
        page.get_by_label("Variable name").fill("A")
        page.get_by_role("button", name="Update").click()
        expect(page.locator("#panel-scaling")).to_contain_text("Pinned at 4 replicas")
        after = dashboard.service("web").spec
        assert (after.task.container.env, after.metrics) == (("A=",), {"jobs": "echo 1"})
        assert replace(after, task=before.task) == before

        labels = {"swarmbus.autoscale.max": "plenty"}
        cache = client.services.update(
            "cache", lambda spec: replace(spec, annotations=Annotations(name="cache", labels=labels))
        )
        navigate(page, f"#/new/service/{cache.id}")
        page.get_by_label("Replicas").fill("2")
        page.get_by_role("button", name="Update").click()
        expect(page.locator(".status")).to_have_text("2 of 2 running")
        assert dashboard.service("cache").spec.annotations.labels == labels
