"""Tests join token rotation, expiry, and use limits through the CLI."""

from __future__ import annotations

from pathlib import Path

import pytest

from swarmbus.kit.lifecycle.exit_codes import ExitCode
from tests.support.nodes.swarm import Swarm, SwarmNode
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.ci, pytest.mark.usefixtures("forked_nodes"), pytest.mark.timeout(120)]


def join_rejected(swarm: Swarm, name: str, token: str) -> str:
    """Join with a token that must be rejected, and return the error output."""
    first = swarm.nodes["n1"]
    node = swarm.node(name, "--join-addr", first.remote_api, "--join-token", token).start(wait=False)
    assert node.wait_exit() == ExitCode.USAGE, node.log_tail()
    assert not node.state_dir.exists()
    return "\n".join(line for line in node.lines if line.startswith("supervisor:"))


def join(swarm: Swarm, name: str, token: str) -> SwarmNode:
    first = swarm.nodes["n1"]
    return swarm.node(name, "--join-addr", first.remote_api, "--join-token", token).start()


def rotate(first: SwarmNode, *args: str) -> str:
    return first.swarmctl("cluster", "update", "--rotate-join-token", *args).strip()


def test_join_is_rejected_when_token_is_rotated_used_up_or_expired(tmp_path: Path) -> None:
    with Swarm(tmp_path) as swarm:
        first = swarm.start("n1")
        old, manager = swarm.token("worker"), swarm.token("manager")
        once = rotate(first, "worker", "--token-uses", "1")
        assert once != old
        assert swarm.token("manager") == manager, "the manager token must be unchanged"
        assert "a valid join token is necessary" in join_rejected(swarm, "n2", old)
        assert f"{once} (uses left: 1)" in first.swarmctl("cluster", "inspect")

        join(swarm, "n3", once)
        assert "reached its usage limit" in join_rejected(swarm, "n4", once)

        brief = rotate(first, "worker", "--token-ttl", "1ms")
        assert "until" in first.swarmctl("cluster", "inspect")
        assert "expired" in join_rejected(swarm, "n5", brief)

        plain = rotate(first, "worker")
        join(swarm, "n6", plain)
        wait_until(lambda: first.swarmctl("node", "ls").count("Ready") == 3, "two more nodes have joined")
        output = first.swarmctl("cluster", "update", "--token-uses", "1", "--cert-expiry", "2h", code=2)
        assert "add --rotate-join-token" in output
