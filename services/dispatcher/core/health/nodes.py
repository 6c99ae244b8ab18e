"""Explains what a node waits for, and detects its issues.

A node has an issue if it is down, two hosts use its identity, its Docker engine is stopped, its disk space is low, its
firewall blocks forwarding, or its certificate is about to expire.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from datetime import UTC, datetime

from msgspec.structs import replace

from swarmbus.dispatcher.core.base.object_lookup import format_node_reference
from swarmbus.dispatcher.core.base.rules_part import get_volume_protection
from swarmbus.dispatcher.core.control.nodes import describe_directories_on_node, find_raft_member
from swarmbus.dispatcher.core.health.context import IssueContext, format_finding, is_node_down
from swarmbus.dispatcher.core.health.placement import PlacementAnalyzer, describe_node_outage
from swarmbus.dispatcher.core.health.rejected_writes import why_write_rejected
from swarmbus.dispatcher.core.health.sites import find_site_issues
from swarmbus.dispatcher.core.health.tasks import diagnose_task
from swarmbus.dispatcher.core.local_volumes.bind_directories import iter_node_directories
from swarmbus.dispatcher.core.local_volumes.problems import (
    build_blocked_wake_finding,
    iter_blocked_wakes,
    tasks_waiting_for_node,
)
from swarmbus.dispatcher.core.local_volumes.requests import describe_volumes_lost_with_node
from swarmbus.dispatcher.core.local_volumes.restored_hosts import has_host_rejoined
from swarmbus.dispatcher.core.planning.control_loop import PlannerView, can_node_keep_tasks
from swarmbus.dispatcher.core.tasks.lifecycle import outlasts_drain
from swarmbus.kit.messages.diagnosis import DIRECTORY_UNREACHABLE
from swarmbus.kit.messages.host_usage import DiskUsage
from swarmbus.kit.messages.issues import Issue
from swarmbus.kit.model.firewall.forwarding import explain_blocked_forwarding
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.liveness import is_node_ready, is_task_active
from swarmbus.kit.model.networking.network_drivers import is_overlay
from swarmbus.kit.model.objects import Node, format_node_name
from swarmbus.kit.model.specs import TaskSpec
from swarmbus.kit.model.states import Availability, Reachability
from swarmbus.kit.model.status.disk_space import are_inodes_low, is_disk_low
from swarmbus.kit.model.status.health_summary import BAD, WARN, is_cert_renewal_overdue
from swarmbus.kit.model.status.issues import get_issue_rank
from swarmbus.kit.model.status.node_conditions import (
    NodeCondition,
    find_blocking_condition,
    get_node_conditions,
    is_engine_down,
)
from swarmbus.kit.model.status.node_status_messages import (
    DUPLICATE_NODE_HINT,
    expected_by,
    format_node_state,
    has_duplicate_identity,
)
from swarmbus.kit.model.status.rejection_remedies import suggest_directory_fix
from swarmbus.kit.model.status.remedy import Remedy, get_remedy, host_command, suggest, swarmctl
from swarmbus.kit.model.storage.local_volumes import UNKNOWN_NODE
from swarmbus.kit.model.syntax.time_format import format_size
from swarmbus.kit.model.typed_data.node_reports import FAILED_PROCESSES, HOST_FIREWALL


def find_node_issues(context: IssueContext, node: Node) -> Iterator[Issue]:
    member, status, about = find_raft_member(context.raft, node.id), node.status, f"node {format_node_name(node)}"
    if has_duplicate_identity(node):
        yield _build_node_issue(
            "node", node, BAD, status.since, f"{about}: {status.message}", suggest(DUPLICATE_NODE_HINT)
        )
    elif is_node_down(node):
        text = f"{about} is {status.state.name.lower()}" + (f" ({status.message})" if status.message else "")
        yield _build_node_issue("node", node, BAD, status.since, text, _suggest_down_node_fix(context, node))
    elif member is not None and member.reachability is Reachability.UNREACHABLE and not expected_by(node):
        # Report an unreachable manager as the same issue as a down node, because Raft detects a dead manager before the
        # node's heartbeat expires.
        text = f"{about} is unreachable for the other managers"
        remedy = suggest(
            f"check that the node is running, and that the other managers can connect to {member.raft_addr}"
        )
        disk = _find_full_state_disk_issue(context, node)
        issue = _build_node_issue("node", node, BAD, 0.0, text, get_remedy(disk) if disk else remedy)
        yield replace(issue, caused_by=disk.key if disk else "")
    elif is_cert_renewal_overdue(node, context.now) and not node.status.archived:
        expires_at = node.certificate.not_after
        text = f"the certificate of {about} {describe_expiry(expires_at, context.now)}, and the node has not renewed it"
        severity = WARN if expires_at > context.now else BAD
        yield _build_node_issue(
            "certificate",
            node,
            severity,
            0.0,
            text,
            suggest("run ", host_command("supervisor doctor"), " on that host to find the cause"),
        )
    for finding in why_write_rejected(context.view, node, context.rejections):
        if finding.needs_user:
            yield _build_node_issue("node", node, BAD, finding.since, format_finding(finding), get_remedy(finding))
    if is_engine_down(node):
        yield _build_engine_issue(node)
    if not is_node_down(node):
        yield from _find_disk_space_issues(context, node)
        yield from _find_process_issues(node)
        yield from _find_forwarding_issues(context, node)
        yield from find_site_issues(context, node)


def _find_process_issues(node: Node) -> Iterator[Issue]:
    name = format_node_name(node)
    for process in FAILED_PROCESSES.read(node):
        remedy = suggest(
            f"find the cause in the log of {name}, such as with ",
            host_command("journalctl -u swarmbus -p err"),
            ", fix it, and restart the node",
        )
        issue = _build_node_issue("node", node, BAD, 0.0, f"node {name}: its {process} process has failed", remedy)
        yield replace(issue, id=f"{node.id}:process-{process}")


def _find_forwarding_issues(context: IssueContext, node: Node) -> Iterator[Issue]:
    """A firewall that blocks forwarding is an issue only while the node has a task that it affects."""
    for chain in HOST_FIREWALL.read(node).blocking_chains:
        tasks = filter(is_task_active, context.state.tasks.get_node_tasks(node.id).values())
        networks = (context.state.networks.get(each.network_id) for task in tasks for each in task.networks)
        if any(each and is_overlay(each) and not each.spec.internal for each in networks):
            name, (problem, remedy) = format_node_name(node), explain_blocked_forwarding(chain)
            text, remedy = f"node {name}: {problem}", suggest(f"as root on {name}, run: ", remedy)
            issue = _build_node_issue("node", node, WARN, 0.0, text, remedy)
            yield replace(issue, id=f"{node.id}:firewall-{chain.replace(' ', '-')}")


def find_condition_issue(context: IssueContext, node_ids: Iterable[NodeId | None], task_spec: TaskSpec) -> Issue | None:
    """Return the issue of a condition that keeps one of these nodes from running a task."""
    nodes = (node for node_id in node_ids if node_id and (node := context.state.nodes.get(node_id)))
    for node in (each for each in nodes if is_node_ready(each)):
        condition = find_blocking_condition(node, task_spec)
        if condition is NodeCondition.ENGINE_DOWN:
            return _build_engine_issue(node)
        if condition is NodeCondition.DISK_FULL:
            return min(_find_disk_space_issues(context, node), key=get_issue_rank)
    return None


def _build_engine_issue(node: Node) -> Issue:
    name = format_node_name(node)
    text = f"node {name} can't run containers: Docker isn't running or doesn't respond"
    remedy = suggest(
        f"start Docker on {name}, such as with ",
        host_command("systemctl start docker"),
        ". If you uninstalled it, add the line docker to the file blocked-drivers in the node's state directory",
    )
    return replace(_build_node_issue("node", node, BAD, 0.0, text, remedy), id=f"{node.id}:engine")


def _suggest_down_node_fix(context: IssueContext, node: Node) -> Remedy:
    """Return the remedy for a node that is down. The conditions mirror those of ``remove_node``."""
    view, member = context.view, find_raft_member(context.raft, node.id)
    name = format_node_reference(view, node.id)
    if member is not None and member.reachability is Reachability.REACHABLE:
        return suggest(
            "its manager still responds, but its agent does not: run ",
            host_command("supervisor doctor"),
            f" on {name} to find the cause",
        )
    start = f"start {name} again. If it is permanently lost, "
    volumes = describe_volumes_lost_with_node(view, node.id, omits_replicated=True)
    losses = [f"the last copy of {volumes}"] if volumes else []
    if get_volume_protection().describe_data_on_node(view, node.id):
        losses.append("the backups that it stores")
    if context.image_copies and (images := context.image_copies.describe_last_copies(node.id, context.now)):
        losses.append(f"the last copy of the image {images}")
    if not losses:
        needs_force = member is not None or describe_volumes_lost_with_node(view, node.id)
        return suggest(f"{start}run ", swarmctl("node rm", *(["--force"] if needs_force else []), name))
    first = "restore its volumes from their backups first, if they have any. Then " if volumes else ""
    return suggest(f"{start}{first}run ", swarmctl("node rm --force", name), f", which abandons {' and '.join(losses)}")


def _find_disk_space_issues(context: IssueContext, node: Node) -> Iterator[Issue]:
    was_full = NodeCondition.DISK_FULL in get_node_conditions(node)
    about, name = f"node {format_node_name(node)} is low on", format_node_reference(context.view, node.id)
    low = [each for each in context.disks.get(node.id, ()) if each.is_low]
    for disk in low:
        severity = BAD if disk.is_full(was_full=was_full) else WARN
        text = f"{about} {_describe_low_disk(disk)}"
        issue = _build_node_issue("disk", node, severity, 0.0, text, _suggest_disk_fix(name, disk))
        yield replace(issue, id=f"{node.id}:{disk.path}")
    if was_full and not low:  # A new leader has the condition before it has the measurements.
        yield _build_node_issue("disk", node, BAD, 0.0, f"{about} disk space", _suggest_disk_fix(name, None))


def _describe_low_disk(disk: DiskUsage) -> str:
    inodes = f"{disk.free_inodes} of {disk.inodes}"
    if not is_disk_low(disk.size_bytes, disk.free_bytes):
        return f"inodes: {inodes} are free at {disk.path}"
    text = f"disk space: {format_size(disk.free_bytes)} of {format_size(disk.size_bytes)} are free at {disk.path}"
    if are_inodes_low(disk.inodes, disk.free_inodes):
        text += f", and {inodes} inodes"
    largest = sorted((each for each in disk.categories if each.used_bytes), key=lambda each: -each.used_bytes)[:3]
    sizes = ", ".join(f"{each.label} {format_size(each.used_bytes)}" for each in largest)
    return f"{text} (largest: {sizes})" if sizes else text


def _suggest_disk_fix(node: str, disk: DiskUsage | None) -> Remedy:
    """A node frees its caches automatically when a disk is low, so the remedy is usually about other data."""
    if disk is not None and not is_disk_low(disk.size_bytes, disk.free_bytes):
        count = host_command("du --inodes -x -d 3", disk.path)
        return suggest(
            "delete unneeded files on that file system, or enlarge it: on the node, ",
            count,
            " counts the files in each directory",
        )
    start, show = "free up disk space on the node, or enlarge the disk: ", swarmctl("node df", node)
    if disk is not None and disk.categories:
        freeable = sum(each.freeable_bytes for each in disk.categories)
        if not is_disk_low(disk.size_bytes, disk.free_bytes + freeable):
            return suggest("run ", swarmctl("node df --prune", node), f" to free {format_size(freeable)}")
        if max(disk.categories, key=lambda each: each.used_bytes).kind == "other":
            return suggest(start, show, " shows the usage, whose largest part isn't swarmbus's data")
    return suggest(start, show, " shows the usage, and ", swarmctl("volume ls"), " shows volume sizes")


def _find_full_state_disk_issue(context: IssueContext, node: Node) -> Issue | None:
    """Return the issue of a full disk that has the node's state directory. Raft exits if it can't write there."""
    state_disks = {f"{node.id}:{disk.path}" for disk in context.disks.get(node.id, ())[:1]}  # Agents list it first.
    issues = _find_disk_space_issues(context, node)
    return next((each for each in issues if each.id in state_disks and each.severity == BAD), None)


def describe_expiry(at: float, now: float) -> str:
    return f"{'expires' if at > now else 'expired'} on {datetime.fromtimestamp(at, UTC):%Y-%m-%d at %H:%M UTC}"


def _build_node_issue(kind: str, node: Node, severity: str, since: float, text: str, remedy: Remedy) -> Issue:
    return Issue(
        kind=kind, id=node.id, name=format_node_name(node), severity=severity, since=since, text=text, **remedy.fields
    )


def _suggest_former_node_fix(view: PlannerView, node: Node) -> Remedy:
    join = "join the host with its state directory. If it is permanently lost, "
    if describe_volumes_lost_with_node(view, node.id):  # After its removal, their services would start empty.
        return suggest(join, "recover its volumes before you remove it: ", swarmctl("why"), " lists them")
    if get_volume_protection().describe_data_on_node(view, node.id) or describe_directories_on_node(view, node.id):
        return suggest(join, "run ", swarmctl("node rm --force", node.id), ", which abandons the files on it")
    return suggest(join, "run ", swarmctl("node rm", node.id))


def diagnose_node(view: PlannerView, node: Node, placements: PlacementAnalyzer, now: float) -> Iterator[Issue]:
    name = f"node {format_node_name(node)}"
    state = f"{format_node_state(node).lower()}, {node.spec.availability.value}"
    live = (t for t in view.tasks_of_node(node.id).values() if not t.status.state.terminal)
    tasks = [task for task in live if not outlasts_drain(view, task)]
    if node.backed_up_at is not None and node.id != UNKNOWN_NODE and has_host_rejoined(view, node.id):
        remedy = suggest("its host has rejoined, and ", swarmctl("why"), " shows how to confirm each volume")
        yield Issue(about=name, state=state, waits_for="a decision on its volumes", **remedy.fields)
    elif node.backed_up_at is not None:
        remedy = _suggest_former_node_fix(view, node)
        yield Issue(about=name, state=state, waits_for="its host to join the restored cluster", **remedy.fields)
    elif not is_node_ready(node):
        message = f" ({node.status.message})" if node.status.message else ""
        yield Issue(
            about=name,
            state=state,
            waits_for=f"its agent to register{message}",
            since=node.status.since,
            remedy="start the node's supervisor, and check that it can reach a manager",
        )
    if node.spec.availability is Availability.DRAIN and tasks:
        waits_for = f"{len(tasks)} tasks to move off the node"
        remedy = suggest(
            "run ", swarmctl("node ps", format_node_reference(view, node.id)), " to see the remaining tasks"
        )
        yield Issue(about=name, state=state, waits_for=waits_for, **remedy.fields)
    elif node.spec.availability is not Availability.ACTIVE:
        yield Issue(
            about=name,
            state=state,
            waits_for=f"user action: the node accepts no tasks because it is {describe_node_outage(node)}",
            **suggest("run ", swarmctl("node activate", format_node_reference(view, node.id))).fields,
        )
    if not can_node_keep_tasks(node):
        yield from _diagnose_pinned_volumes(view, node, placements, now)
    yield from get_volume_protection().diagnose_node(view, node.id)
    if node.role is not node.spec.desired_role:
        waits_for = f"its role to become {node.spec.desired_role.value}: it needs a new certificate first"
        yield Issue(about=name, state=f"role {node.role.value}", waits_for=waits_for)


def _diagnose_pinned_volumes(
    view: PlannerView, node: Node, placements: PlacementAnalyzer, now: float
) -> Iterator[Issue]:
    """Yield the tasks and sleeping services that can't run without an unavailable node, which has their volumes."""
    for task in tasks_waiting_for_node(view, node.id):
        finding = diagnose_task(view, task, placements, now)
        if finding is not None and finding.volume:
            yield finding
    for service, volume, wait in iter_blocked_wakes(view):
        if volume.node_id == node.id:
            yield build_blocked_wake_finding(service, wait)
    for service, directory in iter_node_directories(view, node.id):
        yield Issue(
            about=f"service {service.name}",
            state=DIRECTORY_UNREACHABLE,
            waits_for=f"a node that has its data in {directory.path}, which it last used on {node.name}",
            **suggest_directory_fix(directory.path, node.name).fields,
        )
