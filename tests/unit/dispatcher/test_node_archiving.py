"""Tests for workers that are down for a long time: archiving, reconnecting, and optional permanent removal."""

from __future__ import annotations

import msgspec

from swarmbus.dispatcher.core.base.object_lookup import find_node
from swarmbus.dispatcher.core.control.filters import list_nodes
from swarmbus.dispatcher.core.orchestrator.lost_nodes import REMOVED_MAX
from swarmbus.dispatcher.core.planning.time_slicing import run_to_completion
from swarmbus.dispatcher.core.sessions.node_status import NodeStatusLoop, NodeUpdate
from swarmbus.kit.messages.control import Filters
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import NodeCertificate
from swarmbus.kit.model.specs import Annotations, Global, NodeSpec
from swarmbus.kit.model.states import Availability, NodeState, Role, TaskState
from swarmbus.kit.state.transaction import build_update_op
from tests.support.simulated.convergence import MemorySwarm, a_node
from tests.support.simulated.diagnosis import why

_replace = msgspec.structs.replace
N1 = NodeId("n1")
WEEK_S = 7 * 24 * 3600.0


def apply_node_update(swarm: MemorySwarm, name: str, node_update: NodeUpdate) -> None:
    """Write a node update as the leader does."""
    presence = NodeStatusLoop()
    assert presence.queue_node_update(swarm.state, NodeId(name), node_update)
    for step in run_to_completion(presence.plan(swarm.planning.pending, [name], swarm.now)).steps:
        swarm.write(*map(build_update_op, step.puts))


def archived(swarm: MemorySwarm) -> list[str]:
    """Return the IDs of the archived nodes."""
    return sorted(node.id for node in swarm.state.nodes.values() if node.status.archived)


def test_worker_is_archived_after_one_week_but_manager_is_not() -> None:
    swarm = MemorySwarm(3)
    swarm.change_node("n2", role=Role.MANAGER, spec=NodeSpec(desired_role=Role.MANAGER))
    swarm.lose_node("n1")
    swarm.lose_node("n2")
    swarm.advance_time(WEEK_S - 1)
    assert archived(swarm) == []
    swarm.become_leader()
    swarm.advance_time(2)
    assert archived(swarm) == ["n1"]


def test_archived_node_is_restored_unchanged_when_it_returns() -> None:
    swarm = MemorySwarm(2)
    swarm.create_service(mode=Global())
    spec = NodeSpec(annotations=Annotations(labels={"rack": "7"}), availability=Availability.PAUSE)
    certificate = NodeCertificate(public_key=b"k" * 32, certificate=b"leaf", not_after=swarm.now + 1e9)
    swarm.change_node("n1", spec=spec, certificate=certificate)
    swarm.lose_node("n1")
    swarm.advance_time(WEEK_S)
    assert archived(swarm) == ["n1"]
    apply_node_update(swarm, "n1", NodeUpdate(state=NodeState.READY))
    node = swarm.state.nodes[N1]
    assert (node.status.archived, node.status.state) == (False, NodeState.READY)
    assert (node.spec, node.certificate) == (spec, certificate)
    assert swarm.state.cluster is not None
    assert not swarm.state.cluster.revoked

    swarm.responsive_nodes.add(N1)
    swarm.change_node("n1", spec=_replace(spec, availability=Availability.ACTIVE))
    swarm.settle()
    assert sorted(task.node_id or "" for task in swarm.running()) == ["n1", "n2"]


def test_repeated_down_status_leaves_node_archived() -> None:
    swarm = MemorySwarm(1)
    swarm.lose_node("n1")
    swarm.advance_time(WEEK_S)
    apply_node_update(swarm, "n1", NodeUpdate(state=NodeState.DOWN, message="said again"))
    assert archived(swarm) == ["n1"]


def test_tasks_are_orphaned_when_their_node_is_archived_before_orphan_timeout() -> None:
    swarm = MemorySwarm(2)
    swarm.set_orchestration(archive_nodes_after_s=3600)
    swarm.create_service(replicas=4)
    swarm.settle()
    swarm.lose_node("n1")
    swarm.advance_time(3600)
    states = {task.status.state for task in swarm.tasks() if task.node_id == "n1"}
    assert states == {TaskState.ORPHANED}
    assert len(swarm.running()) == 4


