"""Publishes the dashboard on isolated hosts, with an ACME server that can reach only them, and uses it from a phone."""

from __future__ import annotations

import subprocess
from dataclasses import dataclass
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Page, expect, sync_playwright

from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.states import TaskState
from tests.support.clients.page_browser import CHROMIUM, PHONE, WAIT_MS
from tests.support.hosts.netns import BridgedHosts, unavailable_reason
from tests.support.hosts.own_network import in_network
from tests.support.nodes.swarm import SWARMCTL, Swarm, SwarmNode, clean_environment
from tests.support.third_party.pebble import pebble
from tests.support.waiting import scaled, wait_until

pytestmark = [
    pytest.mark.netns,
    pytest.mark.timeout(300),
    pytest.mark.skipif(CHROMIUM is None, reason="no browser is installed (Debian: chromium)"),
]
HOST = "dash.example.org"
URL = f"https://{HOST}"
SERVICE = "swarmbus-dashboard"
SLEEP = ("--driver", "process", "--", "sleep", "1000")


@dataclass
class Admin:
    """Runs commands on the first host, with a private hosts file instead of DNS."""

    node: SwarmNode
    wrapper: tuple[str, ...]
    hosts_file: Path

    def run(self, *arguments: str, code: int = 0) -> str:
        mount = ("unshare", "-m", "sh", "-c", 'mount --bind "$0" /etc/hosts && exec "$@"', str(self.hosts_file))
        command = (*self.wrapper, *mount, *SWARMCTL, "-s", self.node.control_socket, *arguments)
        done = subprocess.run(
            command, env=clean_environment(), input="", capture_output=True, text=True, timeout=scaled(150), check=False
        )
        assert done.returncode == code, done.stderr + self.node.swarmctl("service", "ls")
        return done.stdout + done.stderr


def test_published_dashboard_works_from_phone_and_follows_managers(tmp_path: Path) -> None:
    if reason := unavailable_reason():
        pytest.skip(reason)
    with (
        BridgedHosts(3) as hosts,
        pebble(tmp_path, host=hosts.address(0), resolve_to=hosts.address(1), wrapper=hosts.wrapper(0)) as authority,
        Swarm(tmp_path, authority.environment) as swarm,
    ):
        for number in range(3):
            node = swarm.joining(f"n{number}") if number else swarm.node("n0")
            node.remote_api, node.wrapper = f"{hosts.address(number)}:4242", hosts.wrapper(number)
            node.start()
        admin = Admin(swarm.nodes["n0"], hosts.wrapper(0), tmp_path / "hosts")
        admin.node.swarmctl("node", "promote", "n2")
        wait_until(lambda: "Reachable" in admin.node.swarmctl("node", "ls"), "the second manager can vote")
        _publish(admin, authority.directory, hosts.address(1), hosts.address(2))

        def use_browser() -> None:
            arguments = ["--no-sandbox", "--no-proxy-server", f"--host-resolver-rules=MAP * {hosts.address(2)}"]
            with sync_playwright() as playwright:
                browser = playwright.chromium.launch(executable_path=CHROMIUM, args=arguments)
                page = _use_dashboard(browser, admin)
                _manage_access(browser, page, tmp_path)
                _change_managers(page, swarm, admin)
                browser.close()

        in_network(hosts.namespace(0), use_browser)
        assert "ended 1 session." in admin.run("dashboard", "unpublish")
        with admin.node.client() as client:
            assert not client.sessions.list()
            assert SERVICE not in {each.name for each in client.services.list()}
            assert [each.name for each in client.secrets.list()] == ["shop.example.org"]
        assert "not published" in admin.run("dashboard", "unpublish")


def _publish(admin: Admin, directory: str, worker_address: str, manager_address: str) -> None:
    """Publish in a cluster that doesn't encrypt other ingress traffic."""
    admin.node.swarmctl("cluster", "update", "--ingress-encrypted", "false")
    admin.hosts_file.write_text(f"{worker_address} {HOST}\n")
    assert "--acme-contact EMAIL" in admin.run("dashboard", "publish", HOST, code=2)
    publish = ("dashboard", "publish", HOST, "--acme-contact", "ops@example.org", "--acme-directory", directory)
    assert "resolves to the worker n1" in admin.run(*publish, code=1)
    admin.hosts_file.write_text(f"{manager_address} {HOST}\n")
    catch_all = ("--publish", "published=80,target=80,http", "--driver", "fake", "--", "any")
    admin.node.swarmctl("service", "create", "-d", "--name", "any", *catch_all)
    assert "--allow-catch-all" in admin.run(*publish, code=1)
    output = admin.run(*publish, "--allow-catch-all")
    assert output.startswith(f"{URL}\n")
    assert "does not trust the issuer" in output
    assert "swarmctl dashboard link NAME" in output
    shop = "published=443,target=80,host=shop.example.org,tls=auto"
    admin.node.swarmctl("service", "create", "-d", "--name", "shop", "--publish", shop, *SLEEP)
    admin.hosts_file.write_text(f"{worker_address.rpartition('.')[0]}.99 {HOST}\n")
    assert "point the DNS record" in admin.run("dashboard", "publish", HOST, "--timeout", "5s", code=1)
    assert "already published" in admin.run("dashboard", "publish", "other.example.org", code=1)


