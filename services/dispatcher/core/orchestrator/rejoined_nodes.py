"""The control loop that hands a former node's volumes, labels, and constraints over to its host after a cluster restore.

A restore stores each node of the backup as a *former node* (``Node.backed_up_at``), together with the records of its
volumes. A former node is down, so tasks wait for its pinned volumes as they wait for those of any lost node. Volumes
whose location the backup doesn't have are pinned to the former node ``UNKNOWN_NODE``.

A host gets a new node ID when it joins the restored cluster. The host is recognized by the former ID that
``supervisor leave`` left in its state directory, or else by its hostname. A hostname proves little, because a new host
can take it, so the volume's creation time must then match the backup too.

Invariant: a pin is handed over only to a copy that is known to be the current one. The volume may have been moved or
restored after the backup, so the copy's node must not know of a newer copy, and no other node may have a copy that could
be newer. A host that was down at the time doesn't know that its copy was replaced, so every other host of the backup
must have rejoined too (``local_volumes/restored_hosts.py``). In every other case, the tasks wait for an admin's decision.

The loop's work queue has a single key.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmbus.dispatcher.core.base.rules_part import get_system_task_rules
from swarmbus.dispatcher.core.local_volumes.affinity import (
    build_unknown_node,
    find_tasks_using_volume,
    is_pinning_enabled,
    relocate_volume,
)
from swarmbus.dispatcher.core.local_volumes.pinning import VOLUME_REPORT_S, VolumePinningLoop
from swarmbus.dispatcher.core.local_volumes.restored_hosts import (
    find_hosts_record,
    have_other_hosts_rejoined,
    record_rejoined_hosts,
)
from swarmbus.dispatcher.core.planning.control_loop import AtomicWriteStep, Key, PlannerView, ReconcilePlan
from swarmbus.dispatcher.core.planning.time_slicing import Slices, iter_batches
from swarmbus.dispatcher.core.tasks.lifecycle import with_desired_state
from swarmbus.dispatcher.core.versions.specs import build_spec_version, next_spec_version
from swarmbus.kit.messages.session import ReportVolumes
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.liveness import is_task_active
from swarmbus.kit.model.objects import LocalVolume, Node, Object, Service
from swarmbus.kit.model.spec_edits import replace_task
from swarmbus.kit.model.specs import NodeSpec, ServiceSpec
from swarmbus.kit.model.states import Availability, TaskState
from swarmbus.kit.model.storage.local_volumes import UNKNOWN_NODE, VolumeKey, build_local_volume_id, get_volume_key
from swarmbus.kit.model.workloads.constraints import parse_constraint
from swarmbus.kit.model.workloads.system_tasks import classify_system_task, redeclare_system_task
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.tables import Table

ALL: Final = "all"


class _Host(NamedTuple):
    """The node that a former node's host has joined as."""

    node: Node
    report: ReportVolumes
    has_former_id: bool


