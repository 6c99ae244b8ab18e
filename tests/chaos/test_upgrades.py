"""Upgrades a cluster to a simulated next version, node by node under user load.

Managers, gateways, agents, and taskd run mixed versions.
"""

from __future__ import annotations

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from swarmbus.client.build import service_spec
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.lifecycle.exit_codes import ExitCode
from swarmbus.kit.model.specs import ServiceSpec, UpdateConfig
from swarmbus.kit.model.states import TaskState
from tests.chaos.story import WITHIN_S, ChaosRun, three_managers
from tests.support.nodes.modified_builds import NEXT_VERSION, next_version
from tests.support.nodes.swarm import Swarm, SwarmNode, clean_environment
from tests.support.paths import ROOT
from tests.support.waiting import scaled, wait_until

pytestmark = [pytest.mark.ci, pytest.mark.chaos, pytest.mark.timeout(WITHIN_S + 60.0)]
SLEEP = ("sleep", "100000")
PAUSE_S = 0.2


@pytest.fixture
def swarm(tmp_path: Path) -> Iterator[Swarm]:
    with Swarm(tmp_path) as swarm:
        yield swarm


def test_rolling_upgrade_loses_nothing_and_new_feature_needs_every_manager(swarm: Swarm, tmp_path: Path) -> None:
    nodes = three_managers(swarm)
    # Uncompiled code starts slowly on a busy host, and this test shouldn't mark a slow node as down.
    nodes[0].swarmctl("cluster", "update", "--dispatcher-heartbeat", "20s")
    worker = swarm.join("n4")
    source = next_version(tmp_path / "next")
    with nodes[0].client() as client:
        client.services.create(service_spec("keeper", command=SLEEP, replicas=4))
        client.services.wait("keeper", timeout_s=scaled(30.0))
        client.services.create(changing("first"))
    before = running(nodes[0])

    def upgrade(story: ChaosRun, node: SwarmNode) -> None:
        node.stop()
        if node is nodes[-1]:  # If the feature were accepted, this manager's store would silently diverge.
            rejection = r"manager \S+ runs an older version, which does not know .*: upgrade it first"
            wait_until(lambda: re.search(rejection, use_new_feature(nodes[0], source)), "the feature is rejected")
        node.source = source
        node.start()
        wait_until(lambda: running(nodes[0]) == before, "the existing tasks are still running and reported")
        with nodes[0].client() as client:
            client.services.update("changing", lambda _: changing(f"{node.name} is upgraded"))
            client.services.wait("changing", timeout_s=scaled(40.0))

    ChaosRun(nodes, PAUSE_S).play_steps((upgrade, node) for node in (worker, *nodes))
    assert [version_of(node) for node in nodes] == [NEXT_VERSION] * 3
    wait_until(lambda: use_new_feature(nodes[0], source) == "", "the new feature is accepted")

    older = nodes[1]
    with older.client() as client:
        wait_until(lambda: "tinted" in {each.name for each in client.services.list(stale=True)}, "it is stored")
    older.stop()
    older.source = ROOT
    older.start(wait=False)
    older.wait_log("was written by a newer version of swarmbus")
    assert older.wait_exit() == ExitCode.OUTDATED
    older.source = source
    older.start()


TINTED = """
import sys
from msgspec.structs import replace
from swarmbus.client.blocking import BlockingClient
from swarmbus.client.build import service_spec
from swarmbus.kit.errors import SwarmError
with BlockingClient(sys.argv[1]) as client:
    try:
        client.services.create(replace(service_spec("tinted", command=("sleep", "100000")), from_the_next_version="used"))
    except SwarmError as error:
        print(error)
"""


def use_new_feature(node: SwarmNode, source: Path) -> str:
    """Use a feature of the next version with that version's client. Returns the error if the request is rejected."""
    environment = {**clean_environment(), "PYTHONPATH": str(source)}
    command = [sys.executable, "-P", "-c", TINTED, node.control_socket]
    return subprocess.run(
        command, env=environment, capture_output=True, text=True, check=True, timeout=scaled(30)
    ).stdout


def changing(value: str) -> ServiceSpec:
    """Return a service that gets a rolling update whenever ``value`` changes."""
    update = UpdateConfig(parallelism=0, monitor_s=0.1)
    return service_spec("changing", command=SLEEP, replicas=4, env={"WHAT": value}, update=update)


def running(node: SwarmNode) -> dict[str, int]:
    """Return the PIDs of the unchanged service's tasks as a node reports them, or nothing if the node is unavailable."""
    try:
        with node.client() as client:
            tasks = client.services.tasks("keeper")
    except SwarmError:
        return {}
    return {task.id: task.status.pid for task in tasks if task.status.state is TaskState.RUNNING}


def version_of(node: SwarmNode) -> str:
    """Return the version that a node is running."""
    return str(json.loads(node.swarmctl("version", "--json"))["node"]["version"])
