"""Describes volumes that have the same name on several nodes, so that a user can choose the copy to use."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime

from swarmbus.dispatcher.core.base.object_lookup import format_node_reference
from swarmbus.dispatcher.core.base.rules_part import get_volume_protection
from swarmbus.dispatcher.core.local_volumes.affinity import find_last_used_node
from swarmbus.dispatcher.core.tasks.eligible_nodes import list_unmet_constraints
from swarmbus.dispatcher.core.tasks.lifecycle import may_have_started
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import LocalVolume, Task
from swarmbus.kit.model.objects_part import get_data_store_name
from swarmbus.kit.model.ownership import get_owner_id
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.status.remedy import NO_REMEDY, Placeholder, Remedy, join_remedies, suggest, swarmctl
from swarmbus.kit.model.storage.local_volumes import VolumeKey, can_mount_volume, get_volume_key
from swarmbus.kit.model.syntax.value_parsing import format_size
from swarmbus.kit.model.workloads.system_tasks import is_system_service
from swarmbus.kit.state.view import StoreView, get_node_name


def list_volume_copies(view: StoreView, key: VolumeKey) -> list[LocalVolume]:
    """Return the copies of a volume, most recently written first."""
    found = [each for each in view.local_volumes.values() if each.held.made_at and get_volume_key(each.held) == key]
    return sorted(found, key=lambda each: (-each.held.written_at, get_node_name(view, each.node_id)))


def describe_copies(view: StoreView, copies: Sequence[LocalVolume]) -> str:
    return " and ".join(f"{get_node_name(view, each.node_id)} ({describe_size_and_age(each)})" for each in copies)


def describe_duplicates(view: StoreView, user: str, copies: Sequence[LocalVolume]) -> str:
    return f"{copies[0].name} is on {describe_copies(view, copies)}, so {user} waits unless it already uses one of them"


def format_volume_pin_command(view: StoreView, copies: Sequence[LocalVolume]) -> Remedy:
    """Return the command that pins the first copy that a replica uses, or else the first copy.

    The most recently written copy can be the empty one of a failed update.
    """
    used = list_used_nodes(view, get_volume_key(copies[0].held)) if len(copies) > 1 else set()
    chosen = next((copy for copy in copies if copy.node_id in used), copies[0])
    return swarmctl("volume pin", chosen.name, format_node_reference(view, chosen.node_id))


def suggest_copy_choice(view: StoreView, spec: ServiceSpec, copies: Sequence[LocalVolume]) -> Remedy:
    """Return the commands that make a service run on each copy, starting with those in use last."""
    used = list_used_nodes(view, get_volume_key(copies[0].held), only_started=True)
    choices = []
    for copy in sorted(copies, key=lambda each: each.node_id not in used):
        note = " (in use last)" if copy.node_id in used else ""
        commands = filter(None, (format_volume_pin_command(view, [copy]), format_constraint_removal(view, spec, copy)))
        start = f"to use the copy on {get_node_name(view, copy.node_id)}{note}, run "
        choices.append(suggest(start, join_remedies(" and ", commands)))
    return join_remedies("; ", choices)


def format_constraint_removal(view: StoreView, spec: ServiceSpec, copy: LocalVolume) -> Remedy:
    """Return the command that allows a user's service on a copy's node, or an empty remedy if none is needed."""
    node = view.nodes.get(copy.node_id)
    unmet = [] if node is None or is_system_service(spec) else list_unmet_constraints(node, spec)
    if unmet and get_owner_id(spec):
        return swarmctl("db update", get_data_store_name(spec.annotations), "--constraint", "")
    flags = [arg for text in unmet for arg in ("--constraint-rm", text)]
    return swarmctl("service update", *flags, spec.annotations.name) if flags else NO_REMEDY


def list_used_nodes(view: StoreView, key: VolumeKey, *, only_started: bool = False) -> set[NodeId]:
    """Return the nodes whose copy of a volume some slot has used last."""
    slots: dict[tuple[str, int], list[Task]] = {}
    for service in view.services.values():
        if can_mount_volume(service.spec.task, key):
            for task in view.tasks_of_service(service.id).values():
                if task.slot and (not only_started or may_have_started(task)):
                    slots.setdefault((service.id, task.slot), []).append(task)
    return {node_id for tasks in slots.values() if (node_id := find_last_used_node(view, tasks, key))}


def stale_copy_remedy(view: StoreView, old: LocalVolume) -> Remedy:
    """Return the user's options when only a stale copy of a volume remains."""
    node = format_node_reference(view, old.node_id)
    recovery = get_volume_protection().find_recovery(view, get_volume_key(old.held))
    has_backup = recovery is not None and recovery.has_data
    restore = (
        suggest(". Or restore the newest backup: ", swarmctl("volume restore", old.name)) if has_backup else NO_REMEDY
    )
    if others := [each for each in list_volume_copies(view, get_volume_key(old.held)) if each.id != old.id]:
        return suggest(
            f"compare the copies on {describe_copies(view, [old, *others])}, and pin one, such as with ",
            swarmctl("volume pin", old.name, node),
            ". To start with an empty volume, remove each with ",
            swarmctl("volume rm --node", Placeholder("NODE"), old.name),
            restore,
        )
    return suggest(
        "run ",
        swarmctl("volume pin", old.name, node),
        f" to use this copy ({describe_size_and_age(old)}), or run ",
        swarmctl("volume rm --node", node, old.name),
        " to start with an empty volume",
        restore,
    )


def describe_size_and_age(volume: LocalVolume) -> str:
    """Return a volume's size and age, if its node has reported them."""
    held = volume.held
    verb, at = ("written", held.written_at) if held.written_at else ("created", held.made_at)
    sized = format_size(held.size_bytes) if held.size_bytes else ""
    dated = f"{verb} {datetime.fromtimestamp(at, UTC):%Y-%m-%d}" if at else ""
    return ", ".join(filter(None, (sized, dated))) or "new"
