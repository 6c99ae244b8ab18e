"""Tests the rewording of frozen status text for display."""

from __future__ import annotations

import pytest

from swarmbus.cli.subcommands.why import format_issues
from swarmbus.kit.messages.issues import Issue
from swarmbus.kit.model.status.node_status_messages import TWO_MACHINES
from swarmbus.kit.model.status.status_text import NO_DISK_SPACE_MESSAGE, format_status_message


@pytest.mark.parametrize(
    ("stored", "displayed"),
    [
        (
            "update in progress; no node may run a new task beside the old ones, so slots stop before they start",
            "update in progress; no node can run an additional task, so each old task stops before its replacement starts",
        ),
        (
            "state; old tasks run on until a node takes a new one: reason",
            "state; old tasks keep running until a new task can be scheduled: reason",
        ),
        ("made room for service db", "preempted by service db"),
        (NO_DISK_SPACE_MESSAGE, "rejected: not enough disk space"),
        ("task: non-zero exit (1)", "task: non-zero exit (1)"),
    ],
)
def test_only_known_phrases_in_stored_status_text_are_reworded_for_display(stored: str, displayed: str) -> None:
    assert format_status_message(stored) == displayed


def test_duplicate_node_identity_issue_is_reworded_for_display() -> None:
    issue = Issue(kind="node", id="n1", name="n1", severity="bad", text=f"node n1: {TWO_MACHINES}")
    assert list(format_issues([issue], 0.0)) == ["node n1: two hosts are using this node's identity"]
