"""Tests that visitors never reach a version that fails the check of its release."""

from __future__ import annotations

from pathlib import Path

import pytest

from swarmbus.kit.model.states import TaskState
from tests.support.hosts.netns import BridgedHosts, unavailable_reason
from tests.support.nodes.released_site import ReleasedSite
from tests.support.nodes.swarm import Swarm, SwarmNode

pytestmark = [
    pytest.mark.timeout(600),
    pytest.mark.skipif(bool(unavailable_reason()), reason="needs network namespaces"),
]


def list_web_tasks(node: SwarmNode) -> set[str]:
    with node.client() as client:
        web = client.services.get("site_web")
        return {x.id for x in client.tasks.list() if x.service_id == web.id and x.desired_state is TaskState.RUNNING}


def test_no_request_fails_when_code_or_variable_breaks_start_page(tmp_path: Path) -> None:
    with BridgedHosts(1) as hosts, Swarm(tmp_path) as swarm:
        site = ReleasedSite(hosts, swarm, tmp_path / "site", "start-first", replicas=2)
        site.deploy("'v1'")
        tasks = list_web_tasks(site.node)
        with site.visit() as responses:
            assert "name 'typo' is not defined" in site.deploy("typo", code=1)
            assert "ValueError" in site.run("env", "set", "site", "COUNT=many", code=1)
            assert list_web_tasks(site.node) == tasks
            site.deploy("'v2'")
        assert responses.keys() == {"v1", "v2"}
