"""Tests which memberships prove a member's removal."""

from __future__ import annotations

import pytest

from swarmbus.kit.model.ids import NodeId
from swarmbus.raft.core.members import MemberRecord, MembershipChange, MembershipChangeKind, MembershipConfiguration
from swarmbus.raft.core.removal import Removal, build_evidence, find_removal


def member(name: str) -> MemberRecord:
    """Return a record. In "a2@x", the node is "a", its incarnation "a2", and its address "x"."""
    incarnation, _, address = name.partition("@")
    return MemberRecord(node_id=NodeId(name[0]), incarnation=incarnation, raft_addr=address or name[0])


def after(changes: str) -> MembershipConfiguration:
    """Return the members a, b, and c after these changes: + adds, - removes, and ! forces a new cluster."""
    kinds = {"+": MembershipChangeKind.ADD, "-": MembershipChangeKind.REMOVE, "!": MembershipChangeKind.ONLY}
    configuration = MembershipConfiguration()
    for each in f"+a +b +c {changes}".split():
        change = MembershipChange(kind=kinds[each[0]], member=member(each[1:]), is_counted=each[0] == "!")
        configuration = configuration.with_change(change)
    return configuration


@pytest.mark.parametrize(
    ("me", "mine", "theirs", "expected"),
    [
        pytest.param("b", "", "-b", Removal.REMOVED, id="demoted"),
        pytest.param("b", "", "!a", Removal.SUPERSEDED, id="forced"),
        pytest.param("b", "", "!a +d -a", Removal.SUPERSEDED, id="survivor replaced"),
        pytest.param("d", "+d", "!a", Removal.SUPERSEDED, id="unknown to survivor"),
        pytest.param("b2", "-b +b2", "-b", None, id="peer missed the rejoin"),
        pytest.param("d", "+d", "", None, id="peer missed the join"),
        pytest.param("a", "!a", "-a", None, id="old cluster removed survivor"),
        pytest.param("a", "!a", "-a !b", None, id="old cluster removed survivor and was forced"),
        pytest.param("a", "!a", "!b !b", None, id="rival forced twice"),
        pytest.param("a", "-c", "!c", None, id="removed manager forced"),
        pytest.param("a", "-c +c2", "!c", None, id="old disk forced"),
        pytest.param("a", "", "!c@elsewhere", None, id="copy forced"),
        pytest.param("b2", "", "!a", None, id="joining and replaying the log"),
    ],
)
def test_removal_requires_proof(me: str, mine: str, theirs: str, expected: Removal | None) -> None:
    assert find_removal(member(me), after(mine), after(theirs), had_leader=True) is expected


def test_survivor_at_new_address_stops_starting_manager() -> None:
    assert find_removal(member("b"), after(""), after("!a@moved"), had_leader=False) is Removal.SUPERSEDED


def test_uncommitted_removal_is_no_evidence() -> None:
    assert not build_evidence(after("-b"), committed=after("")).removed
    assert build_evidence(after("-b"), committed=after("-b")).removed.keys() == {"b"}
