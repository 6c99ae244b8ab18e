"""Provides a cluster for each test, and a browser that is started once per test file."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from tests.support.nodes.forked_swarmctl import stop_server
from tests.support.nodes.swarm import Swarm

if TYPE_CHECKING:
    from playwright.sync_api import Browser


@pytest.fixture(scope="module", autouse=True)
def _stop_swarmctl_server() -> Iterator[None]:
    yield
    stop_server()


@pytest.fixture(scope="module")
def started_browser() -> Iterator[Browser]:
    from tests.support.clients.page_browser import chromium  # only browser tests need Playwright

    with chromium() as started:
        yield started


@pytest.fixture
def browser(started_browser: Browser) -> Iterator[Browser]:
    """Provide the browser with no pages, cookies, or stored data."""
    yield started_browser
    for context in started_browser.contexts:
        context.close()


@pytest.fixture
def swarm(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Swarm]:
    failed = request.session.testsfailed
    with Swarm(tmp_path) as swarm:
        yield swarm
        if request.session.testsfailed > failed:
            sys.stderr.write("\n".join(node.log_tail() for node in swarm.nodes.values()) + "\n")
