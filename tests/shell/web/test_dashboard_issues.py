"""The dashboard's stream has the leader's issues, or reports that it can't read them, and the usage of each task."""

from __future__ import annotations

import asyncio
import json
import urllib.request
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus import BlockingClient, service_spec
from swarmbus.kit.errors import Unavailable
from swarmbus.kit.model.status.issues import Issue
from swarmbus.web.shell.leader_reads import read_from_leader
from tests.support.components.web_harness import WebHarness
from tests.support.hosts.ports import free_remote_api
from tests.support.waiting import scaled


def test_dashboard_shows_issues_that_only_leader_knows(tmp_path: Path) -> None:
    address = free_remote_api()
    with closing(WebHarness(tmp_path, address)) as web:
        web.server.leader_issues = (Issue(kind="disk", id="n:/", name="alpha", severity="bad", text="a disk is full"),)
        state = read_until(address, "/ui/pictures", lambda state: state["verdict"]["standing"] == "bad")
    assert [each["text"] for each in state["needs"]] == ["a disk is full"]
    assert state["use"]["hosts"] == {}


def read_until(
    address: str, path: str, is_wanted: Callable[[dict[str, Any]], object], change: Callable[[], object] = tuple
) -> dict[str, Any]:
    """Merge a stream's events until the state is the wanted one. ``change`` is called after the first event."""
    with urllib.request.urlopen(f"http://{address}{path}", timeout=scaled(20)) as stream:
        events = (json.loads(line.removeprefix(b"data: ")) for line in stream if line.strip())
        state: dict[str, Any] = next(events)
        change()
        while not is_wanted(state):
            state |= next(events)
    return state


def test_icons_and_headline_change_when_only_issues_change(tmp_path: Path) -> None:
    address = free_remote_api()
    with closing(WebHarness(tmp_path, address)) as web:
        low = Issue(kind="disk", id=f"{web.server.node}:/", name="alpha", severity="warn", text="is low on space")
        web.server.leader_issues = (low,)
        state = read_until(
            address,
            "/ui/pictures",
            lambda state: state["verdict"]["standing"] == "bad",
            lambda: setattr(web.server, "leader_issues", (replace(low, severity="bad", text="is full"),)),
        )
    assert (state["nodes"][0]["standing"], state["nodes"][0]["why"]) == ("bad", "is full")


def test_dashboard_does_not_report_health_when_leader_issues_are_unreadable(tmp_path: Path) -> None:
    address = free_remote_api()
    with closing(WebHarness(tmp_path, address)) as web:
        web.server.leader_issues = None
        state = read_until(address, "/ui/pictures", bool)
    assert (state["verdict"]["standing"], state["verdict"]["text"]) == ("warn", "The cluster's health is unknown")


def test_tasks_are_measured_unless_stream_opts_out(tmp_path: Path) -> None:
    address = free_remote_api()
    with closing(WebHarness(tmp_path, address)) as web:
        with BlockingClient(tmp_path / "control.sock") as client:
            client.services.create(service_spec("web", image="web:1", replicas=6))
        assert "tasks" not in read_until(address, "/ui/pictures?use-tasks=false", bool)["use"]
        assert not web.server.calls["measure"]
        state = read_until(address, "/ui/pictures", lambda state: len(state["use"]["tasks"]) == 6)
    assert state["use"]["tasks"] == {task["id"]: [0.25, 1 << 20] for task in state["tasks"]}


@pytest.mark.parametrize("error", [Unavailable("no leader"), TimeoutError()])
def test_dashboard_query_to_leader_returns_none_when_leader_is_unavailable(error: Exception) -> None:
    async def fail() -> None:
        raise error

    assert asyncio.run(read_from_leader(fail())) is None