def test_scheduler_does_not_count_archived_node() -> None:
    """This holds both for the leader that archived the node and for a new leader."""
    swarm = MemorySwarm(1)
    swarm.lose_node("n1")
    swarm.advance_time(WEEK_S)
    swarm.add_node("n2", spec=NodeSpec(availability=Availability.PAUSE))
    swarm.create_service()
    for _ in range(2):
        swarm.settle()
        assert [task.status.error for task in swarm.tasks()] == [
            "no suitable node (1 node not available for new tasks)"
        ]
        rejections = why(swarm.planning.pending, "web", swarm.now).findings[0].refusals
        assert [rejection.nodes for rejection in rejections] == [1]
        swarm.become_leader()


def test_archived_node_is_hidden_by_default_and_hostname_lookup_prefers_active_node() -> None:
    swarm = MemorySwarm(1)
    swarm.lose_node("n1")
    swarm.advance_time(WEEK_S)
    assert find_node(swarm.state, "n1").id == "n1"
    description = a_node("n1").description
    swarm.write(build_update_op(_replace(swarm.state.nodes[N1], description=_replace(description, hostname="host"))))
    swarm.add_node("n2", description=_replace(description, hostname="host"))
    assert find_node(swarm.state, "host").id == "n2"
    assert [node.id for node in list_nodes(swarm.state, Filters())] == ["n2"]
    assert [node.id for node in list_nodes(swarm.state, Filters(archived=True))] == ["n1", "n2"]


def test_why_command_reports_archived_node() -> None:
    swarm = MemorySwarm(1)
    swarm.lose_node("n1")
    swarm.advance_time(WEEK_S)
    assert why(swarm.planning.pending, "n1", swarm.now).findings[0].state == "archived, active"


def test_node_is_unarchived_when_promoted_or_archive_period_is_extended() -> None:
    swarm = MemorySwarm(2)
    swarm.lose_node("n1")
    swarm.lose_node("n2")
    swarm.advance_time(WEEK_S)
    assert archived(swarm) == ["n1", "n2"]
    swarm.change_node("n1", spec=NodeSpec(desired_role=Role.MANAGER))
    swarm.settle()
    assert archived(swarm) == ["n2"]
    swarm.set_orchestration(archive_nodes_after_s=0)
    swarm.advance_time(10 * WEEK_S)
    assert archived(swarm) == []


def test_long_down_worker_is_removed_and_revoked_when_configured() -> None:
    swarm = MemorySwarm(3)
    swarm.create_service(replicas=3)
    swarm.settle()
    swarm.set_orchestration(ghost_nodes_after_s=2 * WEEK_S)
    swarm.change_node("n1", certificate=NodeCertificate(public_key=b"k" * 32, not_after=swarm.now + 1e9))
    swarm.change_node("n2", role=Role.MANAGER, spec=NodeSpec(desired_role=Role.MANAGER))
    swarm.lose_node("n1")
    swarm.lose_node("n2")
    swarm.advance_time(2 * WEEK_S - 1)
    assert archived(swarm) == ["n1"]
    swarm.become_leader()
    swarm.advance_time(2)
    assert sorted(swarm.state.nodes) == ["n2", "n3"], "a manager must not be removed"
    assert swarm.state.cluster is not None
    assert [each.public_key for each in swarm.state.cluster.revoked] == [b"k" * 32]
    assert {task.status.state for task in swarm.tasks() if task.node_id == "n1"} <= {TaskState.ORPHANED}


def test_bulk_node_removal_revokes_every_node() -> None:
    swarm = MemorySwarm(0)
    count = 2 * REMOVED_MAX + 1
    for number in range(count):
        key = number.to_bytes(32)
        swarm.add_node(f"m{number}", certificate=NodeCertificate(public_key=key, not_after=swarm.now + 1e9))
        swarm.lose_node(f"m{number}")
    swarm.set_orchestration(ghost_nodes_after_s=60)
    swarm.advance_time(61)
    assert not swarm.state.nodes
    assert swarm.state.cluster is not None
    assert len({each.public_key for each in swarm.state.cluster.revoked}) == count


def test_node_that_returns_before_timeout_is_neither_archived_nor_removed() -> None:
    swarm = MemorySwarm(2)
    swarm.set_orchestration(archive_nodes_after_s=3600, ghost_nodes_after_s=7200)
    swarm.lose_node("n1")
    swarm.advance_time(3000)
    swarm.set_node_state("n1", NodeState.READY)
    swarm.advance_time(10_000)
    assert (archived(swarm), len(swarm.state.nodes)) == ([], 2)
