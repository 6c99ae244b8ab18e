"""Explains why a task is waiting for the node that stores the task's volumes.

``core/local_volumes/affinity.py`` defines which node a task with pinned volumes must run on.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence

from msgspec import Struct

from swarmbus.dispatcher.core.base.object_lookup import format_name_list, format_node_reference
from swarmbus.dispatcher.core.base.rules_part import find_volume_owner, get_volume_protection
from swarmbus.dispatcher.core.local_volumes.affinity import (
    describe_copy_choice,
    describe_restore_wait,
    describe_stale_copy,
    describe_volume_wait_reason,
    find_first_slot,
    find_restore_job,
    find_slot_pinned_volumes,
    find_stale_volume_copy,
    find_tasks_using_volume,
    get_or_build_copy,
    has_job_failed,
    is_on_former_node,
    is_volume_unpinned,
    iter_pinned_volume_slots,
    list_volumes_to_pin,
    spreads_replicas,
)
from swarmbus.dispatcher.core.local_volumes.duplicates import (
    describe_copies,
    describe_duplicates,
    format_volume_pin_command,
    list_volume_copies,
    stale_copy_remedy,
    suggest_copy_choice,
)
from swarmbus.dispatcher.core.local_volumes.requests import is_late_copy, iter_tasks_on_other_copies
from swarmbus.dispatcher.core.local_volumes.restored_hosts import (
    describe_host_wait,
    has_host_rejoined,
    have_other_hosts_rejoined,
    list_absent_hosts,
    list_awaited_hosts,
)
from swarmbus.dispatcher.core.planning.control_loop import PlannerView, can_node_keep_tasks
from swarmbus.dispatcher.core.tasks.eligible_nodes import is_node_eligible
from swarmbus.kit.messages.volumes import VolumeProblem
from swarmbus.kit.model.data_mounts import list_slot_volume_mounts
from swarmbus.kit.model.ids import LocalVolumeId, NodeId
from swarmbus.kit.model.liveness import is_node_up, is_task_active, is_task_live
from swarmbus.kit.model.objects import LocalVolume, Node, Service, Task, format_node_name
from swarmbus.kit.model.specs import is_global
from swarmbus.kit.model.states import Availability, NodeState, TaskState
from swarmbus.kit.model.status.issues import Issue
from swarmbus.kit.model.status.remedy import (
    NO_REMEDY,
    Placeholder,
    Remedy,
    get_remedy,
    join_remedies,
    suggest,
    swarmctl,
)
from swarmbus.kit.model.storage.app_directories import DISPOSABLE_PATHS
from swarmbus.kit.model.storage.local_volumes import (
    UNKNOWN_NODE,
    VolumeKey,
    get_volume_key,
    has_mounts,
    is_app_directory,
)
from swarmbus.kit.model.workloads.constraints import parse_constraints
from swarmbus.kit.model.workloads.scaling import is_asleep
from swarmbus.kit.state.view import StoreView, get_node_name, get_task_node, get_task_spec

PROBLEMS_MAX = 100


class VolumeWaitReason(Struct, frozen=True):
    """The reason that a task can't use its volumes."""

    waits_for: str
    remedy: Remedy
    volume: str
    since: float = 0.0
    """The time when the node went down, or 0 if the cause is something else."""
    needs_user: bool = False


def diagnose_volume_wait(view: PlannerView, service: Service, task: Task) -> VolumeWaitReason | None:
    """Return the volume problem that blocks a task, or None if there is none."""
    volumes = find_task_pinned_volumes(view, service, task)
    unpinned = _diagnose_unpinned_volumes(view, service, task)
    if unpinned is not None or not volumes:
        return unpinned
    pinned = volumes[0]
    problem = describe_volume_wait_reason(view, volumes)
    if problem:
        since = _node_down_since(view, pinned)
        return VolumeWaitReason(
            problem, _suggest_volume_fix(view, service.name, volumes), pinned.name, since, needs_user=not since
        )
    return None


