"""Judges a highly available database: its primary, its members, and whether it could survive another failure.

``db ls``, ``db inspect``, ``why``, and the issues all present this one judgment.

Invariants:

- The lease determines the primary, because it also determines the routes. A member's own report doesn't.
- Nothing good is claimed from a missing or stale report, or from one that is older than the task that it describes.
- A report is untrusted, because an operator's task can print anything.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from enum import StrEnum
from typing import Final

import msgspec

from swarmbus.features.databases.records import MEMBERS
from swarmbus.features.databases.task_contract import ROLE_FACT, STANDBYS_FACT, UNPROTECTED_FACT, MemberRole, Standby
from swarmbus.kit.messages.task_reports import TaskReport
from swarmbus.kit.model.ids import NodeId, TaskId
from swarmbus.kit.model.liveness import has_process, is_node_ready
from swarmbus.kit.model.objects import Node, Task, format_node_name
from swarmbus.kit.model.states import UNREACHABLE_STATES, Reachability, TaskState
from swarmbus.kit.model.status.node_status_messages import expected_by
from swarmbus.kit.model.syntax.time_format import format_size
from swarmbus.kit.model.value import Value

SLOTS: Final = range(1, MEMBERS + 1)
REPORT_AGE_MAX_S: Final = 60.0
"""An older report isn't used, even if it isn't stale yet, because roles change within seconds."""
_LAG_BYTES_MAX: Final = 1 << 63


class MemberState(StrEnum):
    """A ``MemberRole``, or the reason that a member has none."""

    PRIMARY = "primary"
    STANDBY = "standby"
    CLONING = "cloning"
    WAITING = "waiting"
    STARTING = "starting"
    DOWN = "down"
    UNKNOWN = "unknown"


class Writes(StrEnum):
    ACCEPTED = "accepted"
    BLOCKED = "blocked"
    """No standby can confirm a commit."""
    NO_PRIMARY = "no primary"
    UNKNOWN = "unknown"


class Survival(StrEnum):
    YES = "yes"
    NO = "no"
    UNKNOWN = "unknown"


class MemberStatus(Value):
    slot: int
    role: MemberState
    node: str = ""
    lag_bytes: int | None = None
    """The WAL that a standby hasn't replayed, or None if the primary doesn't report the member."""
    is_synchronous: bool = False


class Replication(Value):
    """The state of a highly available database."""

    members: tuple[MemberStatus, ...]
    writes: Writes
    survives_failure: Survival
    """Whether writes would continue, or resume automatically, after the loss of any member's node."""
    reason: str = ""
    """Why ``survives_failure`` isn't yes."""
    primary_slot: int = 0
    """0 if there is no primary."""
    primary_node: str = ""
    lacking_slots: tuple[int, ...] = ()
    """The standbys that are known not to be ready to take over from the primary."""


class Observation(Value):
    """The inputs for the judgment of one database."""

    now: float
    tasks: Sequence[Task]
    holder_id: TaskId | None
    reports: Mapping[TaskId, TaskReport]
    nodes: Mapping[NodeId, Node]
    managers: Sequence[Node]
    """The members of the Raft configuration, each with its ``manager_status``."""
    pinned_nodes: Mapping[int, NodeId]
    """The node of each slot's volume."""


def assess_replication(seen: Observation) -> Replication:
    tasks = find_member_tasks(seen)
    primary = find_primary(seen)
    standbys = None if primary is None else _read_standbys(seen, primary)
    members = tuple(_build_member(seen, slot, tasks.get(slot), primary, standbys or {}) for slot in SLOTS)
    if primary is None:
        return Replication(
            members=members, writes=Writes.NO_PRIMARY, survives_failure=Survival.NO, reason="it has no primary"
        )
    others = [each for each in members if each.slot != primary.slot]
    # The primary's report can't show that a standby is absent if that standby has started since.
    missing = [
        each
        for each in others
        if each.role in {MemberState.DOWN, MemberState.STARTING, MemberState.CLONING, MemberState.WAITING}
        or (standbys is not None and not each.is_synchronous and _is_covered(seen, primary, tasks[each.slot]))
    ]
    is_unprotected = standbys is not None and UNPROTECTED_FACT in seen.reports[primary.id].report.facts
    if is_unprotected or any(each.is_synchronous for each in others):
        writes = Writes.ACCEPTED
    elif all(each.role is MemberState.DOWN for each in others) or (standbys is not None and missing == others):
        writes = Writes.BLOCKED
    else:
        writes = Writes.UNKNOWN
    survival, reason = _judge_survival(seen, [tasks[each] for each in sorted(tasks)], others, missing)
    return Replication(
        members=members,
        writes=writes,
        survives_failure=survival,
        reason=reason,
        primary_slot=primary.slot,
        primary_node=_get_node_name(seen, primary.node_id),
        lacking_slots=tuple(each.slot for each in missing),
    )


def find_primary(seen: Observation) -> Task | None:
    holder = next((each for each in seen.tasks if each.id == seen.holder_id and each.slot in SLOTS), None)
    return holder if holder and holder.status.state is TaskState.RUNNING and _is_live(seen, holder) else None


def find_member_tasks(seen: Observation) -> dict[int, Task]:
    """Return the task of each slot that has a process on a node that isn't down. The lease holder takes precedence."""
    live = (each for each in seen.tasks if each.slot in SLOTS and _is_live(seen, each))
    return {each.slot: each for each in sorted(live, key=lambda x: (x.id == seen.holder_id, x.meta.created_at, x.id))}


def is_gone(node: Node | None) -> bool:
    """Return whether a node is lost. A node that restarts, or hasn't registered with a new leader, may run its tasks."""
    return node is None or (node.status.state in UNREACHABLE_STATES and not expected_by(node))


