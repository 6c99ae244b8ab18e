"""Handles requests to remove a node, or to update its availability, labels, or role."""

from __future__ import annotations

import re
from collections.abc import Iterator

from msgspec.structs import replace

from swarmbus.dispatcher.core.base.object_lookup import find_node, format_name_list
from swarmbus.dispatcher.core.base.results import ENVELOPE_BYTES, RequestResult, build_update_result, check_version
from swarmbus.dispatcher.core.base.rules_part import get_volume_protection
from swarmbus.dispatcher.core.control.drain_quorum import describe_quorum_losses
from swarmbus.dispatcher.core.local_volumes.bind_directories import iter_node_directories
from swarmbus.dispatcher.core.local_volumes.requests import describe_volumes_lost_with_node, list_users_after_return
from swarmbus.dispatcher.core.orchestrator.lost_nodes import NODE_REMOVED_ERROR, with_node_revoked
from swarmbus.dispatcher.core.tasks.lifecycle import is_standalone_container_task, with_task_state
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, Unavailable, reject
from swarmbus.kit.messages.control import DepartRequest, RemoveNodeRequest, UpdateNodeRequest
from swarmbus.kit.messages.store import Member, RaftStatus
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.liveness import is_node_ready
from swarmbus.kit.model.networking.sites import NO_SITE, SITE_LABEL
from swarmbus.kit.model.objects import ManagerStatus, Node, format_node_name, get_stack_name
from swarmbus.kit.model.specs import NodeSpec
from swarmbus.kit.model.states import Availability, Reachability, Role, TaskState
from swarmbus.kit.model.storage.local_volumes import can_mount_volume, get_volume_key
from swarmbus.kit.model.validation.validate import validate_node_spec
from swarmbus.kit.model.workloads.constraints import has_returned, is_on_standby
from swarmbus.kit.state.transaction import BYTES_MAX, OPS_MAX, Op, build_remove_op, build_update_op
from swarmbus.kit.state.view import StoreView

_OP_BYTES = 128
"""The maximum size of a store operation in bytes, excluding the object that it writes."""
_ABANDON_VOLUMES_HINT = "use --force to abandon the data, so that its tasks start on another node with an empty volume"
_ABANDON_BACKUPS_HINT = ", or use --force to abandon the backups"
_MOVE_DIRECTORIES_HINT = (
    "make sure that another node has that data and run `swarmctl node drain` to move the service, or use --force to "
    "leave the service stopped until a node has it"
)
_MOVE_VOLUMES_HINT = "run `swarmctl node drain --move-volumes` first to move the data, or use --force to abandon it"


def with_manager_status(node: Node, raft: RaftStatus | None) -> Node:
    """Return a node with its Raft status, for display to users."""
    member = find_raft_member(raft, node.id)
    status = member and ManagerStatus(
        raft_addr=member.raft_addr, leader=member.leader, reachability=member.reachability, is_older=member.is_older
    )
    return replace(node, manager_status=status)


def update_node(view: StoreView, request: UpdateNodeRequest, raft: RaftStatus | None) -> RequestResult:
    node = find_node(view, request.node_id)
    check_version("node", node, request.version)
    reject(validate_node_spec(request.spec))
    _check_site(node, request.spec)
    if node.backed_up_at is not None and request.spec.desired_role is Role.MANAGER:
        raise FailedPrecondition(f"cannot promote node {format_node_name(node)}: first join its host to this cluster")
    if node.spec.desired_role is Role.MANAGER and request.spec.desired_role is Role.WORKER:
        check_demotion(node, raft, _count_managers(view))
    is_being_drained = (
        request.spec.availability is Availability.DRAIN and node.spec.availability is not Availability.DRAIN
    )
    losses = list(describe_quorum_losses(view, node)) if is_being_drained and not request.force else []
    if losses:
        hint = "wait for the other slots to recover, or accept the outage: swarmctl node drain --force"
        raise FailedPrecondition(f"{'; '.join(losses)}: {hint} {format_node_name(node)}")
    fresh = replace(node, spec=request.spec, manager_status=None)
    return build_update_result(fresh)


def _check_site(node: Node, spec: NodeSpec) -> None:
    """Reject an invalid site, and a manager in a site: Raft and the remote API don't use the tunnel."""
    site, name = spec.annotations.labels.get(SITE_LABEL, NO_SITE), format_node_name(node)
    is_new = site != node.spec.annotations.labels.get(SITE_LABEL, NO_SITE)
    if is_new and not re.fullmatch(r"[\w.:-]{1,64}", site, re.ASCII):
        raise InvalidArgument.at("site", "must have 1 to 64 letters, digits, or the characters ._:-", site)
    if site != NO_SITE and spec.desired_role is Role.MANAGER:
        if node.spec.desired_role is Role.WORKER:
            raise FailedPrecondition(
                f"cannot promote node {name}: it is behind NAT, and every node must be able to connect to a manager. "
                f"Promote another node, or make it reachable with a VPN and run `swarmctl node update --site none {name}`"
            )
        if is_new:
            raise FailedPrecondition(
                f"cannot give node {name} a site: a manager can't be behind NAT, so demote it first"
            )