def tasks_waiting_for_node(view: StoreView, node_id: NodeId) -> Iterator[Task]:
    """Yield the tasks that can't run without this node, because it has their volumes."""
    if not any(volume.kept and volume.node_id == node_id for volume in view.local_volumes.values()):
        return
    for service, task in _tasks_with_mounts(view):
        if any(volume.node_id == node_id for volume in find_task_pinned_volumes(view, service, task)):
            yield task


def find_volume_problems(view: StoreView) -> tuple[VolumeProblem, ...]:
    """Return the volumes that are unavailable, and those with several copies that a user must choose between."""
    waiting = [*_blocked_task_problems(view), *_blocked_wake_problems(view)]
    named = {*each.volume.split(", ") for each in waiting}
    idle = (each for each in view.local_volumes.values() if each.kept and each.held.made_at and each.name not in named)
    return (
        *waiting,
        *iter_wrong_copy_problems(view),
        *_unreachable_volume_problems(view, idle),
        *_ambiguous_volume_problems(view),
    )[:PROBLEMS_MAX]


def _blocked_task_problems(view: StoreView) -> Iterator[VolumeProblem]:
    """Yield the volume problems that block tasks. Tasks of a service that have the same problem are grouped."""
    found: dict[tuple[str, str], tuple[Service, list[LocalVolume], list[str]]] = {}
    for service, task in _tasks_with_mounts(view):
        node = get_task_node(view, task)
        if task.status.state is TaskState.NEW or (task.node_id is not None and not can_node_keep_tasks(node)):
            volumes = find_task_pinned_volumes(view, service, task)
            problem = describe_volume_wait_reason(view, volumes) if volumes else ""
            if problem:
                found.setdefault((service.id, problem), (service, volumes, []))[2].append(f"{service.name}.{task.slot}")
    for (_, problem), (service, volumes, tasks) in found.items():
        yield VolumeProblem(
            volume=", ".join(dict.fromkeys(volume.name for volume in volumes)),
            node=get_node_name(view, volumes[0].node_id),
            what=f"{format_name_list(tasks)} {'waits' if len(tasks) == 1 else 'wait'} for {problem}",
            **_suggest_volume_fix(view, service.name, volumes).fields,
            service=service.name,
            tasks=tuple(sorted(tasks)),
            since=_node_down_since(view, volumes[0]),
        )


def iter_blocked_wakes(view: StoreView) -> Iterator[tuple[Service, LocalVolume, VolumeWaitReason]]:
    """Yield each sleeping service that couldn't use its pinned volumes."""
    for service in view.services.values():
        if has_mounts(service.spec.task) and is_asleep(service):
            volumes = find_slot_pinned_volumes(view, service, find_first_slot(view, service), service.spec)
            if volumes and volumes[0].move is None and describe_volume_wait_reason(view, volumes):
                reason = VolumeWaitReason(
                    describe_volume_wait_reason(view, volumes),
                    _suggest_volume_fix(view, service.name, volumes),
                    ", ".join(dict.fromkeys(volume.name for volume in volumes)),
                    _node_down_since(view, volumes[0]),
                )
                yield service, volumes[0], reason


def _blocked_wake_problems(view: StoreView) -> Iterator[VolumeProblem]:
    for service, volume, reason in iter_blocked_wakes(view):
        yield VolumeProblem(
            volume=reason.volume,
            node=get_node_name(view, volume.node_id),
            what=f"{service.name} is asleep, and can't wake: it would wait for {reason.waits_for}",
            **reason.remedy.fields,
            service=service.name,
            since=reason.since,
        )


