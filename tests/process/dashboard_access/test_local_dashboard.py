"""Tests ``swarmctl dashboard`` and sign-in links, with a real node and a real browser."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import urllib.error
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path
from typing import NamedTuple, cast

import pytest
from playwright.sync_api import Browser, Page, expect

from swarmbus.client.credential import Credential, save_credential
from swarmbus.features.dashboard_access.cli.browser import write_redirect_page
from swarmbus.kit.model.security.users import UserRole
from swarmbus.web.shell.sign_in import ATTEMPTS_PER_ADDRESS_MAX
from tests.support.clients.page_browser import CHROMIUM, PHONE, WAIT_MS
from tests.support.hosts.ports import free_port, free_remote_api
from tests.support.nodes.swarm import SWARMCTL, Swarm, SwarmNode, clean_environment
from tests.support.waiting import scaled, wait_until

pytestmark = [
    pytest.mark.timeout(300),
    pytest.mark.skipif(CHROMIUM is None, reason="no browser is installed (Debian: chromium)"),
]
LINK = re.compile(r"http://127\.0\.0\.1:\d+/#/login/\w+")
IDLE = "services: {web: {x-driver: process, command: [sleep, '1000'], deploy: {replicas: 0}}}"


class Site(NamedTuple):
    node: SwarmNode
    address: str


class Terminal(NamedTuple):
    """A running command, with a terminal as its input and a file as its output."""

    process: subprocess.Popen[bytes]
    keyboard: int
    screen: Path

    def wait_for_link(self, index: int = 0) -> str:
        wait_until(lambda: len(LINK.findall(self.screen.read_text())) > index, "the command prints a link")
        wait_until(lambda: "Ctrl+C to stop" in self.screen.read_text(), "the command is ready")
        return str(LINK.findall(self.screen.read_text())[index])


@contextmanager
def run_dashboard(directory: Path, socket: str, *flags: str, browser: str = "") -> Iterator[Terminal]:
    keyboard, terminal = os.openpty()
    environment = {name: value for name, value in clean_environment().items() if not name.startswith("SUDO_")}
    environment |= {"BROWSER": browser, "DISPLAY": "", "WAYLAND_DISPLAY": ""}
    command = ("setsid", "--ctty", "env", "--default-signal", *SWARMCTL, "-s", socket, "dashboard", *flags)
    with (directory / "screen").open("w") as screen:
        process = subprocess.Popen(command, stdin=terminal, stdout=screen, stderr=screen, env=environment)
    try:
        yield Terminal(process, keyboard, directory / "screen")
    finally:
        process.terminate()
        process.wait(scaled(20))
        os.close(keyboard)
        os.close(terminal)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    address = free_remote_api()
    with Swarm(tmp_path_factory.mktemp("cluster")) as swarm:
        node = swarm.start("n1", "--listen-http", address)
        node.wait_log("listening for HTTP")
        yield Site(node, f"http://{address}")


@pytest.fixture
def page(browser: Browser) -> Iterator[Page]:
    with closing(browser.new_context(viewport={"width": PHONE[0], "height": PHONE[1]})) as context:
        context.set_default_timeout(WAIT_MS)
        yield context.new_page()


def post(url: str, body: object, token: str = "") -> tuple[int, str]:
    headers = {"Content-Type": "application/json"} | ({"Authorization": f"Bearer {token}"} if token else {})
    request = urllib.request.Request(url, json.dumps(body).encode(), headers)
    try:
        with urllib.request.urlopen(request, timeout=scaled(60)) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode()


def test_dashboard_command_signs_browser_in_until_it_stops(site: Site, page: Page, tmp_path: Path) -> None:
    launcher, launched = tmp_path / "browser", tmp_path / "launched"
    launcher.write_text(f'#!/bin/sh\necho "$1" > {launched}.new && mv {launched}.new {launched}\n')
    launcher.chmod(0o755)
    with run_dashboard(tmp_path, site.node.control_socket, browser=str(launcher)) as terminal:
        wait_until(launched.exists, "the browser starts")
        link = launched.read_text().strip()
        origin = link.partition("#")[0]
        page.goto(write_redirect_page(tmp_path, link))  # Other systems than Linux open the link this way.
        expect(page.locator("#who-am-i")).to_have_text("admin")
        assert page.url == f"{origin}#/"
        second = page.context.new_page()
        second.goto(f"{origin}#/nodes")
        expect(second.locator("#by-token")).to_be_visible()
        page.reload()
        page.locator("#who-am-i").click()
        page.get_by_role("button", name="Sign out").click()
        expect(second.locator("h1")).to_have_text("Sign in to view this cluster")
        page.goto(link)
        expect(page.locator("h1")).to_have_text("This link has expired or was already used")
        expect(page.locator("#sign")).to_have_count(0)
        os.write(terminal.keyboard, b"\n")
        page.goto(terminal.wait_for_link(1))
        expect(second.locator("#who-am-i")).to_be_visible()
        expect(page.locator("#places a").first).to_be_visible()
        os.write(terminal.keyboard, b"\x03")
        assert terminal.process.wait(scaled(20)) == 0
        expect(page.locator("#connection-error")).to_contain_text("The swarmctl dashboard command has stopped")
        assert len(terminal.screen.read_text().splitlines()) == 4, "no log line is printed"


def test_dashboard_command_has_permissions_of_credential(site: Site, page: Page, tmp_path: Path) -> None:
    with site.node.client() as admin:
        credential = admin.users.create("olga", UserRole.OPERATOR, ttl_s=600, stacks=["shop"])
        save_credential(cast("Credential", credential), tmp_path / "credential")
        port = free_port()
        with run_dashboard(tmp_path, str(tmp_path / "credential"), "--port", str(port)) as terminal:
            page.goto(terminal.wait_for_link())
            assert f"ssh -N -L {port}:127.0.0.1:{port} " in terminal.screen.read_text()
            expect(page.locator("#who-am-i")).to_have_text("olga")
            token, url = page.evaluate("localStorage['swarmbus-token']"), f"http://127.0.0.1:{port}/ui/stack/deploy"
            status, text = post(url, {"stack": "shop", "file": IDLE}, token)
            assert status == 200, text
            assert post(url, {"stack": "bank", "file": IDLE}, token)[0] == 400
            assert [each.name for each in admin.services.list()] == ["shop_web"]
            admin.users.remove("olga")
            expect(page.locator("#connection-error")).to_contain_text("ask an admin for a new credential")


def test_link_starts_session_that_replaces_another_only_after_confirmation(site: Site, page: Page) -> None:
    with site.node.client() as admin:
        for name in ("ana", "bob"):
            admin.users.create(name, UserRole.VIEWER, ttl_s=600)
        ana, bob = (admin.sessions.create_link(name).build_url(site.address) for name in ("ana", "bob"))
        page.goto(ana)
        expect(page.locator("#who-am-i")).to_have_text("ana")
        assert [each.description for each in admin.sessions.list("ana")] == ["Chrome on Linux, 127.0.0.1"]
        page.goto(bob)
        expect(page.locator("#dialog")).to_contain_text("You are signed in as ana")
        page.get_by_role("button", name="Cancel").click()
        page.goto(bob)
        page.get_by_role("button", name="Use link").click()
        expect(page.locator("#who-am-i")).to_have_text("bob")
        admin.sessions.revoke_all("bob")
        expect(page.locator("h1")).to_have_text("Your session has ended")
        expect(page.locator("#sign")).to_be_visible()
        page.goto(admin.sessions.create_link("bob").build_url(site.address))
        page.locator("#who-am-i").click()
        page.get_by_role("button", name="Sign out").click()
        expect(page.locator("#toast")).to_have_text("Signed out.")
        assert not admin.sessions.list("bob")


def test_failed_sign_ins_are_limited_without_locking_user_out(site: Site) -> None:
    with site.node.client() as admin:
        admin.users.create("cleo", UserRole.VIEWER, ttl_s=600)
        code, url = admin.sessions.create_link("cleo").code, f"{site.address}/ui/login"
    with ThreadPoolExecutor(3 * ATTEMPTS_PER_ADDRESS_MAX) as pool:
        replies = pool.map(lambda _: post(url, {"code": "wrong"})[0], range(3 * ATTEMPTS_PER_ADDRESS_MAX))
        assert set(replies) == {401, 503}
    wait_until(lambda: post(url, {"code": code})[0] == 200, "the valid code is accepted")


def test_dashboard_shows_lost_connection_and_recovers(site: Site, page: Page, tmp_path: Path) -> None:
    with run_dashboard(tmp_path, site.node.control_socket, "--no-browser") as terminal:
        page.goto(terminal.wait_for_link())
        expect(page.locator("#places a").first).to_be_visible()
        site.node.stop()
        expect(page.locator("#connection-error")).to_contain_text(
            "connection to the cluster is lost", timeout=4 * WAIT_MS
        )
        site.node.start()
        expect(page.locator("#connection-error")).to_be_hidden(timeout=4 * WAIT_MS)
        terminal.process.send_signal(signal.SIGHUP)
        assert terminal.process.wait(scaled(20)) == 0
