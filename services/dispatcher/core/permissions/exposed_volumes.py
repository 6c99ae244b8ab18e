"""Finds the volumes that an operator could have written to, so that data doesn't cross between operators and admins.

A protected service must not get such a volume: a file on it can be code that the service loads, or a symbolic link to
one of its secrets. An operator gets no other unused volume, because it can have a protected service's data.

Invariant: a volume is exposed from the time that a service which an operator can change mounts it, until it is deleted
or a protected service mounts it. A record for each volume lets that outlast the service and the operator.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from swarmbus.dispatcher.core.permissions.operator_volumes import EXPOSED_PREFIX, OPERATOR_VOLUMES
from swarmbus.dispatcher.core.permissions.protection import Protection, list_operator_scopes, select_covering_scopes
from swarmbus.dispatcher.core.permissions.volume_owners import hash_volume_name, plan_owner_records
from swarmbus.dispatcher.core.planning.control_loop import AtomicWriteStep, Key, PlannerView, ReconcilePlan
from swarmbus.kit.messages.deployments import ExposedVolume
from swarmbus.kit.model.objects import LocalVolume, Service
from swarmbus.kit.model.security.claims import Claims, MountedVolumes
from swarmbus.kit.model.security.users import is_user_resource
from swarmbus.kit.model.storage.local_volumes import VolumeKey, get_volume_key, has_mounts, list_volume_sources
from swarmbus.kit.model.workloads.system_tasks import classify_system_task
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.tables import Table
from swarmbus.kit.state.view import StoreView


def _read_exposed_names(view: StoreView) -> set[str]:
    keys = (key for key in map(OPERATOR_VOLUMES.get_key, view.resources.values()) if key.startswith(EXPOSED_PREFIX))
    return {*(OPERATOR_VOLUMES.read(view, key) or ()) for key in keys}


def list_unexposed_leftovers(view: StoreView) -> list[VolumeKey]:
    """Return the volumes that no service mounts, and that no operator could have used before."""
    exposed = _read_exposed_names(view)
    mounted = MountedVolumes(Claims(each.spec) for each in view.services.values())
    keys = {get_volume_key(each.held) for each in view.local_volumes.values() if each.name not in exposed}
    return sorted((key for key in keys if not mounted.may_include(key.name)), key=lambda key: (key.name, key.engine))


class VolumeExposure:
    """The exposure of the local volumes at one time, by name. It doesn't keep the view."""

    def __init__(self, view: StoreView) -> None:
        self._scopes = list_operator_scopes(view)
        self.recorded = _read_exposed_names(view)
        self.existing = {each.name for each in view.local_volumes.values()}
        self.exposed: set[str] = set()
        self._unprotected: set[str] = set()
        if not (self._scopes or self.recorded):
            return
        protection = Protection(view)
        mounted = {
            *list_volume_sources(each.spec.task)
            for each in view.services.values()
            if select_covering_scopes(self._scopes, each) and not protection.get_reason("service", each.name)
        }
        # A system task only copies a volume, so it doesn't show that an admin trusts the files.
        trusted = MountedVolumes(Claims(x.spec) for x in protection.services if classify_system_task(x.spec) is None)
        self._unprotected = {name for name in self.existing | mounted if not trusted.may_include(name)}
        self.exposed = self._unprotected & (self.recorded | mounted)

    def find_gained(self, after: StoreView, services: Iterable[str]) -> Iterator[ExposedVolume]:
        """Yield the volumes that the named services must not trust, in the state after their deployment."""
        if not self._unprotected:
            return
        protection = Protection(after)
        for service in filter(None, map(after.find_service_by_name, services)):
            if privilege := protection.get_reason("service", service.name):
                names = self._unprotected if select_covering_scopes(self._scopes, service) else self.exposed
                for name in sorted(filter(MountedVolumes([Claims(service.spec)]).may_include, names)):
                    yield ExposedVolume(
                        name=name, service=service.name, privilege=privilege, is_known=name in self.exposed
                    )


class ExposedVolumeLoop:
    """Maintains the records of the exposed volumes and their owners. The work queue has one key."""

    name = "exposed volumes"
    tables = frozenset({Table.SERVICE, Table.LOCAL_VOLUME, Table.RESOURCE})

    def load(self, view: PlannerView) -> list[Key]:
        return [EXPOSED_PREFIX]

    def on_store_event(self, view: PlannerView, event: ObjectChangeEvent) -> Iterable[Key]:
        if isinstance(event.object, Service):
            is_relevant = has_mounts(event.object.spec.task)
        elif isinstance(event.object, LocalVolume):
            is_relevant = event.old is None or event.new is None
        else:
            is_relevant = is_user_resource(event.object)
        return (EXPOSED_PREFIX,) if is_relevant else ()

    def plan(self, view: PlannerView, keys: Sequence[Key], now: float) -> ReconcilePlan:
        found, steps = VolumeExposure(view), []
        for name in sorted(found.recorded ^ (found.exposed & found.existing)):
            key = EXPOSED_PREFIX + hash_volume_name(name)
            if old := OPERATOR_VOLUMES.find(view, key):
                steps.append(AtomicWriteStep(key=EXPOSED_PREFIX, removes=(old,)))
            else:
                steps.append(AtomicWriteStep(key=EXPOSED_PREFIX, puts=OPERATOR_VOLUMES.build(view, key, (name,))))
        steps += plan_owner_records(view, EXPOSED_PREFIX, found.exposed & found.existing)
        return ReconcilePlan(steps=steps)
