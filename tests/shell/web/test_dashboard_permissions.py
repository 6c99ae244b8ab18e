"""Tests which dashboard data is available over plain TCP, and which requires the token."""

from __future__ import annotations

import json
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from swarmbus import BlockingClient, service_spec
from tests.support.components.web_harness import WebHarness
from tests.support.hosts.ports import free_remote_api
from tests.support.waiting import scaled

VALUE = "hush-hush"
TOKEN = {"Authorization": "Bearer open sesame"}


@pytest.fixture
def address(tmp_path: Path) -> Iterator[str]:
    listen_address = free_remote_api()
    (tmp_path / "token").write_text("open sesame\n")
    web = WebHarness(tmp_path, listen_address, http_token_file=str(tmp_path / "token"))
    with BlockingClient(tmp_path / "control.sock") as client:
        service = client.services.create(service_spec("web", command=["serve", VALUE], env={"KEY": VALUE}))
        client.services.update(service.id, lambda spec: service_spec("web", command=["serve", VALUE, "more"]))
    yield f"http://{listen_address}"
    web.close()


def fetch(url: str, body: object = None, **headers: str) -> tuple[int, str]:
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(url, data, {"Content-Type": "application/json", **headers})
    try:
        with urllib.request.urlopen(request, timeout=scaled(10)) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode()


def first_state(address: str, **headers: str) -> str:
    with urllib.request.urlopen(
        urllib.request.Request(f"{address}/ui/pictures", headers=headers), timeout=scaled(10)
    ) as feed:
        return str(feed.readline().decode())


def test_dashboard_state_includes_sensitive_values_only_with_access_token(address: str) -> None:
    assert VALUE not in first_state(address)
    assert VALUE in first_state(address, **TOKEN)


def test_dashboard_version_history_and_change_previews_require_access_token(address: str) -> None:
    edit = {"changes": {"command": "serve"}}
    reads = ("/ui/versions/web", "/ui/form/service/web", "/ui/service/web/rollback", "/ui/service/web/removal")
    for path, body in (*((each, None) for each in reads), ("/ui/plan/service/web", edit)):
        status, text = fetch(f"{address}{path}", body)
        assert (status, VALUE in text) == (403, False), path
        assert fetch(f"{address}{path}", body, **TOKEN)[0] == 200, path
    assert VALUE in fetch(f"{address}/ui/versions/web", **TOKEN)[1]


def test_previewing_invalid_spec_returns_error_and_changes_nothing(address: str) -> None:
    status, text = fetch(f"{address}/ui/plan/service/web", {"changes": {"Memory limit": "1"}}, **TOKEN)
    assert status == 400
    assert "too small" in text
    assert fetch(f"{address}/ui/plan/service/other", {"changes": {}}, **TOKEN)[0] == 404
    assert '"Name":"web"' in fetch(f"{address}/services", **TOKEN)[1]