class RejoinLoop:
    name = "rejoined nodes"
    tables = frozenset({Table.NODE, Table.LOCAL_VOLUME, Table.RESOURCE})

    def __init__(self, pinning: VolumePinningLoop) -> None:
        self._pinning = pinning
        self._former: dict[NodeId, None] = {}

    def load(self, view: PlannerView) -> Slices[list[Key]]:
        for nodes in iter_batches(view.nodes.values()):
            yield
            self._former.update({node.id: None for node in nodes if node.backed_up_at is not None})
        return [ALL] if self._former or find_hosts_record(view) else []

    def on_store_event(self, view: PlannerView, event: ObjectChangeEvent) -> Iterable[Key]:
        if isinstance(node := event.object, Node) and node.backed_up_at is not None:
            if event.new is None:
                self._former.pop(node.id, None)
                return (ALL,)
            self._former[node.id] = None
        return self.get_keys()

    def get_keys(self) -> tuple[Key, ...]:
        """Return the keys to process after a change to a node, a volume, or a node's volume report."""
        return (ALL,) if self._former else ()

    def plan(self, view: PlannerView, keys: Sequence[Key], now: float) -> Slices[ReconcilePlan]:
        if not self._former:
            record = find_hosts_record(view)
            return ReconcilePlan(steps=[AtomicWriteStep(key=ALL, removes=(record,))] if record else [])
        if self._pinning.is_report_expected(view, now):
            return ReconcilePlan(wakes={ALL: now + VOLUME_REPORT_S})
        former = [view.nodes[node_id] for node_id in self._former]
        found = _find_hosts(view, former, self._pinning.reports)
        hosts = {old: host for old, host in found.items() if _is_report_stored(view, host)}
        if writes := record_rejoined_hosts(view, {old for old, host in hosts.items() if host.has_former_id}):
            return ReconcilePlan(steps=[AtomicWriteStep(key=ALL, puts=writes)], wakes={ALL: now})
        steps = [*self._locate_unknown_volumes(view)]
        for each in former:
            yield
            if each.id in hosts:
                steps += self._hand_over_volumes(view, each, hosts[each.id])
        if not steps:
            # Remove a former node only in a later pass, when nothing refers to it anymore.
            rejoined = {
                old: host
                for old, host in hosts.items()
                if host.has_former_id or not self._pinning.has_last_copy(view, old)
            }
            steps += _update_constraints(view, rejoined)
            if steps:
                return ReconcilePlan(steps=steps, wakes={ALL: now})
            # A new host can take a lost one's hostname. If the former node were removed before the restore has recorded
            # the absent hosts, the lost one would count as rejoined.
            has_pins = any(self._pinning.has_last_copy(view, each) for each in self._former)
            for old, host in hosts.items():
                is_settled = not self._pinning.list_node_volumes(view, old) and (host.has_former_id or not has_pins)
                steps += _hand_over_settings(view.nodes[old], host, removes=is_settled)
        return ReconcilePlan(steps=steps)

    def _hand_over_volumes(self, view: PlannerView, former: Node, host: _Host) -> Iterator[AtomicWriteStep]:
        reported = {get_volume_key(each): each for each in host.report.volumes}
        for record in self._pinning.list_node_volumes(view, former.id):
            key = get_volume_key(record.held)
            held, copy = reported.get(key), view.local_volumes.get(build_local_volume_id(host.node.id, key))
            if key.engine not in host.report.engines or (held is not None and (copy is None or copy.held != held)):
                continue  # The node hasn't listed these volumes, or its report isn't stored yet.
            is_unchanged = held is not None and held.made_at == record.held.made_at
            puts: tuple[Object, ...] = ()
            if record.moved_to and held is None and not host.has_former_id:
                continue  # The host that has the old copy may still join under another hostname.
            # A host that ran an earlier release can't report that its copy is superseded. Unless the backup's mark is
            # carried over, that old copy can pass for the current data.
            if not record.kept:
                moved_to, current = record.moved_to, view.find_pinned_volume(key)
                if current and key in host.report.superseded and copy in self._list_joined_copies(view, key):
                    moved_to = moved_to or current.node_id
                # A different creation time on the same host means that the data was moved back after the backup.
                if moved_to and copy and not copy.kept and (is_unchanged or not host.has_former_id):
                    puts = (replace(copy, moved_to=moved_to),)
            elif not (host.has_former_id or is_unchanged):
                continue
            elif key in host.report.superseded:
                # The volume was pinned elsewhere after the backup. Handing the pin to this host would start the service
                # on its old copy.
                unknown = view.nodes.get(UNKNOWN_NODE) or build_unknown_node(former.backed_up_at or 0.0)
                puts = (unknown, relocate_volume(view, record, UNKNOWN_NODE))
            elif not have_other_hosts_rejoined(view, former.id):
                continue  # The volume may have been restored on one of them while this host was down.
            elif any(each.node_id != host.node.id for each in self._list_candidates(view, key)):
                continue
            else:
                pinned = relocate_volume(view, record, host.node.id)
                puts = (replace(pinned, held=held or record.held, missing=held is None and record.held.made_at > 0),)
            yield AtomicWriteStep(key=ALL, puts=puts, removes=(record,))

    def _locate_unknown_volumes(self, view: PlannerView) -> Iterator[AtomicWriteStep]:
        """Pin a volume of unknown location to its only candidate, if that copy is known to have been in use.

        That requires the whole backup to be restored, and all of its hosts to have rejoined. Otherwise, the
        volume may have moved to one of them after the backup.
        """
        unknown = view.nodes.get(UNKNOWN_NODE)
        if unknown is None or unknown.backed_up_at is None:
            return
        records = self._pinning.list_node_volumes(view, unknown.id)
        is_last = bool(unknown.description.hostname) and have_other_hosts_rejoined(view, UNKNOWN_NODE)
        if not records:
            yield AtomicWriteStep(key=ALL, removes=(unknown,))
        for record in records:
            key = get_volume_key(record.held)
            candidates = self._list_candidates(view, key)
            if not record.kept or (not is_pinning_enabled(view) and unknown.description.hostname):
                yield AtomicWriteStep(key=ALL, removes=(record,))
            elif stale := [each for each in self._list_joined_copies(view, key) if each not in candidates]:
                yield AtomicWriteStep(key=ALL, puts=tuple(replace(each, moved_to=UNKNOWN_NODE) for each in stale))
            elif is_last and len(candidates) == 1 and self._was_in_use(view, candidates[0], unknown.backed_up_at):
                yield AtomicWriteStep(
                    key=ALL, puts=(replace(candidates[0], kept=True, slot=record.slot),), removes=(record,)
                )

    def _was_in_use(self, view: PlannerView, copy: LocalVolume, backed_up_at: float) -> bool:
        """Return whether the earlier cluster wrote to a copy after the backup, or replaced another copy with it."""
        if copy.held.made_at <= backed_up_at:
            return backed_up_at < copy.held.written_at
        reports, key = self._pinning.reports, get_volume_key(copy.held)
        if copy.node_id not in reports or not reports[copy.node_id].former_ids:
            return False
        predates_join = copy.held.made_at < view.nodes[copy.node_id].meta.created_at
        return predates_join and any(key in each.superseded for each in reports.values())

    def _list_joined_copies(self, view: PlannerView, key: VolumeKey) -> list[LocalVolume]:
        """Return the copies on nodes of this cluster, except old ones and those of replicas that aren't pinned."""
        copies = (each for each in self._pinning.list_copies(view, key) if each.node_id not in self._former)
        # An unpinned replica creates its own copy in a restored cluster. If that copy counted, it would block the
        # pinned replica.
        return [
            each for each in copies if not each.moved_to and not any(find_tasks_using_volume(view, each.node_id, key))
        ]

    def _list_candidates(self, view: PlannerView, key: VolumeKey) -> list[LocalVolume]:
        """Return the copies that may have a volume's current data."""
        reports = self._pinning.reports
        return [
            each
            for each in self._list_joined_copies(view, key)
            if each.node_id not in reports or key not in reports[each.node_id].superseded
        ]


