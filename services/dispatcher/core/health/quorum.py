"""Detects a cluster that has lost its quorum, or would lose it if one more manager failed, and former managers.

A cluster with a single manager isn't reported, because that is a deliberate choice. A cluster with two is: it has the
same fault tolerance, and twice as many managers that can fail.
"""

from __future__ import annotations

from collections.abc import Iterator

from swarmbus.dispatcher.core.base.object_lookup import format_name_list, format_node_reference
from swarmbus.dispatcher.core.health.context import IssueContext, get_node_issue_key
from swarmbus.kit.messages.issues import Issue
from swarmbus.kit.messages.store import Member
from swarmbus.kit.model.liveness import is_node_ready, is_node_up
from swarmbus.kit.model.networking.sites import get_site
from swarmbus.kit.model.objects import format_node_name
from swarmbus.kit.model.states import Reachability, Role
from swarmbus.kit.model.status.health_summary import BAD, WARN
from swarmbus.kit.model.status.node_status_messages import expected_by
from swarmbus.kit.model.status.remedy import Placeholder, Remedy, suggest, swarmctl
from swarmbus.kit.state.view import get_node_name

QUORUM_ID = "quorum"
_LOST_QUORUM_REMEDY = "if that is impossible, follow the disaster recovery guide"
"""It names no command, because forcing a new cluster during a network partition would split the cluster."""


def find_quorum_issues(context: IssueContext) -> Iterator[Issue]:
    members = () if context.raft is None else context.raft.members
    absent = [member for member in members if not is_expected_to_vote(context, member)]
    voters = len(members) - len(absent)
    if len(members) < 2 or voters > len(members) // 2 + 1:
        return
    is_lost = voters <= len(members) // 2 and not any(member.leader for member in members)
    text = "the cluster has lost its quorum: " if is_lost else "one more manager failure loses the quorum: "
    if absent:
        names = format_name_list(get_node_name(context.view, member.node_id) for member in absent)
        text += f"only {voters} of {len(members)} managers can vote"
        replacement = suggest("replace each lost manager: remove it, then ", suggest_new_manager(context))
        remedy = suggest(f"bring {names} back, or ", _LOST_QUORUM_REMEDY if is_lost else replacement)
    else:
        text += "the cluster has 2 managers and needs both"
        remedy = suggest_new_manager(context)
        if follower := next((member for member in members if not member.leader), None):
            demote = swarmctl("node demote", format_node_reference(context.view, follower.node_id))
            remedy = suggest(remedy, "; or, to continue with a single manager, run ", demote)
    yield Issue(
        kind="node",
        id=QUORUM_ID,
        name="quorum",
        severity=BAD if is_lost else WARN,
        text=text,
        **remedy.fields,
        caused_by=get_node_issue_key(absent[0].node_id) if absent else "",
    )


def find_former_manager_issues(context: IssueContext) -> Iterator[Issue]:
    """Yield the managers that a forced new cluster dropped. A node that is down already has an issue."""
    for node_id in () if context.raft is None else context.raft.former_managers:
        node = context.state.nodes.get(node_id)
        if node is None or node.spec.desired_role is not Role.MANAGER or not is_node_ready(node):
            continue
        name, reference = format_node_name(node), format_node_reference(context.view, node.id)
        remedy = suggest(
            "run ",
            swarmctl("node demote", reference),
            ", which moves that store to raft.old in its state directory. To make it a manager again, then run ",
            swarmctl("node promote", reference),
        )
        yield Issue(
            kind="node",
            id=f"{node.id}:old-store",
            name=name,
            severity=WARN,
            text=f"node {name} is a former manager: it has the store from before --force-new-cluster, and can't vote",
            **remedy.fields,
        )


def is_expected_to_vote(context: IssueContext, member: Member) -> bool:
    """Return whether a manager can vote, or has announced a restart after which it can."""
    node = context.state.nodes.get(member.node_id)
    if node is not None and expected_by(node):
        return True
    if member.reachability is Reachability.UNKNOWN:
        return is_node_up(node)
    return member.reachability is Reachability.REACHABLE and not member.is_older


def suggest_new_manager(context: IssueContext) -> Remedy:
    workers = (
        node.id
        for node in context.state.nodes.values()
        if is_node_ready(node) and node.spec.desired_role is Role.WORKER and node.role is Role.WORKER
        if not get_site(node)
    )
    if worker := min(workers, default=None):
        return suggest("add a manager with ", swarmctl("node promote", format_node_reference(context.view, worker)))
    return suggest("add a manager with ", swarmctl("node add --role manager", Placeholder("USER@HOST")))
