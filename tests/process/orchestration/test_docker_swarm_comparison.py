"""Runs each stack of ``tests/comparison`` on a real Docker swarm and on swarmbus, with the real timers of both."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from swarmbus.kit.runtime.host.overlay_support import missing_overlay_requirement
from tests.comparison.hosts import PYTHON, Outcome, running_hosts
from tests.comparison.stack_files import list_stacks
from tests.support.hosts import netns
from tests.support.hosts.debian_packages import ensure_installed
from tests.support.hosts.own_network import enter_network
from tests.support.third_party import docker_engine

pytestmark = [pytest.mark.docker, pytest.mark.netns, pytest.mark.timeout(1800)]
CONCURRENT_STACKS = (5, 9)
"""On Docker Swarm and on swarmbus, whose stacks mostly wait for their verification."""
SLOWEST = ("chat-bot", "no-restart", "setup-script", "analytics", "git-forge", "social-network", "warm-up")
"""These start first."""
DIFFERENCES = {
    # Docker Swarm ignores the key `restart`. swarmbus applies it, as Compose does.
    "no-restart": ["killed task: the ready tasks of no-restart_app have versions [], not [2]"],
    # Docker Swarm reruns the script forever. swarmbus does too, but reports it and suggests a job.
    "setup-script": ["deployment: exit code 1", "update: exit code 1"],
}
"""The exact failures of the stacks that swarmbus deliberately treats differently."""
Outcomes = dict[str, list[Future[Outcome]]]


@pytest.fixture(scope="module")
def outcomes(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Outcomes]:
    """Start the stacks of all selected tests."""
    reason = docker_engine.missing() or netns.unavailable_reason() or missing_overlay_requirement()
    if reason := reason or ensure_installed({"python3": str(PYTHON)}):
        pytest.skip(reason)
    stacks = [each.callspec.params["stack"] for each in request.session.items if each.path == request.path]
    stacks.sort(key=(*SLOWEST, *stacks).index)
    with running_hosts(tmp_path_factory.mktemp("comparison")) as hosts, ExitStack() as cleanup:
        started: Outcomes = {stack: [] for stack in stacks}
        for host, count in zip(hosts, CONCURRENT_STACKS, strict=True):
            pool = ThreadPoolExecutor(count, initializer=enter_network, initargs=(host.namespace,))
            cleanup.callback(pool.shutdown, cancel_futures=True)
            for stack in stacks:
                started[stack].append(pool.submit(host.play, stack))
        yield started


@pytest.mark.parametrize("stack", list_stacks())
def test_stack_works_as_on_docker_swarm_after_deployment_update_and_killed_task(outcomes: Outcomes, stack: str) -> None:
    docker, ours = (each.result() for each in outcomes[stack])
    print("=== Docker Swarm", *docker.transcript, "=== swarmbus", *ours.transcript, sep="\n")  # noqa: T201
    assert docker.failures == []
    assert ours.failures == DIFFERENCES.get(stack, [])
