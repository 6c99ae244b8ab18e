"""Tests which votes are passed to pysyncobj, which counts every vote that it receives."""

from __future__ import annotations

from swarmbus.kit.model.ids import NodeId
from swarmbus.raft.core.elections import ElectionTracker
from swarmbus.raft.core.stale_state_detection import ReportedState


def test_each_vote_is_counted_once() -> None:
    members = {NodeId(name): f"log of {name}" for name in "abc"}
    tracker = ElectionTracker(shortest_timeout_s=1.0)
    tracker.start_election()
    counted = [
        tracker.count_vote(NodeId(each), ReportedState(), NodeId("a"), ReportedState(), members) for each in "bbc"
    ]
    assert counted == [["b"], [], ["c"]]
