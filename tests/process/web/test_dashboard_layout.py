"""Tests in a real browser that the dashboard groups system objects, labels host usage, and fits long text.

If SWARMBUS_SCREENSHOTS is set to a directory, a screenshot of each page with long text is saved there.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import pytest
from playwright.sync_api import Browser, expect

from tests.support.clients.page_browser import CHROMIUM, DESKTOP, PHONE, opened
from tests.support.inputs.sample_cluster import (
    FEW,
    NOW,
    sample_cluster,
    served,
    with_image_store,
    with_website_and_jobs,
)

pytestmark = [
    pytest.mark.timeout(120),
    pytest.mark.skipif(CHROMIUM is None, reason="no browser is installed (Debian: chromium)"),
]

LONG_NAME = "guqa9e9dooad2u31nfuge0x7k" * 2
MESSAGE = f'pg_dump in hc_db.1.{LONG_NAME}: could not open output file "/var/lib/postgresql/data/{LONG_NAME}"'
FIND_OVERFLOWING_TEXT = """() => {
  const found = [], walker = document.createTreeWalker(document.getElementById("main"), NodeFilter.SHOW_TEXT);
  while (walker.nextNode()) {
    const text = walker.currentNode, range = document.createRange();
    if (text.parentElement.closest(".sr-only, svg")) continue;
    range.selectNode(text);
    let box = text.parentElement;
    while (getComputedStyle(box).display === "inline") box = box.parentElement;
    const limit = Math.min(box.getBoundingClientRect().right, document.documentElement.clientWidth);
    if (range.getBoundingClientRect().right > limit + 1) found.push(text.data);
  }
  return found;
}"""


def build_state_with_long_text() -> dict[str, Any]:
    swarm = with_image_store(with_website_and_jobs(sample_cluster((*FEW, f"{LONG_NAME}_{LONG_NAME}"), failing=True)))
    state = swarm.dashboard_state()
    state["nodes"][1]["name"] = LONG_NAME
    state["news"][0]["text"] = MESSAGE
    state["needs"][1] |= {"name": LONG_NAME, "text": MESSAGE, "effect": True}
    state["secrets"][0] |= {"name": LONG_NAME, "used_by": [LONG_NAME, LONG_NAME], "updated": NOW - 1500}
    volume = {
        "id": "v2",
        "name": LONG_NAME,
        "system": False,
        "used_by": [LONG_NAME],
        "standing": "warn",
        "why": MESSAGE,
    }
    state["volumes"].append(state["volumes"][0] | volume | {"backup": {"last": NOW - 1500}})
    next(each for each in state["services"] if each["schedule"]).update(name=LONG_NAME, standing="bad", why=MESSAGE)
    return state


def test_long_names_and_messages_stay_inside_their_columns(browser: Browser) -> None:
    with served({"/ui/pictures": build_state_with_long_text()}) as address:
        page = opened(browser, address)
        for tab in ("", "jobs", "databases", "data", "secrets", "nodes", "alerts"):
            page.locator(f"#place-{tab}").click()
            expect(page.locator(f"#place-{tab}")).to_have_attribute("aria-current", "page")
            for width, height in (PHONE, (900, 700), DESKTOP):
                page.set_viewport_size({"width": width, "height": height})
                if directory := os.environ.get("SWARMBUS_SCREENSHOTS"):
                    page.screenshot(path=Path(directory, f"long-{tab}-{width}.png"), full_page=True)
                assert page.evaluate(FIND_OVERFLOWING_TEXT) == [], (tab, width)


def test_system_objects_are_grouped_and_host_usage_is_labeled(browser: Browser) -> None:
    with served(
        {"/ui/pictures": with_image_store(with_website_and_jobs(sample_cluster())).dashboard_state()}
    ) as address:
        page = opened(browser, address)
        expect(page.locator("h1")).to_have_text("All 5 services are healthy")
        expect(page.locator(".title p")).to_contain_text("5 services · 2 jobs · 1 system service")
        expect(page.locator(".service")).to_have_count(5)
        page.locator("#system-services").click()
        expect(page.locator("details", has_text="System").locator(".service .name")).to_have_text(["images"])
        expect(page.locator(".small", has_text="alpha")).to_contain_text("Host CPU 65%")
        expect(page.locator(".small", has_text="delta")).to_contain_text("usage unknown")
        page.locator("#place-data").click()
        expect(page.locator(".group", has_text="System")).to_contain_text("used by images, on alpha")
        page.locator("#place-nodes").click()
        expect(page.locator(".node", has_text="alpha")).to_contain_text("9.0 GB of 16 GB")
        expect(page.locator(".node", has_text="alpha").locator(".measure", has_text="Disk")).to_contain_text(
            "80 GB of 200 GB"
        )
        expect(page.locator(".node", has_text="delta")).to_contain_text("Host CPU and memory usage is unknown.")


def test_commands_do_not_wrap_inside_flags(browser: Browser) -> None:
    state = sample_cluster(failing=True).dashboard_state()
    state["needs"][0]["mend"] = f"run `swarmctl{' --force --move-volumes' * 20}`"
    count_split_words = """code => {
      const walker = document.createTreeWalker(code, NodeFilter.SHOW_TEXT), range = document.createRange();
      let split = 0;
      while (walker.nextNode()) for (const word of walker.currentNode.data.matchAll(/\\S+/g)) {
        range.setStart(walker.currentNode, word.index);
        range.setEnd(walker.currentNode, word.index + word[0].length);
        split += range.getClientRects().length > 1;
      }
      return split;
    }"""
    with served({"/ui/pictures": state}) as address:
        assert opened(browser, address, size=PHONE).locator(".remedy code").evaluate(count_split_words) == 0


def test_error_axis_ends_at_100_percent(browser: Browser) -> None:
    choose_ticks = """async value => {
      const { chooseValueTicks, UNITS } = await import("/ui/chart.js");
      return chooseValueTicks([value], UNITS.ratio);
    }"""
    with served({"/ui/pictures": sample_cluster().dashboard_state()}) as address:
        page = opened(browser, address)
        assert [page.evaluate(choose_ticks, value)[-1] for value in (0.6, 0.95, 1)] == [0.6, 1, 1]
