"""Unpublishes the ports that bypass the access controls of their target, and on which gateways can't enforce them.

The leader rejects such a port, but versions up to 0.5.0 stored it, and their backups can restore it.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from swarmbus.dispatcher.core.planning.control_loop import AtomicWriteStep, Key, PlannerView, ReconcilePlan
from swarmbus.dispatcher.core.versions.specs import build_spec_version, next_spec_version
from swarmbus.kit.model.ids import ServiceId
from swarmbus.kit.model.networking.ingress import LABELS
from swarmbus.kit.model.networking.port_coverage import UNPUBLISHED_LABEL, find_uncovered_ports, format_port_numbers
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.tables import Table


class UncoveredPortLoop:
    """The work queue has the IDs of services with several ports."""

    name = "uncovered-ports"
    tables = frozenset({Table.SERVICE})

    def load(self, view: PlannerView) -> list[Key]:
        return [each.id for each in view.services.values() if each.spec.endpoint.ports[1:]]

    def on_store_event(self, view: PlannerView, event: ObjectChangeEvent) -> Iterable[Key]:
        return (event.new.id,) if isinstance(event.new, Service) and event.new.spec.endpoint.ports[1:] else ()

    def plan(self, view: PlannerView, keys: Sequence[Key], now: float) -> ReconcilePlan:
        steps = []
        for service in filter(None, (view.services.get(ServiceId(str(key))) for key in keys)):
            if uncovered := dict(find_uncovered_ports(service.spec)):
                spec = _without_ports(service.spec, uncovered.keys())
                closed = replace(service, spec=spec, spec_version=next_spec_version(view, service), update_status=None)
                steps.append(AtomicWriteStep(key=service.id, puts=(closed, build_spec_version(closed))))
        return ReconcilePlan(steps=steps)


def _without_ports(spec: ServiceSpec, indexes: Iterable[int]) -> ServiceSpec:
    removed = set(indexes)
    ports = tuple(port for index, port in enumerate(spec.endpoint.ports) if index not in removed)
    unused = {port.name for port in spec.endpoint.ports} - {port.name for port in ports}
    prefixes = tuple(f"{LABELS}{name}." for name in unused)
    labels = {key: value for key, value in spec.annotations.labels.items() if not key.startswith(prefixes)}
    labels[UNPUBLISHED_LABEL] = " ".join(format_port_numbers(spec.endpoint.ports[index]) for index in sorted(removed))
    annotations = replace(spec.annotations, labels=labels)
    return replace(spec, annotations=annotations, endpoint=replace(spec.endpoint, ports=ports))
