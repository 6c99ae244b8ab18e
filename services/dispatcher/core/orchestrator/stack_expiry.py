"""Removes the objects of a stack when its TTL expires. See ``kit/model/workloads/stack_expiry.py``.

A stack's expiry time is stored in a config, called its expiry record. The objects that expire with the stack have a
label that marks them. The loop's work queue is keyed by the IDs of the expiry records.

The removal order is: services; then networks, secrets, and configs; then local volumes, which their nodes remove; and
finally the expiry record.

Invariants:

- Only labeled objects are removed. A retained service without the label remains, and the rest of its stack expires.
- If a stack has an unlabeled service, it was redeployed without a TTL, so only its expiry record is removed. That
  happens immediately, so that a user who later removes the services keeps their volumes.
- Each removal also updates the expiry record. If a user changed the expiry time in the meantime, the transaction
  conflicts and removes nothing.
- A volume is retained if it existed before the stack, or if any remaining service could mount it.
- An application's variables are removed only after its last volume and retained service, so they can outlast it.
- One wrong clock can't expire a stack, because the expiry time must have passed on most nodes.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from msgspec.structs import replace

from swarmbus.dispatcher.core.local_volumes.affinity import find_tasks_using_volume
from swarmbus.dispatcher.core.planning.control_loop import AtomicWriteStep, Key, PlannerView, ReconcilePlan
from swarmbus.dispatcher.core.versions.specs import iter_secret_and_config_ids
from swarmbus.kit.model.apps.stored import get_app_name
from swarmbus.kit.model.ids import ConfigId, NodeId
from swarmbus.kit.model.networking.port_policies import get_error_page_config_names, get_port_secret_names
from swarmbus.kit.model.objects import Config, LocalVolume, Network, Node, Object, Resource, Secret, Service
from swarmbus.kit.model.ownership import list_released_owners
from swarmbus.kit.model.retained_objects import outlives_stack
from swarmbus.kit.model.spec_edits import replace_labels
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.states import TaskState
from swarmbus.kit.model.storage.local_volumes import can_mount_volume, get_volume_key
from swarmbus.kit.model.workloads.stack_expiry import LEFT, StackEnd, expires_with_stack, parse_expiry_record
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.tables import Table
from swarmbus.migrations.app_records import get_config_revision

REMOVED_MAX: Final = 100
"""The maximum number of objects to remove in one transaction. The rest are removed in later transactions."""
CLOCK_RECHECK_S: Final = 5.0
"""The delay before the nodes' clocks are checked again."""
VOLUME_REMOVAL_RETRY_S: Final = 300.0
"""The delay before repeating a removal request to a node that still has the volume."""
VOLUME_REPORT_S: Final = 60.0
"""How long to wait for nodes to report the volumes of terminated tasks."""
CLOCK_SKEW_S: Final = 60.0
"""The tolerated clock skew. A volume counts as older than its stack only if it is older by more than this."""


