"""The audit log survives leader changes and a restart of the whole cluster."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.nodes.swarm import Swarm, SwarmNode

pytestmark = pytest.mark.timeout(120)


def assert_full_history(node: SwarmNode) -> None:
    """Check the history from before this node became the leader or was last started."""
    history = node.swarmctl("history", "web")
    assert history.count("control.create_service") == 1
    assert "spec.mode.replicas: 0 → 1" in history
    first, *_ = node.swarmctl("events", "--since", "1", "--type", "service", "--no-follow").splitlines()
    assert "control.create_service" in first


def test_audit_log_survives_leader_loss_and_full_restart(tmp_path: Path) -> None:
    with Swarm(tmp_path) as swarm:
        first = swarm.start("m1")
        args = ("--name", "web", "--driver", "process", "--replicas", "0", "--detach", "--", "sleep", "1000")
        first.swarmctl("service", "create", *args)
        first.swarmctl("service", "scale", "--detach", "web=1")
        for name in ("m2", "m3"):
            swarm.join(name, role="manager")
        assert_full_history(swarm.leader())
        dead = swarm.leader()
        dead.kill()
        assert_full_history(swarm.leader())
        for node in swarm.nodes.values():
            if node.running:
                node.kill()
        for node in swarm.nodes.values():
            node.start(wait=False)
        for node in swarm.nodes.values():
            node.wait_ready()
        assert_full_history(swarm.leader())
