"""Tests the stored status and the displayed state of nodes that announced a restart."""

from __future__ import annotations

import pytest

from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Node, NodeStatus
from swarmbus.kit.model.states import NodeState
from swarmbus.kit.model.status.node_status_messages import (
    STOPPED,
    expected_by,
    format_node_state,
)
from tests.support.inputs.node_messages import format_restarting_message


def node(state: NodeState, message: str = "", *, archived: bool = False) -> Node:
    return Node(id=NodeId("n"), status=NodeStatus(state=state, message=message, archived=archived))


def test_expected_return_time_of_restarting_node_round_trips_through_status() -> None:
    away = node(NodeState.DISCONNECTED, format_restarting_message(1_800_000_000.7))
    assert away.status.message == "restarting, expected by 2027-01-15T08:00:00Z"
    assert expected_by(away) == 1_800_000_000


@pytest.mark.parametrize(
    "other",
    [
        node(NodeState.READY, format_restarting_message(1e9)),
        node(NodeState.DISCONNECTED, STOPPED),
        node(NodeState.DISCONNECTED, "restarting, expected by noon"),
    ],
)
def test_node_without_announced_restart_has_no_expected_return_time(other: Node) -> None:
    assert expected_by(other) == 0


@pytest.mark.parametrize(
    ("subject", "label"),
    [
        (node(NodeState.DISCONNECTED, format_restarting_message(1e9)), "Restarting"),
        (node(NodeState.DISCONNECTED, STOPPED), "Disconnected"),
        (node(NodeState.DOWN), "Down"),
        (node(NodeState.DOWN, archived=True), "Archived"),
    ],
)
def test_displayed_node_state_reflects_status_and_announced_restart(subject: Node, label: str) -> None:
    assert format_node_state(subject) == label
