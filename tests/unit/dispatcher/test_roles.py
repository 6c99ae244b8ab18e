"""Tests for node role changes: immediate promotion, demotion after leaving Raft, and member removal."""

from __future__ import annotations

import msgspec

from swarmbus.dispatcher.core.orchestrator.roles import NodeRoleLoop
from swarmbus.dispatcher.core.planning.loop_runner import load_control_loop_runner
from swarmbus.dispatcher.core.planning.time_slicing import run_to_completion
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Node
from swarmbus.kit.model.specs import NodeSpec
from swarmbus.kit.model.states import Role
from swarmbus.kit.state.state import StoreState
from swarmbus.kit.state.transaction import Op, Transaction, TxResult, build_remove_op, build_update_op, create

_replace = msgspec.structs.replace
LOCAL_NODE_ID = NodeId("m1")


class Harness:
    """Nodes, Raft membership, and the role loop that reconciles them."""

    def __init__(self, **roles: Role) -> None:
        self._store = StoreState()
        self.state = StoreState()
        self.members = {NodeId(name) for name, role in roles.items() if role is Role.MANAGER}
        self._sequence = 0
        for name, role in roles.items():
            self.write(create(Node(id=NodeId(name), spec=NodeSpec(desired_role=role), role=role)))
        self.become_leader()

    def become_leader(self) -> None:
        self.roles = NodeRoleLoop()
        self.planning = load_control_loop_runner(self.state, (self.roles,))
        self.roles.set_raft_members(self.members)

    def write(self, *ops: Op) -> TxResult:
        self._sequence += 1
        transaction = Transaction(client="test", sequence=self._sequence, at=0.0, ops=ops)
        result, changes = self._store.apply(transaction)
        events = self.state.apply_committed_changes(self._store.version, changes, 0.0)
        if hasattr(self, "planning"):
            self.planning.on_events_applied(events, 0.0)
        return result

    def set_desired_role(self, name: str, role: Role) -> None:
        node = self.state.nodes[NodeId(name)]
        self.write(build_update_op(_replace(node, spec=_replace(node.spec, desired_role=role))))

    def settle(self) -> None:
        while self.planning.next_pass_time() is not None:
            for proposal in run_to_completion(self.planning.run(0.0)):
                self.planning.handle_proposal_result(proposal.number, self.write(*proposal.ops), 0.0)

    def leave(self, name: str) -> None:
        """Remove a departing node from Raft, if it is a member."""
        number = self.roles.members_to_remove(self.state, LOCAL_NODE_ID)[NodeId(name)]
        self.members.discard(NodeId(name))
        self.roles.set_raft_members(self.members)
        self.planning.enqueue_keys(self.roles, self.roles.confirm_raft_removal(NodeId(name), number))
        self.settle()

    def role(self, name: str) -> Role:
        return self.state.nodes[NodeId(name)].role

    @property
    def leaving(self) -> tuple[NodeId, ...]:
        return tuple(self.roles.members_to_remove(self.state, LOCAL_NODE_ID))


def three_managers() -> Harness:
    return Harness(m1=Role.MANAGER, m2=Role.MANAGER, m3=Role.MANAGER, w1=Role.WORKER)


def test_nothing_is_written_when_roles_match_desired_roles() -> None:
    harness = three_managers()
    harness.settle()
    assert harness.state.version == 4
    assert not harness.leaving


def test_promoted_worker_becomes_manager_immediately() -> None:
    harness = three_managers()
    harness.set_desired_role("w1", Role.MANAGER)
    harness.settle()
    assert harness.role("w1") is Role.MANAGER
    assert not harness.leaving


def test_demoted_manager_leaves_raft_before_becoming_worker() -> None:
    harness = three_managers()
    harness.set_desired_role("m2", Role.WORKER)
    harness.settle()
    assert harness.role("m2") is Role.MANAGER
    assert harness.leaving == ("m2",)
    harness.leave("m2")
    assert harness.role("m2") is Role.WORKER
    assert not harness.leaving


def test_leader_is_demoted_last() -> None:
    harness = three_managers()
    harness.set_desired_role("m1", Role.WORKER)
    harness.set_desired_role("m3", Role.WORKER)
    assert harness.leaving == ("m3", "m1")


def test_last_raft_member_is_never_demoted() -> None:
    harness = Harness(m1=Role.MANAGER)
    harness.set_desired_role("m1", Role.WORKER)
    harness.settle()
    assert not harness.leaving
    assert harness.role("m1") is Role.MANAGER


def test_one_of_two_managers_can_leave() -> None:
    harness = Harness(m1=Role.MANAGER, m2=Role.MANAGER)
    harness.set_desired_role("m2", Role.WORKER)
    assert harness.leaving == ("m2",)


def test_raft_member_is_removed_when_its_node_is_deleted_even_after_leader_change() -> None:
    harness = three_managers()
    harness.write(build_remove_op(harness.state.nodes[NodeId("m3")]))
    assert harness.leaving == ("m3",)
    harness.become_leader()
    assert harness.leaving == ("m3",)


def test_new_leader_resumes_pending_role_changes() -> None:
    harness = three_managers()
    harness.set_desired_role("m2", Role.WORKER)
    harness.set_desired_role("w1", Role.MANAGER)
    harness.members.discard(NodeId("m2"))
    harness.become_leader()
    harness.settle()
    assert (harness.role("m2"), harness.role("w1")) == (Role.MANAGER, Role.MANAGER)
    harness.leave("m2")
    assert harness.role("m2") is Role.WORKER


def test_joining_manager_becomes_worker_only_after_raft_confirms_it_is_not_member() -> None:
    harness = Harness(m1=Role.MANAGER)
    harness.write(create(Node(id=NodeId("m2"), spec=NodeSpec(desired_role=Role.MANAGER), role=Role.MANAGER)))
    harness.set_desired_role("m2", Role.WORKER)
    harness.settle()
    assert harness.role("m2") is Role.MANAGER, "the node may become a Raft member at any moment"
    assert harness.leaving == ("m2",)
    harness.leave("m2")
    assert harness.role("m2") is Role.WORKER
    assert not harness.leaving


def test_outdated_confirmation_of_raft_removal_is_ignored_after_node_is_promoted_again() -> None:
    harness = three_managers()
    harness.set_desired_role("m2", Role.WORKER)
    number = harness.roles.members_to_remove(harness.state, LOCAL_NODE_ID)[NodeId("m2")]
    harness.set_desired_role("m2", Role.MANAGER)
    harness.set_desired_role("m2", Role.WORKER)
    assert harness.roles.confirm_raft_removal(NodeId("m2"), number) == ()
    harness.settle()
    assert harness.role("m2") is Role.MANAGER


def test_manager_repromoted_before_leaving_remains_member() -> None:
    harness = three_managers()
    harness.set_desired_role("m2", Role.WORKER)
    harness.settle()
    harness.set_desired_role("m2", Role.MANAGER)
    harness.settle()
    assert not harness.leaving
    assert harness.role("m2") is Role.MANAGER


def test_no_node_is_demoted_until_raft_membership_is_known() -> None:
    harness = three_managers()
    harness.set_desired_role("m2", Role.WORKER)
    roles = NodeRoleLoop()
    plan = roles.plan(load_control_loop_runner(harness.state, (roles,)).pending, [NodeId("m2")], 0.0)
    assert not plan.steps
    assert not roles.members_to_remove(harness.state, LOCAL_NODE_ID)
