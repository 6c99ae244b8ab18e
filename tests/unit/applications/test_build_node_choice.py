"""Tests the choice of a build's node and memory limit, and the order of waiting builds."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus.features.applications.cluster_builds.messages import BuildNeeds
from swarmbus.features.applications.cluster_builds.node_choice import (
    ABANDONED_S,
    Assignment,
    BuildKey,
    BuildQueue,
    Candidate,
    choose_node,
)
from swarmbus.kit.model.objects import NodeDescription, NodeStatus
from swarmbus.kit.model.specs import NodeSpec
from swarmbus.kit.model.states import Availability, NodeState, Role
from tests.support.inputs.build_nodes import create_build_node

MANAGER, WORKER = create_build_node("manager"), create_build_node("worker", Role.WORKER)
BUILDER = create_build_node("builder", Role.WORKER, builder="true")
GIB = 1 << 30


def choose(*candidates: Candidate, **needs: Any) -> Any:
    return choose_node(candidates, BuildNeeds(stack="shop", **needs))


def test_build_memory_leaves_margin() -> None:
    assert choose(Candidate(WORKER, 768 << 20)).memory_bytes == 512 << 20
    assert "only 511MiB" in choose(Candidate(WORKER, 767 << 20)).unsupported
    assert choose(Candidate(WORKER, GIB), memory=300 << 20).memory_bytes == 300 << 20
    assert "--build-memory is 1GiB, but only 768MiB" in choose(Candidate(WORKER, GIB), memory=GIB).unsupported


@pytest.mark.parametrize(
    ("node", "needs", "reason"),
    [
        (replace(MANAGER, description=NodeDescription()), {}, "cgroup controllers"),
        (BUILDER, {"architectures": ("aarch64",)}, "aarch64"),
        (MANAGER, {"constraints": ("node.role==worker",)}, "constraints"),
        (WORKER, {"is_trusted": True}, "needs a manager"),
        (replace(WORKER, spec=NodeSpec(availability=Availability.DRAIN)), {}, "drained"),
        (create_build_node("db", builder="false"), {}, "builder=false"),
        (replace(WORKER, status=NodeStatus(state=NodeState.DOWN)), {}, "is down"),
    ],
)
def test_build_rejects_unsuitable_node(node: Any, needs: dict[str, Any], reason: str) -> None:
    assert reason in choose(Candidate(node, 4 * GIB), **needs).unsupported


def test_build_waits_for_node_that_is_reconnecting() -> None:
    assert choose(Candidate(replace(WORKER, status=NodeStatus(state=NodeState.UNKNOWN)), GIB)).waits_for


def test_build_waits_for_labeled_node_unless_it_lacks_memory() -> None:
    large = Candidate(MANAGER, 8 * GIB)
    assert choose(large, Candidate(BUILDER, GIB), is_trusted=True, constraints=("node.role==manager",)).node is BUILDER
    assert "builder is busy" in choose(large, Candidate(BUILDER, 0, is_busy=True)).waits_for
    assert choose(large, Candidate(BUILDER, 0)).node is MANAGER


def test_build_returns_to_same_node_when_all_have_ample_memory() -> None:
    chosen = {choose(Candidate(MANAGER, size * GIB), Candidate(WORKER, 5 * GIB)).node.id for size in (3, 9)}
    assert len(chosen) == 1


def poll(queue: BuildQueue, ticket: str, *, is_busy: bool = False, now: float = 0.0) -> bool:
    choice = queue.poll(BuildKey("", ticket), BuildNeeds(stack=ticket[0]), [Candidate(WORKER, GIB, is_busy)], now)
    return isinstance(choice, Assignment)


def test_build_queue_alternates_between_stacks() -> None:
    queue, waiting, order = BuildQueue(), ["a1", "a2", "a3", "b1", "c1"], []
    assert not any(poll(queue, each, is_busy=True) for each in waiting)
    while waiting:
        order.append(next(each for each in reversed(waiting) if poll(queue, each)))
        waiting.remove(order[-1])
    assert order == ["a1", "b1", "c1", "a2", "a3"]


def test_build_queue_skips_client_that_stopped_polling() -> None:
    queue = BuildQueue()
    poll(queue, "a1", is_busy=True)
    assert [poll(queue, "b1", now=now) for now in (1.0, ABANDONED_S)] == [False, True]
