"""Writes the records of operators' volumes for a store from before 0.5.0, which lacks who changed a service.

Every service that an operator could have changed gets a record, once. That waits for all nodes' reports, which protect
the services that already have a host volume.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from swarmbus.dispatcher.core.permissions.operator_volumes import OPERATOR_VOLUMES, UPGRADE, build_operator_record
from swarmbus.dispatcher.core.permissions.protection import Protection, list_operator_scopes, select_covering_scopes
from swarmbus.dispatcher.core.planning.control_loop import AtomicWriteStep, Key, PlannerView, ReconcilePlan
from swarmbus.kit.model.security.host_volumes import reports_host_volumes
from swarmbus.kit.model.security.users import is_user_resource
from swarmbus.kit.model.status.node_conditions import is_engine_down
from swarmbus.kit.state.state import ObjectChangeEvent
from swarmbus.kit.state.tables import Table
from swarmbus.kit.state.view import StoreView

FIRST_REPORT_S: Final = 60.0
"""The time that a node gets to report its host volumes after it has connected."""


class OperatorRecordMigration:
    name = "operator record migration"
    tables = frozenset({Table.RESOURCE})

    def __init__(self) -> None:
        self._had_operators = True

    def load(self, view: PlannerView) -> list[Key]:
        self._had_operators = bool(list_operator_scopes(view))
        return [UPGRADE]

    def on_store_event(self, view: PlannerView, event: ObjectChangeEvent) -> Iterable[Key]:
        return (UPGRADE,) if event.new is not None and is_user_resource(event.new) else ()  # A role can change.

    def plan(self, view: PlannerView, keys: Sequence[Key], now: float) -> ReconcilePlan:
        if OPERATOR_VOLUMES.find(view, UPGRADE) or not (scopes := list_operator_scopes(view)):
            return ReconcilePlan()
        # If the first operator was created under this leader, all of their changes have been recorded.
        if self._had_operators or not all(map(reports_host_volumes, view.nodes.values())):
            missing = _plan_missing_records(view, scopes) if _have_nodes_reported(view, now) else None
            if missing is None or missing:
                return ReconcilePlan(steps=missing or [], wakes={UPGRADE: now + FIRST_REPORT_S})
        return ReconcilePlan(steps=[AtomicWriteStep(key=UPGRADE, puts=OPERATOR_VOLUMES.build(view, UPGRADE, ()))])


def _plan_missing_records(view: StoreView, scopes: Sequence[tuple[str, ...]]) -> list[AtomicWriteStep]:
    """Return the records for the services that an operator with one of these scopes can change."""
    protection = Protection(view)
    return [
        AtomicWriteStep(key=UPGRADE, puts=puts)
        for service in view.services.values()
        if select_covering_scopes(scopes, service)
        if not protection.find_privilege(service) and (puts := build_operator_record(view, service))
    ]


def _have_nodes_reported(view: StoreView, now: float) -> bool:
    return all(
        reports_host_volumes(node) and not is_engine_down(node) and now >= node.status.since + FIRST_REPORT_S
        for node in view.nodes.values()
    )