def _unreachable_volume_problems(view: StoreView, volumes: Iterable[LocalVolume]) -> Iterator[VolumeProblem]:
    for volume in volumes:
        node = view.nodes.get(volume.node_id)
        if not volume.missing and is_node_up(node):
            continue
        name = get_node_name(view, volume.node_id)
        problem = f"on {name}, which is down" if not volume.missing else f"not found on {name}"
        if is_on_former_node(view, volume):
            problem = "not found since the cluster was restored"
        yield VolumeProblem(
            volume=volume.name,
            node=name,
            what=f"volume {volume.name} is {problem}; no task currently needs it",
            **_suggest_volume_fix(view, "", [volume]).fields,
            since=_node_down_since(view, volume),
        )


def _ambiguous_volume_problems(view: StoreView) -> Iterator[VolumeProblem]:
    reported = set()
    for service in view.services.values():
        if is_global(service.spec) or not has_mounts(service.spec.task):
            continue
        for mounted in list_slot_volume_mounts(service.spec, service.id, 1):
            if (
                mounted.key in reported
                or view.find_pinned_volume(mounted.key)
                or is_volume_unpinned(view, service.spec, mounted)
            ):
                continue
            reported.add(mounted.key)
            copies = list_volume_copies(view, mounted.key)
            old = next((each for each in copies if each.moved_to is not None), None)
            if old is not None:
                yield VolumeProblem(
                    volume=old.name,
                    node=get_node_name(view, old.node_id),
                    what=f"{service.name} waits for {describe_stale_copy(view, old)}",
                    **stale_copy_remedy(view, old).fields,
                    service=service.name,
                )
            elif len(copies) > 1:
                yield VolumeProblem(
                    volume=mounted.key.name,
                    node=get_node_name(view, copies[0].node_id),
                    what=describe_duplicates(view, service.name, copies),
                    **suggest_copy_choice(view, service.spec, copies).fields,
                )


def _tasks_with_mounts(view: StoreView) -> Iterator[tuple[Service, Task]]:
    """Yield the tasks that should be running and may have volumes."""
    for service in view.services.values():
        if any(has_mounts(spec.task) for spec in view.get_spec_versions(service.id).values()):
            for task in view.tasks_of_service(service.id).values():
                if is_task_live(task):
                    yield service, task


def _node_down_since(view: StoreView, volume: LocalVolume) -> float:
    """Return the time when a volume's node went down, or 0 if the node is not down."""
    node = view.nodes.get(volume.node_id)
    return node.status.since if node and node.status.state is NodeState.DOWN and node.backed_up_at is None else 0.0


def find_task_pinned_volumes(view: StoreView, service: Service, task: Task) -> list[LocalVolume]:
    template = get_task_spec(view, task)
    return [] if template is None or not task.slot else find_slot_pinned_volumes(view, service, task.slot, template)


def _diagnose_unpinned_volumes(view: StoreView, service: Service, task: Task) -> VolumeWaitReason | None:
    """Return the reason that a new task waits for a volume that has no pin: a restore, a stale copy, or several copies."""
    template = get_task_spec(view, task)
    if template is None or not task.slot or task.status.state is not TaskState.NEW or is_global(service.spec):
        return None
    for key in list_volumes_to_pin(view, service, task.slot, template):
        if job := find_restore_job(view.services.values(), key):
            remedy = _suggest_restore_fix(view, job)
            return VolumeWaitReason(
                describe_restore_wait(key, job), remedy, key.name, needs_user=has_job_failed(view, job)
            )
        if hosts := list_awaited_hosts(view, key):
            return VolumeWaitReason(
                describe_host_wait(key), _suggest_host_fix(view, key, hosts), key.name, needs_user=True
            )
        if old := find_stale_volume_copy(view, key, view.nodes):
            return VolumeWaitReason(
                describe_stale_copy(view, old), stale_copy_remedy(view, old), old.name, needs_user=True
            )
        if len(copies := list_volume_copies(view, key)) > 1:
            choice = suggest_copy_choice(view, service.spec, copies)
            remedy = suggest(f"choose one of the copies on {describe_copies(view, copies)}: ", choice)
            return VolumeWaitReason(describe_copy_choice(key), remedy, key.name, needs_user=True)
    return None


