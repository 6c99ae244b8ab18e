"""Autoscaling and canary releases in a cluster that still has nodes or clients of a release without them."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.support.nodes.installed_nodes import export_previous_release, run_release
from tests.support.nodes.scaled_website import (
    PAGE_S,
    Website,
    build_placement,
    join_on_own_address,
    wait_for_responses,
)
from tests.support.nodes.swarm import SWARMCTL, Swarm, SwarmNode, run_swarmctl
from tests.support.paths import ROOT
from tests.support.waiting import wait_until

pytestmark = pytest.mark.timeout(600)

RELEASE_WITHOUT_AUTOSCALING = "0da27877"
NEW_FLAGS = (
    ("--replicas", "1..3", "--target", "cpu=70%"),
    ("--metric", "jobs=echo 1"),
    ("--update-canary", "5%"),
    ("--publish", "published=18080,target=80,http,no-wake=/healthz"),
)
CREATE = ("service", "create", "--detach", "--driver", "process")
OLD_CLIENT = """
import sys
from swarmbus import BlockingClient

with BlockingClient(sys.argv[1]) as client:
    client.services.scale("web", 2)
"""
DELAY_S = 2


@pytest.fixture(scope="module")
def previous(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("previous")
    if error := export_previous_release(directory, RELEASE_WITHOUT_AUTOSCALING):
        pytest.skip(f"needs commit {RELEASE_WITHOUT_AUTOSCALING}, so run `git fetch --unshallow`: {error}")
    return directory


def start_release(node: SwarmNode, source: Path) -> SwarmNode:
    node.source = source
    return node.start()


def read_error(manager: SwarmNode, *arguments: str) -> str:
    """Run a command that must fail, and return its error."""
    done = run_swarmctl("-s", manager.control_socket, *arguments)
    assert done.returncode, f"{arguments} succeeded: {done.stdout}"
    return done.stderr


def assert_new_flags_fail(manager: SwarmNode, reason: str) -> None:
    """Check that every new flag is rejected, and that the fixed service ``web`` stays as it is."""
    with manager.client() as client:
        before = client.services.list()
        for flags in NEW_FLAGS:
            error = read_error(manager, *CREATE, "--name", "new", *flags, "--", "true")
            assert reason in error, flags
        for flags in NEW_FLAGS[:3]:
            error = read_error(manager, "service", "update", *flags, "web")
            assert reason in error, flags
        assert client.services.list() == before


def test_manager_of_previous_release_makes_scaling_flags_fail(tmp_path: Path, previous: Path) -> None:
    with Swarm(tmp_path) as swarm:
        old = start_release(swarm.node("n1"), previous)
        old.swarmctl(*CREATE, "--name", "web", "--", "sleep", "100000")
        new = join_on_own_address(swarm, "manager").start()
        third = join_on_own_address(swarm, "manager").start()
        assert_new_flags_fail(new, "upgrade the managers")
        for command in (("stats", "--since", "1h"), ("service", "promote"), ("service", "abort")):
            assert "upgrade the managers" in read_error(new, *command, "web")

        old.stop()
        assert swarm.leader() in {new, third}
        old.start()
        assert_new_flags_fail(new, f"manager {old.status().node_id} runs an older version")

        old.stop()
        start_release(old, ROOT)

        def is_update_accepted() -> bool:
            done = run_swarmctl("-s", old.control_socket, "service", "update", *NEW_FLAGS[0], "web")
            assert done.returncode == 0 or "runs an older version" in done.stderr, done.stderr
            return done.returncode == 0

        wait_until(is_update_accepted, "the upgraded manager has registered its version")
        assert "(auto 1..3)" in old.swarmctl("service", "ls")


def test_worker_of_previous_release_blocks_scale_in_and_gets_no_canary_traffic(tmp_path: Path, previous: Path) -> None:
    with Swarm(tmp_path) as swarm:
        manager = swarm.start("n1")
        old = start_release(join_on_own_address(swarm, "worker"), previous)
        scaling = ("--replicas", "0..2", "--target", "requests=2", "--scale-down-delay", f"{DELAY_S}s")
        website = Website(manager, "web", *scaling, "--update-canary", "50%:manual", *build_placement(old))
        with website.under_load(manager, clients=2):
            website.wait_for_replicas(2)
        scale = website.read_scale()
        with website.under_load(old) as old_load:
            wait_for_responses(old_load, 2 * 10 * DELAY_S / PAGE_S)
            assert website.read_scale() == scale
            assert "node n2 runs an older version" in website.explain()

            website.update("--env-add", "VERSION=2")
            with website.under_load(manager) as new_load:
                wait_for_responses(new_load, 60)
            assert "the canary gets no traffic through node n2" in website.explain()
        assert old_load.responses.keys() == {"version 1\n"}
        assert new_load.responses.keys() == {"version 1\n", "version 2\n"}
        manager.swarmctl("service", "abort", "web")

        spec = website.read_service().spec
        old_swarmctl = (*SWARMCTL, "-s", manager.control_socket)
        for command in (
            (*old_swarmctl, "service", "update", "--env-add", "VERSION=3", "web"),
            (*old_swarmctl, "service", "scale", "web=2"),
            (sys.executable, "-P", "-c", OLD_CLIENT, manager.control_socket),
        ):
            error = run_release(previous, *command, code=1)
            assert "upgrade the client" in error
        assert website.read_service().spec == spec
        assert " 2/2 " in run_release(previous, *old_swarmctl, "service", "ls")

        old.stop()
        start_release(old, ROOT)
        website.wait_for_replicas(0)
        assert website.fetch(old) == "version 1\n"