def _open(browser: Browser, link: str) -> Page:
    page = browser.new_page(viewport={"width": PHONE[0], "height": PHONE[1]}, ignore_https_errors=True)
    page.set_default_timeout(WAIT_MS)
    page.goto(link)
    expect(page.locator("#who-am-i")).to_be_visible()
    return page


def _use_dashboard(browser: Browser, admin: Admin) -> Page:
    with admin.node.client() as client:
        client.users.create("ana", UserRole.ADMIN, ttl_s=3600.0)
        client.users.create("bob", UserRole.VIEWER, ttl_s=3600.0)
    page = _open(browser, next(each for each in admin.run("dashboard", "link", "ana").split() if URL in each))
    page.reload()
    expect(page.locator("#who-am-i")).to_contain_text("ana")
    admin.run("service", "create", "--name", "late", *SLEEP)
    expect(page.locator("#place").get_by_role("link", name="late", exact=True).first).to_be_visible()

    page.goto(f"{URL}/#/task/{admin.run('service', 'ps', '-q', '--no-trunc', 'late').split()[0]}")
    page.get_by_role("link", name="Shell").click()
    expect(page.locator(".terminal")).to_contain_text("$", timeout=4 * WAIT_MS)
    page.keyboard.type("echo gr$((1 + 1))n\n")
    expect(page.locator(".terminal")).to_contain_text("gr2n")
    return page


def _manage_access(browser: Browser, page: Page, shots: Path) -> None:
    page.goto(f"{URL}/#/people")
    page.get_by_role("button", name="Actions for bob").click()
    page.screenshot(path=shots / "users.png")
    page.get_by_role("button", name="Change access…").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_label("Role").select_option("operator")
    dialog.get_by_label("Stacks").fill("site")
    page.screenshot(path=shots / "access.png")
    dialog.get_by_role("button", name="Change").click()
    expect(page.locator(".row", has_text="bob")).to_contain_text("update services in site")
    page.get_by_role("button", name="Actions for bob").click()
    page.get_by_role("button", name="Renew credential…").click()
    dialog.get_by_role("button", name="Renew").click()
    expect(dialog).to_contain_text("Credentials for bob")
    page.screenshot(path=shots / "renewed.png")
    dialog.get_by_role("button", name="Close").click()

    page.locator("#who-am-i").click()
    page.get_by_role("button", name="Your sessions").click()
    expect(page.locator(".row")).to_contain_text("this browser")
    page.get_by_role("button", name="Sign in on another device").click()
    expect(dialog.get_by_role("img", name="QR code of the sign-in link")).to_be_visible()
    page.screenshot(path=shots / "link.png")
    second = _open(browser, dialog.locator("code").inner_text())
    page.reload()
    expect(page.locator(".row")).to_have_count(2)
    page.screenshot(path=shots / "account.png")
    page.locator(".row", has_text="last active").get_by_role("button").click()
    dialog.get_by_role("button", name="Sign out").click()
    expect(page.locator(".row")).to_have_count(1)
    expect(second.locator("#places a")).to_have_count(0)
    expect(second.locator("#place")).to_contain_text("sign-in link")
    expect(second.locator("#sign")).to_have_count(0)
    second.close()


def _change_managers(page: Page, swarm: Swarm, admin: Admin) -> None:
    def count_tasks() -> int:
        with admin.node.client() as client:
            service = client.services.get(SERVICE)
            tasks = [each for each in client.tasks.list() if each.service_id == service.id]
            return sum(each.status.state is each.desired_state is TaskState.RUNNING for each in tasks)

    assert count_tasks() == 2
    admin.run("node", "promote", "n1")
    wait_until(lambda: count_tasks() == 3, "every manager serves the dashboard", timeout_s=60)
    wait_until(lambda: admin.node.swarmctl("node", "ls").count("Reachable") == 2, "the new managers can vote")
    admin.node = swarm.nodes["n2"]
    swarm.nodes["n0"].kill()
    swarm.leader()
    for _ in range(3):
        page.reload()
        expect(page.locator(".row")).to_contain_text("this browser", timeout=2 * WAIT_MS)
    swarm.nodes["n0"].start()
    wait_until(lambda: admin.node.swarmctl("node", "ls").count("Reachable") == 2, "the first manager is back")
    admin.run("node", "demote", "n1")
    wait_until(lambda: count_tasks() == 2, "only the managers serve the dashboard", timeout_s=60)
    page.reload()
    expect(page.locator(".row")).to_contain_text("this browser")
