"""Detects a cluster that would lose its quorum if one more manager failed.

A cluster with a single manager isn't reported, because that is a deliberate choice. A cluster with two is: it has the
same fault tolerance, and twice as many managers that can fail.
"""

from __future__ import annotations

from collections.abc import Iterator

from swarmbus.dispatcher.core.control.issues.context import IssueContext, get_node_issue_key
from swarmbus.dispatcher.core.control.object_lookup import format_name_list, format_node_reference
from swarmbus.kit.messages.issues import Issue
from swarmbus.kit.messages.store import Member
from swarmbus.kit.model.states import NodeState, Reachability, Role
from swarmbus.kit.model.status.health_summary import WARN
from swarmbus.kit.model.status.node_status_messages import expected_by
from swarmbus.kit.state.view import get_node_name

QUORUM_ID = "quorum"


def find_quorum_issues(context: IssueContext) -> Iterator[Issue]:
    members = () if context.raft is None else context.raft.members
    absent = [member for member in members if not _is_expected_to_vote(context, member)]
    voters = len(members) - len(absent)
    if len(members) < 2 or voters > len(members) // 2 + 1:
        return
    text = "one more manager failure loses the quorum: "
    if absent:
        names = format_name_list(get_node_name(context.view, member.node_id) for member in absent)
        text += f"only {voters} of {len(members)} managers can vote"
        remedy = f"bring {names} back, or replace each lost manager: remove it, then {_suggest_new_manager(context)}"
    else:
        text += "the cluster has 2 managers and needs both"
        remedy = _suggest_new_manager(context)
        if follower := next((member for member in members if not member.leader), None):
            demote = f"`swarmctl node demote {format_node_reference(context.view, follower.node_id)}`"
            remedy += f"; or, to continue with a single manager, run {demote}"
    yield Issue(
        kind="node",
        id=QUORUM_ID,
        name="quorum",
        severity=WARN,
        text=text,
        remedy=remedy,
        caused_by=get_node_issue_key(absent[0].node_id) if absent else "",
    )


def _is_expected_to_vote(context: IssueContext, member: Member) -> bool:
    """Return whether a manager can vote, or has announced a restart after which it can."""
    node = context.state.nodes.get(member.node_id)
    if node is not None and expected_by(node):
        return True
    if member.reachability is Reachability.UNKNOWN:
        return node is not None and node.status.state is not NodeState.DOWN
    return member.reachability is Reachability.REACHABLE and not member.is_older


def _suggest_new_manager(context: IssueContext) -> str:
    workers = (
        node.id
        for node in context.state.nodes.values()
        if node.status.state is NodeState.READY and node.spec.desired_role is Role.WORKER and node.role is Role.WORKER
    )
    if worker := min(workers, default=None):
        return f"add a manager with `swarmctl node promote {format_node_reference(context.view, worker)}`"
    return "add a manager with `swarmctl node add --role manager USER@HOST`"