def _is_live(seen: Observation, task: Task) -> bool:
    return has_process(task) and task.node_id is not None and not is_gone(seen.nodes.get(task.node_id))


def find_current_report(seen: Observation, task: Task) -> TaskReport | None:
    report = seen.reports.get(task.id)
    return report if report and not report.is_stale and report.age_s <= REPORT_AGE_MAX_S else None


def _read_standbys(seen: Observation, primary: Task) -> dict[int, Standby] | None:
    """Return the standbys that the primary reports, by slot, or None if it has no usable report."""
    report = find_current_report(seen, primary)
    if report is not None and report.report.facts.get(ROLE_FACT) == MemberRole.PRIMARY:
        with suppress(msgspec.DecodeError, RecursionError):
            found = msgspec.json.decode(report.report.facts.get(STANDBYS_FACT, ""), type=list[Standby])
            return {each.slot: each for each in found if each.lag_bytes < _LAG_BYTES_MAX}
    return None


def _is_covered(seen: Observation, primary: Task, task: Task) -> bool:
    """Return whether the primary wrote its report after a task reached its current state."""
    return seen.now - seen.reports[primary.id].age_s >= task.status.applied_at


def _build_member(
    seen: Observation, slot: int, task: Task | None, primary: Task | None, standbys: Mapping[int, Standby]
) -> MemberStatus:
    if task is None:
        return MemberStatus(slot=slot, role=MemberState.DOWN, node=_get_node_name(seen, seen.pinned_nodes.get(slot)))
    node = _get_node_name(seen, task.node_id)
    if task is primary:
        return MemberStatus(slot=slot, role=MemberState.PRIMARY, node=node)
    report = find_current_report(seen, task)
    reported = "" if report is None else report.report.facts.get(ROLE_FACT, "")
    if reported in {MemberRole.STANDBY, MemberRole.CLONING, MemberRole.WAITING}:
        role = MemberState(reported)
    else:
        role = MemberState.UNKNOWN if task.status.state is TaskState.RUNNING else MemberState.STARTING
    if primary is None or slot not in standbys or not _is_covered(seen, primary, task):
        return MemberStatus(slot=slot, role=role, node=node)
    standby = standbys[slot]
    return MemberStatus(
        slot=slot, role=role, node=node, lag_bytes=max(0, standby.lag_bytes), is_synchronous=standby.is_synchronous
    )


def _judge_survival(
    seen: Observation, tasks: Sequence[Task], standbys: Sequence[MemberStatus], missing: Sequence[MemberStatus]
) -> tuple[Survival, str]:
    for member in missing:
        state = "not synchronous" if member.role in {MemberState.STANDBY, MemberState.UNKNOWN} else member.role
        return Survival.NO, f"{_name_member(member)} is {state}"
    node_ids = {each.node_id for each in tasks if each.node_id is not None}
    if len(node_ids) < MEMBERS:
        return Survival.NO, "two members are on the same node"
    possible = [each.id for each in seen.managers if _may_vote(each)]
    if critical := find_node_needed_for_quorum(seen, sorted(node_ids), possible):
        return Survival.NO, f"the managers would lose their quorum without {_get_node_name(seen, critical)}"
    for task in tasks:
        if task.desired_state is not TaskState.RUNNING:
            return Survival.NO, f"member {task.slot} is stopping"
    for node in (seen.nodes[each] for each in sorted(node_ids)):
        if not is_node_ready(node):
            return Survival.UNKNOWN, f"node {format_node_name(node)} is not connected"
    if not all(each.is_synchronous and each.role is MemberState.STANDBY for each in standbys):
        return Survival.UNKNOWN, "a member has no current status report"
    certain = [each.id for each in seen.managers if _can_vote(each)]
    if not seen.managers or find_node_needed_for_quorum(seen, sorted(node_ids), certain):
        return Survival.UNKNOWN, "the state of a manager is not known"
    return Survival.YES, ""


def find_node_needed_for_quorum(
    seen: Observation, node_ids: Iterable[NodeId], voters: Sequence[NodeId]
) -> NodeId | None:
    """Return a node without which ``voters`` aren't a quorum.

    A standby's node counts too: without a quorum, the primary accepts writes only while it reaches every member.
    """
    needed = len(seen.managers) // 2 + 1
    return next((each for each in node_ids if seen.managers and len({*voters} - {each}) < needed), None)


def _may_vote(manager: Node) -> bool:
    status = manager.manager_status
    is_reachable = status is not None and status.reachability is not Reachability.UNREACHABLE and not status.is_older
    return is_reachable and not is_gone(manager)


def _can_vote(manager: Node) -> bool:
    status = manager.manager_status
    return _may_vote(manager) and status is not None and status.reachability is Reachability.REACHABLE


def _get_node_name(seen: Observation, node_id: NodeId | None) -> str:
    node = None if node_id is None else seen.nodes.get(node_id)
    return (node.name if node else "") or node_id or ""


def _name_member(member: MemberStatus) -> str:
    return f"member {member.slot} on {member.node}" if member.node else f"member {member.slot}"


def describe_members(replication: Replication) -> Iterator[str]:
    for member in replication.members:
        details = [member.role.value]
        if member.lag_bytes is not None:
            details.append("synchronous" if member.is_synchronous else "not synchronous")
            details.append(f"lag {format_size(member.lag_bytes)}")
        elif member.role is MemberState.STANDBY:
            details.append("lag unknown")
        yield f"{_name_member(member)}: {', '.join(details)}"


def describe_survival(replication: Replication) -> str:
    reason = f", because {replication.reason}" if replication.reason else ""
    return f"{replication.survives_failure}{reason}"
