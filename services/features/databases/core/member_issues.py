"""Reports the state and the issues of highly available databases on the leader.

Invariants:

- A failover, a switchover, and a rolling update cause no issue, because each problem must outlast the last change.
- Those times come from the store, so a new leader doesn't start them again.
- An unknown state isn't an issue here. The core reports a status report that stays stale.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from swarmbus.dispatcher.core.base.object_lookup import format_node_reference
from swarmbus.dispatcher.core.control.nodes import with_manager_status
from swarmbus.dispatcher.core.health.context import IssueContext, build_service_issue, find_unavailable_node_key
from swarmbus.dispatcher.core.health.quorum import is_expected_to_vote, suggest_new_manager
from swarmbus.dispatcher.core.health.slots import CRASH_LOOP_FAILURES_MIN
from swarmbus.dispatcher.core.leases.stored import LEASES, find_lease_holder
from swarmbus.features.databases.core import definitions, replication, stored
from swarmbus.features.databases.core.member_replacement import REPLACE_AFTER_S, list_old_copies
from swarmbus.features.databases.core.placement import MANAGERS_MIN
from swarmbus.features.databases.core.replication import Observation, Replication, Survival, Writes
from swarmbus.features.databases.records import Database, DatabaseRecord
from swarmbus.kit.messages.issues import Issue
from swarmbus.kit.model.objects import Service, format_node_name
from swarmbus.kit.model.states import Role, TaskState
from swarmbus.kit.model.status.health_summary import BAD, WARN
from swarmbus.kit.model.status.remedy import suggest, swarmctl
from swarmbus.kit.state.view import get_node_name

FAILOVER_S: Final = 30.0
"""The time that the members get to elect a primary, or to connect to it."""
REJOIN_S: Final = 120.0
"""The time that a member gets to start and catch up."""


def describe_database(context: IssueContext, service: Service) -> Iterator[str]:
    """Yield the notes of ``why``."""
    database = stored.read_database(context.view, service)
    if database is not None and database.instance.generation and not database.is_stopped:
        state = replication.assess_replication(_observe(context, service, database))
        yield from replication.describe_members(state)
        yield f"writes: {state.writes}"
        yield f"survives another failure: {replication.describe_survival(state)}"


def find_member_issues(context: IssueContext, service: Service, record: DatabaseRecord) -> Iterator[Issue]:
    database = record.spec
    few_managers = _find_few_managers(context, service)
    yield from filter(None, (few_managers,))
    if record.status.origin is not None:
        return  # Filling the first member can take hours, and the core reports its failures.
    seen = _observe(context, service, database)
    state = replication.assess_replication(seen)
    found = [_find_outage(context, service, seen, state)]
    if found[0] is None:  # During an outage, even an old copy may be worth keeping.
        yield from _find_old_copies(context, service, database)
    if state.survives_failure is Survival.NO:  # Also during an outage, or an alert would call this issue resolved.
        found.append(_find_lost_redundancy(context, service, seen, state, has_managers=few_managers is None))
    for issue in filter(None, found):
        yield replace(issue, caused_by=find_unavailable_node_key(context, seen.pinned_nodes.values()))


def _observe(context: IssueContext, server: Service, database: Database) -> Observation:
    state, raft = context.state, context.raft
    holder = find_lease_holder(state, server)
    reports = () if context.task_reports is None else context.task_reports.list_reports(server, context.now)
    managers = (state.nodes.get(each.node_id) for each in (() if raft is None else raft.members))
    names = enumerate(definitions.list_member_volumes(database.instance), 1)
    volumes = {slot: stored.find_volume(state, name) for slot, name in names}
    return Observation(
        now=context.now,
        tasks=tuple(state.tasks_of_service(server.id).values()),
        holder_id=None if holder is None else holder.id,
        reports={each.task_id: each for each in reports},
        nodes=state.nodes,
        managers=[with_manager_status(each, raft) for each in managers if each is not None],
        pinned_nodes={slot: each.node_id for slot, each in volumes.items() if each is not None},
    )


def _find_last_change(server: Service, seen: Observation) -> float:
    """Return when a member last started, stopped, or lost its node. A crash loop must not postpone an issue forever."""
    times = [server.meta.created_at]
    for task in seen.tasks:
        if task.attempt < CRASH_LOOP_FAILURES_MIN:
            times += (task.meta.updated_at, task.status.applied_at)
    nodes = (seen.nodes.get(each) for each in seen.pinned_nodes.values())
    return max(*times, *(each.status.since for each in nodes if each and replication.is_gone(each)), 0.0)


def _find_outage(context: IssueContext, server: Service, seen: Observation, state: Replication) -> Issue | None:
    name, since = server.name, _find_last_change(server, seen)
    lease = LEASES.find(context.state, server.id)
    since = max(since, 0.0 if lease is None else lease.meta.updated_at)
    tasks = replication.find_member_tasks(seen).values()
    is_starting = any(each.status.state is TaskState.STARTING for each in tasks)
    wait_s = REJOIN_S if is_starting else FAILOVER_S
    logs = swarmctl("logs", name)
    if state.writes is Writes.NO_PRIMARY and context.now - since >= wait_s:
        text = f"database {name} has no primary, so it accepts no connections"
        remedy = suggest(
            "bring back the members that are down, because an election needs two that are current; ",
            logs,
            " shows what they wait for. If two are permanently lost, ",
            definitions.format_restore_remedy(name),
        )
        return build_service_issue("service", server, BAD, text, "primary", since=since, remedy=remedy)
    primary = replication.find_primary(seen)
    if state.writes is Writes.BLOCKED and primary is not None:
        # A report from just after the change may show the standbys before they have connected.
        report = replication.find_current_report(seen, primary) if len(tasks) > 1 else None
        if context.now - (report.age_s if report else 0.0) - since >= wait_s:
            text = f"database {name} blocks writes, because no standby confirms its commits"
            remedy = suggest("bring back a standby, or wait until one is cloned, which ", logs, " shows")
            return build_service_issue("service", server, BAD, text, "writes", since=since, remedy=remedy)
    return None


def _find_lost_redundancy(
    context: IssueContext, server: Service, seen: Observation, state: Replication, *, has_managers: bool
) -> Issue | None:
    name, since, reason = server.name, _find_last_change(server, seen), state.reason
    nodes = {slot: seen.nodes.get(each) for slot, each in seen.pinned_nodes.items()}
    lost = [(slot, each) for slot, each in nodes.items() if each is not None and replication.is_gone(each)]
    members = () if context.raft is None else context.raft.members
    voters = [each.node_id for each in members if is_expected_to_vote(context, each)]
    critical = replication.find_node_needed_for_quorum(seen, seen.pinned_nodes.values(), voters)
    if lost:
        slot, node = lost[0]
        since, reason = node.status.since, f"member {slot} on {format_node_name(node)} is down"
        remedy = suggest(
            f"start {format_node_reference(context.view, node.id)} again, or add a node; while the other two "
            f"members run, a spare node takes over after {REPLACE_AFTER_S / 60:.0f} minutes"
        )
    elif critical and has_managers:
        since, reason = 0.0, f"the managers would lose their quorum without {get_node_name(context.view, critical)}"
        remedy = suggest("bring back the managers that are down, or ", suggest_new_manager(context))
    elif context.now - since >= REJOIN_S and state.lacking_slots:
        remedy = suggest(
            "run ", swarmctl("why", name), " and ", swarmctl("logs", name), " to see what the member waits for"
        )
    else:
        return None
    text = f"database {name} cannot survive another failure, because {reason}"
    return build_service_issue("service", server, WARN, text, "redundancy", since=since, remedy=remedy)


def _count_managers(context: IssueContext) -> int:
    return sum(each.role is Role.MANAGER and each.backed_up_at is None for each in context.state.nodes.values())


def _find_few_managers(context: IssueContext, server: Service) -> Issue | None:
    if (count := context.compute_once(_count_managers)) >= MANAGERS_MIN:
        return None
    text = f"database {server.name} needs {MANAGERS_MIN} managers to fail over reliably, but the cluster has {count}"
    remedy = suggest(suggest_new_manager(context), ", or run ", swarmctl("db update", server.name, "--ha=false"))
    return build_service_issue("service", server, WARN, text, "managers", remedy=remedy)


def _find_old_copies(context: IssueContext, server: Service, database: Database) -> Iterator[Issue]:
    """Report the data that replaced members have left behind, once their nodes can delete it."""
    view = context.view
    for copy in list_old_copies(view, database):
        node = view.nodes.get(copy.node_id)
        since = copy.meta.updated_at
        # A move deletes its old copy shortly afterward.
        if node is not None and not replication.is_gone(node) and context.now - since >= FAILOVER_S:
            name = format_node_reference(view, node.id)
            text = f"database {server.name} no longer uses the copy of volume {copy.name} on {name}"
            remedy = suggest(
                "run ", swarmctl("volume rm --node", name, copy.name), ", so that the member can use that node again"
            )
            yield build_service_issue("volume", server, WARN, text, f"{copy.name}@{name}", since=since, remedy=remedy)