class StackExpiryLoop:
    name = "stack's end"
    tables = frozenset(
        {
            Table.SERVICE,
            Table.SPEC,
            Table.NETWORK,
            Table.SECRET,
            Table.CONFIG,
            Table.RESOURCE,
            Table.LOCAL_VOLUME,
            Table.NODE,
        }
    )

    def __init__(self) -> None:
        self._clock_offsets: dict[NodeId, float] = {}
        """The number of seconds that each node's clock is ahead of the leader's."""
        self._expiring: dict[str, None] = {}
        """The IDs of the expiry records of the stacks that are being removed."""
        self._volumes_to_remove: dict[str, LocalVolume] = {}
        self._records: dict[str, str] = {}
        """The ID of each stack's expiry record. An entry may refer to a record that has since been deleted."""

    def load(self, view: PlannerView) -> list[Key]:
        found = {each.id: expiry for each in view.configs.values() if (expiry := parse_expiry_record(each)) is not None}
        self._records = {expiry.stack: record_id for record_id, expiry in found.items() if not expiry.group}
        return list(found)

    def record_node_clock_offset(self, node_id: NodeId, ahead_s: float) -> None:
        """Record how many seconds a node's clock is ahead."""
        self._clock_offsets[node_id] = ahead_s

    def take_volumes_to_remove(self) -> Iterable[LocalVolume]:
        """Return and clear the volumes that nodes should now remove."""
        volumes, self._volumes_to_remove = self._volumes_to_remove, {}
        return volumes.values()

    def on_store_event(self, view: PlannerView, event: ObjectChangeEvent) -> Iterable[Key]:
        """Return the IDs of the expiry records to process after a store change.

        A record is processed when it changes, or when an unlabeled service appears in its stack. While a stack is being
        removed, its record is also processed after every deletion, including that of a terminated task's template, and
        after every change to a node or local volume.
        """
        obj = event.object
        if isinstance(obj, Config) and (expiry := parse_expiry_record(obj)) is not None:
            if not expiry.group:
                self._records[expiry.stack] = obj.id
            return (obj.id,)
        if isinstance(obj, Service) and event.new is not None:
            stack = _get_labels(obj).get(STACK_LABEL, "")
            return (
                (self._records[stack],)
                if stack in self._records and not expires_with_stack(_get_labels(obj), stack)
                else ()
            )
        return tuple(self._expiring) if event.new is None or isinstance(obj, Node | LocalVolume) else ()

    def plan(self, view: PlannerView, keys: Sequence[Key], now: float) -> ReconcilePlan:
        steps: list[AtomicWriteStep] = []
        wakes: dict[Key, float] = {}
        for key in keys:
            record = view.configs.get(ConfigId(str(key)))
            expiry = None if record is None else parse_expiry_record(record)
            self._expiring.pop(str(key), None)
            if record is None or expiry is None:
                continue
            if not all(expiry.includes(_get_labels(each)) for each in _find_stack_services(view, expiry)):
                steps.append(AtomicWriteStep(key=record.id, removes=(record,)))
            elif now < expiry.at:
                wakes[key] = expiry.at
            elif not self._has_expired(view, expiry, now):
                wakes[key] = now + CLOCK_RECHECK_S
            else:
                self._expiring[record.id] = None
                reports_due_at = record.meta.updated_at + VOLUME_REPORT_S if expiry.volumes else now
                steps += self._plan_next_removal(view, record, expiry, has_reports=now >= reports_due_at)
                wakes[key] = reports_due_at if now < reports_due_at else now + VOLUME_REMOVAL_RETRY_S
        return ReconcilePlan(steps=steps, wakes=wakes)

    def _has_expired(self, view: PlannerView, expiry: StackEnd, now: float) -> bool:
        """Return whether a stack has expired according to most nodes' clocks.

        Returns False if no node has reported its clock yet.
        """
        ahead = [seconds for node_id, seconds in self._clock_offsets.items() if node_id in view.nodes]
        return bool(ahead) and now + sorted(ahead)[(len(ahead) - 1) // 2] >= expiry.at  # the low median

    def _plan_next_removal(
        self, view: PlannerView, record: Config, expiry: StackEnd, *, has_reports: bool
    ) -> Iterator[AtomicWriteStep]:
        """Yield the next removal step. The remaining objects are checked again after it is committed."""
        services = _find_stack_services(view, expiry)
        found: list[Object] = [*services] or list(_find_unused_stack_objects(view, record, expiry))
        if found:
            step = _build_removal_step(record, found, "services" if services else "networks, secrets and configs")
            owner_ids = list_released_owners(view.services.values(), services[:REMOVED_MAX])
            yield replace(step, removes=(*step.removes, *filter(None, map(view.resources.get, owner_ids))))
            return
        volumes = [each for each in view.local_volumes.values() if _expires_with_stack(view, record, expiry, each)]
        idle = [each for each in volumes if not _is_volume_in_use(view, each)]
        self._volumes_to_remove.update({each.id: each for each in idle if each.held.made_at and not each.missing})
        if not has_reports:
            return
        if never_created := [each for each in idle if not each.held.made_at]:
            yield _build_removal_step(record, never_created, "volumes")
        elif not volumes:
            yield AtomicWriteStep(key=record.id, removes=(record,))


def _find_stack_services(view: PlannerView, expiry: StackEnd) -> list[Service]:
    if expiry.group:
        return [each for each in view.services.values() if expiry.includes(_get_labels(each))]
    own = (each for each in view.services.values() if _get_labels(each).get(STACK_LABEL) == expiry.stack)
    return [each for each in own if not outlives_stack(each.spec.annotations)]


def _build_removal_step(record: Config, found: Sequence[Object], object_types: str) -> AtomicWriteStep:
    labels = {**record.spec.annotations.labels, LEFT: f"{len(found)} {object_types}"}
    spec = replace_labels(record.spec, labels)
    return AtomicWriteStep(key=record.id, puts=(replace(record, spec=spec),), removes=tuple(found[:REMOVED_MAX]))


def _get_labels(obj: Service | Network | Secret | Config) -> dict[str, str]:
    return obj.spec.annotations.labels


def _find_unused_stack_objects(
    view: PlannerView, record: Config, expiry: StackEnd
) -> Iterator[Network | Secret | Config | Resource]:
    """Yield the remaining objects of a stack that has no services, except those that are still in use."""
    specs = list(_iter_current_and_previous_specs(view))
    networks = {use.target for spec in specs for use in spec.task.networks}
    payloads = {*iter_secret_and_config_ids(spec.task.container) for spec in specs}
    payloads |= {secret.secret_id for volume in view.volumes.values() for secret in volume.spec.secrets}
    port_secrets = {*get_port_secret_names(spec) for spec in specs}
    error_pages = {*get_error_page_config_names(spec) for spec in specs}
    for network in view.networks.values():
        if expiry.includes(_get_labels(network)) and network.id not in networks:
            yield network
    for secret in view.secrets.values():
        if (
            expiry.includes(_get_labels(secret))
            and secret.id not in payloads
            and secret.name.lower() not in port_secrets
        ):
            yield secret
    for config in view.configs.values():
        if (
            config.id != record.id
            and expiry.includes(_get_labels(config))
            and config.id not in payloads
            and config.name.lower() not in error_pages
            and not (get_config_revision(config) and _has_data(view, expiry.stack))
        ):
            yield config
    if not expiry.group and not _has_data(view, expiry.stack):
        yield from (app for app in view.resources.values() if get_app_name(app) == expiry.stack)


def _has_data(view: PlannerView, stack: str) -> bool:
    has_service = any(_get_labels(each).get(STACK_LABEL) == stack for each in view.services.values())
    return has_service or any(each.name.startswith(f"{stack}_") for each in view.local_volumes.values())


def _iter_current_and_previous_specs(view: PlannerView) -> Iterator[ServiceSpec]:
    """Yield the current and previous specs of all services."""
    for service in view.services.values():
        yield service.spec
        if service.previous_spec is not None:
            yield service.previous_spec


def is_older_than_stack(volume: LocalVolume, record: Config) -> bool:
    return 0.0 < volume.held.made_at < record.meta.created_at - CLOCK_SKEW_S


def _expires_with_stack(view: PlannerView, record: Config, expiry: StackEnd, volume: LocalVolume) -> bool:
    """Return whether a volume should be removed with a stack whose services have been removed."""
    if not expiry.includes_volume(get_volume_key(volume.held)) or is_older_than_stack(volume, record):
        return False
    return not any(
        can_mount_volume(spec.task, get_volume_key(volume.held)) for spec in _iter_current_and_previous_specs(view)
    )


def _is_volume_in_use(view: PlannerView, volume: LocalVolume) -> bool:
    """Return whether a task still mounts a volume, or the volume is being moved."""
    if volume.node_id not in view.nodes or volume.move is not None:
        return True
    users = find_tasks_using_volume(view, volume.node_id, get_volume_key(volume.held))
    return any(task.status.state >= TaskState.ASSIGNED for task, _ in users)
