"""Explains that a service's tasks run but fail most requests or connections."""

from __future__ import annotations

from collections.abc import Iterator

from swarmbus.dispatcher.core.control.diagnosis.remedies import format_logs_command
from swarmbus.dispatcher.core.sessions.traffic import TrafficHistory
from swarmbus.kit.messages.diagnosis import Finding
from swarmbus.kit.model.networking.ingress import get_effective_ports
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.specs import Replicated
from swarmbus.kit.model.states import UpdateState
from swarmbus.kit.model.workloads.scaling import get_desired_replicas

FIX_NEEDED = "a fix: "
RECENT_UPDATE_S = 600.0
"""A rollback is suggested if the errors started within this time after an update."""


def diagnose_responses(service: Service, traffic: TrafficHistory | None, now: float) -> Iterator[Finding]:
    found = None if traffic is None else traffic.find_server_errors(service, now)
    is_turned_off = isinstance(service.spec.mode, Replicated) and get_desired_replicas(service) == 0
    if found is None or is_turned_off:
        return
    remedy, update = f"find the cause with {format_logs_command(service)}", service.update_status
    if (
        update is not None
        and update.state is UpdateState.COMPLETED
        and service.previous_spec is not None
        and found.since - update.completed_at < RECENT_UPDATE_S
    ):
        remedy += f"; if the last update caused it, run `swarmctl service rollback {service.name}`"
    state, detail = "returns mostly 5xx responses", "responses were server errors"
    ports = get_effective_ports(service.spec)
    if ports and all(port.ingress.http is None for port in ports):
        state, detail = "fails most connections", "connections failed or received a 5xx response"
    yield Finding(
        about=f"service {service.name}",
        state=state,
        waits_for=f"{FIX_NEEDED}{found.errors} of its last {found.responses} {detail}",
        since=found.since,
        remedy=remedy,
    )
