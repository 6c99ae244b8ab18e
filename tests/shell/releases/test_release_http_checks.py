"""Tests which HTTP responses fail an application's release, and which failures are rolled back."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus.client.images import with_image
from swarmbus.kit.model.port_responses import HttpResult
from swarmbus.kit.model.published_addresses import PublishedAddress
from swarmbus.kit.model.releases.records import PlanAction, ReleasePlan, ReleaseState, ReleaseStatus, ReleaseStep
from swarmbus.kit.model.specs import PortConfig
from swarmbus.operations import http_requests
from swarmbus.operations.context import CallbackReporter, Context
from swarmbus.releases.core.rollout.events import Probe
from swarmbus.releases.workflows.rollout import http_check, rollout
from swarmbus.releases.workflows.rollout.observer import DeploymentObserver
from tests.shell.releases.test_releases import Blog, render, run
from tests.support.running import run_async

__all__ = ["run"]

WORKS = HttpResult("/", 200)
BROKEN = HttpResult("/", 500)
REJECTED = HttpResult("/", 400, rejected_host="blog.test")
NODE_PORT = {"target": 80, "published": 9300}
NAMED_PORT = {**NODE_PORT, "x-ingress": {"host": "blog.test"}}


@pytest.fixture
def release(run: Any, monkeypatch: pytest.MonkeyPatch) -> Any:
    """A function that updates an application whose two versions send these responses, and returns the outcome."""
    saved: list[ReleaseStatus] = []

    async def save(status: ReleaseStatus) -> None:
        saved.append(status)

    def update(
        old: HttpResult, new: HttpResult, port: dict[str, Any], public_host: str = "", **environment: str
    ) -> ReleaseStatus:
        async def test(blog: Blog) -> None:
            async def respond(*_: object) -> HttpResult:
                return old if blog.images() == {"web": "v1"} else new

            content = render(web={"image": "v1", "ports": [port], "environment": environment})
            await blog.deploy(content, check_path="none")
            monkeypatch.setattr(http_check, "check_port", respond)
            service = await blog.client.services.get("blog_web")
            spec = with_image(service.spec, "v2", ())
            step = ReleaseStep(
                verb=PlanAction.UPDATE, name=service.name, spec=spec, service_id=service.id, old=service.spec
            )
            plan = ReleasePlan(stack="blog", steps=(step,), built=(service.name,), is_app=True, rolls_back=True)
            if public_host:
                plan = replace(plan, public_hosts={each.id: public_host for each in await blog.client.nodes.list()})
            context = Context(blog.client, CallbackReporter(None))
            await rollout.Rollout(context, plan, DeploymentObserver(), ReleaseStatus(), save).run()

        run(test)
        return saved[-1]

    return update


def test_application_on_unusual_port_is_not_rolled_back_to_failing_version(release: Any) -> None:
    assert release(BROKEN, BROKEN, {**NODE_PORT, "target": 7777}).state is ReleaseState.FAILED


@pytest.mark.parametrize(("new", "state"), [(REJECTED, ReleaseState.FAILED), (BROKEN, ReleaseState.ROLLED_BACK)])
def test_host_rejection_of_previous_version_excuses_only_host_rejection(
    release: Any, new: HttpResult, state: ReleaseState
) -> None:
    assert release(REJECTED, new, NAMED_PORT).state is state


@pytest.mark.parametrize("hosts", [".example.org", "*.example.org", '["shop.example.org"]', "203.0.113.7", ""])
def test_rejected_node_address_is_warning_when_variable_lists_hosts(release: Any, hosts: str) -> None:
    port = {**NODE_PORT, "x-ingress": {"address": "127.0.0.1"}}
    assert (release(WORKS, REJECTED, port, ALLOWED_HOSTS=hosts).state is ReleaseState.SUCCEEDED) is bool(hosts)


@pytest.mark.parametrize(
    ("host", "was_rejected", "state"),
    [
        ("203.0.113.7", False, ReleaseState.ROLLED_BACK),
        ("203.0.113.7", True, ReleaseState.SUCCEEDED),
        ("admin.test", False, ReleaseState.SUCCEEDED),
    ],
)
def test_application_that_allows_only_private_address_fails_when_it_newly_rejects_public_address(
    release: Any, host: str, was_rejected: bool, state: ReleaseState
) -> None:
    rejected = HttpResult("/", 400, rejected_host=host, allows_node_address=True)
    status = release(rejected if was_rejected else WORKS, rejected, NODE_PORT, host)
    assert status.state is state
    if state is ReleaseState.SUCCEEDED:
        assert [(each.host, bool(each.problem)) for each in status.addresses] == [(host, True)]


def test_rejected_public_host_does_not_hide_server_error_for_node_address(monkeypatch: pytest.MonkeyPatch) -> None:
    async def fetch(_client: object, _task: str, address: PublishedAddress, *_: object, **__: object) -> bytes:
        is_allowed = address.host == "10.0.0.5"
        return b"HTTP/1.1 500 Error\r\n\r\n" if is_allowed else b"HTTP/1.1 400 Bad\r\n\r\nInvalid HTTP_HOST header"

    monkeypatch.setattr(http_requests, "fetch_response", fetch)
    port = PortConfig(target_port=80, published_port=80)
    address = PublishedAddress(service="web", port=port, host="admin.test", node_address="10.0.0.5", is_http=True)
    assert run_async(http_check.send_http_request(None, "task", address, "/", 5)) == HttpResult("/", 500, "Error")


@pytest.mark.parametrize("header", [b"Bad Name: x", b"Transfer-Encoding: identity", b"Content-Length: many"])
def test_server_error_with_invalid_header_keeps_its_status(header: bytes) -> None:
    async def chunks() -> AsyncIterator[bytes]:
        yield b"HTTP/1.1 500 Error\r\n%b\r\n\r\n" % header

    address = PublishedAddress(service="web", port=PortConfig(target_port=80), host="", is_http=True)
    request = http_requests.follow_redirects(lambda _: http_requests.read_response(chunks()), address, "/", 5)
    assert run_async(request) == HttpResult("/", 500, "Error")


@pytest.mark.parametrize(("connections", "is_open"), [(("silent", "closed"), False), (("silent", "silent"), True)])
def test_silent_port_is_open_only_when_second_connection_stays_open(
    connections: tuple[str, ...], is_open: bool
) -> None:
    left = list(connections)

    async def output() -> AsyncIterator[bytes]:
        if left.pop(0) == "silent":
            await asyncio.Event().wait()
        for chunk in ():
            yield chunk

    client = SimpleNamespace(exec=SimpleNamespace(open=lambda *_: nullcontext(SimpleNamespace(output=output))))
    address = PublishedAddress(service="web", port=PortConfig(target_port=9229), host="", is_http=False)
    assert run_async(http_check.check_port(client, Probe("task", address, "", 60))).is_accepted is is_open


def test_rejected_host_of_wildcard_is_warning(release: Any) -> None:
    assert release(WORKS, REJECTED, {**NODE_PORT, "x-ingress": {"host": "*.blog.test"}}).state is ReleaseState.SUCCEEDED


@pytest.mark.parametrize(
    ("hosts", "expected"),
    [
        ("a.test", "a.test,blog.test"),
        ("a.test b.test", "'a.test b.test blog.test'"),
        ('["a"]', """'["a","blog.test"]'"""),
        ('["a",]', """'["a","blog.test"]'"""),
        ("[]", """'["blog.test"]'"""),
    ],
)
def test_hint_for_rejected_host_keeps_allowed_hosts(release: Any, hosts: str, expected: str) -> None:
    (error,) = release(WORKS, REJECTED, NAMED_PORT, DJANGO_ALLOWED_HOSTS=hosts).errors
    assert f"`swarmctl env set blog DJANGO_ALLOWED_HOSTS={expected}`" in "".join(error.notes)


@pytest.mark.parametrize(("timeouts", "is_rejected"), [(1, True), (9, False)])
def test_rejected_host_is_no_ordinary_response_when_task_is_busy(
    monkeypatch: pytest.MonkeyPatch, timeouts: int, is_rejected: bool
) -> None:
    delays = [False, *[True] * timeouts]

    async def fetch(*_: object, **__: object) -> bytes:
        if delays and delays.pop(0):
            raise TimeoutError
        return b"HTTP/1.1 400 Bad\r\n\r\nInvalid HTTP_HOST header"

    monkeypatch.setattr(http_requests, "fetch_response", fetch)
    address = PublishedAddress(service="web", port=PortConfig(target_port=80), host="blog.test", is_http=True)
    result = run_async(http_check.send_http_request(None, "task", address, "/", 5))
    assert (bool(result.rejected_host), result.is_error) == (is_rejected, not is_rejected)
