"""Publishes the dashboard on loopback with its own certificate, and calls its routes for users and sessions."""

from __future__ import annotations

import http.client
import json
import socket
import ssl
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.states import TaskState
from tests.support.fakes.pki import web_certificate
from tests.support.hosts.ports import free_port
from tests.support.nodes.swarm import Swarm, SwarmNode, run_swarmctl
from tests.support.waiting import scaled, wait_until

pytestmark = [pytest.mark.ci, pytest.mark.timeout(180)]
USERS = {"ana": (UserRole.ADMIN, ()), "otto": (UserRole.OPERATOR, ("other",)), "vera": (UserRole.VIEWER, ())}


@dataclass
class Published:
    node: SwarmNode
    port: int
    certificate: Path
    tokens: dict[str, str]

    def publish(self, code: int = 0) -> str:
        options = ("--certificate", "own", "--port", str(self.port), "--timeout", f"{scaled(30):.0f}s")
        done = run_swarmctl("-s", self.node.control_socket, "dashboard", "publish", "localhost", *options)
        assert bool(done.returncode) == bool(code), done.stderr
        return done.stdout + done.stderr

    def call(self, user: str, method: str, path: str, body: object = None) -> tuple[int, Any]:
        tls = ssl.create_default_context(cafile=self.certificate)
        headers = {"Authorization": f"Bearer {self.tokens[user]}"} if user else {}
        headers["Content-Type"] = "application/json"
        with closing(http.client.HTTPSConnection("localhost", self.port, context=tls)) as connection:
            connection.request(method, path, body and json.dumps(body), headers)
            response = connection.getresponse()
            data = response.read()
            return response.status, json.loads(data) if data.startswith((b"{", b"[")) else None

    def get_version(self, name: str) -> str:
        return next(each["version"] for each in self.call("ana", "GET", "/ui/people")[1] if each["name"] == name)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Published]:
    directory = tmp_path_factory.mktemp("published")
    (directory / "own.pem").write_bytes(web_certificate("localhost"))
    with Swarm(directory) as swarm:
        site = Published(swarm.start("alpha"), free_port(), directory / "own.pem", {})
        site.node.swarmctl("secret", "create", "own", str(site.certificate))
        port = f"published={free_port()},target=80,host=localhost,path=/ui"
        site.node.swarmctl("service", "create", "-d", "--name", "old", "-p", port, "--driver", "process", "--", "true")
        assert "service old serves localhost" in site.publish(code=1)
        assert "swarmbus-dashboard" not in site.node.swarmctl("service", "ls")
        site.node.swarmctl("service", "rm", "old")
        site.node.swarmctl("service", "create", "-d", "--name", "reader", "--secret", "own", "--driver", "fake", "app")
        assert "operators can read secret own" in site.publish(code=1)
        site.node.swarmctl("service", "rm", "reader")
        with socket.create_server(("127.0.0.1", site.port)):
            assert "another program listens there" in site.publish(code=1)
        assert site.publish().startswith(f"https://localhost:{site.port}\n")
        with site.node.client() as client:
            for name, (role, stacks) in USERS.items():
                client.users.create(name, role, ttl_s=3600.0, stacks=stacks)
                site.tokens[name] = client.sessions.redeem(client.sessions.create_link(name).code)
        yield site


@pytest.mark.parametrize("user", ["", "otto", "vera"])
def test_only_admin_manages_other_users_and_their_sessions(site: Published, user: str) -> None:
    before = site.get_version("vera"), site.get_version("otto")
    (session,) = site.call("ana", "GET", "/ui/sessions?user=ana")[1]
    for method, path, body in (
        ("POST", "/ui/people/vera", {"role": "admin", "version": before[0]}),
        ("POST", "/ui/people/otto", {"role": "admin", "version": before[1]}),
        ("POST", "/ui/people/vera/renew", {"days": 1, "version": before[0]}),
        ("POST", "/ui/links", {"user": "ana", "origin": "https://localhost"}),
        ("GET", "/ui/sessions?user=ana", None),
        ("DELETE", f"/ui/sessions/{session['id']}", None),
    ):
        assert site.call(user, method, path, body)[0] in {401, 403, 404}, path
    assert (site.get_version("vera"), site.get_version("otto")) == before


@pytest.mark.parametrize("user", USERS)
def test_every_user_signs_in_another_device_and_revokes_it(site: Published, user: str) -> None:
    origin = f"https://localhost:{site.port}"
    status, link = site.call(user, "POST", "/ui/links", {"user": user, "origin": origin})
    assert status == 201
    assert len(link["qr"]) == len(link["qr"][0]) > 20
    code = link["url"].removeprefix(f"{origin}/#/login/")
    site.tokens["phone"] = site.call("", "POST", "/ui/login", {"code": code})[1]["token"]
    sessions = site.call("phone", "GET", "/ui/sessions")[1]
    assert {each["user"] for each in sessions} == (set(USERS) if user == "ana" else {user})
    (current,) = (each["id"] for each in sessions if each["current"])
    ending = ("phone", "POST", "/ui/logout") if user == "otto" else (user, "DELETE", f"/ui/sessions/{current}")
    assert site.call(*ending)[0] == 204
    wait_until(lambda: site.call("phone", "GET", "/ui/sessions")[0] == 401, "the session has ended")


def test_link_from_local_dashboard_leads_to_published_one(site: Published) -> None:
    _, link = site.call("ana", "POST", "/ui/links", {"user": "vera", "origin": "http://127.0.0.1:1"})
    assert link["url"].startswith(f"https://localhost:{site.port}/#/login/")


def test_change_to_user_is_rejected_if_page_is_outdated(site: Published) -> None:
    site.call("ana", "POST", "/ui/people", {"name": "bob", "role": "viewer", "days": 1})
    seen = site.get_version("bob")
    assert site.call("ana", "POST", "/ui/people/bob", {"role": "operator", "version": seen})[0] == 204
    for path, body in (("/ui/people/bob", {"role": "admin"}), ("/ui/people/bob/renew", {"days": 2})):
        assert "has changed" in site.call("ana", "POST", path, body | {"version": seen})[1]["message"]
    _, renewed = site.call("ana", "POST", "/ui/people/bob/renew", {"days": 2, "version": site.get_version("bob")})
    site.tokens["bob"] = renewed["token"]
    wait_until(lambda: site.call("bob", "GET", "/ui/me")[1].get("role") == "operator", "the new token works")


def test_task_is_replaced_when_its_node_restarts(site: Published) -> None:
    def list_running() -> set[str]:
        with site.node.client() as client:
            return {each.id for each in client.tasks.list() if each.status.state is TaskState.RUNNING}

    before = list_running()
    site.node.kill()
    site.node.start()
    wait_until(lambda: list_running() - before, "a new task runs")
    site.publish()
    assert site.call("ana", "GET", "/ui/me")[1]["name"] == "ana"
