"""Tests the HTTPS dashboard of a real manager that isn't the leader, with the credentials of real users."""

from __future__ import annotations

import json
import os
import ssl
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from playwright.sync_api import Browser, expect

from swarmbus import service_spec
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.workloads.scaling import get_canary_status, get_desired_replicas
from swarmbus.web.shell.tls import SELF_SIGNED_FILE
from tests.shell.web.test_web_https import trust_certificate
from tests.support.clients.page_browser import CHROMIUM, WAIT_MS
from tests.support.hosts.ports import free_remote_api
from tests.support.nodes.swarm import Swarm, SwarmNode
from tests.support.waiting import scaled, wait_until


class UserSession:
    def __init__(self, address: str, credential: Path, tls: ssl.SSLContext) -> None:
        self.address, self.credential, self._tls = address, credential.read_text(), tls
        self._token = json.loads(self.credential)["token"]

    def read_state(self) -> dict[str, Any]:
        with self._open("GET", "/ui/pictures", {}) as stream:
            return json.loads(stream.readline().removeprefix(b"data: "))

    def wait_for_task_usage(self) -> dict[str, list[float]]:
        with self._open("GET", "/ui/pictures", {}) as stream:
            events = (json.loads(line.removeprefix(b"data: ")) for line in stream if line.strip())
            return next(event["use"]["tasks"] for event in events if event["use"]["tasks"])

    def inspect_service(self, name: str) -> dict[str, Any]:
        with self._open("GET", f"/services/{name}", {}) as response:
            return json.load(response)

    def remove_service(self, name: str, **headers: str) -> int:
        return self.send("DELETE", f"/services/{name}", headers=headers)

    def send(self, method: str, path: str, body: object = None, headers: dict[str, str] | None = None) -> int:
        """Send a request, and return the status of the response."""
        try:
            with self._open(method, path, headers or {}, body) as response:
                return response.status
        except urllib.error.HTTPError as error:
            with error:
                return error.code

    def _open(self, method: str, path: str, headers: dict[str, str], body: object = None) -> Any:
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": "application/json", **headers}
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(self.address + path, data, headers, method=method)
        return urllib.request.urlopen(request, timeout=scaled(20), context=self._tls)


@pytest.fixture(scope="module")
def sessions(cluster: tuple[SwarmNode, tuple[UserSession, ...]]) -> tuple[UserSession, ...]:
    return cluster[1]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[SwarmNode, tuple[UserSession, ...]]]:
    """Yield the leader, and the sessions of a viewer and of an operator who is limited to the stack shop."""
    tmp_path = tmp_path_factory.mktemp("follower")
    address = f"https://{free_remote_api()}"
    with Swarm(tmp_path) as swarm:
        leader = swarm.start("alpha")
        follower = swarm.join("beta", "--listen-http", address, role="manager")
        with leader.client() as client:
            for stack in ("shop", "blog"):
                client.services.create(service_spec(f"{stack}_web", image="a", replicas=0, labels={STACK_LABEL: stack}))
        leader.swarmctl("user", "create", "vera", "--role", "viewer", "--output", str(tmp_path / "vera"))
        leader.swarmctl("user", "create", "ana", "--role=operator", "--stack=shop", "--output", str(tmp_path / "ana"))
        tls = trust_certificate(follower.state_dir / SELF_SIGNED_FILE)
        users = tuple(UserSession(address, tmp_path / name, tls) for name in ("vera", "ana"))
        wait_until(lambda: all(each.send("GET", "/services") == 200 for each in users), "the follower has the users")
        yield leader, users


@pytest.mark.skipif(CHROMIUM is None, reason="no browser is installed (Debian: chromium)")
def test_https_dashboard_shows_cluster_only_while_signed_in(
    sessions: tuple[UserSession, ...], browser: Browser
) -> None:
    with closing(browser.new_page(ignore_https_errors=True)) as page:
        page.goto(sessions[0].address)
        expect(page.locator("h1")).to_have_text("Sign in to view this cluster")
        page.locator("#sign").click()
        page.locator("#token").fill(sessions[0].credential)
        page.keyboard.press("Enter")
        expect(page.locator("#place")).to_contain_text("alpha is the leader")
        expect(page.locator("#new")).to_have_count(0)
        page.get_by_role("button", name="vera: user menu").click()
        page.get_by_role("button", name="Sign out", exact=True).click()
        expect(page.locator("h1")).to_have_text("Sign in to view this cluster")
        expect(page.locator("#places a")).to_have_count(0)


