"""Records the hostnames that only a system service may serve, such as the published dashboard's.

Browsers trust such a hostname with their tokens, even after the service is removed or moves to another name.

Invariants:

- A hostname remains reserved for admins until an admin removes its record.
- All sessions end in the write that records that a hostname is no longer served on a port, because browsers still
  send their tokens there.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from swarmbus.dispatcher.core.base.records import RecordKind
from swarmbus.dispatcher.core.permissions.sign_ins import end_all_sessions
from swarmbus.dispatcher.core.planning.control_loop import AtomicWriteStep, Key, PlannerView, ReconcilePlan
from swarmbus.kit.model.extensions import HOSTNAMES_KIND
from swarmbus.kit.model.networking.exclusive_hostnames import WEB_PORTS
from swarmbus.kit.model.networking.ingress import ANY, get_routed_hostnames
from swarmbus.kit.model.networking.served_ports import list_served_ports
from swarmbus.kit.model.objects import Object, Service
from swarmbus.kit.model.value import Value
from swarmbus.kit.model.workloads.system_tasks import classify_system_task
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.tables import Table
from swarmbus.kit.state.view import StoreView


class Reservation(Value):
    is_served: bool = False
    ports: tuple[int, ...] = ()
    """The ports that serve the hostname."""
    former_ports: tuple[int, ...] = ()


RESERVATIONS: Final = RecordKind(HOSTNAMES_KIND, "hostnames that only admins can route", Reservation)


def list_reserved_hostnames(view: StoreView) -> list[str]:
    return [*filter(None, map(RESERVATIONS.get_key, view.resources.values()))]


def read_reserved_ports(view: StoreView) -> dict[str, frozenset[int]]:
    """Return the ports on which a service could impersonate each reserved hostname, or get a certificate for it."""
    records = {host: RESERVATIONS.read(view, host) or Reservation() for host in list_reserved_hostnames(view)}
    return {host: frozenset((*WEB_PORTS, *each.ports, *each.former_ports)) - {0} for host, each in records.items()}


def _list_origins(item: Object | None) -> set[tuple[str, int]]:
    """Return a service's exclusive hostnames with their ports, except for the port that only redirects."""
    if not isinstance(item, Service) or not (kind := classify_system_task(item.spec)):
        return set()
    ports = list_served_ports(item.spec) if kind.HAS_EXCLUSIVE_HOSTNAMES else ()
    own = (port for port in ports if port.target_port)
    return {(host, port.published_port) for port in own for host in get_routed_hostnames(port.ingress) - {ANY}}


def _list_served_origins(view: StoreView) -> set[tuple[str, int]]:
    return {*_list_origins(each) for each in view.services.values()}


class ReservedHostnamesLoop:
    """Keeps the records current. The work queue has hostnames."""

    name = "reserved-hostnames"
    tables = frozenset({Table.SERVICE, Table.RESOURCE})

    def load(self, view: PlannerView) -> list[Key]:
        return [*sorted({*dict(_list_served_origins(view)), *list_reserved_hostnames(view)})]

    def on_store_event(self, view: PlannerView, event: ObjectChangeEvent) -> Iterable[Key]:
        if host := RESERVATIONS.get_key(event.object):
            return (host,)
        return sorted({host for host, _ in _list_origins(event.object) | _list_origins(event.old)})

    def plan(self, view: PlannerView, keys: Sequence[Key], now: float) -> ReconcilePlan:
        served = _list_served_origins(view)
        for index, host in enumerate(map(str, keys)):
            old = RESERVATIONS.read(view, host) or Reservation()
            ports = {number for name, number in served if name == host}
            former = tuple(sorted({*old.ports, *old.former_ports} - ports))
            wanted = Reservation(is_served=bool(ports), ports=tuple(sorted(ports)), former_ports=former)
            if wanted != old:
                ended = () if ports and ports.issuperset(old.ports) else end_all_sessions(view)
                step = AtomicWriteStep(key=host, puts=(*RESERVATIONS.build(view, host, wanted), *ended))
                # The next step could write the same objects, so it needs a view that includes this one.
                return ReconcilePlan(steps=[step], wakes=dict.fromkeys(keys[index + 1 :], now))
        return ReconcilePlan()
