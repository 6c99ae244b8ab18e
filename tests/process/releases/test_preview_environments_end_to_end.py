"""Tests preview environments for pull requests: creation, redeployment, and automatic expiry."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.nodes.swarm import Swarm, SwarmNode, run_swarmctl
from tests.support.nodes.timers import SHORT_CRASH_WATCH
from tests.support.waiting import scaled, wait_until

TIMERS = {**SHORT_CRASH_WATCH, "swarmbus.dispatcher.core.orchestrator.stack_expiry:VOLUME_REPORT_S": scaled(10.0)}
FILE = """
services:
  web: {x-driver: process, command: sleep 1000, volumes: ["data:/data"]}
  db: {x-driver: fake, image: x, secrets: [key]}
volumes: {data: {}}
secrets: {key: {content: word}}
"""


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SwarmNode]:
    with Swarm(tmp_path_factory.mktemp("ends"), timers=TIMERS) as swarm:
        yield swarm.start("n1")


def volumes(node: SwarmNode) -> set[str]:
    """Return the volumes that the node has created and reported."""
    with node.client() as client:
        return {each.volume.name for each in client.volumes.list_local() if each.volume.held.made_at}


def test_expired_preview_environment_is_removed_with_its_volume_and_base_stack_stays(
    node: SwarmNode, tmp_path: Path
) -> None:
    file = tmp_path / "stack.yaml"
    file.write_text(FILE)
    deploy = ("stack", "deploy", "-q", "-c", str(file))
    node.swarmctl(*deploy, "site")
    node.swarmctl(*deploy, "--ttl", "3d", "--name", "site-pr-7")
    wait_until(lambda: volumes(node) == {"site_data", "site-pr-7_data"}, "the node has reported both volumes")
    node.swarmctl(*deploy, "--detach", "--ttl", "5s", "--name", "site-pr-7")
    wait_until(lambda: volumes(node) == {"site_data"}, "the preview environment's volume is removed", 60.0)
    left = node.swarmctl("service", "ls") + node.swarmctl("secret", "ls") + node.swarmctl("network", "ls")
    assert "site-pr-7" not in left
    assert {"site_web", "site_db", "site_key"} <= set(left.split())
    assert "stack's end" in node.swarmctl("history", "site-pr-7_web")
    node.swarmctl(*deploy, "--ttl", "3d", "--name", "site-pr-8")
    node.swarmctl("stack", "rm", "site-pr-8")
    wait_until(
        lambda: not node.swarmctl("config", "ls", "-q"),
        "the expiry record of the stack that was removed early is deleted",
        90.0,
    )
    assert volumes(node) == {"site_data"}


def test_ci_credential_creates_preview_environments_matching_its_stack_pattern(node: SwarmNode, tmp_path: Path) -> None:
    file, credential = tmp_path / "stack.yaml", tmp_path / "ci.credential"
    file.write_text("services: {web: {x-driver: fake, image: x}}")
    stacks = ("--stack", "shop", "--stack", "shop-pr-*")
    node.swarmctl("user", "create", "ci", "--role", "operator", *stacks, "--output", str(credential))

    def ci(*args: str, code: int = 0) -> str:
        done = run_swarmctl("-s", str(credential), "stack", *args, timeout_s=60.0)
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout + done.stderr

    chosen = ("-c", str(file), "--resolve-image", "never")
    ci("deploy", *chosen, "shop")
    assert "is permanent" in ci("deploy", *chosen, "--ttl", "3d", "shop", code=1)
    node.swarmctl("service", "scale", "-d", "shop_web=2")
    by_hand = re.compile(r"shop_web was changed by .+ on n1, .* UTC: mode.replicas: 1 → 2; this will be undone")
    assert by_hand.search(ci("plan", *chosen, "shop"))
    assert by_hand.search(ci("deploy", *chosen, "shop"))
    assert not by_hand.search(ci("plan", *chosen, "shop"))
    assert "expires on" in ci("deploy", *chosen, "--ttl", "3d", "--name", "shop-pr-7")
    assert " UTC" in next(line for line in ci("ls").splitlines() if line.startswith("shop-pr-7 "))
    ci("plan", *chosen, "--exit-code", "--ttl", "3d", "--name", "shop-pr-7")
    assert "makes it permanent" in ci("deploy", *chosen, "shop-pr-7")
    assert " UTC" not in ci("ls")
    assert "is permanent" in ci("deploy", *chosen, "--ttl", "3d", "shop-pr-7", code=1)
    ci("rm", "shop", "shop-pr-7")
