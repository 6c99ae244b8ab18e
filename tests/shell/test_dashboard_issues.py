"""The dashboard reads issues from the leader, and from the local manager if the leader doesn't respond."""

from __future__ import annotations

import asyncio
import json
import urllib.request
from contextlib import closing
from pathlib import Path

import pytest

from swarmbus.kit.errors import Unavailable, Unimplemented
from swarmbus.kit.model.status.issues import Issue
from swarmbus.web.shell.leader_reads import read_from_leader
from tests.support.ports import free_remote_api
from tests.support.waiting import scaled
from tests.support.web_harness import WebHarness


def test_dashboard_shows_issues_that_only_leader_knows(tmp_path: Path) -> None:
    address = free_remote_api()
    with closing(WebHarness(tmp_path, address)) as web:
        web.server.leader_issues = (Issue(kind="disk", id="n:/", name="alpha", severity="bad", text="a disk is full"),)
        with urllib.request.urlopen(f"http://{address}/ui/pictures", timeout=scaled(10)) as stream:
            state = json.loads(stream.readline().removeprefix(b"data: "))
    assert [each["text"] for each in state["needs"]] == ["a disk is full"]
    assert state["use"]["hosts"] == {}, "this manager lacks control.node_usage, like one of an earlier release"


@pytest.mark.parametrize("error", [Unavailable("no leader"), Unimplemented("unknown method"), TimeoutError()])
def test_dashboard_query_to_leader_returns_none_when_leader_is_unavailable(error: Exception) -> None:
    async def fail() -> None:
        raise error

    assert asyncio.run(read_from_leader(fail())) is None