def _count_managers(view: StoreView) -> int:
    return sum(node.spec.desired_role is Role.MANAGER for node in view.nodes.values())


def drain_and_demote_node(view: StoreView, node_id: NodeId, raft: RaftStatus | None, last_images: str) -> RequestResult:
    """Return the write that drains and demotes a node that is about to leave the cluster."""
    node = find_node(view, node_id)
    if node.spec.desired_role is Role.MANAGER:
        check_demotion(node, raft, _count_managers(view))
    # Backups come first, because the remedy for volumes doesn't apply to the volume of a backup store.
    if backups := get_volume_protection().describe_data_on_node(view, node.id):
        raise FailedPrecondition(f"node {format_node_name(node)} {backups}{_ABANDON_BACKUPS_HINT}")
    lost = describe_volumes_lost_with_node(view, node.id)
    if lost:
        raise FailedPrecondition(
            f"node {format_node_name(node)} has the last copy of {lost}: {_suggest_volume_remedy(view, node)}"
        )
    if directories := describe_directories_on_node(view, node.id):
        remedy = _suggest_finishing_move(view, node) or _MOVE_DIRECTORIES_HINT
        raise FailedPrecondition(f"node {format_node_name(node)} has the data in {directories}: {remedy}")
    if last_images:
        raise FailedPrecondition(f"node {format_node_name(node)} {_describe_lost_images(last_images)}")
    spec = replace(node.spec, availability=Availability.DRAIN, desired_role=Role.WORKER)
    if node.spec == spec:
        return RequestResult(ops=(), obj=node)
    fresh = replace(node, spec=spec)
    return build_update_result(fresh)


def _suggest_volume_remedy(view: StoreView, node: Node) -> str:
    """Return the remedy for the volumes that keep a node from leaving. Docker Swarm's must not move."""
    if remedy := _suggest_finishing_move(view, node):
        return remedy
    pinned = [each for each in view.local_volumes.values() if each.node_id == node.id and each.kept]
    if users := {*(list_users_after_return(view, each) or ()) for each in pinned}:
        return f"its stack has returned to Docker Swarm, so remove the services that still use it: {format_name_list(users)}"
    return _MOVE_VOLUMES_HINT + (", which deletes no Docker volume" if any(x.held.engine for x in pinned) else "")


def _suggest_finishing_move(view: StoreView, node: Node) -> str:
    """Return the remedy for data on a node whose service is suspended without having returned, or an empty string."""
    keys = [get_volume_key(each.held) for each in view.local_volumes.values() if each.node_id == node.id and each.kept]
    users = [each for each in view.services.values() if any(can_mount_volume(each.spec.task, key) for key in keys)]
    users += (service for service, _ in iter_node_directories(view, node.id))
    stacks = {get_stack_name(each) for each in users if is_on_standby(each.spec) and not has_returned(each.spec)}
    if not (stack := min(filter(None, stacks), default="")):
        return ""
    return (
        f"stack {stack} is suspended, and its return to Docker Swarm isn't confirmed, so first run "
        f"`swarmctl import docker --stack {stack} --rollback --apply` on a Docker Swarm manager"
    )


def remove_stopped_node(
    view: StoreView, node_id: NodeId, request: DepartRequest, raft: RaftStatus | None, now: float
) -> tuple[RequestResult, str]:
    """Return the writes that remove a node that has left, and a description of the volumes that this abandons."""
    lost = describe_volumes_lost_with_node(view, node_id)
    if lost and request.keeps_volumes:
        raise FailedPrecondition(f"it has the last copy of {lost}")
    return remove_node(view, RemoveNodeRequest(node_id=node_id, force=True), raft, now), lost


def _describe_lost_images(images: str) -> str:
    return (
        f"has the last copy of the image {images}: keep it running and active until another node has a copy, or use "
        "--force and deploy again"
    )