def test_dashboard_on_follower_limits_host_usage_and_changes_by_user_role_and_stacks(
    sessions: tuple[UserSession, ...],
) -> None:
    viewer, operator = sessions
    wait_until(lambda: len(viewer.read_state()["use"]["hosts"]) == 2, "both nodes have reported their usage")
    state = viewer.read_state()
    assert (state["leader"], len(state["services"])) == ("alpha", 2)
    for host in state["use"]["hosts"].values():
        assert host["memory"] == os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
        assert 0 < host["memory_used"] < host["memory"], "no task runs, so this must be the host's usage"
    wait_until(
        lambda: all(host["disks"] for host in viewer.read_state()["use"]["hosts"].values()), "disks are reported"
    )
    state = operator.read_state()
    assert ([each["name"] for each in state["services"]], state["use"]["hosts"]) == (["shop_web"], {})
    assert state["leader"] == "alpha"

    assert viewer.remove_service("shop_web") == 403
    assert operator.remove_service("blog_web") == 404
    assert operator.remove_service("shop_web", Origin="https://other.example") == 403
    assert operator.remove_service("shop_web") == 200


@pytest.mark.skipif(CHROMIUM is None, reason="no browser is installed (Debian: chromium)")
def test_operator_pins_promotes_and_aborts_only_in_own_stack(
    cluster: tuple[SwarmNode, tuple[UserSession, ...]], browser: Browser
) -> None:
    leader, (viewer, operator) = cluster
    scaling = ("--replicas=2..4", "--target=cpu=70%", "--metric=jobs=echo 1", "--update-canary=5%:manual,50%:manual")
    options = ("--detach", "--name=shop_api", f"--label={STACK_LABEL}=shop", "--driver=process", "--isolation=none")
    leader.swarmctl("service", "create", *options, *scaling, "--", "sleep", "1000")
    with leader.client() as client, closing(browser.new_page(ignore_https_errors=True)) as page:
        page.set_default_timeout(WAIT_MS)
        page.emulate_media(reduced_motion="reduce")
        page.goto(f"{operator.address}#/service/{client.services.get('shop_api').id}")
        page.locator("#sign").click()
        page.locator("#token").fill(operator.credential)
        page.keyboard.press("Enter")
        page.get_by_role("button", name="Scale up").click()
        page.get_by_role("button", name="Pin at 3").click()
        expect(page.locator("#panel-scaling")).to_contain_text("Pinned at 3 replicas")
        page.get_by_role("button", name="Resume autoscaling").click()
        expect(page.locator(".notes")).to_contain_text("3 replicas of 2..4")
        service = client.services.get("shop_api")
        assert (get_desired_replicas(service), service.spec.metrics) == (3, {"jobs": "echo 1"})
        assert all(cpus >= 0 and memory > 0 for cpus, memory in viewer.wait_for_task_usage().values())

        # An operator can scale this service, but can't choose a command for it, because it has host access.
        shown = operator.inspect_service("shop_api")
        shown["Spec"]["Labels"]["swarmbus.metric.jobs"] = "echo 2"
        update = f"/services/shop_api/update?version={shown['Version']['Index']}"
        assert operator.send("POST", update, shown["Spec"]) == 403
        assert [each.send("GET", "/ui/metrics/blog_web") for each in (viewer, operator)] == [200, 404]

        leader.swarmctl("service", "update", "--detach", "--env-add=VERSION=2", "shop_api")
        expect(page.locator(".steps [aria-current]")).to_contain_text("waiting for promotion")
        expect(page.locator(".task .tag")).to_have_text("canary")
        first_step = {"version": client.services.get("shop_api").spec_version, "step": 0}
        for verb in ("promote", "promote-fully", "abort"):
            assert viewer.send("POST", f"/ui/service/shop_api/{verb}", first_step) == 403
            assert operator.send("POST", f"/ui/service/blog_web/{verb}", first_step) == 404
        page.get_by_role("button", name="Promote to 50%").click()
        expect(page.locator(".task .tag")).to_have_count(2)
        assert operator.send("POST", "/ui/service/shop_api/promote", first_step) == 400, "a second click is stale"
        page.get_by_role("button", name="Abort…").click()
        page.get_by_role("button", name="Abort update").click()
        expect(page.locator(".steps")).to_have_count(0)
        service = client.services.remove("shop_api")
        assert (service.spec.task.container.env, get_canary_status(service)) == ((), None)
