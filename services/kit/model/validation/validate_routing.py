"""Validates the settings that route traffic to one task: the port option ``slot``, and the label for the lease holder."""

from __future__ import annotations

from swarmbus.kit.model.networking.ingress import effective_port
from swarmbus.kit.model.problems import Problems
from swarmbus.kit.model.specs import Replicated, ServiceSpec
from swarmbus.kit.model.states import DataPlane, PublishMode
from swarmbus.kit.model.workloads.leases import (
    LEASE_HOLDER,
    LEASE_LABEL,
    ROUTE_TO_LABEL,
    has_lease,
    is_routed_to_holder,
)


def check_single_task_routing(problems: Problems, spec: ServiceSpec) -> None:
    _check_route_to_label(problems, spec)
    for index, written in enumerate(spec.endpoint.ports):
        path, port = f"endpoint.ports[{index}]", effective_port(written, spec.annotations.labels)
        slot = port.ingress.slot
        if not slot and not is_routed_to_holder(spec):
            continue
        setting = "slot" if slot else ROUTE_TO_LABEL
        if port.publish_mode is PublishMode.HOST:
            reason = f"cannot be combined with {setting}, because host mode bypasses the gateways"
            problems.add(f"{path}.publish_mode", reason, port.publish_mode, "remove mode=host")
        if slot and not isinstance(spec.mode, Replicated):
            problems.add(f"{path}.ingress.slot", "requires a replicated service", slot)
        if not slot and port.ingress.plane is DataPlane.NFT:
            reason = (
                f"cannot be combined with {setting}, because gateways cannot close connections that the kernel forwards"
            )
            problems.add(f"{path}.ingress.plane", reason, port.ingress.plane, "use the userland plane")
        if slot and spec.update.canary:
            problems.add(f"{path}.ingress.slot", "cannot be combined with a canary release", slot)


def _check_route_to_label(problems: Problems, spec: ServiceSpec) -> None:
    if ROUTE_TO_LABEL in spec.task.container.labels:
        hint = "use --label, or deploy.labels: in a stack file"
        problems.add(f"task.container.labels[{ROUTE_TO_LABEL}]", "must be a service label", hint=hint)
    path, value = f"annotations.labels[{ROUTE_TO_LABEL}]", spec.annotations.labels.get(ROUTE_TO_LABEL)
    if value is None:
        return
    if value != LEASE_HOLDER:
        problems.add(path, f"must be {LEASE_HOLDER}", value)
    elif not has_lease(spec.task):
        problems.add(path, "needs a lease", value, f"add the container label {LEASE_LABEL}=10s")
    elif spec.update.canary:
        problems.add(path, "cannot be combined with a canary release, because one task gets all traffic", value)