def _suggest_host_fix(view: StoreView, key: VolumeKey, hosts: Sequence[Node]) -> Remedy:
    """Return the remedy for a volume that the cluster backup doesn't have."""
    if copies := [
        each
        for each in list_volume_copies(view, key)
        if each.moved_to is None and each.node_id in view.nodes and not is_on_former_node(view, each)
    ]:
        pin = suggest(format_volume_pin_command(view, copies), " if that copy is current")
    else:
        pin = suggest(swarmctl("volume pin --force", key.name, Placeholder("NODE")), " to start with an empty volume")
    names = format_name_list(format_node_name(each) for each in hosts)
    remove = swarmctl("node rm", Placeholder("ID"))
    return suggest(f"join {names} to this cluster, and run ", remove, " for each host that is lost. Or run ", pin)


def _suggest_restore_fix(view: StoreView, job: Service) -> Remedy:
    if not has_job_failed(view, job):
        return suggest("wait for the restore, which ", swarmctl("logs", job.name), " follows")
    return suggest(
        "the restore failed, and ",
        swarmctl("logs", job.name),
        " shows why. Restore the volume again, or run ",
        swarmctl("service rm", job.name),
        " to continue without the backup",
    )


def iter_wrong_copy_problems(view: StoreView) -> Iterator[VolumeProblem]:
    """Yield a problem for each task that doesn't use the pinned copy of a volume, or whose pin may be wrong."""
    yield from _late_copy_problems(view)
    reported: set[tuple[str, LocalVolumeId]] = set()
    for service, task, pinned, follows in iter_tasks_on_other_copies(view):
        assert task.node_id is not None, "a running task has a node"
        if not follows:
            if (service.id, pinned.id) not in reported:
                reported.add((service.id, pinned.id))
                yield _build_separate_copy_problem(view, service, get_node_name(view, task.node_id), pinned)
            continue
        node, force = format_node_reference(view, task.node_id), []
        if get_or_build_copy(view, task.node_id, get_volume_key(pinned.held)).moved_to is not None:
            force = ["--force"]
        switch = suggest(", or run ", swarmctl("service update --force", service.name), " to switch now")
        if len({each.node_id for each in find_task_pinned_volumes(view, service, task)}) > 1:
            switch = suggest(". It can't switch while its volumes are pinned to different nodes")
        yield VolumeProblem(
            volume=pinned.name,
            node=get_node_name(view, task.node_id),
            what=f"{service.name}.{task.slot} uses the copy of {pinned.name} on {node}, but switches to the pinned copy on "
            f"{get_node_name(view, pinned.node_id)} when it restarts",
            **suggest(
                "run ",
                swarmctl("volume pin", *force, pinned.name, node),
                " to keep what the task writes",
                switch,
            ).fields,
            service=service.name,
        )


def _build_separate_copy_problem(view: StoreView, service: Service, node: str, pinned: LocalVolume) -> VolumeProblem:
    """Return the problem for a task that doesn't follow a pin."""
    pinned_node = get_node_name(view, pinned.node_id)
    if is_global(service.spec):
        fix = suggest(f"constrain {service.name} to {pinned_node}")
    elif spreads_replicas(service.spec):
        fix = suggest(f"scale {service.name} to 1")
    else:
        pin, restart = format_volume_pin_command(view, [pinned]), swarmctl("service update --force", service.name)
        fix = suggest("to use only the pinned copy, run ", pin, " and ", restart)
    opt_out = (
        f"add the files to {DISPOSABLE_PATHS}" if is_app_directory(pinned.held) else "set volume-pin=no on its mount"
    )
    return VolumeProblem(
        volume=pinned.name,
        node=node,
        what=f"{service.name} writes to a separate copy of {pinned.name} on {node}, while the pinned copy is on {pinned_node}",
        **suggest(fix, f", or {opt_out} if each node needs its own copy").fields,
        service=service.name,
    )