def _is_report_stored(view: PlannerView, host: _Host) -> bool:
    """Return whether the store has a host's copies. Until then, another copy could pass for the only one."""
    keys = map(get_volume_key, host.report.volumes)
    return all(build_local_volume_id(host.node.id, key) in view.local_volumes for key in keys)


def _find_hosts(
    view: PlannerView, former: Sequence[Node], reports: Mapping[NodeId, ReportVolumes]
) -> dict[NodeId, _Host]:
    """Return the host of each former node that exactly one node of this cluster matches."""
    by_id: dict[NodeId, list[_Host]] = {}
    by_hostname: dict[str, list[_Host]] = {}
    wanted = {node.id for node in former}
    for node_id, report in reports.items():
        node, former_id = view.nodes[node_id], next((each for each in report.former_ids if each in wanted), None)
        if former_id is not None:
            by_id.setdefault(former_id, []).append(_Host(node, report, has_former_id=True))
        else:
            by_hostname.setdefault(node.description.hostname, []).append(_Host(node, report, has_former_id=False))
    found: dict[NodeId, _Host] = {}
    # A former node gets its hostname in the last part of a restore, after all services that can refer to it.
    for each in (node for node in former if node.description.hostname and node.id != UNKNOWN_NODE):
        hosts = by_id.get(each.id) or by_hostname.pop(each.description.hostname, [])
        if len(hosts) == 1:
            found[each.id] = hosts[0]
    return found


