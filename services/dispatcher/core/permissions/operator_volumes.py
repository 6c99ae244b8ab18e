"""Records the volumes that operators have had a service mount, so that nodes never give it a host volume.

The permission check denies the host volumes that nodes have reported. But a report can be late, and a volume can appear
after the service. The spec doesn't show who wrote it, so an operator's write also stores the names of the service's
volumes. The leader sends those names with each task, and the node rejects the task if one is a host volume there.

The record also shows that an operator may have chosen the service's registry, whose addresses the node then checks. A
service with a registry therefore has a record even if it has no volumes.

Invariants:

- The record is written in the same transaction as the operator's change, and lasts as long as the service.
- An admin's rollback writes the record too, if it may restore an operator's code.
- An admin's change doesn't clear the record, because the service may still run the operator's code. An admin who gives
  the spec itself host access has accepted that, so the record doesn't apply to such a spec.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from swarmbus.dispatcher.core.base.records import RecordKind
from swarmbus.dispatcher.core.base.stack_history import list_stack_releases
from swarmbus.dispatcher.core.permissions.protection import Protection, list_operator_scopes, select_covering_scopes
from swarmbus.dispatcher.core.planning.control_loop import AtomicWriteStep, Key, PlannerView, ReconcilePlan
from swarmbus.kit.model.extensions import OPERATOR_VOLUMES_KIND
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.objects import Extension, Resource, Service, SpecVersion, get_stack_name
from swarmbus.kit.model.releases.records import ReleaseState, decode_releases
from swarmbus.kit.model.security.host_access import task_host_access
from swarmbus.kit.model.security.registry_addresses import may_resolve_locally
from swarmbus.kit.model.storage.local_volumes import has_mounts, list_volume_sources
from swarmbus.kit.model.workloads.one_off_tasks import ONE_OFF_LABEL
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.tables import Table
from swarmbus.kit.state.view import StoreView

OPERATOR_VOLUMES: Final = RecordKind(
    OPERATOR_VOLUMES_KIND, "volumes that operators chose, by service ID", tuple[str, ...]
)
UPGRADE: Final = "upgrade"
"""The key of the record that marks the end of ``migrations/operator_records.py``."""
EXPOSED_PREFIX: Final = "exposed."
"""The start of the keys that belong to ``exposed_volumes.py``."""


def build_operator_record(view: StoreView, service: Service) -> tuple[Extension | Resource, ...]:
    """Return the objects that record an operator's change to a service. Names that no version mounts are dropped."""
    known = OPERATOR_VOLUMES.read(view, service.id) or ()
    names = set(list_volume_sources(service.spec.task))
    is_missing = may_resolve_locally(service.spec.task.container.image) and not OPERATOR_VOLUMES.find(view, service.id)
    if names <= set(known) and not is_missing:
        return ()
    versions = [each.task for each in view.get_spec_versions(service.id).values()]
    if service.previous_spec is not None:
        versions += (service.previous_spec.task,)
    names |= {name for task in versions for name in list_volume_sources(task) if name in known}
    return OPERATOR_VOLUMES.build(view, service.id, tuple(sorted(names)))


def build_restored_record(view: StoreView, service: Service) -> tuple[Extension | Resource, ...]:
    """Return the record for an admin's write of a service, which needs one only as a part of a rollback."""
    puts = build_operator_record(view, service)
    is_restored = puts and _may_restore_operator_spec(view, service)
    return puts if is_restored and not Protection(view).list_privileges(service.spec) else ()


def _may_restore_operator_spec(view: StoreView, service: Service) -> bool:
    """Return whether a service is about to be written by a rollback, with a spec that may be an operator's."""
    records = decode_releases(list_stack_releases(view, get_stack_name(service)))
    active = (each.release for each in records if each.release.state.is_active)
    if not any(each.restores or each.state is ReleaseState.ROLLING_BACK for each in active):
        return False
    # An operator may also have changed a removed service outside of any release.
    is_in_doubt = service.id not in view.services and bool(select_covering_scopes(list_operator_scopes(view), service))
    return is_in_doubt or any(each.author is not None for each in records)


def list_isolated_volumes(view: StoreView, spec: SpecVersion) -> tuple[str, ...]:
    """Return a task's volumes that must not be host volumes. A one-off task also has those of its application."""
    if not has_mounts(spec.task) or task_host_access(spec.task):
        return ()
    ids, names = _list_record_keys(view, spec), list_volume_sources(spec.task)
    return tuple(name for name in names if any(_is_isolated(view, service_id, name) for service_id in ids))


def has_operator_registry(view: StoreView, spec: SpecVersion) -> bool:
    """Return whether a task's node must check the addresses of its image's registry."""
    ids = _list_record_keys(view, spec) if spec.task.driver == "docker" else ()
    is_recorded = any(OPERATOR_VOLUMES.find(view, each) or each not in view.services for each in ids)
    return is_recorded and may_resolve_locally(spec.task.container.image) and not task_host_access(spec.task)


def _list_record_keys(view: StoreView, spec: SpecVersion) -> tuple[ServiceId, ...]:
    original = view.find_service_by_name(spec.annotations.labels.get(ONE_OFF_LABEL, ""))
    return (spec.service_id,) if original is None else (spec.service_id, original.id)


def _is_isolated(view: StoreView, service_id: ServiceId, name: str) -> bool:
    """A record that is unreadable, or was deleted with its service, counts as having every name."""
    if OPERATOR_VOLUMES.find(view, service_id) is None:
        return service_id not in view.services
    names = OPERATOR_VOLUMES.read(view, service_id)
    return names is None or name in names


class OperatorVolumeLoop:
    """Deletes the records of removed services. The work queue has service IDs."""

    name = "operator volumes"
    tables = frozenset({Table.SERVICE})

    def load(self, view: PlannerView) -> list[Key]:
        keys = filter(None, map(OPERATOR_VOLUMES.get_key, view.resources.values()))
        return [key for key in keys if key != UPGRADE and not key.startswith(EXPOSED_PREFIX)]

    def on_store_event(self, view: PlannerView, event: ObjectChangeEvent) -> Iterable[Key]:
        is_removed = isinstance(event.old, Service) and event.new is None
        return (event.object.id,) if is_removed and OPERATOR_VOLUMES.find(view, event.object.id) else ()

    def plan(self, view: PlannerView, keys: Sequence[Key], now: float) -> ReconcilePlan:
        removed = (str(key) for key in keys if ServiceId(str(key)) not in view.services)
        steps = [
            AtomicWriteStep(key=key, removes=(old,)) for key in removed if (old := OPERATOR_VOLUMES.find(view, key))
        ]
        return ReconcilePlan(steps=steps)