def _late_copy_problems(view: StoreView) -> Iterator[VolumeProblem]:
    """Yield the services that started before a node with another copy of their volume joined."""
    late: dict[LocalVolumeId, LocalVolume] = {}
    for copy in view.local_volumes.values():
        key = get_volume_key(copy.held)
        pinned = None if copy.kept or copy.moved_to else view.find_pinned_volume(key)
        if (
            pinned is not None
            and not (pinned.is_chosen or pinned.missing or is_on_former_node(view, pinned))
            and (is_app_directory(key) or is_late_copy(view, copy, pinned))
            and not is_on_former_node(view, copy)
            and not any(find_tasks_using_volume(view, copy.node_id, key))
        ):
            late[pinned.id] = copy
    slots = iter_pinned_volume_slots(view) if late else ()
    for pinned, name in {(each.id, service.name): (each, service.name) for each, service, _ in slots}.values():
        if (other := late.get(pinned.id)) is not None:
            yield VolumeProblem(
                volume=pinned.name,
                node=get_node_name(view, pinned.node_id),
                what=f"{name} uses volume {pinned.name} on {describe_copies(view, [pinned])}, which was selected "
                f"before the cluster knew of the copy on {describe_copies(view, [other])}",
                **suggest(
                    "compare the copies. To switch, run ",
                    format_volume_pin_command(view, [other]),
                    " and ",
                    swarmctl("service update --force", name),
                    ". To keep the copy in use, run ",
                    format_volume_pin_command(view, [pinned]),
                ).fields,
                service=name,
            )


def _suggest_lost_volume_fix(
    view: StoreView, pinned: LocalVolume, subject: str, recover: str, discard: Remedy
) -> Remedy:
    """Return the options for a lost volume: another copy, ``recover`` if set, a backup, or the command ``discard``."""
    key, check = get_volume_key(pinned.held), NO_REMEDY
    options: list[Remedy | str] = [recover] if recover else []
    others = [each for each in list_volume_copies(view, key) if not each.kept and not is_on_former_node(view, each)]
    if copies := [each for each in others if each.moved_to is None]:
        nodes, pin = describe_copies(view, copies), format_volume_pin_command(view, copies)
        check = suggest(f"check the data on {nodes}, and run ", pin, " if that copy is current. Otherwise, ")
    elif newer := [each for each in others if each.held.written_at > pinned.held.written_at]:
        # A cluster backup records a copy as old even if the data moved back later.
        pin = swarmctl("volume pin --force", pinned.name, format_node_reference(view, newer[0].node_id))
        options.append(suggest("run ", pin, " if you have verified that the old copy there is current and complete"))
    options += _list_replacement_options(view, pinned, subject, discard)
    return suggest(check, join_remedies(", or ", options))


def _list_replacement_options(view: StoreView, pinned: LocalVolume, subject: str, discard: Remedy) -> list[Remedy]:
    """Return the ways to continue without any existing copy of a lost volume."""
    key = get_volume_key(pinned.held)
    if owner := find_volume_owner(view, key):
        return [owner.remedy]
    restore = suggest("run ", swarmctl("volume restore", pinned.name), f" to resume {subject} from the backup")
    recovery = get_volume_protection().find_recovery(view, key)
    has_choice = is_on_former_node(view, pinned) and any(each.id != pinned.id for each in list_volume_copies(view, key))
    effect = "abandon the data and choose among the other copies" if has_choice else "start with an empty volume"
    abandon = suggest("run ", discard, f" to {effect}")
    # A restore never replaces a volume that may still be available.
    if recovery is None or not (pinned.missing or is_on_former_node(view, pinned)):
        return [abandon]
    if is_on_former_node(view, pinned) and not has_choice:
        if recovery.is_unreachable:
            job = swarmctl("why", recovery.job_name)
            return [suggest("make its backups reachable (see ", job, "). If they are lost too, ", abandon)]
        if recovery.has_data:  # An empty volume would block the restore, and become the newest backup.
            return [restore]
    return [restore, abandon]