def _hand_over_settings(former: Node, host: _Host, *, removes: bool) -> Iterator[AtomicWriteStep]:
    """Give a host the labels of its former node, once. A host with the former ID also gets the name and availability."""
    old, spec = former.spec, host.node.spec
    annotations = replace(spec.annotations, labels={**old.annotations.labels, **spec.annotations.labels})
    if host.has_former_id:
        annotations = replace(annotations, name=annotations.name or old.annotations.name)
        spec = replace(spec, availability=old.availability) if spec.availability is Availability.ACTIVE else spec
    node = replace(host.node, spec=replace(spec, annotations=annotations))
    puts = () if node == host.node else (node,)
    if removes:
        yield AtomicWriteStep(key=ALL, puts=puts, removes=(former,))
    elif old != NodeSpec():
        yield AtomicWriteStep(key=ALL, puts=(*puts, replace(former, spec=NodeSpec())))


def _update_constraints(view: PlannerView, hosts: Mapping[NodeId, _Host]) -> Iterator[AtomicWriteStep]:
    """Replace former node IDs in placement constraints.

    A user's constraint follows only a host that has the former ID, because the service may depend on files there. A
    backup store also follows a hostname. Its backups then count again only after a run has listed them.
    """
    if not hosts:
        return
    verified = {old: host.node.id for old, host in hosts.items() if host.has_former_id}
    for service in view.services.values():
        kind, ids = classify_system_task(service.spec), verified
        data_node_id = None if kind is None else kind.data_node_id
        emptied: list[Service] = []
        if data_node_id is not None and data_node_id in hosts and data_node_id not in verified:
            ids = {data_node_id: hosts[data_node_id].node.id}
            emptied = list(get_system_task_rules(service).follow_unverified_host(view, service))
        if writes := _replace_node_ids(view, service, ids):
            yield AtomicWriteStep(key=ALL, puts=(*emptied, *writes))


def _replace_node_ids(view: PlannerView, service: Service, ids: Mapping[NodeId, NodeId]) -> tuple[Object, ...]:
    """Return the writes that change node IDs in a service's constraints, and replace its unassigned tasks."""
    fresh, version = service, next_spec_version(view, service)
    if service.previous_spec and (spec := _with_node_ids(service.previous_spec, ids)) != service.previous_spec:
        fresh = replace(fresh, previous_spec=spec, previous_spec_version=version)
    if (spec := _with_node_ids(service.spec, ids)) == service.spec:
        return () if fresh is service else (fresh,)
    fresh = replace(fresh, spec=spec, spec_version=version + 1)
    tasks = view.tasks_of_service(service.id).values()
    waiting = (task for task in tasks if is_task_active(task) and task.status.state < TaskState.ASSIGNED)
    return fresh, build_spec_version(fresh), *(with_desired_state(task, TaskState.REMOVE) for task in waiting)


def _with_node_ids(spec: ServiceSpec, ids: Mapping[NodeId, NodeId]) -> ServiceSpec:
    def translate(text: str) -> str:
        constraint = parse_constraint(text)
        new = ids.get(NodeId(constraint.value)) if constraint.key.lower() == "node.id" else None
        return text if new is None else text.replace(constraint.value, new)

    placement = spec.task.placement
    placement = replace(placement, constraints=tuple(map(translate, placement.constraints)))
    return redeclare_system_task(spec, replace_task(spec, placement=placement))
