"""Replaces a member of a highly available database whose node has been down for a long time.

The loop pins the member's volume to a spare node that has no copy of it, as ``volume pin --force`` does. The core then
starts the slot there, and the member clones the primary.

Invariants:

- Nothing changes unless the two other members run, and one of them holds the lease. Otherwise, the absent member may
  have commits that no other member has.
- No data is deleted. The former copy is marked as old, so no task uses it, and an issue reports it if its node returns.
- An operator can choose the volumes of a definition, so a volume counts only if the slot really uses it, and no other service can.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from msgspec.structs import replace

from swarmbus.dispatcher.core.health.placement import PlacementAnalyzer
from swarmbus.dispatcher.core.leases.stored import find_lease_holder
from swarmbus.dispatcher.core.local_volumes.affinity import get_or_build_copy, is_pinning_enabled
from swarmbus.dispatcher.core.local_volumes.pinning import VolumePinningLoop
from swarmbus.dispatcher.core.planning.control_loop import AtomicWriteStep, Key, PlannerView, ReconcilePlan
from swarmbus.dispatcher.core.scheduler.site_avoidance import list_avoided_nodes
from swarmbus.dispatcher.core.tasks.lifecycle import has_run
from swarmbus.features.databases.core import definitions, stored
from swarmbus.features.databases.records import MEMBERS, Database
from swarmbus.kit.model.data_mounts import list_slot_volume_mounts
from swarmbus.kit.model.ids import NodeId, ServiceId
from swarmbus.kit.model.liveness import is_node_ready, is_task_active, is_task_running
from swarmbus.kit.model.objects import LocalVolume, Service, SpecVersion, Task
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.states import NodeState
from swarmbus.kit.model.storage.local_volumes import VolumeKey, can_mount_volume, get_volume_key
from swarmbus.kit.model.workloads.leases import get_lease_scope
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.tables import Table
from swarmbus.kit.state.view import StoreView, get_task_node

REPLACE_AFTER_S: Final = 600.0
RETRY_S: Final = 30.0
"""The interval at which a replacement that is due is tried again, because almost any change can make it possible."""


class MemberReplacementLoop:
    """The work queue has the IDs of services."""

    name = "database members"
    tables = frozenset({Table.SERVICE, Table.NODE, Table.LOCAL_VOLUME})

    def __init__(self, pinning: VolumePinningLoop) -> None:
        self._pinning = pinning
        self._volumes: dict[ServiceId, tuple[str, ...]] = {}
        """The members' volumes of each highly available database, by slot."""

    def load(self, view: PlannerView) -> list[Key]:
        for service in view.services.values():
            self._index(view, service)
        return [*sorted(self._volumes)]

    def on_store_event(self, view: PlannerView, event: ObjectChangeEvent) -> Iterable[Key]:
        obj = event.object
        if isinstance(obj, Service):
            self._volumes.pop(obj.id, None)
            return (obj.id,) if event.new is not None and self._index(view, obj) else ()
        if isinstance(obj, LocalVolume):
            return sorted(each for each, names in self._volumes.items() if obj.name in names)
        node = view.nodes.get(NodeId(obj.id))
        return sorted(self._volumes) if node is not None and node.status.state is NodeState.DOWN else ()

    def _index(self, view: StoreView, service: Service) -> bool:
        database = stored.read_database(view, service)
        if database is not None and database.instance.generation and not database.is_stopped:
            self._volumes[service.id] = definitions.list_member_volumes(database.instance)
        return service.id in self._volumes

    def plan(self, view: PlannerView, keys: Sequence[Key], now: float) -> ReconcilePlan:
        steps: list[AtomicWriteStep] = []
        wakes: dict[Key, float] = {}
        for server in filter(None, (view.services.get(ServiceId(str(key))) for key in keys)):
            for slot, name in enumerate(self._volumes.get(server.id, ()), 1):
                key = VolumeKey(engine="", name=name)
                due_at = _find_due_time(view, self._pinning.list_copies(view, key), now)
                if due_at is None:
                    continue
                if due_at <= now and (puts := tuple(self._plan_slot(view, server, slot, key))):
                    steps.append(AtomicWriteStep(key=server.id, puts=puts))
                wake_at = due_at if due_at > now else now + RETRY_S
                wakes[server.id] = min(wake_at, wakes.get(server.id, wake_at))
        return ReconcilePlan(steps=steps, wakes=wakes)

    def _plan_slot(self, view: PlannerView, server: Service, slot: int, key: VolumeKey) -> Iterator[LocalVolume]:
        copies, pinned = self._pinning.list_copies(view, key), view.find_pinned_volume(key)
        if not (is_pinning_enabled(view) and is_dispensable(view, server, slot)):
            return
        if any(each.move for each in copies) or not _is_own_volume(view, server, slot, key, pinned):
            return
        if pinned is not None and not _is_down(view, pinned.node_id):
            # A host that was removed can join again with its data, which the core would offer as an alternative.
            if any(each.node_id == pinned.node_id for each in _list_running(view, server, slot)):
                yield from (replace(each, moved_to=pinned.node_id) for each in copies if _is_unmarked(each))
            return
        tasks = view.get_slot_tasks(server.id, slot)
        if pinned is None and any(is_task_active(each) and each.node_id in view.nodes for each in tasks):
            return  # The core is about to pin the volume that this task creates.
        if (spare := self._find_spare_node(view, server, copies)) is not None:
            yield from (replace(x, kept=False, moved_to=spare) for x in copies if x.moved_to is None)
            yield replace(get_or_build_copy(view, spare, key), kept=True, is_chosen=True)

    def _find_spare_node(self, view: PlannerView, server: Service, copies: Sequence[LocalVolume]) -> NodeId | None:
        """Return a node that the scheduler accepts, and that is known to have no copy of the volume."""
        pinned = (stored.find_volume(view, each) for each in self._volumes[server.id])
        taken = {each.node_id for each in (*copies, *pinned) if each is not None}
        taken.update(list_avoided_nodes(view, server.id, server.spec_version))
        free = [each for each in view.nodes if each not in taken and self._pinning.has_report_from(each)]
        placements = PlacementAnalyzer(view)
        for node_id in sorted(free, key=lambda each: (len(view.tasks_of_node(each)), each)):
            if (found := placements.analyze_next_task(server, node_id)) is not None and found.eligible_count:
                return node_id
        return None