def _suggest_volume_fix(view: StoreView, service: str, volumes: Sequence[LocalVolume]) -> Remedy:
    """Return the remedy for a volume problem."""
    pinned, name = volumes[0], format_node_reference(view, volumes[0].node_id)
    for volume in volumes:
        if job := find_restore_job(view.services.values(), get_volume_key(volume.held)):
            return _suggest_restore_fix(view, job)
        if is_on_former_node(view, volume):
            host = "its host" if volume.node_id == UNKNOWN_NODE else get_node_name(view, volume.node_id)
            discard = swarmctl("volume rm --force --node", format_node_reference(view, volume.node_id), volume.name)
            same_host = 'for the only manager, see "lost its Raft store" in docs/troubleshooting/disaster-recovery.md'
            join = f"join {host} to this cluster with its state directory ({same_host})"
            if volume.node_id == UNKNOWN_NODE and have_other_hosts_rejoined(view, UNKNOWN_NODE):
                join = "join any host that is newer than the cluster backup"
            elif volume.node_id != UNKNOWN_NODE and has_host_rejoined(view, volume.node_id):
                names = format_name_list(format_node_name(each) for each in list_absent_hosts(view))
                join = names and f"join {names}, which may have a newer copy"
            return _suggest_lost_volume_fix(view, volume, service or "its tasks", join, discard)
    other = next((volume for volume in volumes if volume.node_id != pinned.node_id), None)
    # After one volume of a lost node is restored, the others can't be moved from that node.
    if other and (lost := next((each for each in volumes if not is_node_up(view.nodes.get(each.node_id))), None)):
        return _suggest_volume_node_fix(view, service, lost)
    if missing := next((volume for volume in volumes if volume.missing), None):
        discard = swarmctl("volume pin --force", missing.name, format_node_reference(view, missing.node_id))
        return _suggest_lost_volume_fix(view, missing, service or "its tasks", "restore the disk", discard)
    if other is not None:
        move = suggest(
            "run ", swarmctl("volume mv", other.name, name), "; if a volume is a cache, set volume-pin=no on its mount"
        )
        return (
            _suggest_unreported_volume_fix(view, service, volumes)
            or _suggest_copy_on_same_node(view, pinned, other)
            or _suggest_copy_on_same_node(view, other, pinned)
            or move
        )
    remedy = _suggest_volume_node_fix(view, service, pinned)
    if len(volumes) > 1 and not is_node_up(view.nodes.get(pinned.node_id)):
        return suggest(
            remedy, f". The task also needs {format_name_list(each.name for each in volumes[1:])} from that node"
        )
    return remedy


def _suggest_unreported_volume_fix(view: StoreView, service: str, volumes: Sequence[LocalVolume]) -> Remedy:
    """Return the remedy for a volume that is pinned away from the others, and may not exist. A move would fail."""
    other = next((each for each in volumes if each.held.made_at), volumes[0])
    volume = next((each for each in volumes if each.node_id != other.node_id and not each.held.made_at), None)
    if volume is None:
        return NO_REMEDY
    node = format_node_reference(view, volume.node_id)
    discard = swarmctl("volume pin --force", volume.name, format_node_reference(view, other.node_id))
    if get_or_build_copy(view, other.node_id, get_volume_key(volume.held)).held.made_at:
        discard = swarmctl("volume mv", other.name, node)  # A pin would select that copy, even an old one.
    wait = f"wait for {node} to report {volume.name} if its data is there"
    return _suggest_lost_volume_fix(view, volume, service or "its tasks", wait, discard)


