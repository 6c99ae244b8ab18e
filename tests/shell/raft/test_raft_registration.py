"""Tests that a member keeps its registration current, even if the leader fails during its join or its details change."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Node
from swarmbus.kit.model.specs import NodeSpec
from swarmbus.kit.model.states import Role
from swarmbus.kit.state.transaction import ANY_VERSION, build_update_op, create
from tests.support.components.raft_managers import RaftManagers, simulate_managers


def test_joining_member_retries_with_new_leader_when_its_membership_entry_is_lost(tmp_path: Path) -> None:
    async def scenario(raft_cluster: RaftManagers) -> None:
        await raft_cluster.grow("a", "b", "c")
        leader, joiner = await raft_cluster.leader(), raft_cluster.add("d")
        await joiner.start()
        assert leader.app is not None
        assert joiner.app is not None
        while "d" not in leader.app.member.observers:
            await leader.app.driver.turned.wait()
        others = {"a", "b", "c"} - {leader.name}
        for other in others:
            raft_cluster.network.partition(leader.name, other)
        while "d" not in joiner.app.member.member_ids:
            await joiner.app.driver.turned.wait()
        for other in others:
            # otherwise the joiner could become leader, because no member has a longer log
            raft_cluster.network.partition("d", other)
        await leader.kill()
        successor = await raft_cluster.leader()
        assert successor is not joiner
        for other in others:
            raft_cluster.network.restore("d", other)
        await raft_cluster.until(successor, lambda status: "d" in {member.node_id for member in status.members})

    simulate_managers(tmp_path, scenario)


def test_certificate_renewed_while_there_is_no_leader_is_registered_with_next_leader(tmp_path: Path) -> None:
    async def scenario(raft_cluster: RaftManagers) -> None:
        await raft_cluster.grow("a")
        first_member, joiner = raft_cluster.all["a"], raft_cluster.add("b")
        await first_member.kill()
        await joiner.start()
        assert joiner.node is not None
        facts = joiner.node.facts
        renewed = replace(joiner.peer, certificate=b"renewed")
        joiner.node.set(replace(facts, managers=(renewed, *joiner.known)))
        await first_member.start()
        await raft_cluster.until(
            first_member, lambda status: b"renewed" in {member.certificate for member in status.members}
        )

    simulate_managers(tmp_path, scenario)


def test_manager_is_dialed_with_its_newest_certificate(
    tmp_path: Path,
) -> None:
    async def scenario(raft_cluster: RaftManagers) -> None:
        await raft_cluster.grow("a", "b")
        leader = await raft_cluster.leader()
        other = next(raft_node for raft_node in raft_cluster.all.values() if raft_node is not leader)
        assert leader.node is not None
        assert other.app is not None
        renewed = replace(leader.peer, certificate=b"renewed")
        leader.node.set(replace(leader.node.facts, managers=(renewed, *leader.known)))
        await raft_cluster.until(other, lambda status: b"renewed" in {member.certificate for member in status.members})
        (found,) = other.app._registration.other_managers(by_log=True)
        assert found.certificate == b"renewed"

    simulate_managers(tmp_path, scenario)


def manager_with_desired_role(name: str, role: Role) -> Node:
    """Return a node that still has the manager role and has this desired role."""
    return Node(id=NodeId(name), role=Role.MANAGER, spec=NodeSpec(desired_role=role))


@pytest.mark.parametrize("is_off", [False, True])
def test_manager_rejoins_raft_after_quick_demotion_and_promotion_that_it_missed(tmp_path: Path, is_off: bool) -> None:
    async def scenario(raft_cluster: RaftManagers) -> None:
        await raft_cluster.grow("a", "b", "c", "d")
        leader = await raft_cluster.leader()
        moved, away, _ = (raft_node for raft_node in raft_cluster.all.values() if raft_node is not leader)
        client = leader.client()
        await client.propose([create(manager_with_desired_role(moved.name, Role.WORKER))])
        if is_off:
            await moved.kill()
        assert leader.app is not None
        await leader.app.roster.remove_member(NodeId(moved.name))
        if is_off:
            await moved.start()
        await raft_cluster.until(moved, lambda status: status.state == "removed")
        assert len((await leader.status()).members) == 3, "the node must not rejoin while its desired role is worker"
        await raft_cluster.until(away, lambda status: len(status.members) == 3)
        await away.kill()

        await client.propose([build_update_op(manager_with_desired_role(moved.name, Role.MANAGER), base=ANY_VERSION)])
        await raft_cluster.until(moved, lambda status: status.state == "follower" and len(status.members) == 4)
        await leader.app.roster.transfer_leadership_and_wait(NodeId(moved.name))
        await raft_cluster.until(moved, lambda status: status.ready)
        await moved.client().propose([create(Node(id=NodeId("x")))])

        await away.start()  # this member only knows about the removal
        await raft_cluster.until(away, lambda status: status.leader == moved.name and status.version == 3)
        await moved.kill()
        await moved.start()  # the election decides which member leads
        await raft_cluster.until(moved, lambda status: status.leader is not None and status.version == 3)

    simulate_managers(tmp_path, scenario)


def test_member_excluded_by_force_new_cluster_keeps_its_state_and_cannot_rejoin(tmp_path: Path) -> None:
    async def scenario(raft_cluster: RaftManagers) -> None:
        await raft_cluster.grow("a", "b", "c")
        leader = await raft_cluster.leader()
        survivor, dropped = (raft_node for raft_node in raft_cluster.all.values() if raft_node is not leader)
        await leader.client().propose(
            [create(manager_with_desired_role(raft_node.name, Role.MANAGER)) for raft_node in raft_cluster.all.values()]
        )
        await raft_cluster.until(survivor, lambda status: status.version == 1)
        for raft_node in raft_cluster.all.values():
            await raft_node.kill()
        await survivor.start(force_new_cluster=True)
        await raft_cluster.until(survivor, lambda status: status.ready)
        await dropped.start()
        await raft_cluster.until(dropped, lambda status: status.state == "removed")
        assert dropped.app is not None
        record = dropped.app.member.record
        assert survivor.app is not None
        with pytest.raises(FailedPrecondition, match="was removed"):
            await survivor.app.roster.add_or_update_member(record)

    simulate_managers(tmp_path, scenario)