def _find_due_time(view: StoreView, copies: Sequence[LocalVolume], now: float) -> float | None:
    """Return when the copies of a member's volume may need a change, or None if they need none."""
    pinned = next((each for each in copies if each.kept), None)
    if pinned is None:
        # The volume was abandoned, and the core makes the slot wait because of an earlier member's copy.
        return now if copies and not any(map(_is_unmarked, copies)) else None
    if _is_down(view, pinned.node_id):
        return view.nodes[pinned.node_id].status.since + REPLACE_AFTER_S
    return now if any(map(_is_unmarked, copies)) else None


def _is_unmarked(copy: LocalVolume) -> bool:
    return not copy.kept and copy.moved_to is None


def _is_down(view: StoreView, node_id: NodeId) -> bool:
    """A node from a cluster backup doesn't count, because its time is that of the backup."""
    node = view.nodes.get(node_id)
    return node is not None and node.status.state is NodeState.DOWN and node.backed_up_at is None


def is_dispensable(view: StoreView, server: Service, slot: int) -> bool:
    """Return whether the two other members run, and one of them holds the lease."""
    others = [_list_running(view, server, each) for each in range(1, MEMBERS + 1) if each != slot]
    record = stored.read_record(view, server)
    is_settled = record is not None and record.status.origin is None and not record.status.is_removing
    return is_settled and all(others) and has_other_primary(view, server, slot)


def is_serving(view: StoreView, server: Service) -> bool:
    """Return whether a single server, or a primary, runs on a ready node."""
    is_replicated = bool(get_lease_scope(server.spec.task))
    slots = {each.slot for each in view.tasks_of_service(server.id).values()}
    return has_other_primary(view, server, 0) if is_replicated else any(_list_running(view, server, x) for x in slots)


def has_other_primary(view: StoreView, server: Service, slot: int) -> bool:
    holder = find_lease_holder(view, server)
    return holder is not None and holder.slot != slot and holder in _list_running(view, server, holder.slot)


def _list_running(view: StoreView, server: Service, slot: int) -> list[Task]:
    """Return a slot's tasks of the current generation that have passed their health check, on ready nodes."""
    found = []
    for task in view.tasks_of_service(server.id).values():
        node = get_task_node(view, task)
        template = view.spec(server.id, task.spec_version)
        if task.slot != slot or node is None or template is None or not is_node_ready(node):
            continue
        if is_task_running(task) and get_lease_scope(template.task) == get_lease_scope(server.spec.task):
            found.append(task)
    return found


def _writes_volume(template: ServiceSpec | SpecVersion, server: Service, slot: int, key: VolumeKey) -> bool:
    mounts = list_slot_volume_mounts(template, server.id, slot)
    return any(each.key == key and not (each.mount.read_only or each.mount.subpath) for each in mounts)


def _is_own_volume(view: StoreView, server: Service, slot: int, key: VolumeKey, pinned: LocalVolume | None) -> bool:
    if not _writes_volume(server.spec, server, slot, key):
        return False
    for other in view.services.values():
        templates = (other.spec.task, *(each.task for each in view.get_spec_versions(other.id).values()))
        if other.id != server.id and any(can_mount_volume(each, key) for each in templates):
            return False
    database = stored.read_database(view, server)
    # Only an admin can write an unconfined server. An operator could mount older data whose node is already down.
    if pinned is None or (database and not database.is_confined) or pinned.meta.created_at >= server.meta.created_at:
        return True
    tasks = (x for x in view.tasks_of_node(pinned.node_id).values() if x.service_id == server.id and has_run(x))
    used = ((task.slot, view.spec(server.id, task.spec_version)) for task in tasks)
    return any(template is not None and _writes_volume(template, server, each, key) for each, template in used)


def list_old_copies(view: StoreView, database: Database) -> list[LocalVolume]:
    keys = {VolumeKey(engine="", name=each) for each in definitions.list_member_volumes(database.instance)}
    found = (x for x in view.local_volumes.values() if x.moved_to is not None and get_volume_key(x.held) in keys)
    return sorted((each for each in found if each.held.made_at), key=lambda each: each.id)