def _suggest_copy_on_same_node(view: StoreView, volume: LocalVolume, other: LocalVolume) -> Remedy:
    """Return the remedy if ``volume`` has an unpinned copy next to ``other``, as after a restore of only one of them."""
    copy = get_or_build_copy(view, other.node_id, get_volume_key(volume.held))
    if not copy.held.made_at or copy.moved_to is not None:
        return NO_REMEDY
    return suggest(
        f"{describe_copies(view, [copy])} has both volumes, and its copy of {copy.name} may be newer than the "
        "pinned one: run ",
        format_volume_pin_command(view, [copy]),
        " to use it. To keep the pinned copy instead, run ",
        swarmctl("volume mv", other.name, format_node_reference(view, volume.node_id)),
    )


def _suggest_volume_node_fix(view: StoreView, service: str, pinned: LocalVolume) -> Remedy:
    """Return the remedy for a volume that is being moved, or whose node is drained or down."""
    node, name = view.nodes.get(pinned.node_id), format_node_reference(view, pinned.node_id)
    activate = swarmctl("node activate", name)
    is_drained = node is not None and node.spec.availability is Availability.DRAIN
    if pinned.move is not None:
        return suggest("wait for the remaining data to be copied")
    if is_node_up(node):
        if node.spec.availability is Availability.ACTIVE:
            return suggest(f"wait for {name} to reconnect")
        target = _find_move_target(view, service)
        move = suggest(
            ", or run ",
            swarmctl("volume mv", pinned.name, target),
            f" to move {service or 'the volume'} to another node",
        )
        return suggest("run ", activate, move if target else "")
    start = suggest(f"start {name} again", suggest(", then ", activate) if is_drained else "")
    if owner := find_volume_owner(view, get_volume_key(pinned.held)):
        return suggest(start, ". If it is permanently lost, ", owner.remedy)
    subject = service or "its tasks"
    recovery = get_volume_protection().find_recovery(view, get_volume_key(pinned.held))
    if recovery is not None and recovery.has_data:
        restore = suggest(
            start,
            ". If it is permanently lost, run ",
            swarmctl("volume restore", pinned.name),
            f" to resume {subject} from the backup",
        )
        if recovery.is_unreachable:
            return suggest(restore, ", which is unreachable now: see ", swarmctl("why", recovery.job_name))
        return restore
    gone = swarmctl("volume rm --force --node", name, pinned.name)
    return suggest(
        start, ". If it is permanently lost, run ", gone, f" to start {subject} on another node with an empty volume"
    )


def _find_move_target(view: StoreView, service_name: str) -> str:
    """Return a node that satisfies a service's constraints and its limit per node, for a command, or an empty string."""
    service = view.find_service_by_name(service_name)
    constraints = () if service is None else parse_constraints(service.spec.task.placement.constraints)
    eligible = {node.id for node in view.nodes.values() if is_node_eligible(node, constraints)}
    if service is not None and (limit := service.spec.task.placement.max_replicas):
        counts = Counter(task.node_id for task in view.tasks_of_service(service.id).values() if is_task_active(task))
        eligible = {each for each in eligible if counts[each] < limit}
    target = min(eligible, default=None)
    return "" if target is None else format_node_reference(view, target)


def diagnose_service_volumes(view: PlannerView, service: Service) -> Iterator[Issue]:
    """Yield the volume problems of a service whose tasks are in their desired state."""
    if not has_mounts(service.spec.task):
        return
    yield from (
        build_blocked_wake_finding(each, wait) for each, _, wait in iter_blocked_wakes(view) if each.id == service.id
    )
    for problem in iter_wrong_copy_problems(view):
        if problem.service == service.name:
            waits_for = f"user action: {problem.what}"
            yield Issue(
                about=f"service {service.name}", state="running", waits_for=waits_for, **get_remedy(problem).fields
            )


def build_blocked_wake_finding(service: Service, wait: VolumeWaitReason) -> Issue:
    about = f"service {service.name}"
    return Issue(about=about, state="asleep", waits_for=wait.waits_for, **wait.remedy.fields, volume=wait.volume)
