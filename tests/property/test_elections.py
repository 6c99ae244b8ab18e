"""In any partition, at most one side elects a leader, even with duplicated votes, and member removal always keeps a
quorum.
"""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from swarmbus.kit.model.ids import NodeId
from swarmbus.raft.core.elections import ElectionTracker, VoterState
from swarmbus.raft.core.members import can_remove_member, quorum_size
from swarmbus.raft.core.stale_state_detection import ReportedState

member_lists = st.integers(1, 9).map(lambda count: [NodeId(f"m{number}") for number in range(count)])


def elects(side: list[NodeId], members: frozenset[NodeId], repeats: int, *, is_transfer: bool) -> bool:
    """Run an election for a side's first member, in which each other member's vote arrives several times.

    A leadership transfer skips the pre-vote.
    """
    elections, known = ElectionTracker(shortest_timeout_s=1.0), {member: member for member in members}
    local = VoterState(term=1, last_index=5, last_term=1, leads=False)
    request = elections.start_pre_vote(10.0, local)
    assert request is not None
    for voter in side[1:] * repeats:
        elections.count_pre_vote(voter, request.round, ReportedState())
    if not is_transfer and not elections.won_pre_vote(side[0], ReportedState(), known):
        return False
    elections.start_election()
    votes = 1 + sum(
        len(elections.count_vote(voter, ReportedState(), side[0], ReportedState(), known))
        for voter in side[1:] * repeats
    )
    return votes >= quorum_size(len(members))


@given(member_lists, st.data(), st.integers(1, 3), st.booleans())
def test_at_most_one_side_of_network_partition_elects_leader(
    members: list[NodeId], data: st.DataObject, repeats: int, is_handed_over: bool
) -> None:
    all_members = frozenset(members)
    order = data.draw(st.permutations(members))
    cut = data.draw(st.integers(0, len(members)))
    sides = [side for side in (order[:cut], order[cut:]) if side]
    elected = [side for side in sides if elects(side, all_members, repeats, is_transfer=is_handed_over)]
    assert len(elected) <= 1, "two leaders were elected"
    assert elected or max(cut, len(members) - cut) * 2 <= len(members), (
        "no leader was elected although a quorum is connected"
    )


@given(member_lists, st.data())
def test_member_removal_requires_reachable_quorum_of_remaining_members(
    members: list[NodeId], data: st.DataObject
) -> None:
    reachable = frozenset(data.draw(st.sets(st.sampled_from(members))))
    leaving = data.draw(st.sampled_from(members))
    rest = frozenset(members) - {leaving}
    assert can_remove_member(frozenset(members), reachable, leaving) == (2 * len(rest & reachable) > len(rest))