def _describe_data_lost_with_node(view: StoreView, node: Node, last_images: str, volume_hint: str) -> Iterator[str]:
    """Yield the data that the cluster would lose with a node, each with its remedy."""
    remedy = _suggest_finishing_move(view, node)
    if lost := describe_volumes_lost_with_node(view, node.id):
        yield f"has the last copy of {lost}" + (f": {remedy}, or {_ABANDON_VOLUMES_HINT}" if remedy else volume_hint)
    if backups := get_volume_protection().describe_data_on_node(view, node.id):
        yield f"{backups}{_ABANDON_BACKUPS_HINT}"
    if directories := describe_directories_on_node(view, node.id):
        yield f"has the data in {directories}: {remedy or _MOVE_DIRECTORIES_HINT}"
    if last_images:
        yield _describe_lost_images(last_images)


def describe_directories_on_node(view: StoreView, node_id: NodeId) -> str:
    """Describe the bind mounts that services last used on a node. Returns an empty string if there are none."""
    found = iter_node_directories(view, node_id)
    return format_name_list({f"{x.path} ({service.name})" for service, x in found if not has_returned(service.spec)})


def count_live_tasks(view: StoreView, node_id: NodeId) -> int:
    """Return the number of tasks that a node still has to stop.

    Standalone containers aren't counted: users stop them.
    """
    live = (task for task in view.tasks_of_node(node_id).values() if task.status.state < TaskState.COMPLETE)
    return sum(not is_standalone_container_task(view, task) for task in live)


def remove_node(
    view: StoreView, request: RemoveNodeRequest, raft: RaftStatus | None, now: float, last_images: str = ""
) -> RequestResult:
    """Return the writes that remove a node, revoke its access, and mark its tasks as orphaned.

    With ``request.force``, a manager that is down can be removed, unless the quorum depends on it. It then loses its
    Raft vote (see ``core/orchestrator/roles.py``). ``request.force`` also abandons the volumes whose last copy is on
    the node, and the backups that the node stores.

    If the node has more tasks than fit in one transaction, the control loop for lost nodes marks the rest.
    """
    node = find_node(view, request.node_id)
    name = format_node_name(node)
    losses = (
        []
        if request.force
        else list(_describe_data_lost_with_node(view, node, last_images, ", which --force abandons"))
    )
    more = "".join(f"; it {loss}" for loss in losses)
    member = find_raft_member(raft, node.id)
    if member is not None:
        is_gone = member.reachability is Reachability.UNREACHABLE and not is_node_ready(node)
        if not is_gone:
            raise FailedPrecondition(f"node {name} is a reachable manager: demote it first")
        if not request.force:
            hint = f"demote it first, or use --force if it is permanently lost{more}"
            raise FailedPrecondition(f"node {name} is a manager: {hint}")
        check_demotion(node, raft, _count_managers(view))
    if is_node_ready(node) and not request.force:
        raise FailedPrecondition(f"node {name} is ready: stop it first, or use --force{more}")
    if losses:
        raise FailedPrecondition(
            f"node {name} "
            + "; it ".join(_describe_data_lost_with_node(view, node, last_images, f": {_ABANDON_VOLUMES_HINT}"))
        )
    ops: list[Op] = [build_remove_op(node)]
    if view.cluster is not None and node.certificate.public_key:
        ops.append(build_update_op(with_node_revoked(view.cluster, node, now)))
    size = sum(len(op.object) for op in ops)
    for task in view.tasks_of_node(node.id).values():
        if task.status.state < TaskState.COMPLETE:
            op = build_update_op(with_task_state(task, TaskState.ORPHANED, now, "task orphaned", NODE_REMOVED_ERROR))
            size += len(op.object) + _OP_BYTES
            if size > BYTES_MAX - ENVELOPE_BYTES or len(ops) == OPS_MAX:
                break
            ops.append(op)
    return RequestResult(ops=tuple(ops), obj=node)


def find_raft_member(raft: RaftStatus | None, node_id: NodeId) -> Member | None:
    members = () if raft is None else raft.members
    return next((member for member in members if member.node_id == node_id), None)


def check_demotion(node: Node, raft: RaftStatus | None, managers: int) -> None:
    """Raise an error if the cluster would lose its quorum or its last manager without this node.

    The quorum check is skipped for a manager that isn't a Raft member, because it has no vote. That happens if it was
    promoted but hasn't joined yet, or if forcing a new cluster removed it from the membership.
    """
    if node.spec.desired_role is Role.MANAGER and managers <= 1:
        raise FailedPrecondition("cannot demote the last manager of the cluster")
    if raft is None:
        raise Unavailable("cannot check the quorum: this manager does not know the Raft membership yet")
    if find_raft_member(raft, node.id) is None:
        return
    others = [other for other in raft.members if other.node_id != node.id]
    reachable = sum(other.reachability is not Reachability.UNREACHABLE for other in others)
    if reachable < len(others) // 2 + 1:
        raise FailedPrecondition("cannot demote the node: the cluster would lose its quorum without this manager")
